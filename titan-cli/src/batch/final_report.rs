//! Prints the messages at the end of a run: the summary, warnings and suggested next steps.

use std::collections::HashSet;
use std::io;

use titan_config::cluster::Host;
use titan_config::text::{pluralize, printable};
use titan_engine::driver::RunReport;
use titan_engine::outcome::BatchOutcome;
use titan_engine::summary::RunSummary;
use titan_lifecycle::scripts;
use titan_spec::batch::BatchKind;
use titan_store::history::HistoryReader;
use titan_store::saved_pipe::{IncompleteInputNotice, SavedPipe};

use super::TerminalPresenter;
use crate::background;
use crate::progress::summary::SummaryFormatter;

/// The information needed to print the messages at the end of a run.
pub(super) struct FinalReport<'a> {
    pub(super) presenter: &'a TerminalPresenter<'a>,
    pub(super) summary: &'a RunSummary<'a>,
    pub(super) run_report: &'a RunReport,
    /// `true` if the batch has ended permanently, and `false` if it can be resumed.
    pub(super) is_batch_final: bool,
}

impl FinalReport<'_> {
    pub(super) fn show(&self) {
        let TerminalPresenter { batch, progress, .. } = self.presenter;
        self.warn_about_unconfirmed_hosts();
        self.show_outcome();
        if self.run_report.shutdown_reason.is_none()
            && let Some(reason) = self.run_report.feed_error.as_ref()
        {
            self.explain_unread_values(reason);
        }
        if !self.run_report.unreleased_allocations.is_empty() {
            progress.print_always(&format!(
                "titan: warning: cannot confirm that these jobs or pods were cancelled: {}\n  \
                 they exit when the lease expires; to cancel them and the batch sooner, run: {}",
                self.run_report.unreleased_allocations.join(", "),
                self.presenter.format_command("cancel")
            ));
        }
        if let Some(delivery) = &self.summary.delivery {
            for conflict in delivery.files.conflict_messages(&batch.kind, self.summary.naming) {
                progress.print_always(&format!("titan: {conflict}"));
            }
            for warning in delivery.files.warnings(&self.presenter.format_command("fetch")) {
                progress.print_info(&format!("titan: {warning}"));
            }
            for error in delivery.files.errors() {
                progress.print_always(&format!("error: {error}"));
            }
        }
        progress.finish();
    }

    /// Names the hosts that did not confirm that their tasks have stopped.
    fn warn_about_unconfirmed_hosts(&self) {
        let hosts = &self.run_report.unconfirmed_hosts;
        let was_stopped = matches!(self.summary.outcome, BatchOutcome::Interrupted(_) | BatchOutcome::Cancelled);
        if was_stopped && let Some(remaining_time) = hosts.values().max() {
            let names: Vec<&str> = hosts.keys().map(|host| self.summary.tally.host_name(*host)).collect();
            let warning = titan_lifecycle::describe_unreachable_hosts(&names, *remaining_time);
            self.presenter.progress.print_always(&format!("titan: warning: {warning}"));
        }
    }

    fn show_outcome(&self) {
        let TerminalPresenter { batch, directory, progress, mode, .. } = self.presenter;
        let has_no_tasks = self
            .summary
            .completion
            .is_some_and(|completion| completion.completed + completion.failed + completion.cancelled == 0);
        let summary_text = || {
            let has_failures = !self.summary.totals.failure_groups.as_slice().is_empty();
            let read_history = || HistoryReader::read_stopped(directory.path(), Some((*batch).clone())).ok();
            let history = if has_failures { read_history() } else { None };
            let next_steps = self.format_next_steps(history.as_ref());
            SummaryFormatter { summary: self.summary, progress, batch, mode, history }.format() + &next_steps
        };
        match self.summary.outcome {
            // The program reports the failures of its tasks itself, and cannot resume.
            BatchOutcome::NoWorkers if batch.is_embedded() => self.explain_no_workers(),
            _ if batch.is_embedded() => {}
            BatchOutcome::Completed if has_no_tasks => progress.print_info("titan: nothing to do"),
            // A successful `titan map` prints only the output of its tasks.
            BatchOutcome::Completed | BatchOutcome::WrongResults if batch.kind == BatchKind::Command => {}
            BatchOutcome::Completed
            | BatchOutcome::WrongResults
            | BatchOutcome::TasksFailed
            | BatchOutcome::Cancelled
            | BatchOutcome::InvalidValues => {
                progress.print_info(&summary_text());
            }
            BatchOutcome::NoWorkers => {
                self.explain_no_workers();
                if !self.is_batch_final {
                    progress.print_always(&format!(
                        "{}; or cancel with: {}",
                        self.resume_hint(),
                        self.presenter.format_command("cancel")
                    ));
                }
            }
            // The task's failure message already names the file that could not be written.
            BatchOutcome::ResultsNotWritten => {
                let precondition = match self.run_report.task_write_error.as_ref().map(io::Error::kind) {
                    Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => "after freeing disk space",
                    _ => "after fixing the write error",
                };
                progress.print_always(&format!("{precondition}, {}", self.resume_hint()));
                progress.print_info(&summary_text());
            }
            BatchOutcome::WriteFailed if self.run_report.write_error.is_some() => {
                progress.print_info(&self.resume_hint());
            }
            BatchOutcome::Interrupted(_) => self.explain_interruption(),
            BatchOutcome::WriteFailed | BatchOutcome::BrokenPipe | BatchOutcome::Detached => {}
        }
    }

    fn explain_interruption(&self) {
        let TerminalPresenter { batch, progress, stored_batch, .. } = self.presenter;
        let completion = self.summary.completion;
        let completed = completion.map_or(self.summary.tally.completed_count, |completion| completion.completed);
        let total_count =
            completion.map_or(completed, |completion| completion.completed + completion.failed + completion.cancelled);
        let incomplete_input = self.presenter.seal_incomplete_input("resume");
        // Ctrl-C also kills the program that writes the values, so their end may have been read before the signal.
        let total = if self.run_report.has_open_jobs || incomplete_input.is_some() {
            "?".to_owned()
        } else {
            total_count.to_string()
        };
        let is_cancelled = self.run_report.is_cancelled();
        if !is_cancelled && let Some(IncompleteInputNotice { message, hint }) = incomplete_input {
            progress.print_info(&format!("titan: {message}; {hint}"));
        }
        let hint = if stored_batch.has_unprinted_results() {
            format!(
                "the batch was cancelled; print its remaining output with: {}",
                self.presenter.format_command("resume")
            )
        } else if is_cancelled {
            "the batch was cancelled and cannot be resumed".to_owned()
        } else {
            self.resume_hint()
        };
        let has_only_services = batch.jobs.iter().all(|job| job.service.is_some());
        let message = if has_only_services && !is_cancelled {
            format!("all services have stopped; restart them with: {}", self.presenter.format_command("resume"))
        } else {
            format!("interrupted: {completed} of {total} done; {hint}")
        };
        progress.print_info(&message);
    }

    /// Reports that some tasks were not run because their values could not be read, and suggests how to continue.
    fn explain_unread_values(&self, reason: &str) {
        let saved_pipe = self.presenter.directory.saved_pipe();
        // Unless the input was truncated, the error is in the saved data, so more input would not help.
        let is_truncated = saved_pipe.is_some_and(SavedPipe::is_truncated);
        let IncompleteInputNotice { message, hint } = match self.presenter.seal_incomplete_input("resume") {
            Some(notice) if is_truncated => notice,
            _ => {
                // Values from a pipe are saved with the batch, so the user cannot correct them and resume.
                let fix = match saved_pipe {
                    Some(pipe) if pipe.is_split() => {
                        "correct the input or the options, and run a new 'titan map'".to_owned()
                    }
                    Some(_) => "pass the remaining values to a new 'titan map'".to_owned(),
                    None => format!("fix the problem, then run: {}", self.presenter.format_command("resume")),
                };
                let hint = format!(
                    "{fix}; to discard the remaining tasks instead, run: {}",
                    self.presenter.format_command("cancel")
                );
                IncompleteInputNotice { message: printable(reason), hint }
            }
        };
        self.presenter.progress.print_always(&format!("error: some tasks were not run: {message}\n  hint: {hint}"));
    }

    fn explain_no_workers(&self) {
        let TerminalPresenter { batch, progress, smaller_tasks_hint, .. } = self.presenter;
        let tally = self.summary.tally;
        let headline = match batch.cluster.scheduler.min_workers {
            0 | 1 => "no usable workers".to_owned(),
            min_workers if min_workers as usize > batch.cluster.hosts.len() => {
                format!(
                    "min_workers = {min_workers}, but the batch has only {}",
                    pluralize(batch.cluster.hosts.len() as u64, "host")
                )
            }
            min_workers => format!("not enough usable workers (min_workers = {min_workers})"),
        };
        let mut lines = vec![format!("error: {headline}:")];
        let mut reported_errors = HashSet::new();
        for (_, host) in tally.current_hosts() {
            let pool = batch.cluster.find_host(&host.name).and_then(Host::pool);
            // The hosts of a pool (a group of Slurm nodes or Kubernetes pods) usually fail with the same error, so list
            // each error once per pool.
            if let Some(pool) = pool {
                let is_new = reported_errors.insert((pool.name, host.last_error.clone()));
                if !is_new {
                    continue;
                }
            }
            let (reason, hint) = host.last_error.clone().unwrap_or_else(|| (host.status().name().to_owned(), None));
            let hint = hint.map(|hint| format!(" ({hint})")).unwrap_or_default();
            lines.push(format!("  {}: {reason}{hint}", printable(&host.name)));
        }
        if let Some(requirements) = &self.run_report.unmet_requirements {
            lines.push(format!("  among the reachable hosts, {}", printable(requirements)));
        }
        if tally.current_hosts().any(|(_, host)| host.has_lost_contact()) && !batch.is_embedded() {
            lines.push(
                "  tasks on lost hosts keep running until the lease expires; resuming reconnects to those hosts"
                    .to_owned(),
            );
        }
        if let Some(hint) = smaller_tasks_hint
            && tally.hosts.iter().any(|host| host.has_insufficient_memory)
        {
            lines.push(format!("  hint: {hint}"));
        }
        let bash_hint = batch.jobs.iter().find_map(|job| scripts::suggest_bash(batch, job, &lines.join("\n")));
        lines.extend(bash_hint.map(|hint| format!("  hint: {hint}")));
        progress.print_always(&lines.join("\n"));
    }

    fn resume_hint(&self) -> String {
        let detach_flag = if background::is_background_process() { " --detach" } else { "" };
        let retry_flag = if self.run_report.task_write_error.is_some() { " --retry-failed" } else { "" };
        format!("resume with: {}", self.presenter.format_command(&format!("resume{detach_flag}{retry_flag}")))
    }
}
