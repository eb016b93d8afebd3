//! The state of a batch, rebuilt from its journal: the progress of each task, and the outcomes that remain to be
//! reported.
//!
//! The journal records only the length and checksum of a task's result. The bytes are stored in the *spool*, in the
//! batch directory.

mod fingerprint;
mod loss;
mod queries;
pub(crate) mod schedule;
mod task;
mod values;
mod warnings;

use std::collections::{BTreeMap, BTreeSet};

use titan_proto::files::BlobId;
use titan_proto::id::{AttemptId, Epoch, JobId, TaskId};
use titan_proto::message::ResultSummary;
use titan_proto::time::Timestamp;

use super::counters::BatchCounters;
use super::entry::{AddedHost, BootId, JobDisplayInfo, JournalEntry, TimelineEvent};
use super::outputs::{CommittedFile, OutputNote};
use super::rows::JournaledRows;
use crate::control::{ControlCommand, ControlState, ParameterValues};
use crate::effect::{BatchCompletion, FinishReason, ManagerRecord, TaskOutcome};
use crate::event::HostId;
use crate::saved_state::SavedState;
use crate::status::TaskLifecycle;
pub use fingerprint::ValuesFingerprint;
pub(crate) use loss::JournalLoss;
use schedule::RecoveredSchedule;
pub(crate) use task::{RecoveredOutcome, RecoveredTask, RecoveredTaskState};
use values::JobInputs;
pub use warnings::RecordedWarnings;

/// Exit codes from this value up indicate that a signal stopped Titan.
const FIRST_SIGNAL_EXIT_CODE: u8 = 128;

/// Upper bound on the number of managers that can have run during a lost part of a journal.
const MAX_LOST_EPOCHS: u32 = 100_000;

/// The state of a batch, according to its journal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecoveredState {
    /// The epoch of the latest manager, or 0 if no manager has started.
    pub epoch: Epoch,
    /// Names of all hosts that the batch has ever had, indexed by host ID.
    pub host_names: Vec<String>,
    /// Display names of the jobs, indexed by job ID.
    pub job_display_info: Vec<JobDisplayInfo>,
    /// When the first manager started, in Unix milliseconds. For display only.
    pub started_at_ms: u64,
    /// The system boot during which the latest manager ran.
    pub boot: BootId,
    /// Whether the journal may be missing attempt assignments. They are not synced immediately, so a reboot can lose
    /// them.
    pub may_be_missing_assignments: bool,
    /// How the latest manager exited, or `None` if it has not recorded an exit.
    pub exit: Option<ManagerExit>,
    /// Whether the previous manager (the one before the latest) may have left agents running.
    pub may_have_running_agents: bool,
    /// How far a detached batch has been downloaded, as positions in its replicated log: first for task results, then
    /// for journal entries.
    pub download_positions: (u64, u64),
    /// The latest serialized definition of each service that was updated.
    pub updated_services: BTreeMap<JobId, Vec<u8>>,
    /// Whether the user has ever asked to cancel the batch.
    pub is_cancel_requested: bool,
    /// The locale variables with which all tasks run, once a remote host has been used.
    pub locale: Option<BTreeMap<String, String>>,
    /// Whether any host has reported retaining files for `titan fetch`.
    pub has_retained_files: bool,
    /// Whether a task that may have side effects has run again after its attempt was lost.
    pub has_repeated_tasks: bool,
    /// The latest digest of each service's input files.
    pub service_digests: BTreeMap<JobId, BlobId>,
    /// The cumulative effect of the user's control commands.
    pub controls: ControlState,
    /// The hosts that the user has added, in order.
    pub added_hosts: Vec<AddedHost>,
    /// Tasks that the user has retried. The result of the failed attempt may still be in the spool.
    retried_tasks: BTreeSet<TaskId>,
    /// The failed attempts of the retried tasks.
    pub retried_attempts: BTreeSet<AttemptId>,
    /// Failures whose tasks the user retried before the failure was reported. The next manager still reports them.
    pub superseded_failures: BTreeMap<TaskId, TaskOutcome>,
    /// When the user last started or resumed the batch, in Unix milliseconds.
    pub resumed_at_ms: u64,
    /// When each task last finished, in Unix milliseconds. Omits the tasks that have been reported as COMPLETED.
    pub task_finished_at_ms: BTreeMap<TaskId, u64>,
    /// The warnings that hosts have sent.
    pub warnings: RecordedWarnings,
    /// The notes about the outputs of each task.
    pub output_notes: BTreeMap<TaskId, Vec<OutputNote>>,
    /// Files that tasks had committed before they were reopened or committed again.
    pub withdrawn_files: Vec<CommittedFile>,
    /// For each reused task, when its result was made, in Unix milliseconds.
    pub reused_tasks: BTreeMap<TaskId, u64>,
    /// The rows of the jobs that have fanned out.
    pub rows: JournaledRows,
    /// The retries, the reused tasks and the work of each host.
    pub counters: BatchCounters,
    /// Why the previous manager finished, or `None` if it crashed or handed the running batch over to another manager.
    pub(crate) previous_finish_reason: Option<FinishReason>,
    pub(crate) schedule: RecoveredSchedule,
    /// The points at which entries are missing, oldest first.
    pub(crate) losses: Vec<JournalLoss>,
    plan_hash: Option<BlobId>,
    jobs: BTreeMap<JobId, RecoveredJob>,
    pub(crate) tasks: BTreeMap<TaskId, RecoveredTask>,
    /// Attempts that may still be running.
    pub(crate) assigned_attempts: BTreeMap<AttemptId, (TaskId, HostId)>,
    /// Attempts that failed or were dropped. Their agents may report them again, and they must not be counted twice.
    pub(crate) accounted_attempts: BTreeSet<AttemptId>,
    /// Parameter values of the tasks that have not been reported as COMPLETED.
    values: BTreeMap<TaskId, ParameterValues>,
    job_inputs: BTreeMap<JobId, JobInputs>,
    committed_files: BTreeMap<TaskId, Vec<CommittedFile>>,
}

/// How a manager exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ManagerExit {
    /// The reason for finishing, and the task counts.
    pub completion: BatchCompletion,
    /// Exit code of the `titan` process.
    pub exit_code: u8,
    /// Whether the batch has no work left to resume.
    pub is_final: bool,
    /// Time of the exit in Unix milliseconds. For display only.
    pub at_ms: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct RecoveredJob {
    task_count: u32,
    is_closed: bool,
}

/// A result that must be present in the spool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecoveredResult {
    /// The task that produced the result.
    pub task: TaskId,
    /// Length and checksum that the result must have.
    pub summary: ResultSummary,
    /// Whether the result's journal entry is known to have been synced. If not, the result was never reported.
    pub is_synced: bool,
    /// Whether a kernel produced the result instead of a process. The bytes of such a result may not have been synced,
    /// because they can be recomputed.
    pub is_kernel_result: bool,
    /// Whether the task waits for the commit of its output files, of which the journal has no record.
    pub is_uncommitted: bool,
}

impl RecoveredState {
    /// Rebuilds the state from entries, in order.
    pub fn from_entries(entries: impl IntoIterator<Item = JournalEntry>) -> Self {
        let mut state = Self::default();
        let is_synced = true;
        for entry in entries {
            state.apply(entry, is_synced);
        }
        state
    }

    /// Applies the next entry. `is_synced` is true if the entry is known to have been synced.
    pub fn apply(&mut self, entry: JournalEntry, is_synced: bool) {
        self.counters.apply(&entry);
        match entry {
            JournalEntry::ManagerStarted { epoch, boot, host_names, jobs, plan_hash, should_retry_failed, at_ms } => {
                let is_first_manager = self.epoch == Epoch::default();
                if self.plan_hash.is_none() {
                    self.started_at_ms = at_ms;
                }
                // A replicated manager takes over automatically. Any other manager was started by the user.
                if boot != BootId::Replicated {
                    self.resumed_at_ms = at_ms;
                    // The user may have fixed the hosts before resuming the batch.
                    self.schedule.hosts.forget_faults();
                }
                self.schedule.is_interrupted = false;
                self.previous_finish_reason = self.exit.map(|exit| exit.completion.reason);
                // A crash loses only the tail of a journal, so a journal that records the manager's exit is complete.
                let is_journal_intact = is_first_manager || boot == BootId::Replicated || self.exit.is_some();
                self.may_be_missing_assignments |= !is_journal_intact && (boot != self.boot || boot == BootId::Unknown);
                // A manager shuts down its agents when it exits, unless it exits for lack of workers.
                let has_released_agents =
                    self.exit.is_some_and(|exit| exit.completion.reason != FinishReason::NoWorkers);
                // The epoch never decreases, although a local manager may start with a lower one than the replicated
                // managers before it have reached.
                self.epoch = self.epoch.max(epoch);
                self.boot = boot;
                self.host_names = host_names;
                self.job_display_info = jobs;
                self.exit = None;
                self.plan_hash.get_or_insert(plan_hash);
                self.prepare_resume(should_retry_failed);
                // An agent that was unreachable when the manager exited was never shut down, so its attempts may still
                // be running.
                let is_unfinished = |task| {
                    self.tasks.get(task).is_none_or(|recovered| recovered.state == RecoveredTaskState::Unfinished)
                };
                let may_have_running_attempts = self.assigned_attempts.values().any(|(task, _)| is_unfinished(task));
                self.may_have_running_agents = !is_first_manager && (!has_released_agents || may_have_running_attempts);
            }
            JournalEntry::Manager { record, at_ms } => {
                self.task_finished_at_ms.extend(record.finished_task().map(|task| (task, at_ms)));
                self.schedule.apply(&record, Timestamp::from_millis(at_ms));
                self.apply_record(record, is_synced);
            }
            JournalEntry::ValuesRead { task, values } => self.apply_values_read(task, values),
            JournalEntry::Downloaded { results_position, entries_position } => {
                self.download_positions = (results_position, entries_position);
            }
            JournalEntry::ServiceUpdated { job, definition } => {
                self.updated_services.insert(job, definition);
                self.schedule.start_update(job);
            }
            JournalEntry::HostAdded(host) => {
                host.add_to(&mut self.host_names);
                self.added_hosts.push(host);
            }
            JournalEntry::EntriesLost => {
                // Agents may follow a manager of which this journal knows nothing, and may be running any task.
                self.epoch = Epoch(self.epoch.0.saturating_add(MAX_LOST_EPOCHS));
                self.may_be_missing_assignments = true;
                self.losses.push(JournalLoss::new(self));
                self.exit = None;
            }
            JournalEntry::LocaleChosen { variables } => self.locale = Some(variables),
            JournalEntry::CancelRequested => self.is_cancel_requested = true,
            JournalEntry::ServiceFilesChanged { job, digest } => {
                self.service_digests.insert(job, digest);
            }
            JournalEntry::Timeline { event: TimelineEvent::FilesRetained { .. }, .. } => self.has_retained_files = true,
            JournalEntry::Timeline { event: TimelineEvent::RunsAgain { .. }, .. } => self.has_repeated_tasks = true,
            JournalEntry::Timeline { event, .. } => {
                self.warnings.insert(&event);
            }
            JournalEntry::Output(note) => self.output_notes.entry(note.task).or_default().push(note),
            JournalEntry::RowsRead(chunk) => {
                let job = chunk.job;
                if let Some(rows) = self.rows.add(chunk) {
                    self.jobs.insert(job, RecoveredJob { task_count: rows.len() as u32, is_closed: true });
                    if rows.is_empty() {
                        self.tasks.remove(&TaskId { job, index: 0 });
                    }
                }
            }
            JournalEntry::TaskSigned { task, .. } => {
                self.reused_tasks.remove(&task);
            }
            JournalEntry::TaskReused { task, origin } => {
                self.reused_tasks.insert(task, origin.ran_at_ms);
            }
            JournalEntry::TaskIdentified { .. }
            | JournalEntry::TaskFingerprinted { .. }
            | JournalEntry::NamedFilesChecked { .. }
            | JournalEntry::MoreJobs(_) => {}
            JournalEntry::OutputsWithdrawn { task } => self.withdraw_files(task),
            JournalEntry::Reopened { task } => self.reopen(task),
            JournalEntry::FilesCommitted { task, files } => self.committed_files.entry(task).or_default().extend(files),
            JournalEntry::TaskReported { task } => {
                self.superseded_failures.remove(&task);
                let recovered = self.task_mut(task);
                match &mut recovered.state {
                    RecoveredTaskState::Finished(finished) if finished.outcome.state == TaskLifecycle::Completed => {
                        recovered.state = RecoveredTaskState::Reported;
                        self.task_finished_at_ms.remove(&task);
                        self.values.remove(&task);
                    }
                    // A failure is retained, because the task may be retried and is listed in summaries.
                    RecoveredTaskState::Finished(finished) if finished.outcome.state == TaskLifecycle::Failed => {
                        finished.is_reported = true;
                    }
                    _ => {}
                }
            }
            JournalEntry::ManagerExited { completion, exit_code, is_final, at_ms } => {
                self.exit = Some(ManagerExit { completion, exit_code, is_final, at_ms });
                if is_final {
                    self.schedule.reset_for_rerun();
                }
                if completion.reason == FinishReason::Done && !is_final && exit_code < FIRST_SIGNAL_EXIT_CODE {
                    // An exit with these properties means that reading the parameter values failed. Older versions of
                    // Titan closed the job even in that case, so reopen it.
                    let jobs_with_inputs = self.jobs.iter_mut().filter(|(job, _)| self.job_inputs.contains_key(job));
                    for (_, job) in jobs_with_inputs {
                        job.is_closed = false;
                    }
                }
            }
        }
    }

    fn apply_record(&mut self, record: ManagerRecord, is_synced: bool) {
        if let Some(attempt) = record.finished_attempt() {
            self.assigned_attempts.remove(&attempt);
        }
        match record {
            ManagerRecord::JobGrown { job, .. } if self.rows.get(job).is_some() => {}
            ManagerRecord::JobGrown { job, task_count } => {
                self.job_mut(job).task_count = self.job_mut(job).task_count.max(task_count);
            }
            ManagerRecord::JobClosed { job } => self.job_mut(job).is_closed = true,
            ManagerRecord::AttemptAssigned { task, attempt, host } => {
                self.assigned_attempts.insert(attempt, (task, host));
                self.tasks.entry(task).and_modify(|task| task.is_latest_attempt_counted = false);
            }
            ManagerRecord::Saved(SavedState::Retries { task, state }) => {
                let task = self.task_mut(task);
                task.set_attempt_count(state.finished_attempts);
                task.failures = state.failures;
            }
            ManagerRecord::Saved(SavedState::AttemptUncounted { task }) => {
                self.task_mut(task).is_latest_attempt_counted = false;
            }
            ManagerRecord::Saved(_) | ManagerRecord::HostFault { .. } => {}
            ManagerRecord::Control { request, control } => {
                self.controls.apply(request, &control);
                match control {
                    ControlCommand::Retry(tasks) => {
                        for task in tasks {
                            self.apply_retry(task);
                        }
                    }
                    ControlCommand::DeclareDead(hosts) => {
                        self.assigned_attempts.retain(|_, (_, host)| !hosts.contains(host));
                    }
                    _ => {}
                }
            }
            ManagerRecord::ValuesAppended { request, first_task, values } => {
                self.apply_values_appended(request, first_task, values);
            }
            ManagerRecord::AttemptDropped { attempt } => {
                self.accounted_attempts.insert(attempt);
            }
            ManagerRecord::ResultAccepted(result) => {
                self.withdraw_files(result.task);
                self.superseded_failures.remove(&result.task);
                let task = self.task_mut(result.task);
                task.attempt_count += 1;
                task.state = RecoveredTaskState::Committing(Box::new(result));
                task.is_synced = is_synced;
            }
            ManagerRecord::AttemptFailed { task, attempt, is_task_fault, .. } => {
                self.accounted_attempts.insert(attempt);
                let task = self.task_mut(task);
                task.failures += u32::from(is_task_fault);
                task.attempt_count += u32::from(is_task_fault);
            }
            ManagerRecord::MemoryRaised { task, attempt, .. } => {
                self.accounted_attempts.insert(attempt);
                self.task_mut(task).attempt_count += 1;
            }
            ManagerRecord::TaskFinished { outcome, summary } => {
                if outcome.state != TaskLifecycle::Cancelled {
                    self.superseded_failures.remove(&outcome.task);
                }
                let task = self.task_mut(outcome.task);
                let accepted_result =
                    if let RecoveredTaskState::Committing(result) = &task.state { Some(**result) } else { None };
                task.set_attempt_count(outcome.attempt_count);
                task.is_synced = is_synced;
                task.state = RecoveredTaskState::Finished(Box::new(RecoveredOutcome {
                    outcome,
                    summary,
                    is_reported: false,
                    accepted_result,
                }));
            }
        }
    }

    /// Reopens a task that the user has retried, if it is FAILED.
    fn apply_retry(&mut self, task: TaskId) {
        if let RecoveredTaskState::Finished(finished) = &self.task_mut(task).state
            && finished.outcome.state == TaskLifecycle::Failed
        {
            let attempt = finished.outcome.attempt;
            self.retried_attempts.extend(attempt);
            self.superseded_failures.extend(self.tasks[&task].unreported_failure());
            self.reopen(task);
            self.task_mut(task).failures = 0;
            self.retried_tasks.insert(task);
            self.schedule.inherited_failures.remove(&task);
        }
    }

    /// Returns the hash of the batch's task definitions, or `None` if no manager has started.
    pub fn plan_hash(&self) -> Option<BlobId> {
        self.plan_hash
    }

    /// Makes the next manager treat a stopped replica as one that has never been ready, and so has no data to lose.
    pub fn forget_readiness(&mut self, replica: TaskId) {
        if let Some(service) = self.schedule.services.get_mut(&replica.job) {
            service.ready_since.remove(&replica.index);
        }
    }

    /// Prepares the state for the next manager by reopening CANCELLED tasks, and also FAILED tasks if
    /// `should_retry_failed` is set. Returns the tasks that will run again.
    pub fn prepare_resume(&mut self, should_retry_failed: bool) -> Vec<TaskId> {
        if should_retry_failed {
            self.superseded_failures.extend(self.tasks.values().filter_map(RecoveredTask::unreported_failure));
            self.controls.cancelled_tasks.clear();
            self.schedule.inherited_failures.clear();
            self.schedule.reset_for_rerun();
        }
        let mut reopened_tasks = Vec::new();
        for (task, recovered) in &mut self.tasks {
            let is_retried = recovered.state == RecoveredTaskState::Unfinished && self.retried_tasks.contains(task);
            let is_reopened = recovered.reopen_for_resume(should_retry_failed);
            if is_reopened || is_retried {
                reopened_tasks.push(*task);
            }
        }
        // A failed task may have committed some outputs.
        for task in &reopened_tasks {
            self.withdraw_files(*task);
        }
        reopened_tasks
    }

    /// Marks a task as unfinished, so that it runs again.
    fn reopen(&mut self, task: TaskId) {
        self.task_mut(task).state = RecoveredTaskState::Unfinished;
        self.withdraw_files(task);
        self.reused_tasks.remove(&task);
        self.schedule.reopen_services();
    }

    /// Moves a task's committed files to `withdrawn_files`, and drops the notes about them.
    fn withdraw_files(&mut self, task: TaskId) {
        self.withdrawn_files.extend(self.committed_files.remove(&task).unwrap_or_default());
        self.output_notes.entry(task).and_modify(|notes| notes.retain(|note| note.kind.is_about_input()));
    }

    fn job_mut(&mut self, job: JobId) -> &mut RecoveredJob {
        self.jobs.entry(job).or_default()
    }

    fn task_mut(&mut self, task: TaskId) -> &mut RecoveredTask {
        self.tasks.entry(task).or_default()
    }
}

#[cfg(test)]
mod tests;
