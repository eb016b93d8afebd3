//! The hints below the summary of a batch with failed tasks. A retry is suggested only if it can succeed.

use std::time::Duration;

use titan_engine::outcome::BatchOutcome;
use titan_engine::tasks::command::task_files;
use titan_engine::tasks::spec::workdir;
use titan_lifecycle::scripts;
use titan_manager::RowLimits;
use titan_proto::command::TaskWorkdir;
use titan_proto::failure::{FailureKind, FailureReason};
use titan_proto::id::TaskId;
use titan_spec::batch::{BatchKind, Job, JobValues};

use super::final_report::FinalReport;
use super::{TerminalPresenter, missing_file_hint};
use crate::progress::failure_examples::FailureExample;

const MIB: u64 = 1 << 20;

/// What the user can do about a failure.
#[derive(PartialEq, Eq)]
enum NextStep {
    Retry,
    RetryOnOtherHosts,
    /// The cause is part of the stored batch. The text explains what to change.
    NewBatch(String),
}

impl FinalReport<'_> {
    /// Returns hints on how to inspect and retry failed tasks, or an empty string if no task has failed.
    pub(super) fn format_next_steps(&self) -> String {
        if !matches!(self.summary.outcome, BatchOutcome::TasksFailed | BatchOutcome::Cancelled) {
            return String::new();
        }
        let groups = self.summary.tally.failure_groups.as_slice().iter().filter(|group| !group.is_cancelled());
        let mut failures = groups.filter_map(|group| Some((*group.tasks.iter().min()?, &group.reason)));
        let steps: Vec<NextStep> = failures.clone().map(|(task, reason)| self.find_next_step(task, reason)).collect();
        let mut text = String::new();
        if let Some(NextStep::NewBatch(hint)) = steps.iter().find(|step| matches!(step, NextStep::NewBatch(_))) {
            text += &format!("\n  hint: {hint}");
        }
        let has_run =
            |reason: &FailureReason| !matches!(reason.kind(), FailureKind::NoSuitableHost | FailureKind::Inherited);
        // The tasks of a kernel print nothing.
        if self.presenter.batch.kind != BatchKind::Kernel
            && let Some((task, _)) = failures.clone().find(|(_, reason)| has_run(reason))
        {
            let logs_command = self.presenter.format_command("logs");
            text += &format!("\n  show a task's output with: {logs_command} {}", self.summary.naming.id(task));
        }
        if self.run_report.is_cancelled() {
            return text;
        }
        let retry_command = self.presenter.format_command(&self.retry_subcommand());
        if self.needs_larger_host() {
            text += &format!("\n  no host has enough memory; add --hosts with a larger one to: {retry_command}");
        } else if steps.contains(&NextStep::Retry) {
            text += &format!("\n  retry failed tasks with: {retry_command}");
        }
        if steps.contains(&NextStep::RetryOnOtherHosts) {
            let options = if failures.any(|(task, _)| self.requests_memory(task)) {
                "--hosts with a suitable host (or a smaller --memory, if memory is short)"
            } else {
                "--hosts with a suitable host"
            };
            text += &format!(
                "\n  for tasks that fit no host, request less in a new batch, or add {options} to: {retry_command}"
            );
        }
        text
    }

    fn requests_memory(&self, task: TaskId) -> bool {
        let job = self.presenter.batch.jobs.get(task.job.0 as usize).filter(|job| job.service.is_none());
        job.is_some_and(|job| job.request.memory_bytes > 0 || !job.limits.memory.is_empty())
    }

    fn find_next_step(&self, task: TaskId, reason: &FailureReason) -> NextStep {
        match reason.kind() {
            FailureKind::NoSuitableHost => NextStep::RetryOnOtherHosts,
            FailureKind::OutputCollision => {
                NextStep::NewBatch("give each task its own output with a placeholder, and start a new batch".to_owned())
            }
            _ => self.suggest_change_to_job(task, reason).map_or(NextStep::Retry, NextStep::NewBatch),
        }
    }

    fn suggest_change_to_job(&self, task: TaskId, reason: &FailureReason) -> Option<String> {
        let TerminalPresenter { batch, progress, .. } = self.presenter;
        let job = batch.jobs.get(task.job.0 as usize)?;
        if job.service.is_some() && reason.kind() == FailureKind::MemoryLimitExceeded {
            return Some(format!("raise the memory of service {} in the batch file, and run it again", job.name));
        }
        let example = progress.failure_examples.get(reason)?;
        let runs_in_scratch = workdir(batch, job) == TaskWorkdir::Scratch;
        if task_files(job, &example.values, u64::from(example.task_index) + 1, runs_in_scratch).is_err() {
            return Some("correct the path, and start a new batch".to_owned());
        }
        if row_limits(job, &example).is_none() {
            return Some("correct the value, and start a new batch".to_owned());
        }
        scripts::suggest_bash(batch, job, &format!("{reason}\n{}", example.stderr))
            .or_else(|| missing_file_hint::suggest(batch, job, &example))
    }

    /// Returns the subcommand that retries the failed tasks. It doubles any limit that they have exceeded. The new
    /// limit replaces those of all rows, so it also covers the rows that have failed for other reasons.
    fn retry_subcommand(&self) -> String {
        let mut subcommand = "resume --retry-failed".to_owned();
        if let Some(timeout) = self.exceeded_timeout() {
            let row_timeouts = self.failed_rows().into_iter().map(|(_, row)| Duration::from_millis(row.timeout_ms));
            let timeout = row_timeouts.fold(timeout.saturating_mul(2), Duration::max);
            subcommand += &format!(" --timeout {}s", timeout.as_secs_f64().ceil());
        }
        if let Some(exceeded_mib) = self.exceeded_memory_mib() {
            let row_sizes_bytes = self.failed_rows().into_iter().flat_map(|(_, row)| row.memory_sizes_bytes);
            let mut memory_mib = row_sizes_bytes.map(|bytes| bytes.div_ceil(MIB)).fold(exceeded_mib * 2, u64::max);
            if let Some(host_mib) = self.max_host_memory_mib()
                && host_mib > exceeded_mib
            {
                memory_mib = memory_mib.min(host_mib);
            }
            subcommand += &format!(" --memory {memory_mib}M");
        }
        subcommand
    }

    /// Returns the longest timeout that a task has exceeded.
    fn exceeded_timeout(&self) -> Option<Duration> {
        let job_timeouts = self.jobs_with(FailureKind::TimedOut).filter_map(|job| job.timeout);
        job_timeouts.chain(self.rows_with(FailureKind::TimedOut).map(|row| Duration::from_millis(row.timeout_ms))).max()
    }

    /// Returns the most memory that has proved too little for a task.
    fn exceeded_memory_mib(&self) -> Option<u64> {
        let kind = FailureKind::MemoryLimitExceeded;
        let row_sizes_bytes = self.rows_with(kind).flat_map(|row| row.memory_sizes_bytes);
        let limit_bytes = self.jobs_with(kind).filter_map(Job::max_memory_bytes).chain(row_sizes_bytes).max()?;
        // A limit that is enforced by polling can be exceeded by far.
        let examples = self.presenter.progress.failure_examples.all().into_iter();
        let peaks_bytes = examples.filter(|example| example.kind == kind).map(|example| example.max_rss_bytes);
        Some(peaks_bytes.fold(limit_bytes, u64::max).div_ceil(MIB))
    }

    fn max_host_memory_mib(&self) -> Option<u64> {
        self.run_report.max_host_memory_bytes.map(|bytes| bytes / MIB)
    }

    /// Returns true if a task was killed for its memory, and no host has more.
    fn needs_larger_host(&self) -> bool {
        let sizes_mib = self.exceeded_memory_mib().zip(self.max_host_memory_mib());
        sizes_mib.is_some_and(|(exceeded_mib, host_mib)| exceeded_mib >= host_mib)
    }

    /// Returns the job of each task that has failed in this way, except for services.
    fn jobs_with(&self, kind: FailureKind) -> impl Iterator<Item = &Job> {
        let groups = self.summary.tally.failure_groups.as_slice().iter();
        let tasks = groups.filter(move |group| group.reason.kind() == kind).flat_map(|group| &group.tasks);
        tasks.filter_map(|task| self.presenter.batch.jobs.get(task.job.0 as usize)).filter(|job| job.service.is_none())
    }

    fn rows_with(&self, kind: FailureKind) -> impl Iterator<Item = RowLimits> {
        self.failed_rows().into_iter().filter(move |(other, _)| *other == kind).map(|(_, row)| row)
    }

    /// Returns the limits of one failed task per reason, where they are not fixed, each with the kind of failure.
    fn failed_rows(&self) -> Vec<(FailureKind, RowLimits)> {
        let examples = self.presenter.progress.failure_examples.all().into_iter();
        // The limits of a row that is too large for the hosts would fail all others too.
        let rows = examples.filter(|example| example.kind != FailureKind::NoSuitableHost).filter_map(|example| {
            let job = self.presenter.batch.jobs.get(example.job.0 as usize).filter(|job| !job.limits.is_empty())?;
            Some((example.kind, row_limits(job, &example)?))
        });
        rows.collect()
    }
}

/// Returns the limits of a failed task, or `None` if they are invalid.
fn row_limits(job: &Job, FailureExample { values, task_index, .. }: &FailureExample) -> Option<RowLimits> {
    let position = if let JobValues::Array(array) = &job.values { array.position(*task_index) } else { *task_index };
    job.row_limits(values, u64::from(position) + 1).ok()
}
