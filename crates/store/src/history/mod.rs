//! The read model of a batch: its tasks and their attempts, rebuilt from the journal.
//!
//! Everything that describes a batch to the user reads a [`BatchHistory`], so that ids, states and values agree. It is
//! the same model whether the batch is running, interrupted, detached or finished. A manager instead recovers a
//! [`RecoveredState`](titan_manager::journal::RecoveredState), which forgets finished tasks.
//!
//! - [`task`]: what is known about one task. [`task_table`] stores it.
//! - [`attempts`]: where and when each attempt ran, and how it ended.
//! - [`files`]: the outputs of tasks, and the files that remain on hosts.
//! - [`query`]: selects and orders tasks.
//! - [`summary`]: the task counts, failures and host totals.
//! - [`annotations`] and [`manager_runs`]: host outages, wait reasons, and the periods in which a manager ran.
//! - [`reader`]: keeps a history current while its journal grows.
//!
//! Times are Unix milliseconds.

pub mod annotations;
mod attempts;
mod files;
mod manager_runs;
pub mod query;
mod reader;
mod summary;
mod task;
mod task_table;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::Path;

use titan_config::Error;
use titan_manager::journal::recovered::ManagerExit;
use titan_manager::journal::{BatchCounters, JobDisplayInfo, JournalEntry, JournaledRows, TimelineEvent};
use titan_manager::{ControlCommand, HostId, ManagerRecord, SavedState, StartedAttempt, TaskOutcome};
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::RetainedFiles;
use titan_spec::batch::{Batch, Job, JobValues};

use crate::naming::TaskNaming;
use crate::progress::BatchProgress;
use crate::spool::{StoredResult, retained_output};
use crate::traffic::TrafficTotals;
use annotations::TimelineAnnotations;
use attempts::AttemptLog;
pub use attempts::{AttemptIndex, AttemptRecord, AttemptStatus, OutputExtent};
use files::FileTable;
pub use manager_runs::ManagerChange;
use manager_runs::ManagerRuns;
pub use reader::HistoryReader;
pub use task::{STOPPED_REASON, TaskView};
use task_table::TaskTable;

/// Everything that has happened in a batch.
#[derive(Debug, Default)]
pub struct BatchHistory {
    /// The tasks that may have side effects, and that ran again because an attempt was lost.
    repeated_tasks: BTreeSet<TaskId>,
    /// The attempts that were given a checkpoint.
    checkpoint_restores: BTreeSet<AttemptId>,
    /// The batch's specification, if it is available. Without it, tasks of arrays have no values.
    pub batch: Option<Batch>,
    pub naming: TaskNaming,
    /// Indexed by job ID.
    pub jobs: Vec<JobDisplayInfo>,
    /// Indexed by host ID.
    pub host_names: Vec<String>,
    /// How the latest manager exited. `None` if it is running or was killed.
    pub exit: Option<ManagerExit>,
    /// The failures that were attributed to a host instead of a task, each with its time.
    pub host_faults: Vec<(HostId, u64)>,
    pub counters: BatchCounters,
    pub traffic: TrafficTotals,
    pub annotations: TimelineAnnotations,
    /// The last time at which the batch is known to have been running.
    pub last_event_ms: u64,
    /// The rows of the jobs that have fanned out.
    pub rows: JournaledRows,
    tasks: TaskTable,
    attempts: AttemptLog,
    files: FileTable,
    manager_runs: ManagerRuns,
    is_paused: bool,
    /// Why the latest manager could not read all values.
    feed_error: Option<String>,
}

impl BatchHistory {
    pub fn new(batch: Option<Batch>) -> Self {
        Self { batch, ..Self::default() }
    }

    /// Reads the journal in `batch_dir`. Another process may still be appending to it.
    pub fn read(batch_dir: &Path) -> Result<Self, Error> {
        let mut reader = HistoryReader::new(batch_dir, None);
        reader.catch_up().map(|()| reader.history)
    }

    /// Applies the next entry of the journal.
    pub fn apply(&mut self, entry: JournalEntry) {
        self.counters.apply(&entry);
        self.traffic.add(&entry);
        match entry {
            JournalEntry::ManagerStarted { host_names, jobs, boot, should_retry_failed, at_ms, .. } => {
                // The new manager assigns again each attempt that it adopts.
                self.end_manager_run();
                self.manager_runs.record_start(&boot, at_ms);
                self.last_event_ms = self.last_event_ms.max(at_ms);
                self.host_names = host_names;
                self.exit = None;
                self.feed_error = None;
                self.set_jobs(jobs);
                if should_retry_failed {
                    for task in self.tasks.unsuccessful() {
                        self.reopen(task);
                    }
                }
            }
            JournalEntry::MoreJobs(jobs) => self.set_jobs([&self.jobs[..], &jobs].concat()),
            JournalEntry::ManagerExited { completion, exit_code, is_final, at_ms } => {
                // The exit entry of a download was written after the batch had stopped running.
                if !self.manager_runs.is_downloading() {
                    self.record_activity(at_ms);
                }
                self.end_manager_run();
                self.exit = Some(ManagerExit { completion, exit_code, is_final, at_ms });
            }
            JournalEntry::Manager { record, at_ms } => self.apply_record(record, at_ms),
            JournalEntry::Timeline { event, at_ms } => self.apply_timeline_event(event, at_ms),
            JournalEntry::ValuesRead { task, values } => self.tasks.set_values(task, &values),
            JournalEntry::TaskIdentified { task, identity } => {
                self.files.identities.insert(task, identity);
            }
            JournalEntry::TaskFingerprinted { task, fingerprint, ran_at_ms } => {
                self.files.fingerprints.insert(task, (fingerprint, ran_at_ms));
            }
            JournalEntry::TaskSigned { task, signature } => self.files.set_signature(task, signature),
            JournalEntry::TaskReused { task, origin } => {
                self.files.origins.insert(task, origin);
            }
            // A resumed batch may repeat the check, but no longer knows what the task has seen.
            JournalEntry::NamedFilesChecked { task, check } => {
                self.files.named_files.entry(task).or_insert(check);
            }
            JournalEntry::RowsRead(chunk) => {
                let job = chunk.job;
                if let Some(rows) = self.rows.add(chunk) {
                    self.tasks.set_final_count(job, rows.len() as u32);
                }
            }
            JournalEntry::FilesCommitted { task, files } => self.files.add_committed(task, files),
            JournalEntry::Output(note) => self.files.add_note(note),
            JournalEntry::OutputsWithdrawn { task } => self.files.withdraw_outputs(task),
            JournalEntry::Reopened { task } => self.reopen(task),
            JournalEntry::HostAdded(host) => {
                host.add_to(&mut self.host_names);
            }
            JournalEntry::Downloaded { entries_position, .. } => self.manager_runs.record_download(entries_position),
            JournalEntry::TaskReported { .. }
            | JournalEntry::ServiceUpdated { .. }
            | JournalEntry::ServiceFilesChanged { .. }
            | JournalEntry::EntriesLost
            | JournalEntry::LocaleChosen { .. }
            | JournalEntry::CancelRequested => {}
        }
    }

    fn apply_record(&mut self, record: ManagerRecord, at_ms: u64) {
        match record {
            ManagerRecord::JobGrown { job, .. } if self.rows.get(job).is_some() => return,
            // A download writes these records too, so their times do not show that a manager was running.
            ManagerRecord::JobGrown { job, task_count } => return self.tasks.grow(job, task_count),
            ManagerRecord::JobClosed { job } => return self.tasks.close(job),
            ManagerRecord::ValuesAppended { first_task, values, .. } => {
                let tasks = first_task.and_following();
                for (task, values) in tasks.zip(&values) {
                    self.tasks.set_values(task, values);
                }
                return;
            }
            ManagerRecord::AttemptAssigned { task, attempt, host } => {
                self.tasks.clear_cancellation(task);
                self.attempts.assign(task, attempt, host, at_ms);
            }
            ManagerRecord::Saved(SavedState::Running { attempt, elapsed }) => {
                self.attempts.start(attempt, at_ms.saturating_sub(elapsed.as_millis() as u64));
            }
            ManagerRecord::Saved(SavedState::DependentReopened { task }) => self.reopen(task),
            ManagerRecord::Saved(_) => return,
            ManagerRecord::AttemptDropped { attempt } => self.attempts.abandon(attempt, at_ms),
            ManagerRecord::AttemptFailed { task, attempt, host, reason, is_task_fault } => {
                let reason = task_table::intern(&mut self.tasks.attempt_messages, &reason);
                self.attempts.fail(task, attempt, host, at_ms).set_failure(reason, is_task_fault);
            }
            ManagerRecord::MemoryRaised { task, attempt, host, reason, .. } => {
                let reason = task_table::intern(&mut self.tasks.attempt_messages, &reason);
                self.attempts.fail(task, attempt, host, at_ms).set_failure(reason, /* is_task_fault */ true);
            }
            ManagerRecord::ResultAccepted(result) => {
                self.files.withdraw_outputs(result.task);
                self.attempts.accept(&result, at_ms);
            }
            ManagerRecord::TaskFinished { outcome, summary } => {
                let outcome = if self.counters.is_reused(outcome.task) {
                    // A task that is recognized only at run time has been assigned to a host, but never sent there.
                    self.attempts.withdraw_accepted(outcome.task, at_ms);
                    let attempt_count = outcome.attempt_count.saturating_sub(1);
                    TaskOutcome { attempt_count, ..TaskOutcome::without_attempt(outcome.task, outcome.state) }
                } else {
                    outcome
                };
                let final_attempt = self.attempts.finish_task(&outcome, summary, at_ms);
                self.tasks.finish(&outcome, final_attempt, at_ms);
            }
            ManagerRecord::HostFault { host } => self.host_faults.push((host, at_ms)),
            ManagerRecord::Control { control: ControlCommand::Retry(tasks), .. } => {
                for task in tasks {
                    if self.tasks.has_failed(task) {
                        self.reopen(task);
                    }
                }
            }
            ManagerRecord::Control { control: ControlCommand::Pause, .. } => self.is_paused = true,
            ManagerRecord::Control { control: ControlCommand::Unpause, .. } => self.is_paused = false,
            ManagerRecord::Control { .. } => {}
        }
        self.record_activity(at_ms);
    }

    fn apply_timeline_event(&mut self, event: TimelineEvent, at_ms: u64) {
        match event {
            TimelineEvent::AttemptWasted { task, attempt, host, ran_ms, reason } => {
                self.attempts.waste(task, attempt, host, at_ms.saturating_sub(ran_ms)..at_ms, reason);
            }
            TimelineEvent::AttemptOrphaned { task, attempt, host, ran_ms } => {
                self.attempts.orphan(task, attempt, host, at_ms.saturating_sub(ran_ms)..at_ms);
            }
            TimelineEvent::FeedFailed { reason } => self.feed_error = Some(reason),
            TimelineEvent::RunsAgain { task } => return self.repeated_tasks.extend([task]),
            TimelineEvent::CheckpointRestored { attempt, .. } => return self.checkpoint_restores.extend([attempt]),
            TimelineEvent::FilesRetained { host, files } => return self.files.add_retained(host, files),
            event => return self.annotations.add(event, at_ms),
        }
        self.record_activity(at_ms);
    }

    /// Adds what the journal of a running batch does not have yet: that time has passed, and that the attempts in
    /// `progress` have started.
    pub fn observe_running(&mut self, progress: &BatchProgress, now_ms: u64) {
        self.last_event_ms = self.last_event_ms.max(now_ms);
        for StartedAttempt { attempt, elapsed, .. } in progress.running_attempts(&self.host_names) {
            self.attempts.start_if_scheduled(attempt, now_ms.saturating_sub(elapsed.as_millis() as u64));
        }
        self.attempts.extend_running(self.last_event_ms);
    }

    /// Ends whatever lasts only while a manager runs. The journal of a killed manager does not record this.
    pub fn end_manager_run(&mut self) {
        self.attempts.abandon_all(self.last_event_ms);
        self.annotations.close(self.last_event_ms);
    }

    fn record_activity(&mut self, at_ms: u64) {
        self.manager_runs.record_event(at_ms);
        self.last_event_ms = self.last_event_ms.max(at_ms);
    }

    fn set_jobs(&mut self, jobs: Vec<JobDisplayInfo>) {
        self.naming = TaskNaming::new(&jobs, self.batch.as_ref());
        self.jobs = jobs;
    }

    fn reopen(&mut self, task: TaskId) {
        self.tasks.reopen(task);
        self.attempts.reopen(task);
        self.files.withdraw_outputs(task);
        self.files.origins.remove(&task);
    }

    pub fn task(&self, task: TaskId) -> TaskView<'_> {
        TaskView::new(self, task)
    }

    /// Returns all tasks, in order.
    pub fn tasks(&self) -> impl Iterator<Item = TaskView<'_>> {
        self.tasks.ids().map(|task| self.task(task))
    }

    /// Returns the tasks that the user's `selector` names. See [`TaskNaming::select`].
    pub fn select(&self, selector: &str) -> Result<Vec<TaskId>, Error> {
        self.naming.select(selector, &|job| self.tasks.count(job), self.tasks.is_growing())
    }

    /// Returns the attempts that have started, in the order of their start.
    pub fn started_attempts(&self) -> Vec<&AttemptRecord> {
        let mut attempts: Vec<&AttemptRecord> = self.attempts.iter().filter(|attempt| attempt.has_started()).collect();
        attempts.sort_unstable_by_key(|attempt| (attempt.start_ms, attempt.end_ms));
        attempts
    }

    /// Returns the hosts' reports of files that were not downloaded, at most one per attempt.
    pub fn retained_files(&self) -> &[(HostId, RetainedFiles)] {
        &self.files.retained
    }

    /// Returns the tasks that may have side effects, and that ran again because an attempt was lost.
    pub fn repeated_tasks(&self) -> &BTreeSet<TaskId> {
        &self.repeated_tasks
    }

    /// Returns true if an attempt was given a checkpoint of an earlier one.
    pub fn has_restored_checkpoint(&self, attempt: AttemptId) -> bool {
        self.checkpoint_restores.contains(&attempt)
    }

    /// Opens the stdout and stderr of an attempt, from the first of the batch directories that has them.
    pub fn open_output(&self, attempt: &AttemptRecord, batch_dirs: &[&Path]) -> Option<StoredResult> {
        // The result of a kernel's task is binary data.
        if self.job(attempt.task.job).is_some_and(|job| !job.is_command()) {
            return None;
        }
        let latest_result = self.attempts.of_task(attempt.task).find(|attempt| attempt.has_result);
        let owner = latest_result.filter(|latest| latest.id == attempt.id).map(|_| attempt.task);
        batch_dirs.iter().find_map(|batch_dir| retained_output::open(batch_dir, attempt.id, owner))
    }

    pub fn host_name(&self, host: HostId) -> &str {
        self.host_names.get(host.0 as usize).map_or("?", String::as_str)
    }

    /// Returns the definition of a job, if the specification is available.
    pub fn job(&self, job: JobId) -> Option<&Job> {
        self.batch.as_ref()?.jobs.get(job.0 as usize)
    }

    /// Returns the names of the columns, if the tasks come from tables with headers. Such a batch has only one job.
    pub fn column_names(&self) -> &[Vec<u8>] {
        match self.job(JobId(0)).map(|job| &job.values) {
            Some(JobValues::Lists(lists)) => &lists.column_names,
            _ => &[],
        }
    }

    pub fn is_service(&self, job: JobId) -> bool {
        self.job(job).is_some_and(|job| job.service.is_some())
    }

    /// Returns when and why the manager changed after the first attempt, in ascending order. An earlier change, such as
    /// the handover of a new detached batch, is a part of the batch's start.
    pub fn manager_changes(&self) -> Vec<(u64, ManagerChange)> {
        let first_start_ms = self.attempts.iter().next().map_or(u64::MAX, |attempt| attempt.start_ms);
        self.manager_runs.changes().into_iter().filter(|(at_ms, _)| *at_ms > first_start_ms).collect()
    }

    /// Returns the number of manager runs, starting with the one that assigned the first attempt.
    pub fn run_count(&self) -> usize {
        1 + self.manager_changes().len()
    }

    pub fn first_event_ms(&self) -> u64 {
        self.manager_runs.start_times_ms().first().copied().unwrap_or(self.last_event_ms)
    }

    /// Returns the time from the start of the batch to its last event.
    pub fn elapsed_ms(&self) -> u64 {
        self.last_event_ms.saturating_sub(self.first_event_ms())
    }

    /// Returns the total time during which a manager was running.
    pub fn active_ms(&self) -> u64 {
        self.elapsed_ms().saturating_sub(self.manager_runs.paused_ms())
    }
}
