//! Reconstructs from a batch's journal where and when each attempt ran, and how it ended.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::path::Path;

use titan_collections::{SortedMap, SortedSet};
use titan_config::{Error, templates};
use titan_manager::journal::{JobDisplayInfo, JournalEntry, TimelineEvent, WasteReason};
use titan_manager::{ManagerRecord, TaskLifecycle, TaskOutcome};
use titan_proto::command::{CommandArg, ProcessExit};
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_spec::batch::job::expand_command;
use titan_spec::batch::{Batch, BatchKind, JobValues, RunSpec};
use titan_store::end_marker::BatchLifecycle;
use titan_store::progress::{BatchProgress, TaskProgress, WorkerProgress};
use titan_store::traffic::TrafficTotals;
use titan_store::view::{BatchView, task_label};
use titan_store::{now_ms, view};

use super::annotations::TimelineAnnotations;
use super::manager_runs::ManagerRuns;

/// How an attempt ended, or that it is still running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AttemptStatus {
    Completed,
    Failed,
    /// The attempt failed, and its task was retried.
    Retried,
    Running,
    /// The attempt was lost together with its agent.
    Lost,
    /// The batch or the task was stopped.
    Stopped,
    /// Another attempt of the same task finished first.
    Superseded,
}

/// One execution of a task. Times are Unix milliseconds.
#[derive(Debug, Clone, Copy)]
pub(super) struct AttemptRecord {
    pub(super) task: TaskId,
    /// The ID of the host.
    pub(super) host: u32,
    pub(super) start_ms: u64,
    pub(super) end_ms: u64,
    pub(super) status: AttemptStatus,
    /// Peak memory of the process, or 0 if it was not measured.
    pub(super) max_rss_bytes: u64,
}

impl AttemptRecord {
    pub(super) fn duration_ms(&self) -> u64 {
        self.end_ms - self.start_ms
    }
}

/// A FAILED or CANCELLED task that has a recorded reason.
#[derive(Debug)]
pub(super) struct UnsuccessfulTask {
    pub(super) outcome: TaskOutcome,
    pub(super) reason: String,
}

/// A failure that was attributed to a host instead of a task.
#[derive(Debug, Clone, Copy)]
pub(super) struct HostFaultRecord {
    /// The ID of the host.
    pub(super) host: u32,
    pub(super) at_ms: u64,
}

/// The attempts, failures and other events of a batch. Times are Unix milliseconds.
#[derive(Debug, Default)]
pub(super) struct BatchHistory {
    /// Indexed by host ID.
    pub(super) host_names: Vec<String>,
    pub(super) jobs: Vec<JobDisplayInfo>,
    pub(super) attempts: Vec<AttemptRecord>,
    pub(super) unsuccessful_tasks: SortedMap<TaskId, UnsuccessfulTask>,
    pub(super) host_faults: Vec<HostFaultRecord>,
    /// The start time of each manager run.
    pub(super) manager_starts_ms: Vec<u64>,
    pub(super) last_event_ms: u64,
    /// Total time during which no manager was running.
    paused_ms: u64,
    manager_runs: ManagerRuns,
    /// The bytes sent to and received from each host.
    pub(super) traffic: TrafficTotals,
    pub(super) annotations: TimelineAnnotations,
    /// The batch's specification, if it could be read.
    pub(super) batch: Option<Batch>,
    /// Jobs that are services, which do not occupy slots.
    pub(super) service_jobs: SortedSet<JobId>,
    /// When each unfinished attempt was assigned to its host.
    assigned_at_ms: HashMap<AttemptId, u64>,
    /// Durations of failed attempts whose duration entry precedes their failure entry in the journal. Each is removed
    /// when the failure entry is read.
    failed_durations_ms: HashMap<AttemptId, u64>,
    /// Indexes into `attempts` of the failed attempts that have no recorded duration.
    attempts_without_duration: HashMap<AttemptId, usize>,
    /// Attempts that were running when their manager was killed, and whose outcome is not known yet.
    orphaned_attempts: HashMap<AttemptId, AttemptRecord>,
    /// Index into `attempts` of each task's last failed attempt.
    last_failed_attempts: HashMap<TaskId, usize>,
    /// The input values of the unsuccessful tasks, for their rerun commands.
    unsuccessful_task_values: HashMap<TaskId, Vec<Vec<u8>>>,
}

impl BatchHistory {
    /// Reads a batch's journal. `view` supplies the attempts that are currently running.
    pub(super) fn read(journal_dir: &Path, batch: Option<Batch>, view: &BatchView) -> Result<Self, Error> {
        let jobs = batch.iter().flat_map(|batch| &batch.jobs).zip(0..);
        let service_jobs = jobs.filter(|(job, _)| job.service.is_some()).map(|(_, index)| JobId(index)).collect();
        let mut history = Self { batch, service_jobs, ..Self::default() };
        view::read_journal(journal_dir, |entry| history.add_entry(entry))?;
        match view.state {
            BatchLifecycle::Running => history.add_running_attempts(&view.progress.workers),
            _ => BatchProgress::orphaned_attempt_entries(journal_dir, &history.host_names)
                .into_iter()
                .for_each(|entry| history.add_entry(entry)),
        }
        history.manager_starts_ms = history.manager_runs.start_times_ms();
        history.paused_ms = history.manager_runs.paused_ms();
        history.last_event_ms = history.last_event_ms.max(history.first_event_ms());
        let orphaned_attempts = std::mem::take(&mut history.orphaned_attempts);
        history.attempts.extend(orphaned_attempts.into_values());
        history.estimate_failed_start_times();
        history.annotations.close(history.last_event_ms);
        history.attempts.sort_unstable_by_key(|attempt| (attempt.start_ms, attempt.end_ms));
        // Values are only needed for the rerun commands of unsuccessful tasks, so load them in a second pass.
        if !history.unsuccessful_tasks.is_empty() {
            view::read_journal(journal_dir, |entry| {
                let (first_task, values) = match entry {
                    JournalEntry::ValuesRead { task, values } => (task, vec![values]),
                    JournalEntry::Manager {
                        record: ManagerRecord::ValuesAppended { first_task, values, .. }, ..
                    } => (first_task, values),
                    _ => return,
                };
                history.unsuccessful_task_values.extend(
                    first_task
                        .and_following()
                        .zip(values)
                        .filter(|(task, _)| history.unsuccessful_tasks.contains_key(task)),
                );
            })?;
        }
        Ok(history)
    }

    fn add_entry(&mut self, entry: JournalEntry) {
        self.traffic.add(&entry);
        match entry {
            JournalEntry::ManagerStarted { host_names, jobs, boot, should_retry_failed, at_ms, .. } => {
                self.host_names = host_names;
                self.jobs = jobs;
                self.annotations.close(self.last_event_ms);
                self.manager_runs.record_start(&boot, at_ms);
                if should_retry_failed {
                    self.unsuccessful_tasks.clear();
                }
            }
            JournalEntry::HostAdded(host) => drop(host.add_to(&mut self.host_names)),
            JournalEntry::Downloaded { entries_position, .. } => self.manager_runs.record_download(entries_position),
            // A manager's exit counts as activity. The guard excludes an exit entry that only marks the end of a
            // download, which copies the journal entries of a detached batch from its hosts.
            JournalEntry::ManagerExited { at_ms, .. } if !self.manager_runs.is_downloading() => {
                self.record_event_time(at_ms);
            }
            JournalEntry::Manager { record: ManagerRecord::Saved(_), .. } => {}
            // Downloading a detached batch also writes these records, so their times do not show that a manager was
            // running.
            JournalEntry::Manager {
                record:
                    ManagerRecord::JobGrown { .. } | ManagerRecord::JobClosed { .. } | ManagerRecord::ValuesAppended { .. },
                ..
            } => {}
            JournalEntry::Manager { record, at_ms } => {
                self.record_event_time(at_ms);
                self.add_manager_record(record, at_ms);
            }
            JournalEntry::Timeline {
                event: TimelineEvent::AttemptWasted { task, attempt, host, ran_ms, reason },
                at_ms,
            } => {
                self.record_event_time(at_ms);
                let status = match reason {
                    WasteReason::Failed => return self.set_failed_duration(attempt, ran_ms),
                    WasteReason::Lost => AttemptStatus::Lost,
                    WasteReason::Stopped => AttemptStatus::Stopped,
                    WasteReason::Superseded => AttemptStatus::Superseded,
                };
                // A manager that took over an orphaned attempt does not know how long it had already run, so prefer the
                // start time that was recorded when the attempt was orphaned.
                let original_start_ms = self.orphaned_attempts.remove(&attempt).map(|orphan| orphan.start_ms);
                let start_ms = original_start_ms.unwrap_or(at_ms.saturating_sub(ran_ms));
                self.add_attempt(task, host.0, start_ms..at_ms, status);
            }
            JournalEntry::Timeline { event: TimelineEvent::AttemptOrphaned { task, attempt, host, ran_ms }, at_ms } => {
                self.record_event_time(at_ms);
                let host = host.0;
                let start_ms = at_ms.saturating_sub(ran_ms);
                let status = AttemptStatus::Stopped;
                self.orphaned_attempts
                    .insert(attempt, AttemptRecord { task, host, start_ms, end_ms: at_ms, status, max_rss_bytes: 0 });
            }
            JournalEntry::Timeline { event, at_ms } => self.annotations.add(event, at_ms),
            _ => {}
        }
    }

    fn record_event_time(&mut self, at_ms: u64) {
        self.manager_runs.record_event(at_ms);
        self.last_event_ms = self.last_event_ms.max(at_ms);
    }

    fn add_attempt(&mut self, task: TaskId, host: u32, range_ms: Range<u64>, status: AttemptStatus) {
        let Range { start: start_ms, end: end_ms } = range_ms;
        self.attempts.push(AttemptRecord { task, host, start_ms, end_ms, status, max_rss_bytes: 0 });
    }

    /// Records the duration of a failed attempt. The journal may contain the duration before or after the failure.
    fn set_failed_duration(&mut self, attempt: AttemptId, ran_ms: u64) {
        match self.attempts_without_duration.remove(&attempt).and_then(|index| self.attempts.get_mut(index)) {
            Some(failed_attempt) => failed_attempt.start_ms = failed_attempt.end_ms.saturating_sub(ran_ms),
            None => drop(self.failed_durations_ms.insert(attempt, ran_ms)),
        }
    }

    fn add_manager_record(&mut self, record: ManagerRecord, at_ms: u64) {
        match record {
            ManagerRecord::AttemptAssigned { attempt, .. } => drop(self.assigned_at_ms.insert(attempt, at_ms)),
            ManagerRecord::AttemptFailed { task, attempt, host, is_task_fault, .. } => {
                self.orphaned_attempts.remove(&attempt);
                if is_task_fault {
                    self.last_failed_attempts.insert(task, self.attempts.len());
                }
                let assigned_at_ms = self.assigned_at_ms.remove(&attempt).unwrap_or(at_ms);
                let start_ms = match self.failed_durations_ms.remove(&attempt) {
                    Some(ran_ms) => at_ms.saturating_sub(ran_ms),
                    None => {
                        self.attempts_without_duration.insert(attempt, self.attempts.len());
                        assigned_at_ms
                    }
                };
                // Assume a retry. `add_task_outcome` changes the status if this was the task's last attempt.
                self.add_attempt(task, host.0, start_ms..at_ms, AttemptStatus::Retried);
            }
            ManagerRecord::Control { .. } => {}
            ManagerRecord::HostFault { host } => self.host_faults.push(HostFaultRecord { host: host.0, at_ms }),
            ManagerRecord::TaskFinished { outcome, summary } => {
                self.add_task_outcome(outcome, summary.map(|summary| summary.run_time_us), at_ms);
            }
            ManagerRecord::JobGrown { .. }
            | ManagerRecord::AttemptDropped { .. }
            | ManagerRecord::JobClosed { .. }
            | ManagerRecord::ValuesAppended { .. }
            | ManagerRecord::Saved(_)
            | ManagerRecord::ResultAccepted(_) => {}
        }
    }

    /// Records a finished task. `run_time_us` is used as its duration if it ran no process, as with a kernel task.
    fn add_task_outcome(&mut self, outcome: TaskOutcome, run_time_us: Option<u64>, at_ms: u64) {
        if let Some(attempt) = outcome.attempt {
            self.orphaned_attempts.remove(&attempt);
            self.assigned_at_ms.remove(&attempt);
        }
        let wall_us = outcome.process.map(|process| process.wall_us).or(run_time_us);
        let start_ms = at_ms.saturating_sub(wall_us.unwrap_or(0) / 1_000);
        let max_rss_bytes = outcome.process.map_or(0, |ProcessExit { max_rss_bytes, .. }| max_rss_bytes);
        match (outcome.state, outcome.host) {
            (TaskLifecycle::Completed, Some(host)) => {
                let task = outcome.task;
                let host = host.0;
                let status = AttemptStatus::Completed;
                self.attempts.push(AttemptRecord { task, host, start_ms, end_ms: at_ms, status, max_rss_bytes });
            }
            (TaskLifecycle::Failed, _) => {
                if let Some(last_attempt) =
                    self.last_failed_attempts.remove(&outcome.task).and_then(|index| self.attempts.get_mut(index))
                {
                    last_attempt.status = AttemptStatus::Failed;
                    last_attempt.start_ms = wall_us
                        .map_or(last_attempt.start_ms, |wall_us| last_attempt.end_ms.saturating_sub(wall_us / 1_000));
                    last_attempt.max_rss_bytes = max_rss_bytes;
                }
            }
            _ => {}
        }
        // Replace any outcome from an earlier manager run.
        self.unsuccessful_tasks.remove(&outcome.task);
        if outcome.state != TaskLifecycle::Completed
            && let Some(reason) = outcome.reason.clone()
        {
            self.unsuccessful_tasks.insert(outcome.task, UnsuccessfulTask { outcome, reason });
        }
    }

    /// Adds the attempts that are currently running. `workers` may be stale, so attempts that the journal shows as
    /// completed are skipped.
    fn add_running_attempts(&mut self, workers: &[WorkerProgress]) {
        self.last_event_ms = self.last_event_ms.max(now_ms());
        let mut running_starts_ms = SortedMap::new();
        for worker in workers {
            let Some(host) = self.host_names.iter().position(|host| *host == worker.host) else { continue };
            for TaskProgress { job, task, attempt, elapsed_seconds, .. } in &worker.running {
                if let Some(attempt) = AttemptId::parse(attempt) {
                    self.orphaned_attempts.remove(&attempt);
                }
                let task = TaskId { job: JobId(*job), index: *task };
                let host = host as u32;
                let start_ms = self.last_event_ms.saturating_sub((elapsed_seconds * 1e3) as u64);
                running_starts_ms.insert((task, host), start_ms);
            }
        }
        for completed in self.attempts.iter().filter(|attempt| attempt.status == AttemptStatus::Completed) {
            running_starts_ms.remove(&(completed.task, completed.host));
        }
        for ((task, host), start_ms) in running_starts_ms {
            self.add_attempt(task, host, start_ms..self.last_event_ms, AttemptStatus::Running);
        }
    }

    /// Returns the total time during which a manager was running. The result is at least 1, so that it can be a
    /// divisor.
    pub(super) fn active_ms(&self) -> u64 {
        self.last_event_ms.saturating_sub(self.first_event_ms()).saturating_sub(self.paused_ms).max(1)
    }

    /// Estimates the start times of retried attempts that have no recorded duration.
    ///
    /// Their start time is initially the time of their assignment. An attempt may have waited in a queue after that, so
    /// it is assumed to start no earlier than the end of the previous attempt on its host.
    fn estimate_failed_start_times(&mut self) {
        let indexes_without_duration: HashSet<usize> = self.attempts_without_duration.values().copied().collect();
        let mut last_end_ms_by_host = vec![0; self.host_names.len()];
        for (index, attempt) in self.attempts.iter_mut().enumerate() {
            let Some(last_end_ms) = last_end_ms_by_host.get_mut(attempt.host as usize) else { continue };
            if indexes_without_duration.contains(&index) && attempt.status == AttemptStatus::Retried {
                attempt.start_ms = attempt.start_ms.max(*last_end_ms).min(attempt.end_ms);
            }
            *last_end_ms = attempt.end_ms;
        }
    }

    pub(super) fn host_name(&self, host: u32) -> &str {
        self.host_names.get(host as usize).map_or("?", String::as_str)
    }

    pub(super) fn job_name(&self, job: JobId) -> &str {
        self.jobs.get(job.0 as usize).map_or("?", |job| job.name.as_str())
    }

    pub(super) fn is_service(&self, attempt: &AttemptRecord) -> bool {
        self.service_jobs.contains(&attempt.task.job)
    }

    pub(super) fn task_label(&self, task: TaskId) -> String {
        task_label(&self.jobs, task)
    }

    pub(super) fn first_event_ms(&self) -> u64 {
        self.manager_starts_ms.first().copied().unwrap_or(self.last_event_ms)
    }

    /// Returns a shell command that reruns only the given task.
    pub(super) fn rerun_command(&self, task: TaskId) -> Option<String> {
        let batch = self.batch.as_ref()?;
        let job = batch.jobs.get(task.job.0 as usize)?;
        if let BatchKind::File(file) = &batch.kind {
            let task_suffix = match &job.values {
                JobValues::Array(array) if !array.axes.is_empty() => {
                    format!(":{}", task.index / self.group_size(task.job) + 1)
                }
                _ => String::new(),
            };
            let quoted_path = templates::shell::join_quoted(&[file.path.to_string_lossy().into_owned().into_bytes()]);
            return Some(format!(
                "titan batch --only {}{task_suffix} {}",
                job.name,
                String::from_utf8_lossy(&quoted_path)
            ));
        }
        let values = self.unsuccessful_task_values.get(&task).cloned().unwrap_or_default();
        let is_command = matches!(job.run, RunSpec::Command(_) | RunSpec::Shell(_));
        let args = is_command.then(|| expand_command(&job.run, &values, u64::from(task.index) + 1))?;
        let args: Vec<Vec<u8>> = args.iter().map(CommandArg::preview).collect();
        // Redact the values of environment variables, which may be passwords.
        let env_assignments = job.env.iter().map(|variable| format!("{}=… ", String::from_utf8_lossy(&variable.name)));
        let working_dir =
            templates::shell::join_quoted(&[batch.working_dir.to_string_lossy().into_owned().into_bytes()]);
        let working_dir = String::from_utf8_lossy(&working_dir).into_owned();
        let command_line = templates::shell::join_quoted(&args);
        Some(format!(
            "cd {working_dir} && {}{}",
            env_assignments.collect::<String>(),
            String::from_utf8_lossy(&command_line)
        ))
    }

    /// Returns how many consecutive tasks of the job form a group, such as the tiles of one image. Users see each group
    /// as a single numbered task.
    fn group_size(&self, job: JobId) -> u32 {
        self.jobs.get(job.0 as usize).map_or(1, |job| job.group_size.max(1))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use titan_manager::HostId;
    use titan_proto::id::Epoch;

    use super::*;

    pub(crate) const HOST: HostId = HostId(0);

    pub(crate) fn attempt_id(number: u32) -> AttemptId {
        AttemptId { epoch: Epoch(1), number }
    }

    pub(crate) fn timeline_entry(event: TimelineEvent, at_ms: u64) -> JournalEntry {
        JournalEntry::Timeline { event, at_ms }
    }

    pub(crate) fn wasted_entry(attempt_number: u32, ran_ms: u64, reason: WasteReason, at_ms: u64) -> JournalEntry {
        let task = TaskId { job: JobId(0), index: attempt_number };
        let attempt = attempt_id(attempt_number);
        timeline_entry(TimelineEvent::AttemptWasted { task, attempt, host: HOST, ran_ms, reason }, at_ms)
    }

    pub(crate) fn failed_entry(attempt_number: u32, at_ms: u64) -> JournalEntry {
        let task = TaskId { job: JobId(0), index: attempt_number };
        let attempt = attempt_id(attempt_number);
        let reason = String::new();
        JournalEntry::Manager {
            record: ManagerRecord::AttemptFailed { task, attempt, host: HOST, reason, is_task_fault: true },
            at_ms,
        }
    }

    /// Builds the history of a single-host batch that starts at 1,000 ms.
    pub(crate) fn build_history(entries: impl IntoIterator<Item = JournalEntry>) -> BatchHistory {
        let mut history = BatchHistory {
            host_names: vec!["a".to_owned()],
            manager_starts_ms: vec![1_000],
            ..BatchHistory::default()
        };
        entries.into_iter().for_each(|entry| history.add_entry(entry));
        history.estimate_failed_start_times();
        history
    }

    #[test]
    fn failed_attempt_start_is_independent_of_entry_order() {
        let duration_before_failure = wasted_entry(1, 300, WasteReason::Failed, 2_000);
        let duration_after_failure = wasted_entry(2, 400, WasteReason::Failed, 3_000);
        let history = build_history([
            duration_before_failure,
            failed_entry(1, 2_000),
            failed_entry(2, 3_000),
            duration_after_failure,
            failed_entry(3, 5_000),
        ]);
        let intervals: Vec<(u64, u64)> =
            history.attempts.iter().map(|attempt| (attempt.start_ms, attempt.end_ms)).collect();
        assert_eq!(
            intervals,
            [(1_700, 2_000), (2_600, 3_000), (5_000, 5_000)],
            "the last attempt has no recorded duration"
        );
    }
}
