//! The hints below the summary of a batch with failed tasks. A retry is suggested only if it can succeed.

use std::collections::BTreeSet;

use titan_engine::outcome::BatchOutcome;
use titan_engine::tasks::TaskError;
use titan_engine::tasks::command::task_files;
use titan_engine::tasks::spec::workdir;
use titan_lifecycle::retry::{RetryLimits, row_limits};
use titan_lifecycle::scripts;
use titan_project::reuse::may_reuse_all;
use titan_proto::command::TaskWorkdir;
use titan_proto::failure::{FailureKind, FailureReason};
use titan_proto::id::TaskId;
use titan_spec::batch::BatchKind;
use titan_spec::batch_file::OPTIONAL_PATH_SYNTAX;
use titan_spec::paths::PathError;
use titan_store::hints;
use titan_store::history::BatchHistory;

use super::final_report::FinalReport;
use super::{TerminalPresenter, missing_file_hint};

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
    pub(super) fn format_next_steps(&self, history: Option<&BatchHistory>) -> String {
        if !matches!(self.summary.outcome, BatchOutcome::TasksFailed | BatchOutcome::Cancelled) {
            return String::new();
        }
        let groups = self.summary.totals.failure_groups.as_slice().iter().filter(|group| !group.is_cancelled());
        let mut failures = groups.filter_map(|group| Some((*group.tasks.iter().min()?, &group.reason)));
        let steps: Vec<NextStep> = failures.clone().map(|(task, reason)| self.find_next_step(task, reason)).collect();
        let mut text = String::new();
        if let Some(NextStep::NewBatch(hint)) = steps.iter().find(|step| matches!(step, NextStep::NewBatch(_))) {
            text += &format!("\n  hint: {hint}");
        }
        for advice in
            failures.clone().filter_map(|(task, reason)| self.suggest_setting(task, reason)).collect::<BTreeSet<_>>()
        {
            text += &format!("\n  hint: {advice}");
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
        let limits =
            history.map(|history| RetryLimits::new(history, self.run_report.max_host_memory_bytes)).unwrap_or_default();
        let retry_command = limits.format_command(self.presenter.stored_batch);
        if limits.needs_larger_host {
            text += &format!("\n  no host has enough memory; add --hosts with a larger one to: {retry_command}");
        } else if steps.contains(&NextStep::Retry) {
            let reuse_command =
                if limits.are_raised() { None } else { history.and_then(|history| self.reuse_command(history)) };
            text += &format!("\n  retry failed tasks with: {}", reuse_command.as_ref().unwrap_or(&retry_command));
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

    /// Returns the command that runs the batch file again, unless that would repeat a completed task. Unlike a resume, it
    /// gets the user's edits of that file.
    fn reuse_command(&self, history: &BatchHistory) -> Option<String> {
        let TerminalPresenter { batch, stored_batch, .. } = self.presenter;
        let command = hints::reuse_command(&stored_batch.path, batch)?;
        (may_reuse_all(batch, history) && !command.contains(hints::HIDDEN_VALUE)).then_some(command)
    }

    /// Returns a setting that may avoid a failure, although a retry may succeed too.
    fn suggest_setting(&self, task: TaskId, reason: &FailureReason) -> Option<String> {
        let TerminalPresenter { batch, progress, .. } = self.presenter;
        let job = batch.jobs.get(task.job.0 as usize)?;
        if reason.kind() == FailureKind::MissingOutput && matches!(batch.kind, BatchKind::File(_)) {
            return Some(format!("if a task may leave an output out, declare it as {OPTIONAL_PATH_SYNTAX}"));
        }
        let example = progress.failure_examples.get(reason);
        let exit_code = example.as_ref().and_then(|example| example.exit_code);
        let stderr = example.map(|example| example.stderr).unwrap_or_default();
        if let Some(hint) = scripts::explain_bash_failure(batch, job, reason, exit_code, &stderr) {
            return Some(hint);
        }
        if job.service.is_none() && missing_program(reason, &stderr).is_some_and(|name| !name.contains('/')) {
            let setting = if matches!(batch.kind, BatchKind::File(_)) {
                "conda = [\"PACKAGE\"]"
            } else {
                "--conda PACKAGE for each package"
            };
            return Some(format!("to install a program on the hosts, start a new batch with {setting}"));
        }
        let has_filled_disk = stderr.contains("No space left on device");
        let hint = "to put task directories on another disk, set 'scratch' for the host in the cluster file";
        (has_filled_disk && workdir(batch, job) == TaskWorkdir::Scratch).then(|| hint.to_owned())
    }

    fn requests_memory(&self, task: TaskId) -> bool {
        let job = self.presenter.batch.jobs.get(task.job.0 as usize).filter(|job| job.service.is_none());
        job.is_some_and(|job| job.limits.request.memory_bytes > 0 || !job.limits.templates.memory.is_empty())
    }

    fn find_next_step(&self, task: TaskId, reason: &FailureReason) -> NextStep {
        match reason.kind() {
            FailureKind::NoSuitableHost => NextStep::RetryOnOtherHosts,
            FailureKind::OutputCollision => {
                NextStep::NewBatch("give each task its own output with a placeholder, and start a new batch".to_owned())
            }
            FailureKind::UndeclaredServiceState => NextStep::NewBatch(
                "set stateful for the service, and run the file again; --reuse skips the completed tasks if it is false"
                    .to_owned(),
            ),
            FailureKind::UnsetVariable => {
                NextStep::NewBatch("to send a variable to the hosts, start a new batch with --env NAME".to_owned())
            }
            FailureKind::InputCollision => NextStep::NewBatch(
                "give each input its own path in the task directory, and start a new batch".to_owned(),
            ),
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
        if let Err(error) = task_files(job, &example.values, u64::from(example.task_index) + 1, runs_in_scratch) {
            return Some(match error {
                TaskError::Path(PathError::Empty | PathError::EmptyCell(_))
                    if matches!(batch.kind, BatchKind::File(_)) =>
                {
                    format!("to skip the file in such rows, write {OPTIONAL_PATH_SYNTAX}, and start a new batch")
                }
                TaskError::Path(PathError::UntrustedValue(_)) => {
                    "if the path is right, start it with its directory in the batch file, as in \"/data/{file/}\""
                        .to_owned()
                }
                TaskError::NotANumber(_) | TaskError::Script(_) => {
                    "correct the value, and start a new batch".to_owned()
                }
                TaskError::WorkerLine(_) => "encode such values, for example as JSON, and start a new batch".to_owned(),
                _ => "correct the path, and start a new batch".to_owned(),
            });
        }
        if row_limits(job, example.task_index, &example.values).is_none() {
            return Some("correct the value, and start a new batch".to_owned());
        }
        scripts::suggest_bash(batch, job, &format!("{reason}\n{}", example.stderr))
            .or_else(|| missing_file_hint::suggest(batch, job, &example))
    }
}

/// Returns the name of the program that the agent or the task's shell did not find.
fn missing_program<'t>(reason: &'t FailureReason, stderr: &'t str) -> Option<&'t str> {
    if reason.kind() == FailureKind::CommandNotFound {
        return reason.split(':').next();
    }
    // Shells print `sh: 1: NAME: not found` or `bash: NAME: command not found`.
    let line = stderr.lines().next_back()?;
    line.strip_suffix(": not found").or_else(|| line.strip_suffix(": command not found"))?.rsplit(": ").next()
}
