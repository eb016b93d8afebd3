//! The `[scheduler]` table: settings for task assignment and failure detection.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ValueError;
use crate::policy::PolicyKind;
use crate::suggest::closest_match;
use crate::toml_file::{SectionReader, SectionSchema};
use crate::units::exact_duration;

/// The keys of `[scheduler]`.
pub(super) const SCHEMA: SectionSchema = SectionSchema {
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
        "inhibit_sleep",
    ],
    suggestions: &[("interval", "tick"), ("heartbeat_interval", "heartbeat"), ("timeout", "unhealthy_after")],
};

/// Minimum tick or heartbeat interval. With a shorter one, the manager would have little time for other work.
const MIN_INTERVAL: Duration = Duration::from_millis(10);
/// Upper limit for `retries`, `crash_limit` and `min_workers`.
const MAX_COUNT: u32 = 1_000_000;

/// Scheduling and failure detection settings: the `[scheduler]` table.
///
/// Each host runs an agent. An agent that is connected to the manager is called a worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Scheduler {
    /// Scheduling policy that selects the worker for a task.
    pub policy: PolicyKind,
    /// Interval at which the manager checks for timeouts and missed heartbeats.
    pub tick: Duration,
    /// Heartbeat interval.
    pub heartbeat: Duration,
    /// Time without a heartbeat after which a worker becomes UNHEALTHY and receives no more tasks.
    pub unhealthy_after: Duration,
    /// How long an agent keeps running without contact with its manager. If zero, it exits when it is disconnected.
    pub lease: Duration,
    /// Whether the default lease is kept from growing with the age of a host's tasks. Any other lease is always fixed.
    pub has_fixed_lease: bool,
    /// How long to wait for a host when none is connected.
    ///
    /// If `None`, the timeout equals `lease` but is at least 10 s, and Titan waits at startup only if agents from an
    /// earlier run of the batch may still be running.
    pub wait_for_hosts: Option<Duration>,
    /// Initial quarantine period, during which a host with repeated failures receives no tasks. Zero disables
    /// quarantine.
    pub quarantine: Duration,
    /// Number of retries for a failed task. The default depends on the job type.
    pub retries: Option<u32>,
    /// Delay before the first retry of a task; later retries back off exponentially. If `None`, a retry is delayed only
    /// if the task failed to start.
    pub retry_wait: Option<Duration>,
    /// Number of times that a task can be lost to a worker failure before the task is marked FAILED.
    pub crash_limit: u32,
    /// Minimum number of HEALTHY workers before any task starts.
    pub min_workers: u32,
    /// Ports on which the hosts of a detached batch listen for each other's connections. If `None`, any free port is
    /// used.
    pub ports: Option<Ports>,
    /// Whether speculative execution is enabled: when no tasks are waiting, idle hosts run a duplicate attempt of
    /// unusually slow, idempotent tasks.
    pub speculates: bool,
    /// Whether the `titan` command keeps its machine from sleeping when idle. A Rust program is in charge of that itself.
    pub inhibits_sleep: bool,
}

impl Default for Scheduler {
    fn default() -> Self {
        Self {
            policy: PolicyKind::default(),
            tick: Duration::from_secs(5),
            heartbeat: Duration::from_secs(10),
            unhealthy_after: Duration::from_secs(30),
            lease: Duration::from_secs(600),
            has_fixed_lease: false,
            wait_for_hosts: None,
            quarantine: Duration::from_secs(300),
            retries: None,
            retry_wait: None,
            crash_limit: 5,
            min_workers: 1,
            ports: None,
            speculates: true,
            inhibits_sleep: true,
        }
    }
}

impl Scheduler {
    /// Checks that the intervals and timeouts are consistent with each other. Call this again after changing any of
    /// them.
    pub fn check(&self) -> Result<(), SchedulerError> {
        let Self { tick, heartbeat, unhealthy_after, lease, .. } = *self;
        let make_error = |keys, message, hint| Err(SchedulerError { keys, message, hint });
        let format_duration = exact_duration;
        for (keys, interval) in [(&["tick"], tick), (&["heartbeat"], heartbeat)] {
            if interval < MIN_INTERVAL {
                let [key] = keys;
                let hint = format!("use at least {}, such as {key} = \"1s\"", format_duration(MIN_INTERVAL));
                return make_error(keys, format!("{key} = {} is too short", format_duration(interval)), hint);
            }
        }
        // Otherwise a worker would be marked UNHEALTHY before its next heartbeat is due.
        if unhealthy_after <= heartbeat {
            let timeout = format_duration(unhealthy_after);
            let interval = format_duration(heartbeat);
            let message = format!("unhealthy_after = {timeout} must be longer than heartbeat = {interval}");
            let suggestion = format_duration(heartbeat.saturating_mul(3));
            let hint = format!(
                "set unhealthy_after = \"{suggestion}\" (--unhealthy-after {suggestion}), or shorten the heartbeat \
                 interval"
            );
            return make_error(&["unhealthy_after", "heartbeat"], message, hint);
        }
        // With a shorter lease, an agent's lease could expire, which kills its tasks, while the manager still considers
        // the worker HEALTHY.
        let lease_threshold = unhealthy_after.saturating_add(heartbeat);
        if !lease.is_zero() && lease <= lease_threshold {
            let lease = format_duration(lease);
            let sum = format_duration(lease_threshold);
            let message = format!("lease = {lease} must be longer than unhealthy_after + heartbeat = {sum}");
            let suggestion = format_duration(lease_threshold.saturating_add(lease_threshold / 2));
            let hint = format!(
                "set lease = \"{suggestion}\" (--lease {suggestion}), or set lease = 0 to stop agents as soon as they \
                 disconnect"
            );
            return make_error(&["lease", "unhealthy_after", "heartbeat"], message, hint);
        }
        Ok(())
    }
}

/// Parses a value of the `speculate` key. Returns `true` for `auto`, which enables speculative execution, and `false`
/// for `off`.
///
/// # Errors
///
/// Returns an error for any other value.
pub fn parse_speculate(text: &str) -> Result<bool, String> {
    parse_speculation_mode(text).map_err(|error| error.to_string())
}

fn parse_speculation_mode(text: &str) -> Result<bool, ValueError> {
    match text {
        "auto" => Ok(true),
        "off" => Ok(false),
        _ => Err(ValueError::new("unknown mode", "expected \"auto\" or \"off\"")),
    }
}

/// Error returned when the intervals and timeouts of a [`Scheduler`] are inconsistent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct SchedulerError {
    /// The conflicting keys, starting with the one that the user should change.
    keys: &'static [&'static str],
    message: String,
    hint: String,
}

impl SchedulerError {
    /// Returns a hint on how to fix the error, which suggests a new value for a key or command-line option.
    pub fn hint(&self) -> &str {
        &self.hint
    }
}

/// Parses the name of a scheduling policy. The error describes why the value is invalid.
pub fn parse_policy(text: &str) -> Result<PolicyKind, String> {
    parse_policy_name(text).map_err(|error| error.to_string())
}

fn parse_policy_name(text: &str) -> Result<PolicyKind, ValueError> {
    let names = PolicyKind::ALL.map(PolicyKind::name);
    let hint = || match closest_match(text, names) {
        Some(similar_name) => format!("did you mean '{similar_name}'?"),
        None => format!("expected one of {}", names.join(", ")),
    };
    PolicyKind::from_name(text).ok_or_else(|| ValueError::new("unknown policy", hint()))
}

/// Reads the `[scheduler]` table. Missing and invalid keys fall back to their defaults.
pub(super) fn read(section: &mut SectionReader<'_, '_>) -> Scheduler {
    let defaults = Scheduler::default();
    let scheduler = Scheduler {
        policy: section.parse_with("policy", parse_policy_name).unwrap_or(defaults.policy),
        tick: section.duration("tick").unwrap_or(defaults.tick),
        heartbeat: section.duration("heartbeat").unwrap_or(defaults.heartbeat),
        unhealthy_after: section.duration("unhealthy_after").unwrap_or(defaults.unhealthy_after),
        lease: section.duration("lease").unwrap_or(defaults.lease),
        has_fixed_lease: section.has_key("lease"),
        wait_for_hosts: section.duration("wait_for_hosts"),
        quarantine: section.duration("quarantine").unwrap_or(defaults.quarantine),
        retries: section.integer("retries", 0..=MAX_COUNT),
        retry_wait: section.duration("retry_wait"),
        crash_limit: section.integer("crash_limit", 1..=MAX_COUNT).unwrap_or(defaults.crash_limit),
        min_workers: section.integer("min_workers", 1..=MAX_COUNT).unwrap_or(defaults.min_workers),
        speculates: section.parse_with("speculate", parse_speculation_mode).unwrap_or(defaults.speculates),
        ports: section.parse_with("ports", parse_ports),
        inhibits_sleep: section.boolean("inhibit_sleep").unwrap_or(defaults.inhibits_sleep),
    };
    if let Err(error) = scheduler.check() {
        // Report the error at the first conflicting key that the file sets.
        let key = error.keys.iter().find(|key| section.has_key(key)).unwrap_or(&error.keys[0]);
        section.reject_value(key, error.to_string(), error.hint());
    }
    scheduler
}

/// An inclusive range of TCP ports.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Ports {
    /// The lowest port.
    pub first: u16,
    /// The highest port.
    pub last: u16,
}

impl Ports {
    /// Returns the range from `first` to `last`, inclusive.
    pub fn new(first: u16, last: u16) -> Self {
        Self { first, last }
    }
}

/// Parses a port, or a range such as `7000-7010`.
fn parse_ports(text: &str) -> Result<Ports, ValueError> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let parse_port = |text: &str| text.trim().parse::<u16>().ok().filter(|port| *port > 0);
    match (parse_port(first), parse_port(last)) {
        (Some(first), Some(last)) if first <= last => Ok(Ports { first, last }),
        _ => Err("expected a port or port range, such as \"7000-7010\"".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_after_change(modify: impl FnOnce(&mut Scheduler)) -> String {
        let mut scheduler = Scheduler::default();
        modify(&mut scheduler);
        let error = scheduler.check().unwrap_err();
        format!("{error}: {}", error.hint())
    }

    #[test]
    fn defaults_are_valid_with_and_without_lease() {
        assert_eq!(Scheduler::default().check(), Ok(()));
        assert_eq!(Scheduler { lease: Duration::ZERO, ..Scheduler::default() }.check(), Ok(()));
    }

    #[test]
    fn too_short_interval_is_rejected_with_hint() {
        insta::assert_snapshot!(error_after_change(|s| s.heartbeat = Duration::ZERO), @r#"heartbeat = 0s is too short: use at least 10ms, such as heartbeat = "1s""#);
    }

    #[test]
    fn maximum_durations_do_not_overflow() {
        assert!(!error_after_change(|s| s.unhealthy_after = Duration::MAX).is_empty());
        assert!(!error_after_change(|s| s.heartbeat = Duration::MAX).is_empty());
    }

    #[test]
    fn policy_names_round_trip() {
        for policy in PolicyKind::ALL {
            assert_eq!(parse_policy(policy.name()), Ok(policy));
        }
        insta::assert_snapshot!(parse_policy("roundrobin").unwrap_err(), @"unknown policy: did you mean 'round-robin'?");
    }
}
