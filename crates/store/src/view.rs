//! A read-only view of a batch's status, for other processes. The status comes from the progress snapshot if the batch
//! is running, and from the journal otherwise.

use std::fs;
use std::path::Path;

use titan_collections::SortedMap;
use titan_config::Error;
use titan_config::paths::error_with_path;
use titan_config::text::{pluralize, printable};
use titan_manager::journal::recovered::ManagerExit;
use titan_manager::journal::{self, HostTraffic, JobDisplayInfo, JournalEntry, RecoveredState};
use titan_manager::{ControlCommand, HostId, ManagerRecord, TaskLifecycle, TaskOutcome};
use titan_proto::id::{JobId, TaskId};

use super::StoredBatch;
use super::detached::DetachRecord;
use super::end_marker::{BatchLifecycle, EndMarker};
use super::lock::LockHolder;
use super::owner::BatchOwner;
use super::progress::{BatchProgress, FailureSummary, WorkerProgress};
use super::traffic::TrafficTotals;

/// Maximum number of tasks that are listed per failure reason.
const MAX_LISTED_FAILURES: usize = 10;

/// The state and progress of a batch.
#[derive(Debug)]
pub struct BatchView {
    pub state: BatchLifecycle,
    /// The local process that is running the batch.
    pub holder: Option<LockHolder>,
    /// The hosts that run the manager replicas and store the results, if the batch is detached.
    pub manager_hosts: Vec<String>,
    /// How the batch's last manager exited.
    pub last_exit: Option<ManagerExit>,
    pub progress: BatchProgress,
}

/// A batch's state and task counts, without further details.
#[derive(Debug)]
pub struct BatchOverview {
    pub state: BatchLifecycle,
    pub completed: u64,
    pub failed: u64,
    pub total: u64,
    /// Whether more tasks may still be added, so that `total` is not final.
    pub is_growing: bool,
    pub exit_code: Option<u8>,
}

impl BatchView {
    /// Loads the view from local files only. For a detached batch, this uses the progress that its hosts last reported.
    pub fn load(batch: &StoredBatch) -> Result<Self, Error> {
        let owner = BatchOwner::detect(&batch.path);
        if let BatchOwner::Hosts(record) = &owner {
            let progress = match DetachRecord::cached_progress(&batch.path) {
                Some(progress) => progress,
                None => BatchProgress { workers: Vec::new(), ..Self::from_journal(batch, None)?.progress },
            };
            return Ok(Self::from_remote(record, progress));
        }
        match (owner.process().cloned(), BatchProgress::read(&batch.path)) {
            (holder @ Some(_), Some(progress)) => Ok(Self {
                state: BatchLifecycle::Running,
                holder,
                manager_hosts: Vec::new(),
                last_exit: None,
                progress,
            }),
            (holder, _) => Self::from_journal(batch, holder),
        }
    }

    /// Builds the view of a detached batch from the progress that its hosts reported.
    pub fn from_remote(record: &DetachRecord, progress: BatchProgress) -> Self {
        let state = progress.end_marker.as_ref().map_or(BatchLifecycle::Running, |end_marker| end_marker.state);
        let end_marker = progress.end_marker.as_ref();
        let last_exit = end_marker.map(|&EndMarker { completion, exit_code, at_ms, .. }| ManagerExit {
            completion,
            exit_code,
            is_final: true,
            at_ms,
        });
        Self { state, holder: None, manager_hosts: record.replica_names(), last_exit, progress }
    }

    /// Loads the view of a batch that this process has just stopped running. Ignores the lock, which this process may
    /// still hold.
    pub fn load_after_exit(batch: &StoredBatch) -> Result<Self, Error> {
        Self::from_journal(batch, None)
    }

    fn from_journal(batch: &StoredBatch, holder: Option<LockHolder>) -> Result<Self, Error> {
        let mut summary = JournalSummary::default();
        // A process that has only just started may not have created the journal yet.
        if holder.is_none() || batch.path.join(super::journal::JOURNAL_FILE).exists() {
            read_journal(&batch.path, |entry| summary.add(entry))?;
        }
        let state = match (&holder, summary.recovered.exit) {
            (Some(_), _) => BatchLifecycle::Running,
            (None, last_exit) => derive_state(last_exit, EndMarker::read(&batch.path).as_ref()),
        };
        let last_exit = summary.recovered.exit.filter(|_| holder.is_none());
        let mut progress = summary.progress();
        if holder.is_some() && summary.recovered.exit.is_none() {
            // The process has not written its first progress snapshot yet.
            progress.workers.iter_mut().for_each(|worker| worker.state = "starting".to_owned());
        }
        Ok(Self { state, holder, manager_hosts: Vec::new(), last_exit, progress })
    }
}

impl BatchOverview {
    /// Returns `None` if the batch cannot be read.
    pub fn load(batch: &StoredBatch) -> Option<Self> {
        let owner = BatchOwner::detect(&batch.path);
        if let (BatchOwner::Unowned, Some(EndMarker { state, completion, exit_code, .. })) =
            (&owner, EndMarker::read(&batch.path))
        {
            let total = completion.completed + completion.failed + completion.cancelled;
            let completed = completion.completed;
            let failed = completion.failed;
            return Some(Self { state, completed, failed, total, is_growing: false, exit_code: Some(exit_code) });
        }
        let progress = match owner {
            BatchOwner::Process(_) | BatchOwner::Handover(_) => BatchProgress::read(&batch.path),
            BatchOwner::Hosts(_) => DetachRecord::cached_progress(&batch.path),
            BatchOwner::Unowned => None,
        };
        if let Some(BatchProgress { completed, failed, total, is_growing, end_marker, .. }) = progress {
            let (state, exit_code) = end_marker.map(|end_marker| (end_marker.state, end_marker.exit_code)).unzip();
            let state = state.unwrap_or(BatchLifecycle::Running);
            return Some(Self { state, completed, failed, total, is_growing, exit_code });
        }
        let recovered = recover_state(&batch.path).ok()?;
        let counts = recovered.counts();
        let state = if matches!(owner, BatchOwner::Unowned) {
            derive_state(recovered.exit, None)
        } else {
            BatchLifecycle::Running
        };
        Some(Self {
            state,
            completed: counts.completed,
            failed: counts.failed,
            total: counts.total,
            is_growing: counts.is_growing,
            exit_code: recovered.exit.map(|last_exit| last_exit.exit_code),
        })
    }
}

/// Determines the state of a batch that is not running.
fn derive_state(last_exit: Option<ManagerExit>, marker: Option<&EndMarker>) -> BatchLifecycle {
    match (last_exit, marker) {
        (_, Some(marker)) => marker.state,
        (Some(ManagerExit { is_final: true, exit_code: 0, .. }), None) => BatchLifecycle::Completed,
        (Some(ManagerExit { is_final: true, completion, .. }), None)
            if completion.reason == titan_manager::FinishReason::Cancelled =>
        {
            BatchLifecycle::Cancelled
        }
        (Some(ManagerExit { is_final: true, .. }), None) => BatchLifecycle::Failed,
        _ => BatchLifecycle::Interrupted,
    }
}

/// Calls `visit` with each entry of a batch's journal. Another process may still be appending to the journal.
pub fn read_journal(batch_dir: &Path, mut visit: impl FnMut(JournalEntry)) -> Result<(), Error> {
    let path = batch_dir.join(super::journal::JOURNAL_FILE);
    let bytes = fs::read(&path).map_err(|error| read_error(&error_with_path(&path, &error)))?;
    let result = journal::read(&bytes, |entry, _| visit(entry));
    result.map(drop).map_err(|error| read_error(&format!("{}: {error}", path.display())))
}

/// Replays a batch's journal and returns the resulting state.
pub fn recover_state(batch_dir: &Path) -> Result<RecoveredState, Error> {
    let mut recovered = RecoveredState::default();
    read_journal(batch_dir, |entry| recovered.apply(entry, true)).map(|()| recovered)
}

fn read_error(cause: &dyn std::fmt::Display) -> Error {
    Error::local(format!("cannot read the batch state: {cause}"))
}

/// Returns a task's display name, such as `7` or `frame 2 (2 of 4)`.
///
/// A job's consecutive tasks can form groups, such as the tiles of one frame. The number then counts groups, and the
/// suffix gives the task's position in its group.
pub fn task_label(jobs: &[JobDisplayInfo], task: TaskId) -> String {
    let unnamed_job = JobDisplayInfo::default();
    let JobDisplayInfo { name, group_size } = jobs.get(task.job.0 as usize).unwrap_or(&unnamed_job);
    let group_size = (*group_size).max(1);
    let number = u64::from(task.index / group_size) + 1;
    let position = task.index % group_size + 1;
    let suffix = if group_size > 1 { format!(" ({position} of {group_size})") } else { String::new() };
    if jobs.len() <= 1 { format!("{number}{suffix}") } else { format!("{name} {number}{suffix}") }
}

/// Resolves a task selector of the form `17`, `JOB` or `JOB:17`. Numbers start at 1. If the selector names a group of
/// tasks, returns the group's first task.
pub fn find_task(jobs: &[JobDisplayInfo], task_count: impl Fn(JobId) -> u32, selector: &str) -> Result<TaskId, Error> {
    let is_number = selector.bytes().all(|byte| byte.is_ascii_digit());
    let (job_name, number) = match selector.rsplit_once(':') {
        Some((job_name, number)) => (Some(job_name), number),
        None if is_number => (None, selector),
        None => (Some(selector), "1"),
    };
    let usage_error = |message: String, hint: String| Err(Error::usage(message).with_hint(hint));
    let job_names: Vec<&str> = jobs.iter().map(|job| job.name.as_str()).collect();
    let job_index = match job_name {
        Some(name) => job_names.iter().position(|candidate| *candidate == name),
        None if job_names.len() == 1 => Some(0),
        None => {
            let hint = format!("use JOB:{selector}, where JOB is one of: {}", job_names.join(", "));
            return usage_error(
                format!("task '{}' is ambiguous: the batch has several jobs", printable(selector)),
                hint,
            );
        }
    };
    let Some(job_index) = job_index else {
        return usage_error(
            format!("job '{}' not found", printable(selector)),
            format!("use one of these jobs: {}", job_names.join(", ")),
        );
    };
    let job = JobId(job_index as u32);
    let group_size = jobs[job_index].group_size.max(1);
    let index = number.parse::<u32>().ok().and_then(|number| number.checked_sub(1)?.checked_mul(group_size));
    match index.filter(|index| *index < task_count(job)) {
        Some(index) => Ok(TaskId { job, index }),
        None => {
            let task_count_text = pluralize(u64::from(task_count(job) / group_size), "task");
            usage_error(
                format!("task '{}' not found", printable(selector)),
                format!("the job has {task_count_text}, numbered from 1"),
            )
        }
    }
}

/// Accumulates a batch's status from its journal entries.
#[derive(Default)]
pub struct JournalSummary {
    recovered: RecoveredState,
    traffic: TrafficTotals,
    /// For each task, the number of attempts that failed because of the task and not because of its host.
    failed_attempt_counts: SortedMap<TaskId, u64>,
    failed_tasks: SortedMap<TaskId, TaskOutcome>,
    first_entry_ms: Option<u64>,
    last_entry_ms: Option<u64>,
}

impl JournalSummary {
    pub fn add(&mut self, entry: JournalEntry) {
        let timestamp_ms = match &entry {
            JournalEntry::ManagerStarted { at_ms, .. }
            | JournalEntry::Manager { at_ms, .. }
            | JournalEntry::ManagerExited { at_ms, .. } => Some(*at_ms),
            _ => None,
        };
        self.first_entry_ms = self.first_entry_ms.or(timestamp_ms);
        self.last_entry_ms = timestamp_ms.or(self.last_entry_ms);
        self.traffic.add(&entry);
        match &entry {
            JournalEntry::ManagerStarted { should_retry_failed: true, .. } => self.failed_tasks.clear(),
            JournalEntry::Manager { record: ManagerRecord::TaskFinished { outcome, .. }, .. } => match outcome.state {
                TaskLifecycle::Completed => drop(self.failed_tasks.remove(&outcome.task)),
                TaskLifecycle::Failed => drop(self.failed_tasks.insert(outcome.task, outcome.clone())),
                _ => {}
            },
            JournalEntry::Manager {
                record: ManagerRecord::AttemptFailed { task, is_task_fault: true, .. }, ..
            } => {
                *self.failed_attempt_counts.entry(*task).or_default() += 1;
            }
            JournalEntry::Manager {
                record: ManagerRecord::Control { control: ControlCommand::Retry(tasks), .. },
                ..
            } => {
                tasks.iter().for_each(|task| drop(self.failed_tasks.remove(task)));
            }
            _ => {}
        }
        self.recovered.apply(entry, true);
    }

    /// Returns the progress, including the outcome if the batch has finished permanently.
    pub fn progress_with_outcome(&self) -> BatchProgress {
        let end_marker = self.recovered.exit.filter(|last_exit| last_exit.is_final).map(|last_exit| {
            let ManagerExit { completion, exit_code, at_ms, .. } = last_exit;
            EndMarker { state: derive_state(Some(last_exit), None), completion, exit_code, at_ms }
        });
        BatchProgress { end_marker, ..self.progress() }
    }

    fn progress(&self) -> BatchProgress {
        let mut counts = self.recovered.counts();
        // If a detached batch is cancelled before it has any results, its journal entries are never downloaded. Only
        // the manager's exit entry then has the task count.
        if let Some(ManagerExit { completion, is_final: true, .. }) = self.recovered.exit.filter(|_| counts.total == 0)
        {
            counts.total = completion.cancelled;
            counts.cancelled = completion.cancelled;
        }
        let mut tasks_by_reason: SortedMap<&str, Vec<TaskId>> = SortedMap::new();
        for outcome in self.failed_tasks.values() {
            tasks_by_reason.entry(outcome.reason.as_deref().unwrap_or_default()).or_default().push(outcome.task);
        }
        let failures = tasks_by_reason.into_iter().map(|(reason, tasks)| FailureSummary {
            reason: reason.to_owned(),
            state: "FAILED".to_owned(),
            count: tasks.len() as u64,
            task_labels: tasks
                .iter()
                .take(MAX_LISTED_FAILURES)
                .map(|task| task_label(&self.recovered.job_display_info, *task))
                .collect(),
        });
        let workers = self.recovered.host_names.iter().zip(0_u32..).map(|(host, host_id)| WorkerProgress {
            host: host.clone(),
            state: "ended".to_owned(),
            completed: self.recovered.host_counts(HostId(host_id)).completed,
            faults: self.recovered.host_counts(HostId(host_id)).faults,
            traffic: HostTraffic {
                sent_bytes: self.traffic.sent_bytes(host_id).unwrap_or(0),
                received_bytes: self.traffic.received_bytes(host_id),
            },
            reason: None,
            running: Vec::new(),
        });
        // The last attempt of a failed task was not retried.
        let retry_count =
            |(task, failure_count): (&TaskId, &u64)| failure_count - u64::from(self.failed_tasks.contains_key(task));
        let is_paused =
            self.recovered.controls.is_paused && self.recovered.exit.is_none_or(|last_exit| !last_exit.is_final);
        let elapsed_ms =
            self.last_entry_ms.zip(self.first_entry_ms).map_or(0, |(last, first)| last.saturating_sub(first));
        BatchProgress {
            total: counts.total,
            is_growing: counts.is_growing,
            completed: counts.completed,
            failed: counts.failed,
            cancelled: counts.cancelled,
            retries: self.failed_attempt_counts.iter().map(retry_count).sum(),
            elapsed_seconds: elapsed_ms as f64 / 1e3,
            workers: workers.collect(),
            wait_reasons: is_paused
                .then(|| "the batch is paused, and stays paused when it is resumed".to_owned())
                .into_iter()
                .collect(),
            failures: failures.collect(),
            ..BatchProgress::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use titan_manager::HostId;
    use titan_proto::id::{AttemptId, Epoch};

    use super::*;

    #[test]
    fn failure_without_attempt_does_not_reduce_retry_count() {
        let [attempted_task, unattempted_task] = [0, 1].map(|job| TaskId { job: JobId(job), index: 0 });
        let host = HostId(0);
        let attempt_failed = |number| {
            let attempt = AttemptId { epoch: Epoch(1), number };
            ManagerRecord::AttemptFailed {
                task: attempted_task,
                attempt,
                host,
                reason: String::new(),
                is_task_fault: true,
            }
        };
        let task_failed = |task| {
            let outcome = TaskOutcome {
                task,
                state: TaskLifecycle::Failed,
                attempt: None,
                attempt_count: 0,
                host: None,
                has_result: false,
                process: None,
                reason: None,
            };
            ManagerRecord::TaskFinished { outcome, summary: None }
        };
        let mut summary = JournalSummary::default();
        for record in [
            attempt_failed(1),
            attempt_failed(2),
            attempt_failed(3),
            task_failed(attempted_task),
            task_failed(unattempted_task),
        ] {
            summary.add(JournalEntry::Manager { record, at_ms: 0 });
        }
        assert_eq!(summary.progress().retries, 2);
    }

    #[test]
    fn task_labels_match_progress_display() {
        let job_info = |name: &str, group_size| JobDisplayInfo { name: name.to_owned(), group_size };
        let task = |job, index| TaskId { job: JobId(job), index };
        assert_eq!(task_label(&[job_info("map", 1)], task(0, 6)), "7");
        let jobs = [job_info("frame", 4), job_info("join", 1)];
        assert_eq!([task_label(&jobs, task(0, 5)), task_label(&jobs, task(1, 0))], ["frame 2 (2 of 4)", "join 1"]);
    }
}
