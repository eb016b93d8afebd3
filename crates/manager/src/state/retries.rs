//! The retry state of tasks. A task that waits for its retry holds no slot, and keeps no other task waiting.

use std::time::Duration;

use titan_collections::{SortedMap, SortedSet};
use titan_proto::id::TaskId;
use titan_proto::message::Work;
use titan_proto::time::Timestamp;

use super::jobs::{Jobs, Task};
use crate::event::{HostId, JobSpec};
use crate::journal::past::schedule::PastSchedule;
use crate::saved::{Saved, SavedRetries, Tried};

/// Wait after a task that couldn't be started. A moment later it may start: a process table isn't full any more, or a disk comes back.
const WAIT_AFTER_NO_START: Duration = Duration::from_secs(1);
/// Longest wait between two tries, unless the first wait is longer. Each wait is twice as long as the one before, up to this.
const LONGEST_WAIT: Duration = Duration::from_secs(300);
/// Number of times that the inputs of a task have to move before that counts as its failure.
pub(crate) const MAX_MOVES: u32 = 10;
/// Number of times that a task may be cut off by the end of its worker.
const MOST_CUTS: u32 = 2;

/// Returns how long a task waits for its retry after this many failures.
pub(crate) fn retry_wait(spec: &JobSpec, failures: u32, had_process: bool) -> Duration {
    let has_run = had_process || !matches!(spec.work, Work::Command(_));
    let first = spec.retry_wait.unwrap_or(if has_run { Duration::ZERO } else { WAIT_AFTER_NO_START });
    first.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1))).min(LONGEST_WAIT.max(first))
}

/// What the earlier attempts of a task mean for its next one.
#[derive(Debug, Default, PartialEq, Eq)]
struct RetryState {
    /// Host on which it failed or was lost last. It goes to another host if there is one.
    avoid: Option<HostId>,
    /// Time before which it isn't tried again.
    retried_at: Option<Timestamp>,
    /// The last attempt that failed.
    last_failed: Option<Tried>,
    /// Hosts that lack what it needs, each with the reason that it gave. The task never goes there again.
    lacks: SortedMap<HostId, String>,
    /// Number of times that its inputs had moved when an attempt was about to begin.
    moves: u32,
    /// Number of times that it ran when the time of a lent worker was over.
    cuts: u32,
}

/// The retry state of the unfinished tasks that have any. A delayed task is filed under the time in its state.
#[derive(Debug, Default)]
pub(crate) struct Retries {
    states: SortedMap<TaskId, RetryState>,
    delayed: SortedSet<(Timestamp, TaskId)>,
}

impl Retries {
    /// Records a failure of the task itself. Its retry avoids this host.
    pub(crate) fn note_failure(&mut self, tried: Tried, retried_at: Option<Timestamp>) {
        let state = self.state_mut(tried.task);
        state.avoid = Some(tried.host);
        state.last_failed = Some(tried);
        state.retried_at = retried_at;
    }

    /// Records a failure of the host. With a reason, the task never goes there again.
    pub(crate) fn note_host_failure(&mut self, tried: Tried, reason: Option<&str>) {
        let state = self.state_mut(tried.task);
        state.last_failed = Some(tried);
        state.lacks.extend(reason.map(|reason| (tried.host, reason.to_owned())));
    }

    /// Records that a task turns out to be running on a host.
    pub(crate) fn note_adopted(&mut self, task: TaskId, host: HostId) {
        if let Some(state) = self.states.get_mut(&task) {
            state.lacks.remove(&host);
            state.retried_at = None;
        }
    }

    /// Counts that the inputs of a task had moved. Returns true if they are listed again. The number is bounded, so
    /// that a task doesn't wait for ever when somebody writes there all the time.
    pub(crate) fn count_move(&mut self, task: TaskId) -> bool {
        let state = self.state_mut(task);
        state.moves += 1;
        state.moves < MAX_MOVES
    }

    /// Counts that the end of an allocation has cut a task off. Returns true if that would happen again and again.
    pub(crate) fn count_cut(&mut self, task: TaskId) -> bool {
        let state = self.state_mut(task);
        state.cuts += 1;
        state.cuts >= MOST_CUTS
    }

    pub(crate) fn avoid(&mut self, task: TaskId, host: HostId) {
        self.state_mut(task).avoid = Some(host);
    }

    pub(crate) fn avoided_host(&self, task: TaskId) -> Option<HostId> {
        self.states.get(&task)?.avoid
    }

    /// Returns the hosts that cannot run a task, each with the reason.
    pub(crate) fn excluded_hosts(&self, task: TaskId) -> Option<&SortedMap<HostId, String>> {
        self.states.get(&task).map(|state| &state.lacks)
    }

    pub(crate) fn contains(&self, task: TaskId) -> bool {
        self.states.contains_key(&task)
    }

    /// Forgets a task that is not delayed. Returns its last failed attempt.
    pub(crate) fn remove(&mut self, task: TaskId) -> Option<Tried> {
        self.states.remove(&task)?.last_failed
    }

    /// Delays a task if it has to wait for its retry, and returns true if so.
    pub(crate) fn delay(&mut self, task: TaskId) -> bool {
        self.delay_key(task).map(|key| self.delayed.insert(key)).is_some()
    }

    pub(crate) fn undelay(&mut self, task: TaskId) {
        if let Some(key) = self.delay_key(task) {
            self.delayed.remove(&key);
        }
    }

    pub(crate) fn is_delayed(&self, task: TaskId) -> bool {
        self.delay_key(task).is_some_and(|key| self.delayed.contains(&key))
    }

    /// Returns the delayed tasks, each after the time of its retry, earliest first.
    pub(crate) fn delayed(&self) -> &SortedSet<(Timestamp, TaskId)> {
        &self.delayed
    }

    /// Takes a task that has waited long enough.
    pub(crate) fn pop_due(&mut self, now: Timestamp) -> Option<TaskId> {
        let &(_, task) = self.delayed.first().filter(|(at, _)| *at <= now)?;
        self.delayed.pop_first();
        self.state_mut(task).retried_at = None;
        Some(task)
    }

    pub(crate) fn take_delayed(&mut self) -> impl Iterator<Item = TaskId> + use<> {
        std::mem::take(&mut self.delayed).into_iter().map(|(_, task)| task)
    }

    /// Returns the counters and the retry wait of a task, for the log.
    pub(crate) fn saved(&self, task: TaskId, jobs: &Jobs, now: Timestamp) -> Saved {
        let Task { tried, failures, losses, .. } = jobs[task];
        let RetryState { avoid, retried_at, last_failed, moves, cuts, lacks: _ } =
            *self.states.get(&task).unwrap_or(&RetryState::default());
        let finished_attempts = tried.saturating_sub(jobs.state(task).live().count() as u32);
        let wait = retried_at.map_or(Duration::ZERO, |at| at.since(now));
        let state = SavedRetries { finished_attempts, failures, losses, moves, cuts, avoid, last_failed, wait };
        Saved::Retries { task, state: Box::new(state) }
    }

    /// Restores what [`Retries::saved`] has returned, and the hosts that cannot run the task.
    pub(crate) fn restore(&mut self, task: TaskId, jobs: &mut Jobs, log: &mut PastSchedule, now: Timestamp) {
        let Some((saved, at)) = log.retries.remove(&task) else { return };
        let lacks = log.hosts.excluded_by_task.remove(&task).unwrap_or_default();
        let SavedRetries { losses, moves, cuts, avoid, last_failed, wait, .. } = saved;
        let retried_at = Some(at.min(now) + wait).filter(|at| *at > now);
        jobs[task].losses = losses;
        let state = RetryState { avoid, retried_at, last_failed, lacks, moves, cuts };
        if state != RetryState::default() {
            self.states.insert(task, state);
        }
    }

    fn delay_key(&self, task: TaskId) -> Option<(Timestamp, TaskId)> {
        Some((self.states.get(&task)?.retried_at?, task))
    }

    fn state_mut(&mut self, task: TaskId) -> &mut RetryState {
        self.states.entry(task).or_default()
    }
}
