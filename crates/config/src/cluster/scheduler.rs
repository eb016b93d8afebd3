//! `[scheduler]`: settings for giving out work, and for how long a silent host is tolerated.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_manager::policy::PolicyKind as Policy;

use crate::ValueError;
use crate::suggest::nearest;
use crate::toml_file::{Rules, Section};
use crate::units::exact_duration;

/// The keys of `[scheduler]`.
pub(super) const RULES: Rules = Rules {
    name: "[scheduler]",
    keys: &[
        "policy",
        "tick",
        "heartbeat",
        "unhealthy_after",
        "lease",
        "wait_for_hosts",
        "quarantine",
        "retries",
        "retry_wait",
        "crash_limit",
        "min_workers",
        "speculate",
        "ports",
    ],
    aliases: &[],
    instead_of: &[("interval", "tick"), ("heartbeat_interval", "heartbeat"), ("timeout", "unhealthy_after")],
};

/// The shortest tick or heartbeat: below it the manager would do little else.
const SHORTEST_PERIOD: Duration = Duration::from_millis(10);
/// The most tries, losses or workers that a key can ask for.
const MOST: u32 = 1_000_000;

/// Scheduling and failure detection settings: the `[scheduler]` table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Scheduler {
    /// Scheduling policy that selects the worker for a task.
    pub policy: Policy,
    /// Interval at which the manager checks for timeouts and missed heartbeats.
    pub tick: Duration,
    /// Heartbeat interval.
    pub heartbeat: Duration,
    /// Time without a heartbeat after which a worker becomes UNHEALTHY and receives no more tasks.
    pub unhealthy_after: Duration,
    /// How long an agent keeps running without contact with its manager. If zero, it exits when it is disconnected.
    pub lease: Duration,
    /// How long to wait when no host is up. Defaults to the lease, with a minimum of 10 s. At startup, the default
    /// applies only if an agent may still be running.
    pub wait_for_hosts: Option<Duration>,
    /// Initial quarantine period, during which a host with repeated failures receives no tasks. Zero disables it.
    pub quarantine: Duration,
    /// Number of retries for a failed task. The default depends on the job type.
    pub retries: Option<u32>,
    /// Initial retry backoff. If `None`, only tasks that failed to start are delayed.
    pub retry_wait: Option<Duration>,
    /// Number of attempts lost to worker failures after which a task is FAILED.
    pub crash_limit: u32,
    /// Minimum number of HEALTHY workers before any task starts.
    pub min_workers: u32,
    /// Ports that host daemons can listen on in a detached batch. If `None`, any free port is used.
    pub ports: Option<Ports>,
    /// Whether to use speculative execution for idempotent straggler tasks at the end of a batch.
    pub speculates: bool,
}

impl Default for Scheduler {
    fn default() -> Self {
        Self {
            policy: Policy::default(),
            tick: Duration::from_secs(5),
            heartbeat: Duration::from_secs(10),
            unhealthy_after: Duration::from_secs(30),
            lease: Duration::from_secs(600),
            wait_for_hosts: None,
            quarantine: Duration::from_secs(300),
            retries: None,
            retry_wait: None,
            crash_limit: 5,
            min_workers: 1,
            ports: None,
            speculates: true,
        }
    }
}

impl Scheduler {
    /// Checks that the intervals and timeouts are consistent with each other. Call this again after changing any of
    /// them.
    pub fn check(&self) -> Result<(), SchedulerError> {
        let Self { tick, heartbeat, unhealthy_after, lease, .. } = *self;
        let refuse = |keys, problem, remedy| Err(SchedulerError { keys, problem, remedy });
        let shown = exact_duration;
        for (keys, period) in [(&["tick"], tick), (&["heartbeat"], heartbeat)] {
            if period < SHORTEST_PERIOD {
                let [key] = keys;
                let remedy = format!("use at least {}, such as {key} = \"1s\"", shown(SHORTEST_PERIOD));
                return refuse(keys, format!("{key} = {} is too short", shown(period)), remedy);
            }
        }
        // A worker would be given up before its next heartbeat is due.
        if unhealthy_after <= heartbeat {
            let silence = shown(unhealthy_after);
            let period = shown(heartbeat);
            let problem = format!("unhealthy_after = {silence} must be longer than heartbeat = {period}");
            let enough = shown(heartbeat.saturating_mul(3));
            let remedy = format!(
                "set unhealthy_after = \"{enough}\" (--unhealthy-after {enough}), or shorten the heartbeat interval"
            );
            return refuse(&["unhealthy_after", "heartbeat"], problem, remedy);
        }
        // An agent could end its tasks while its manager still counts on them.
        let least = unhealthy_after.saturating_add(heartbeat);
        if !lease.is_zero() && lease <= least {
            let lease = shown(lease);
            let sum = shown(least);
            let problem = format!("lease = {lease} must be longer than unhealthy_after + heartbeat = {sum}");
            let enough = shown(least.saturating_add(least / 2));
            let remedy = format!(
                "set lease = \"{enough}\" (--lease {enough}), or set lease = 0 to stop agents as soon as they \
                 disconnect"
            );
            return refuse(&["lease", "unhealthy_after", "heartbeat"], problem, remedy);
        }
        Ok(())
    }
}

/// Parses a speculative execution mode: `auto` (`true`) or `off` (`false`).
///
/// # Errors
/// Returns an error for any other value.
pub fn parse_speculate(text: &str) -> Result<bool, String> {
    speculation_mode(text).map_err(|error| error.to_string())
}

fn speculation_mode(text: &str) -> Result<bool, ValueError> {
    match text {
        "auto" => Ok(true),
        "off" => Ok(false),
        _ => Err(ValueError::new("unknown mode", "expected \"auto\" or \"off\"")),
    }
}

/// Error returned when the intervals and timeouts of a [`Scheduler`] are inconsistent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{problem}")]
pub struct SchedulerError {
    /// The keys that are involved, the one to change first.
    keys: &'static [&'static str],
    problem: String,
    remedy: String,
}

impl SchedulerError {
    /// Returns a suggested fix, as a cluster file key or a command-line option.
    pub fn remedy(&self) -> &str {
        &self.remedy
    }
}

/// Parses the name of a scheduling policy. The error describes why the value is invalid.
pub fn parse_policy(text: &str) -> Result<Policy, String> {
    policy(text).map_err(|error| error.to_string())
}

fn policy(text: &str) -> Result<Policy, ValueError> {
    let names = Policy::ALL.map(Policy::name);
    let hint = || match nearest(text, names) {
        Some(near) => format!("did you mean '{near}'?"),
        None => format!("expected one of {}", names.join(", ")),
    };
    Policy::find(text).ok_or_else(|| ValueError::new("unknown policy", hint()))
}

/// Reads `[scheduler]`. Keys that are missing or wrong get their default.
pub(super) fn read(section: &mut Section<'_, '_>) -> Scheduler {
    let default = Scheduler::default();
    let scheduler = Scheduler {
        policy: section.parsed("policy", policy).unwrap_or(default.policy),
        tick: section.duration("tick").unwrap_or(default.tick),
        heartbeat: section.duration("heartbeat").unwrap_or(default.heartbeat),
        unhealthy_after: section.duration("unhealthy_after").unwrap_or(default.unhealthy_after),
        lease: section.duration("lease").unwrap_or(default.lease),
        wait_for_hosts: section.duration("wait_for_hosts"),
        quarantine: section.duration("quarantine").unwrap_or(default.quarantine),
        retries: section.integer("retries", 0..=MOST),
        retry_wait: section.duration("retry_wait"),
        crash_limit: section.integer("crash_limit", 1..=MOST).unwrap_or(default.crash_limit),
        min_workers: section.integer("min_workers", 1..=MOST).unwrap_or(default.min_workers),
        speculates: section.parsed("speculate", speculation_mode).unwrap_or(default.speculates),
        ports: section.parsed("ports", parse_ports),
    };
    if let Err(error) = scheduler.check() {
        let key = error.keys.iter().find(|key| section.has(key)).unwrap_or(&error.keys[0]);
        section.refuse(key, error.to_string(), error.remedy());
    }
    scheduler
}

/// An inclusive range of TCP ports.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ports {
    /// The lowest port.
    pub first: u16,
    /// The highest port.
    pub last: u16,
}

/// Parses a port, or a range such as `7000-7010`.
fn parse_ports(text: &str) -> Result<Ports, ValueError> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let number = |text: &str| text.trim().parse::<u16>().ok().filter(|port| *port > 0);
    match (number(first), number(last)) {
        (Some(first), Some(last)) if first <= last => Ok(Ports { first, last }),
        _ => Err("expected a port or port range, such as \"7000-7010\"".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(change: impl FnOnce(&mut Scheduler)) -> String {
        let mut scheduler = Scheduler::default();
        change(&mut scheduler);
        let error = scheduler.check().expect_err("refused");
        format!("{error}: {}", error.remedy())
    }

    #[test]
    fn the_defaults_fit_together_also_without_a_lease() {
        assert_eq!(Scheduler::default().check(), Ok(()));
        assert_eq!(Scheduler { lease: Duration::ZERO, ..Scheduler::default() }.check(), Ok(()));
    }

    #[test]
    fn a_period_that_leaves_no_time_for_work_is_refused_with_the_remedy() {
        insta::assert_snapshot!(refusal(|s| s.heartbeat = Duration::ZERO), @r#"heartbeat = 0s is too short: use at least 10ms, such as heartbeat = "1s""#);
    }

    #[test]
    fn the_longest_durations_do_not_overflow() {
        assert!(!refusal(|s| s.unhealthy_after = Duration::MAX).is_empty());
        assert!(!refusal(|s| s.heartbeat = Duration::MAX).is_empty());
    }

    #[test]
    fn a_policy_is_read_by_the_name_that_it_shows() {
        for policy in Policy::ALL {
            assert_eq!(parse_policy(policy.name()), Ok(policy));
        }
        insta::assert_snapshot!(parse_policy("roundrobin").expect_err("refused"), @"unknown policy: did you mean 'round-robin'?");
    }
}
