//! Answers questions about a recovered batch, without changing it.

use std::collections::BTreeSet;
use std::time::Duration;

use titan_proto::id::{AttemptId, JobId, TaskId};

use super::{RecoveredResult, RecoveredState, RecoveredTask, RecoveredTaskState};
use crate::effect::TaskOutcome;
use crate::event::HostId;
use crate::journal::outputs::CommittedFile;
use crate::status::{TaskCounts, TaskLifecycle};

impl RecoveredState {
    /// Returns the number of tasks in a job.
    pub fn task_count(&self, job: JobId) -> u32 {
        self.jobs.get(&job).map_or(0, |job| job.task_count)
    }

    /// Returns true if a job's number of tasks is final.
    pub fn is_closed(&self, job: JobId) -> bool {
        self.jobs.get(&job).is_some_and(|job| job.is_closed)
    }

    /// Returns true if a job's number of tasks is final, and all of them are COMPLETED.
    pub fn has_completed(&self, job: JobId) -> bool {
        let is_completed = |task| self.has_finished(task) && self.final_state(task) == Some(TaskLifecycle::Completed);
        self.is_closed(job) && (0..self.task_count(job)).all(|index| is_completed(TaskId { job, index }))
    }

    /// Returns true if the batch has continued from an incomplete journal.
    pub fn has_lost_entries(&self) -> bool {
        !self.losses.is_empty()
    }

    /// Returns the attempts that may still be running.
    pub fn unfinished_attempts(&self) -> impl Iterator<Item = (AttemptId, TaskId)> {
        self.assigned_attempts
            .iter()
            .map(|(attempt, (task, _))| (*attempt, *task))
            .filter(|(_, task)| !self.has_finished(*task))
    }

    /// Returns the hosts that have not confirmed the end of an attempt whose task has neither completed nor failed.
    pub fn unconfirmed_hosts(&self) -> BTreeSet<&str> {
        let is_open = |task| matches!(self.final_state(task), None | Some(TaskLifecycle::Cancelled));
        let attempts = self.assigned_attempts.values().filter(|(task, _)| is_open(*task));
        attempts.filter_map(|(_, host)| self.host_names.get(host.0 as usize)).map(String::as_str).collect()
    }

    /// Returns the lease that an agent on this host may hold beyond the configured one, or zero if there is none.
    pub fn granted_lease(&self, host_name: &str) -> Duration {
        let host = self.host_names.iter().position(|name| name == host_name);
        host.and_then(|index| self.schedule.leases.get(&HostId(index as u32))).copied().unwrap_or_default()
    }

    /// Returns true if the latest manager was killed while it had attempts on this host.
    pub fn has_orphaned_attempts_on(&self, host_name: &str) -> bool {
        let is_on_host = |attempt| {
            let (_, host) = self.assigned_attempts[&attempt];
            self.host_names.get(host.0 as usize).is_some_and(|name| name == host_name)
        };
        self.exit.is_none() && self.unfinished_attempts().any(|(attempt, _)| is_on_host(attempt))
    }

    /// Returns true if a task has reached a final state.
    pub fn has_finished(&self, task: TaskId) -> bool {
        self.tasks.get(&task).is_some_and(|recovered| {
            matches!(recovered.state, RecoveredTaskState::Finished(_) | RecoveredTaskState::Reported)
        })
    }

    /// Returns true if a task is COMPLETED, but the journal lists no output of it.
    pub fn has_completed_without_files(&self, task: TaskId) -> bool {
        let has_completed = self.has_finished(task) && self.final_state(task) == Some(TaskLifecycle::Completed);
        has_completed && self.committed_files.get(&task).is_none_or(Vec::is_empty)
    }

    /// Returns true if a task's outcome has been fully reported.
    pub fn is_reported(&self, task: TaskId) -> bool {
        self.tasks.get(&task).is_some_and(RecoveredTask::is_reported)
    }

    /// Returns the finished tasks that have not been fully reported.
    pub fn unreported_tasks(&self) -> impl Iterator<Item = TaskId> {
        let is_unreported = |task: &RecoveredTask| match &task.state {
            RecoveredTaskState::Finished(finished) => !finished.is_reported,
            _ => false,
        };
        self.tasks.iter().filter(move |(_, recovered)| is_unreported(recovered)).map(|(task, _)| *task)
    }

    /// Returns the outcomes of the COMPLETED and FAILED tasks that have not been reported.
    pub fn unreported_outcomes(&self) -> impl Iterator<Item = &TaskOutcome> {
        self.tasks.values().filter_map(|task| match &task.state {
            RecoveredTaskState::Finished(finished)
                if !finished.is_reported && finished.outcome.state != TaskLifecycle::Cancelled =>
            {
                Some(&finished.outcome)
            }
            _ => None,
        })
    }

    /// Returns the COMPLETED tasks that have not been reported.
    pub fn unreported_completions(&self) -> impl Iterator<Item = TaskId> {
        let is_completed = |task: &RecoveredTask| match &task.state {
            RecoveredTaskState::Finished(finished) => finished.outcome.state == TaskLifecycle::Completed,
            _ => false,
        };
        self.tasks.iter().filter(move |(_, recovered)| is_completed(recovered)).map(|(task, _)| *task)
    }

    /// Returns the outcomes of the FAILED tasks that have been reported.
    pub fn reported_failures(&self) -> impl Iterator<Item = &TaskOutcome> {
        self.tasks.values().filter_map(|task| match &task.state {
            RecoveredTaskState::Finished(finished) if finished.is_reported => Some(&finished.outcome),
            _ => None,
        })
    }

    /// Returns the indexes of a job's fully reported tasks.
    pub fn reported_indexes(&self, job: JobId) -> BTreeSet<u32> {
        let job_tasks = self.tasks.range(TaskId { job, index: 0 }..=TaskId { job, index: u32::MAX });
        job_tasks.filter(|(_, task)| task.is_reported()).map(|(task, _)| task.index).collect()
    }

    /// Returns the committed files, grouped by task.
    pub fn committed_files(&self) -> impl Iterator<Item = (TaskId, &[CommittedFile])> {
        self.committed_files.iter().map(|(task, files)| (*task, &files[..]))
    }

    /// Returns the committed files of one job, grouped by task.
    pub fn committed_files_of_job(&self, job: JobId) -> impl Iterator<Item = (TaskId, &[CommittedFile])> {
        let job_tasks = self.committed_files.range(TaskId { job, index: 0 }..=TaskId { job, index: u32::MAX });
        job_tasks.map(|(task, files)| (*task, &files[..]))
    }

    /// Returns the total number of tasks and the number in each final state. The SCHEDULED and RUNNING counts are
    /// always zero.
    pub fn counts(&self) -> TaskCounts {
        let mut counts = TaskCounts {
            total: self.jobs.values().map(|job| u64::from(job.task_count)).sum(),
            is_growing: self.jobs.values().any(|job| !job.is_closed),
            ..TaskCounts::default()
        };
        for task in self.tasks.values() {
            match &task.state {
                RecoveredTaskState::Unfinished | RecoveredTaskState::Committing(_) => {}
                RecoveredTaskState::Reported => counts.completed += 1,
                RecoveredTaskState::Finished(finished) => match finished.outcome.state {
                    TaskLifecycle::Completed => counts.completed += 1,
                    TaskLifecycle::Failed => counts.failed += 1,
                    _ => counts.cancelled += 1,
                },
            }
        }
        if self.exit.is_some() {
            // Tasks that were cancelled before they started have no entry of their own.
            counts.cancelled = counts.total.saturating_sub(counts.completed + counts.failed);
        }
        counts
    }

    /// Returns the results that must be in the spool for the batch to be resumed.
    pub fn required_results(&self) -> Vec<RecoveredResult> {
        let required_result = |(task, recovered): (&TaskId, &RecoveredTask)| {
            let (summary, is_kernel_result) = match &recovered.state {
                RecoveredTaskState::Committing(result) => (Some(result.summary), false),
                RecoveredTaskState::Finished(finished) if !finished.is_reported => {
                    let process =
                        finished.outcome.process.or(finished.accepted_result.and_then(|result| result.process));
                    (finished.summary.or(finished.accepted_result.map(|result| result.summary)), process.is_none())
                }
                RecoveredTaskState::Finished(_) | RecoveredTaskState::Unfinished | RecoveredTaskState::Reported => {
                    (None, false)
                }
            };
            let summary = summary.filter(|summary| summary.size_bytes > 0);
            let is_uncommitted = matches!(recovered.state, RecoveredTaskState::Committing(_))
                && !self.committed_files.contains_key(task);
            summary.map(|summary| RecoveredResult {
                task: *task,
                summary,
                is_synced: recovered.is_synced,
                is_kernel_result,
                is_uncommitted,
            })
        };
        self.tasks.iter().filter_map(required_result).collect()
    }

    /// Returns the tasks whose result may still be needed, each with the attempt that produced it.
    pub fn result_attempts(&self) -> impl Iterator<Item = (TaskId, AttemptId)> {
        self.tasks.iter().filter_map(|(task, recovered)| {
            let attempt = match &recovered.state {
                RecoveredTaskState::Committing(result) => Some(result.attempt),
                RecoveredTaskState::Finished(finished) => {
                    finished.accepted_result.map(|result| result.attempt).or(finished.outcome.attempt)
                }
                RecoveredTaskState::Unfinished | RecoveredTaskState::Reported => None,
            };
            Some((*task, attempt?))
        })
    }

    /// Returns the tasks that were reusing the result of another batch when Titan exited, and whose output files were
    /// not journaled yet.
    pub fn partially_reused_tasks(&self) -> Vec<TaskId> {
        let is_partially_reused = |recovered: &RecoveredTask| match &recovered.state {
            RecoveredTaskState::Committing(result) => result.is_reused(),
            _ => false,
        };
        self.tasks.iter().filter(|(_, recovered)| is_partially_reused(recovered)).map(|(task, _)| *task).collect()
    }

    /// Returns a task's final state, or `None` if it must still run. A task whose output files are being committed
    /// counts as COMPLETED.
    pub fn final_state(&self, task: TaskId) -> Option<TaskLifecycle> {
        match &self.tasks.get(&task)?.state {
            RecoveredTaskState::Unfinished => None,
            RecoveredTaskState::Committing(_) | RecoveredTaskState::Reported => Some(TaskLifecycle::Completed),
            RecoveredTaskState::Finished(finished) => Some(finished.outcome.state),
        }
    }

    /// Returns true if the latest manager stopped its tasks, even if it could not journal its exit.
    pub fn was_stopped(&self) -> bool {
        self.exit.is_some() || self.schedule.is_interrupted
    }

    /// Returns true if a service was shut down and no task can need it again.
    pub fn is_service_shut_down(&self, service: JobId) -> bool {
        self.is_cancel_requested
            || self.schedule.services.get(&service).is_some_and(|recovered| recovered.shutdown_decision.is_some())
    }
}
