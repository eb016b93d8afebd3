//! Summarizes a history in the same form in which a running manager publishes its progress.

use std::time::Duration;

use titan_manager::journal::recovered::ManagerExit;
use titan_manager::journal::{HostCounts, HostTraffic};
use titan_manager::{FinishReason, HostId, TaskCounts};

use super::{AttemptStatus, BatchHistory};
use crate::end_marker::{BatchLifecycle, EndMarker};
use crate::failures::FailureGroups;
use crate::host_status::HostStatus;
use crate::job_progress::JobList;
use crate::naming::legacy_label;
use crate::progress::{BatchProgress, FailureSummary, MAX_LISTED_RUNNING_TASKS, TaskProgress, WorkerProgress};

impl BatchHistory {
    /// Counts the tasks of each job in each state.
    pub fn job_counts(&self) -> Vec<TaskCounts> {
        let mut counts = self.tasks.totals();
        counts.resize(counts.len().max(self.jobs.len()), TaskCounts::default());
        for task in self.tasks() {
            counts[task.task.job.0 as usize].add(task.state);
        }
        if let Some(ManagerExit { completion, is_final: true, .. }) = self.exit {
            completion.settle_totals(&mut counts);
        }
        counts
    }

    fn total_counts(&self, job_counts: &[TaskCounts]) -> TaskCounts {
        let mut counts: TaskCounts = job_counts.iter().copied().sum();
        // Titan 0.3.0 downloaded no tasks of a detached batch that was cancelled before it had results.
        if counts.total == 0
            && let Some(ManagerExit { completion, is_final: true, .. }) = self.exit
        {
            counts.total = completion.cancelled;
            counts.cancelled = completion.cancelled;
        }
        counts
    }

    /// Groups the tasks that are FAILED, or CANCELLED for a reason of their own.
    pub fn failure_groups(&self) -> FailureGroups {
        let mut groups = FailureGroups::default();
        for task in self.tasks() {
            if let Some(reason) = task.own_reason() {
                groups.add(task.task, task.state, reason, task.attempt.map(|attempt| attempt.host));
            }
        }
        groups
    }

    /// Returns the outcome if the batch has finished permanently.
    pub fn outcome(&self) -> Option<EndMarker> {
        let exit = self.exit.filter(|exit| exit.is_final)?;
        let state = match (exit.exit_code, exit.completion.reason) {
            (0, _) => BatchLifecycle::Completed,
            (_, FinishReason::Cancelled) => BatchLifecycle::Cancelled,
            _ => BatchLifecycle::Failed,
        };
        Some(EndMarker::new(exit, state))
    }

    /// Returns true if the batch is unfinished, and the user has paused it.
    pub fn is_paused(&self) -> bool {
        self.is_paused && self.outcome().is_none()
    }

    /// Returns the progress of a batch whose manager cannot be asked.
    pub fn progress(&self) -> BatchProgress {
        let job_counts = self.job_counts();
        let TaskCounts { total, scheduled, running, completed, failed, cancelled, is_growing } =
            self.total_counts(&job_counts);
        let mut workers: Vec<WorkerProgress> =
            (0..self.host_names.len() as u32).map(|id| self.idle_worker(id)).collect();
        let running_attempts = self.attempts.iter().filter(|attempt| attempt.status == AttemptStatus::Running);
        for attempt in running_attempts.take(MAX_LISTED_RUNNING_TASKS) {
            if let (Some(id), Some(worker)) = (attempt.id, workers.get_mut(attempt.host.0 as usize)) {
                let elapsed = Duration::from_millis(self.last_event_ms.saturating_sub(attempt.start_ms));
                worker.running.push(TaskProgress::new(&self.naming, attempt.task, id, elapsed));
            }
        }
        let pause_notice =
            self.is_paused().then(|| "the batch is paused, and stays paused when it is resumed".to_owned());
        let feed_notice = self.feed_error.as_ref().map(|reason| format!("cannot create more tasks: {reason}"));
        BatchProgress {
            total,
            is_growing,
            scheduled,
            running,
            completed,
            failed,
            cancelled,
            retries: self.counters.retry_count(),
            reused: self.counters.reused_count(),
            // Only a manager knows what a job waits for.
            jobs: JobList::new(&self.naming, &job_counts, &self.counters, &|_| None),
            elapsed_seconds: self.elapsed_ms() as f64 / 1e3,
            workers,
            wait_reasons: pause_notice.into_iter().chain(feed_notice).map(Into::into).collect(),
            failures: FailureSummary::list(&self.failure_groups(), &|task| legacy_label(&self.jobs, task)),
            end_marker: self.outcome(),
            ..BatchProgress::default()
        }
    }

    fn idle_worker(&self, host_id: u32) -> WorkerProgress {
        let HostCounts { completed, faults, .. } = self.counters.host(HostId(host_id));
        WorkerProgress {
            host: self.host_name(HostId(host_id)).to_owned(),
            state: HostStatus::Stopped,
            completed,
            faults,
            traffic: HostTraffic {
                sent_bytes: self.traffic.sent_bytes(host_id).unwrap_or(0),
                received_bytes: self.traffic.received_bytes(host_id),
            },
            reason: None,
            running: Vec::new(),
        }
    }
}
