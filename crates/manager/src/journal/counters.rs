//! The counts that describe a batch's attempts, defined as a function of its journal.
//!
//! A running batch applies each entry as it appends it. A resumed batch and the readers of a stored one apply the
//! entries that they read. All of them therefore report the same numbers.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use titan_proto::id::{AttemptId, JobId, TaskId};

use super::entry::{JournalEntry, TimelineEvent};
use crate::control::ControlCommand;
use crate::effect::{ManagerRecord, TaskOutcome, WasteReason};
use crate::event::HostId;
use crate::status::TaskLifecycle;

/// Counts the retries, the reused tasks and the work of each host, across all managers of a batch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BatchCounters {
    hosts: BTreeMap<HostId, HostCounts>,
    retry_count: u64,
    /// The attempts that have been counted as failed or lost. A download can journal the same record twice.
    unsuccessful_attempts: BTreeMap<AttemptId, Unsuccessful>,
    /// The tasks that have not been assigned again since an attempt failed or was lost.
    retries: BTreeMap<TaskId, Retry>,
    /// The tasks whose earlier result is still being restored.
    reusing_tasks: BTreeSet<TaskId>,
    reused_tasks: BTreeSet<TaskId>,
    reused_counts: BTreeMap<JobId, u64>,
}

/// The work of one host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HostCounts {
    /// Number of tasks that ran on the host and completed.
    pub completed: u64,
    /// Number of attempts that failed, through the fault of their task or of the host.
    pub failed_attempts: u64,
    /// Number of failures that were attributed to the host.
    pub faults: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Unsuccessful {
    Failed,
    Lost,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Retry {
    /// The retry is included in the count.
    Expected,
    /// The task has failed instead. The retry counts only if the user asks for it.
    Abandoned,
}

impl BatchCounters {
    /// Applies the next entry of the journal.
    pub fn apply(&mut self, entry: &JournalEntry) {
        match *entry {
            JournalEntry::Manager { ref record, .. } => self.apply_record(record),
            JournalEntry::Timeline {
                event: TimelineEvent::AttemptWasted { task, attempt, reason: WasteReason::Lost, .. },
                ..
            } => self.count_loss(task, attempt),
            JournalEntry::TaskReused { task, .. }
            | JournalEntry::TaskFingerprinted { task, ran_at_ms: Some(_), .. } => {
                self.reusing_tasks.insert(task);
            }
            // A new signature belongs to an attempt that runs, unless another mark of reuse follows it.
            JournalEntry::TaskSigned { task, .. } => {
                self.reusing_tasks.remove(&task);
            }
            JournalEntry::Reopened { task } => self.reopen(task),
            JournalEntry::ManagerStarted { should_retry_failed: true, .. } => {
                for task in Vec::from_iter(self.retries.keys().copied()) {
                    self.count_requested_retry(task);
                }
            }
            _ => {}
        }
    }

    fn apply_record(&mut self, record: &ManagerRecord) {
        match *record {
            ManagerRecord::AttemptAssigned { task, attempt, .. } => self.count_assignment(task, attempt),
            ManagerRecord::AttemptFailed { task, attempt, host, is_task_fault, .. } => {
                self.count_failure(task, attempt, host, is_task_fault);
            }
            ManagerRecord::MemoryRaised { task, attempt, host, .. } => {
                self.count_failure(task, attempt, host, /* is_retry */ true);
            }
            ManagerRecord::TaskFinished { ref outcome, .. } => self.count_outcome(outcome),
            ManagerRecord::Control { control: ControlCommand::Retry(ref tasks), .. } => {
                for task in tasks {
                    self.count_requested_retry(*task);
                }
            }
            ManagerRecord::HostFault { host } => self.hosts.entry(host).or_default().faults += 1,
            _ => {}
        }
    }

    /// Also accepts an attempt that has just ended, because older formats omit most assignments.
    fn count_assignment(&mut self, task: TaskId, attempt: AttemptId) {
        match self.unsuccessful_attempts.get(&attempt) {
            Some(Unsuccessful::Failed) => return,
            // The next agent on the host has offered the attempt, so it was not lost after all.
            Some(Unsuccessful::Lost) => {
                self.unsuccessful_attempts.remove(&attempt);
                self.retry_count = self.retry_count.saturating_sub(1);
            }
            None => {}
        }
        self.retries.remove(&task);
    }

    fn count_failure(&mut self, task: TaskId, attempt: AttemptId, host: HostId, is_retry: bool) {
        self.count_assignment(task, attempt);
        if self.unsuccessful_attempts.insert(attempt, Unsuccessful::Failed).is_some() {
            return;
        }
        self.hosts.entry(host).or_default().failed_attempts += 1;
        if is_retry {
            self.expect_retry(task);
        }
    }

    fn count_loss(&mut self, task: TaskId, attempt: AttemptId) {
        if let Entry::Vacant(entry) = self.unsuccessful_attempts.entry(attempt) {
            entry.insert(Unsuccessful::Lost);
            self.expect_retry(task);
        }
    }

    fn expect_retry(&mut self, task: TaskId) {
        self.retry_count += 1;
        self.retries.insert(task, Retry::Expected);
    }

    fn count_outcome(&mut self, outcome: &TaskOutcome) {
        let task = outcome.task;
        let is_reused = self.reusing_tasks.remove(&task);
        match (outcome.state, outcome.attempt.zip(outcome.host)) {
            (TaskLifecycle::Completed, _) if is_reused => {
                let is_new = self.reused_tasks.insert(task);
                *self.reused_counts.entry(task.job).or_default() += u64::from(is_new);
            }
            (TaskLifecycle::Completed, Some((attempt, host))) => {
                self.count_assignment(task, attempt);
                self.hosts.entry(host).or_default().completed += 1;
            }
            (TaskLifecycle::Failed, last_attempt) => {
                // An attempt whose outputs could not be committed has no record of its failure.
                if let Some((attempt, host)) = last_attempt {
                    self.count_failure(task, attempt, host, /* is_retry */ false);
                }
                if let Some(retry @ Retry::Expected) = self.retries.get_mut(&task) {
                    *retry = Retry::Abandoned;
                    self.retry_count = self.retry_count.saturating_sub(1);
                }
            }
            _ => {}
        }
    }

    fn count_requested_retry(&mut self, task: TaskId) {
        if self.retries.get(&task) == Some(&Retry::Abandoned) {
            self.expect_retry(task);
        }
    }

    fn reopen(&mut self, task: TaskId) {
        self.count_requested_retry(task);
        self.reusing_tasks.remove(&task);
        if self.reused_tasks.remove(&task) {
            self.reused_counts.entry(task.job).and_modify(|count| *count -= 1);
        }
    }

    /// Returns the work of a host.
    pub fn host(&self, host: HostId) -> HostCounts {
        self.hosts.get(&host).copied().unwrap_or_default()
    }

    /// Returns the number of attempts that failed through their task's fault, exceeded their memory or were lost while
    /// running. The last attempt of a FAILED task is not included, because nothing repeats it.
    pub fn retry_count(&self) -> u64 {
        self.retry_count
    }

    /// Returns true if a task is COMPLETED with the result of an earlier batch.
    pub fn is_reused(&self, task: TaskId) -> bool {
        self.reused_tasks.contains(&task)
    }

    /// Returns the number of reused tasks.
    pub fn reused_count(&self) -> u64 {
        self.reused_tasks.len() as u64
    }

    /// Returns the number of reused tasks in a job.
    pub fn reused_count_of(&self, job: JobId) -> u64 {
        self.reused_counts.get(&job).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::id::Epoch;

    use super::*;
    use crate::journal::TaskFingerprint;

    const TASK: TaskId = TaskId { job: JobId(0), index: 0 };
    const HOST: HostId = HostId(0);

    fn id(number: u32) -> AttemptId {
        AttemptId { epoch: Epoch(1), number }
    }

    fn entry(record: ManagerRecord) -> JournalEntry {
        JournalEntry::Manager { record, at_ms: 0 }
    }

    fn assigned(number: u32) -> JournalEntry {
        entry(ManagerRecord::AttemptAssigned { task: TASK, attempt: id(number), host: HOST })
    }

    fn failed(number: u32, is_task_fault: bool) -> JournalEntry {
        let reason = "exit 1".to_owned();
        entry(ManagerRecord::AttemptFailed { task: TASK, attempt: id(number), host: HOST, reason, is_task_fault })
    }

    fn lost(number: u32) -> JournalEntry {
        let reason = WasteReason::Lost;
        let event = TimelineEvent::AttemptWasted { task: TASK, attempt: id(number), host: HOST, ran_ms: 1, reason };
        JournalEntry::Timeline { event, at_ms: 0 }
    }

    fn finished(state: TaskLifecycle, number: Option<u32>) -> JournalEntry {
        let (attempt, host) = (number.map(id), number.and(Some(HOST)));
        let outcome = TaskOutcome { attempt, host, ..TaskOutcome::without_attempt(TASK, state) };
        entry(ManagerRecord::TaskFinished { outcome, summary: None })
    }

    /// Returns the retries, the host's completed tasks and failed attempts, and the reused tasks.
    fn count(entries: &[JournalEntry]) -> [u64; 4] {
        let mut counters = BatchCounters::default();
        for entry in entries {
            counters.apply(entry);
        }
        let HostCounts { completed, failed_attempts, .. } = counters.host(HOST);
        assert_eq!(counters.reused_count(), counters.reused_count_of(TASK.job));
        [counters.retry_count(), completed, failed_attempts, counters.reused_count()]
    }

    #[test]
    fn last_attempt_of_failed_task_counts_only_once_the_task_is_reopened() {
        let mut entries = vec![assigned(1), failed(1, true), assigned(2), failed(2, true)];
        entries.push(finished(TaskLifecycle::Failed, Some(2)));
        assert_eq!(count(&entries), [1, 0, 2, 0]);
        assert_eq!(count(&[&entries[..], &entries[..4]].concat()), [1, 0, 2, 0], "repeated records change nothing");
        entries.extend([
            JournalEntry::Reopened { task: TASK },
            assigned(3),
            finished(TaskLifecycle::Completed, Some(3)),
        ]);
        assert_eq!(count(&entries), [2, 1, 2, 0]);
    }

    #[test]
    fn failure_of_host_or_commit_is_no_retry() {
        assert_eq!(count(&[assigned(1), failed(1, /* is_task_fault */ false), assigned(2)]), [0, 0, 1, 0]);
        assert_eq!(count(&[assigned(1), finished(TaskLifecycle::Failed, Some(1))]), [0, 0, 1, 0]);
    }

    #[test]
    fn lost_attempt_is_a_retry_unless_it_is_recovered_or_fails_its_task() {
        assert_eq!(count(&[assigned(1), lost(1), assigned(2)]), [1, 0, 0, 0]);
        let completed = finished(TaskLifecycle::Completed, Some(1));
        assert_eq!(count(&[assigned(1), lost(1), assigned(1), completed]), [0, 1, 0, 0]);
        assert_eq!(count(&[assigned(1), lost(1), assigned(1), failed(1, true)]), [1, 0, 1, 0]);
        let crash_limit = finished(TaskLifecycle::Failed, None);
        assert_eq!(count(&[assigned(1), lost(1), assigned(2), lost(2), crash_limit]), [1, 0, 0, 0]);
    }

    #[test]
    fn reused_task_counts_once_it_completes_and_is_not_the_work_of_a_host() {
        let fingerprint = TaskFingerprint::default();
        let mut entries =
            vec![assigned(1), JournalEntry::TaskFingerprinted { task: TASK, fingerprint, ran_at_ms: Some(1) }];
        assert_eq!(count(&entries), [0, 0, 0, 0]);
        entries.push(finished(TaskLifecycle::Completed, Some(1)));
        assert_eq!(count(&entries), [0, 0, 0, 1]);
        entries.extend([JournalEntry::Reopened { task: TASK }, finished(TaskLifecycle::Completed, Some(2))]);
        assert_eq!(count(&entries), [0, 1, 0, 0]);
    }
}
