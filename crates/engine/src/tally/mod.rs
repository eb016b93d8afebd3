//! Counts what happens while a batch runs, for progress and for the summary. Prints nothing.
//!
//! # Layout
//! - this file: the counts. `host`: those of one host. [`live`]: the state of the batch, for others who ask about it. [`names`]: names of tasks.
//! - [`files`]: the messages about conflicts and kept files; `outdated`: the jobs that ran before a retry.

pub mod files;
mod host;
pub mod live;
pub mod names;
mod outdated;

use std::collections::HashMap;
use std::time::{Duration, Instant};

use titan_collections::{SortedMap, SortedSet};
use titan_launch::LaunchErrorKind;
use titan_manager::journal::Past;
use titan_manager::{Controls, HostId, Lifecycle, Report, TaskEnd};
use titan_proto::id::{AttemptId, TaskId};
use titan_spec::batch::Batch;

use crate::driver::notification::Notification;
pub use host::{HostState, HostTally, display_word};

/// Most kinds of failures that are told apart.
const MAX_FAILURE_KINDS: usize = 1_000;

/// Failures that differ only in the names in their reasons.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailureKind {
    /// True if the tasks are CANCELLED, because something that they waited for ended badly; otherwise they are FAILED.
    pub is_cancelled: bool,
    /// Reason of the first of them.
    pub reason: String,
    /// True if the reasons of others name other things.
    pub is_varied: bool,
    pub tasks: Vec<TaskId>,
    /// Hosts on which they were tried last.
    pub hosts: SortedSet<HostId>,
}

impl FailureKind {
    pub fn state(&self) -> &'static str {
        if self.is_cancelled { "CANCELLED" } else { "FAILED" }
    }
}

#[derive(Debug)]
pub struct Tally {
    pub begun: Instant,
    pub hosts: Vec<HostTally>,
    pub first_start: Option<Instant>,
    /// Time at which the last task came to its end, good or bad.
    pub last_end: Option<Instant>,
    /// Time that completed attempts computed, summed.
    pub compute: Duration,
    /// Time from the starts of these attempts to their completions as seen here, summed.
    pub turnaround: Duration,
    /// Attempts that failed or were lost while they ran, and were followed by another.
    pub retries: u64,
    pub completed: u64,
    pub failures: Vec<FailureKind>,
    /// The place of each kind in `failures`, by whether it is CANCELLED and by the text that its reasons have in
    /// common.
    kinds: HashMap<(bool, String), usize>,
    /// True if the batch was asked to stop.
    pub is_stopping: bool,
    /// Attempts that run, and since when, by task, and then by host.
    pub running: SortedMap<(TaskId, HostId), (AttemptId, Instant)>,
}

impl Tally {
    /// Starts to count for a batch on hosts of these names.
    pub fn new(names: impl IntoIterator<Item = String>) -> Self {
        let host = |name| HostTally { name, ..HostTally::default() };
        Self {
            begun: Instant::now(),
            hosts: names.into_iter().map(host).collect(),
            first_start: None,
            last_end: None,
            compute: Duration::ZERO,
            turnaround: Duration::ZERO,
            retries: 0,
            completed: 0,
            failures: Vec::new(),
            kinds: HashMap::new(),
            is_stopping: false,
            running: SortedMap::new(),
        }
    }

    /// Starts to count for a batch, from what has happened under its earlier managers.
    pub fn restored(batch: &Batch, hosts: &[String], past: &Past) -> Self {
        let mut tally = Self::new(hosts.iter().cloned());
        for host in tally.hosts.iter_mut().filter(|host| batch.cluster.find_host(&host.name).is_none()) {
            host.state = HostState::LeftOut;
        }
        tally.restore(past);
        tally
    }

    fn restore(&mut self, past: &Past) {
        past.failed().for_each(|end| self.add_missed(end));
        self.retries = past.retries();
        for (host, id) in self.hosts.iter_mut().zip((0..).map(HostId)) {
            let counts = past.host_counts(id);
            host.done = counts.completed;
            host.failed_attempts = counts.failed_attempts;
            host.faults = counts.faults;
        }
    }

    /// Returns the hosts that the batch has.
    pub fn present(&self) -> impl Iterator<Item = &HostTally> {
        self.hosts.iter().filter(|host| host.state != HostState::LeftOut)
    }

    pub fn name(&self, host: HostId) -> &str {
        self.hosts.get(host.0 as usize).map_or("", |host| &host.name)
    }

    fn host(&mut self, host: HostId) -> &mut HostTally {
        // A download may hear of an added host before it has replayed the entry with its name.
        self.hosts.resize_with(self.hosts.len().max(host.0 as usize + 1), HostTally::default);
        &mut self.hosts[host.0 as usize]
    }

    pub fn note(&mut self, note: &Notification) {
        match note {
            Notification::Joined { host, joined } => {
                let tally = self.host(*host);
                tally.state = HostState::Healthy;
                tally.has_joined = true;
                tally.is_hopeless = false;
                tally.slots = joined.slots;
                tally.sent_bytes += joined.stats.sent_bytes.unwrap_or(0);
            }
            Notification::Trouble { host, error } => {
                self.host(*host).trouble = Some((error.reason.clone(), error.hint.clone()));
            }
            Notification::Lost { host, reason } => {
                let host = self.host(*host);
                // The reason why a host can't be reached says more than that it wasn't heard.
                let is_known = host.state != HostState::Healthy && host.trouble.is_some();
                host.state = HostState::Restarting;
                if !is_known {
                    host.trouble = Some((reason.clone(), None));
                }
            }
            Notification::Down { host, error } => {
                let host = self.host(*host);
                host.state = HostState::Down;
                host.is_hopeless =
                    !host.has_joined && matches!(error.kind, LaunchErrorKind::Permanent | LaunchErrorKind::Rejected);
                host.trouble = Some((error.reason.clone(), error.hint.clone()));
            }
            Notification::Away { host, reason } => {
                self.host(*host).state = HostState::Away;
                self.host(*host).trouble = Some((reason.clone(), None));
            }
            Notification::Queued { host, reason } => {
                self.host(*host).state = HostState::Queued;
                self.host(*host).trouble = Some((reason.clone(), None));
            }
            Notification::Unneeded { host } => {
                self.host(*host).state = HostState::Unused;
                self.host(*host).trouble = None;
            }
            Notification::Back { host } => self.host(*host).state = HostState::Healthy,
            Notification::HostAdded { host, name } => {
                let host = self.host(*host);
                host.name.clone_from(name);
                if matches!(host.state, HostState::Down | HostState::LeftOut) {
                    host.state = HostState::Starting;
                }
            }
            Notification::Manager(report) => self.report(report),
            Notification::Missed(end) => {
                self.add_missed(end);
                self.stop_running(end.task, None);
                self.last_end = Some(Instant::now());
            }
            Notification::Stopping(_) | Notification::Cancelling => self.is_stopping = true,
            Notification::Moved { host, traffic } => self.host(*host).traffic += *traffic,
            Notification::ManagersUnreachable { .. }
            | Notification::UpToDate
            | Notification::Blocked { .. }
            | Notification::NoMoreTasks { .. }
            | Notification::Left { .. }
            | Notification::CheckpointSaved { .. }
            | Notification::Remark { .. }
            | Notification::Said { .. } => {}
        }
    }

    fn report(&mut self, report: &Report) {
        match report {
            Report::Started { task, host, attempt } => self.on_started(*task, *host, *attempt, Duration::ZERO),
            Report::Adopted { task, host, attempt, elapsed } => self.on_started(*task, *host, *attempt, *elapsed),
            Report::Completed { task, host, compute, process, .. } => {
                self.on_completed(*task, *host, *compute);
                // A result of an earlier batch was no work of the host.
                let has_run = process.is_some() || !compute.is_zero();
                self.host(*host).done += u64::from(has_run);
            }
            Report::AttemptFailed { task, host, attempt, of, .. } => {
                self.retries += u64::from(attempt < of);
                self.host(*host).failed_attempts += 1;
                self.stop_running(*task, Some(*host));
            }
            Report::Unhealthy { host, .. } => self.host(*host).state = HostState::Unhealthy,
            Report::HealthyAgain { host } => self.host(*host).state = HostState::Healthy,
            Report::Lost { host, .. } => self.on_lost(*host),
            Report::TooSmall { host, slot_bytes, task_bytes } => {
                let size = titan_config::units::human_size;
                let reason =
                    format!("each slot has {} of memory, but a task needs {}", size(*slot_bytes), size(*task_bytes));
                self.host(*host).trouble = Some((reason, None));
                self.host(*host).is_too_small = true;
            }
            Report::HostLacks { task, host, .. } | Report::Requeued { task, host, .. } => {
                self.stop_running(*task, Some(*host));
            }
            Report::HostFault { host } => self.host(*host).faults += 1,
            Report::Quarantined { host, faults, reason, .. } => {
                self.host(*host).is_quarantined = true;
                self.host(*host).trouble = Some((format!("{faults} consecutive host failures (last: {reason})"), None));
            }
            Report::Released { host, .. } => self.host(*host).is_quarantined = false,
            Report::SetupFailed { task, host, reason } => {
                self.stop_running(*task, Some(*host));
                self.host(*host).trouble = Some((reason.clone(), None));
            }
            Report::Reopened { tasks } => self.remove_missed(tasks),
            Report::NoneUp { .. }
            | Report::Control(_)
            | Report::Ready { .. }
            | Report::Unready { .. }
            | Report::Late { .. }
            | Report::Held { .. }
            | Report::Speculated { .. }
            | Report::Crowded { .. } => {}
        }
    }

    fn on_started(&mut self, task: TaskId, host: HostId, attempt: AttemptId, elapsed: Duration) {
        let now = Instant::now();
        self.first_start.get_or_insert(now);
        if self.running.insert((task, host), (attempt, now.checked_sub(elapsed).unwrap_or(now))).is_none() {
            self.host(host).running += 1;
        }
    }

    fn on_completed(&mut self, task: TaskId, host: HostId, compute: Duration) {
        let now = Instant::now();
        self.completed += 1;
        self.last_end = Some(now);
        self.compute += compute;
        self.turnaround += self.running.get(&(task, host)).map_or(compute, |(_, since)| now - *since);
        self.stop_running(task, None);
    }

    fn on_lost(&mut self, host: HostId) {
        self.retries += self.host(host).running;
        self.host(host).running = 0;
        self.running.retain(|(_, at), _| *at != host);
    }

    /// Notes that a task doesn't run any more on that host, or on any.
    fn stop_running(&mut self, task: TaskId, only: Option<HostId>) {
        let (first, last) = match only {
            Some(host) => (host, host),
            None => (HostId(0), HostId(u32::MAX)),
        };
        while let Some((&(_, host), _)) = self.running.range((task, first)..=(task, last)).next() {
            self.running.remove(&(task, host));
            self.host(host).running -= 1;
        }
    }

    /// Counts a task that ended otherwise than COMPLETED.
    pub(crate) fn add_missed(&mut self, end: &TaskEnd) {
        let is_cancelled = end.state == Lifecycle::Cancelled;
        // A task without a reason was cancelled with all others, and isn't reported by itself.
        let Some(reason) = &end.reason else { return };
        let like = (is_cancelled, kind_of(reason));
        if let Some(place) = self.kinds.get(&like) {
            let kind = &mut self.failures[*place];
            kind.is_varied |= kind.reason != *reason;
            kind.tasks.push(end.task);
            kind.hosts.extend(end.host);
        } else if self.failures.len() < MAX_FAILURE_KINDS {
            let hosts = end.host.into_iter().collect();
            let reason = reason.clone();
            let is_varied = false;
            let tasks = vec![end.task];
            self.kinds.insert(like, self.failures.len());
            self.failures.push(FailureKind { is_cancelled, reason, is_varied, tasks, hosts });
        }
    }

    fn remove_missed(&mut self, tasks: &SortedSet<TaskId>) {
        for kind in &mut self.failures {
            let before = kind.tasks.len();
            kind.tasks.retain(|task| !tasks.contains(task));
            self.retries += if kind.is_cancelled { 0 } else { (before - kind.tasks.len()) as u64 };
        }
        self.failures.retain(|kind| !kind.tasks.is_empty());
        self.kinds = self.failures.iter().map(|kind| (kind.is_cancelled, kind_of(&kind.reason))).zip(0..).collect();
    }

    /// Takes over what the user has set for hosts, also under earlier managers.
    pub fn observe(&mut self, controls: &Controls) {
        for (host, id) in self.hosts.iter_mut().zip((0..).map(HostId)) {
            host.is_drained = controls.drained.contains(&id);
            host.is_declared_dead = controls.down.contains(&id);
            host.slots = controls.slots.get(&id).copied().unwrap_or(host.slots);
        }
    }

    /// Estimates the time until the end. None before some tasks are done, and when only the last ones run, since it
    /// isn't known how long those take.
    pub fn remaining(&self, waiting: u64) -> Option<Duration> {
        const ENOUGH: u64 = 4;
        if self.completed < ENOUGH || waiting == 0 {
            return None;
        }
        let spent = self.first_start?.elapsed();
        let running: u64 = self.hosts.iter().map(|host| host.running).sum();
        let left = waiting as f64 + running as f64 / 2.0;
        Some(spent.mul_f64(left / self.completed as f64))
    }

    /// Divides the wall time into its parts.
    pub fn division(&self, ended: Instant) -> Division {
        let first = self.first_start.unwrap_or(ended);
        let last = self.last_end.unwrap_or(first).max(first);
        let work = last - first;
        let share = match self.turnaround.as_secs_f64() {
            0.0 => 1.0,
            turnaround => (self.compute.as_secs_f64() / turnaround).clamp(0.0, 1.0),
        };
        // A task's turnaround includes its wait in the agent's queue, during which the slots compute other tasks.
        let slots: u32 = self.hosts.iter().map(|host| host.slots).sum();
        let per_slot = self.compute.checked_div(slots).unwrap_or_default();
        let compute = work.mul_f64(share).max(per_slot).min(work);
        Division { start_up: first - self.begun, compute, transfer: work - compute, encoding: ended - last }
    }
}

/// Takes the names out of a reason, so that failures of one kind have the same text. Names are text in quotes, the word
/// after "output", and the number after a "task" at the beginning.
fn kind_of(reason: &str) -> String {
    let mut kind: Vec<&str> = Vec::new();
    let mut in_quotes = false;
    for word in reason.split(' ') {
        let bare = word.trim_end_matches([':', ',', ';', '.']);
        let begins = !in_quotes && word.starts_with('\'');
        if in_quotes || begins {
            in_quotes = !bare.ends_with('\'') || (begins && bare.len() == 1);
            kind.extend(begins.then_some("''"));
        } else if kind.last() == Some(&"output") || kind == ["task"] {
            kind.push("''");
        } else {
            kind.push(word);
        }
    }
    kind.join(" ")
}

/// The parts of the wall time; together they are all of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Division {
    /// Time until the first task ran.
    pub start_up: Duration,
    /// The part of the time from the first start to the last completion that tasks were computed in.
    pub compute: Duration,
    /// The rest of that time.
    pub transfer: Duration,
    /// Time after the last completion: encoding the rest, flushing, renaming.
    pub encoding: Duration,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_for_a_busy_slot_is_not_transfer_time() {
        let mut tally = Tally::new(["a".to_owned()]);
        let second = Duration::from_secs(1);
        let start = Instant::now();
        tally.first_start = Some(start);
        tally.last_end = Some(start + 10 * second);
        tally.hosts[0].slots = 2;
        tally.compute = 18 * second;
        tally.turnaround = 40 * second;
        let Division { compute, transfer, .. } = tally.division(start + 10 * second);
        assert_eq!((compute, transfer), (9 * second, second));
    }

    #[test]
    fn failures_of_one_kind_differ_in_names_only() {
        for (one, other) in [
            ("its input 'a b' isn't there", "its input 'c' isn't there"),
            ("it made no output o/7", "it made no output o/8"),
            ("cannot write its output a: No space left", "cannot write its output b: No space left"),
            ("task 1 of a FAILED", "task 22 of a FAILED"),
        ] {
            assert_eq!(kind_of(one), kind_of(other));
        }
        for (one, other) in
            [("exit 3", "exit 4"), ("can't open 'a' here", "can't open 'a' there"), ("task 1 of a", "task 1 of b")]
        {
            assert_ne!(kind_of(one), kind_of(other));
        }
    }
}
