//! Presents a running batch on the terminal: its progress, task output and summary.
//!
//! - [`command_line`] formats the command line that is stored with a batch.
//! - [`final_report`] prints the messages at the end of a run, and [`next_steps`] the hints after a failure.
//! - [`missing_file_hint`] suggests a fix if a task failed because a local file was not uploaded.

pub(crate) mod command_line;
mod final_report;
mod missing_file_hint;
mod next_steps;

use std::io;

use titan_config::Error;
use titan_config::text::printable;
use titan_engine::driver::{BatchObserver, RunReport};
use titan_engine::outcome::BatchOutcome;
use titan_engine::run::PreparedBatch;
use titan_engine::runtime::block_on;
use titan_engine::sinks::ResultReporter;
use titan_engine::summary::RunSummary;
use titan_engine::tally::BatchTally;
use titan_engine::tasks::spec::PreparedTasks;
use titan_lifecycle::{BatchRun, LifecycleError, LifecycleStep, MessageLevel, OpenBatch, Presenter, RunMode};
use titan_manager::TaskCounts;
use titan_manager::journal::RecoveredState;
use titan_spec::batch::{Batch, BatchKind};
use titan_store::StoredBatch;
use titan_store::detached::DetachRecord;
use titan_store::dir::BatchDir;
use titan_store::saved_pipe::IncompleteInputNotice;
use titan_store::transfer_progress::TransferProgress;

use crate::output::reporter::TaskReporter;
use crate::progress::ProgressDisplay;
use crate::signals::SignalListener;
use crate::{background, exit, panic_hook, stdio};
use final_report::FinalReport;

/// Runs a batch, and returns the exit code.
///
/// Depending on the options and on the batch's state, this may instead detach the batch to its hosts, or download the
/// results of a batch that is already detached.
pub(crate) fn run(mut open_batch: OpenBatch) -> Result<u8, LifecycleError> {
    let path = open_batch.directory.path().to_owned();
    background::save_exit_code(&path, None);
    block_on(run_with_presenter(&mut open_batch))
        .inspect_err(|error| background::save_exit_code(&path, Some(error.exit_code())))
}

async fn run_with_presenter(open_batch: &mut OpenBatch) -> Result<u8, LifecycleError> {
    let signals = SignalListener::install()?;
    let shutdown = if open_batch.batch.is_embedded() {
        signals.into_cancelling_receiver()?
    } else {
        signals.into_shutdown_receiver()
    };
    let run = open_batch.prepare()?;
    let mut presenter = TerminalPresenter::new(&run);
    let TerminalPresenter { batch, mode, stored_batch, .. } = presenter;
    let result = match background::handover_placement() {
        Some(placement) => run.detach(placement, &presenter, shutdown).await.map(|detach_record| {
            if !batch.output.verbosity.is_quiet() {
                announce_detached(&detach_record, stored_batch);
            }
            exit::SUCCESS
        }),
        None => run.execute(&mut presenter, shutdown).await.map(|finished| match (finished.outcome, mode) {
            // `titan attach` started this download process, and determines its own exit code.
            (BatchOutcome::Detached, RunMode::Download(_)) => exit::SUCCESS,
            (BatchOutcome::Detached, _) if !batch.output.verbosity.is_quiet() => {
                stdio::print_stderr(&format!(
                    "titan: batch {} was detached; attach with: {}",
                    stored_batch.id,
                    presenter.format_command("attach")
                ));
                finished.outcome.exit_code()
            }
            (outcome, _) => outcome.exit_code(),
        }),
    };
    let result = result.or_else(|error| match error {
        LifecycleError::Interrupted { step, .. } => {
            let incomplete_input = match step {
                LifecycleStep::StartDetached => presenter.seal_incomplete_input("resume --detach"),
                LifecycleStep::InstallEnvironments | LifecycleStep::Plan | LifecycleStep::Detach => None,
            };
            presenter.progress.print_info(&match incomplete_input {
                Some(IncompleteInputNotice { message, hint }) => {
                    format!("interrupted before any task started; {message}; {hint}")
                }
                None => error.to_string(),
            });
            Ok(error.exit_code())
        }
        _ => Err(error),
    });
    presenter.clear();
    result
}

/// The [`Presenter`] that shows one run of a batch on the terminal.
struct TerminalPresenter<'a> {
    batch: &'a Batch,
    directory: &'a BatchDir,
    stored_batch: &'a StoredBatch,
    mode: &'a RunMode,
    progress: ProgressDisplay,
    /// Whether this run retries the tasks that failed in an earlier run.
    retry_failed: bool,
    /// Whether an earlier run of the batch has printed task output.
    has_printed: bool,
    /// The kernel's advice on making tasks smaller. Shown if no host has enough memory.
    smaller_tasks_hint: Option<&'static str>,
}

impl<'a> TerminalPresenter<'a> {
    fn new(run: &BatchRun<'a>) -> Self {
        let BatchRun { handle, mode, prepared, retry_failed, .. } = run;
        let batch = prepared.batch();
        let directory = prepared.directory();
        let progress = ProgressDisplay::new(batch, directory.id().as_str(), run.monitor());
        let is_download = matches!(mode, RunMode::Download(_));
        if !is_download {
            if let Some(host_summary) = host_summary_line(batch) {
                progress.print_info(&format!("titan: {host_summary}"));
            }
            if !prepared.is_new() {
                progress.print_info(&format_resume_message(directory, prepared.recovered()));
            }
        }
        let prints_output = batch.kind != BatchKind::Kernel && !batch.output.mode.is_muted();
        Self {
            batch,
            directory,
            stored_batch: &handle.stored,
            mode,
            progress,
            retry_failed: *retry_failed,
            // In a download, completed tasks do not imply earlier output: the download itself prints all the output
            // that was produced after the batch was detached.
            has_printed: prints_output && !is_download && prepared.recovered().counts().completed > 0,
            smaller_tasks_hint: smaller_tasks_hint(prepared),
        }
    }

    /// Formats a `titan` command line for this batch.
    fn format_command(&self, subcommand: &str) -> String {
        self.stored_batch.command(subcommand)
    }

    /// If the values saved from a pipe may be incomplete, stops saving more and returns a notice on how to continue.
    fn seal_incomplete_input(&self, resume_subcommand: &str) -> Option<IncompleteInputNotice> {
        self.directory.saved_pipe()?.seal_incomplete_input(&self.format_command(resume_subcommand))
    }
}

impl Presenter for TerminalPresenter<'_> {
    fn observer(&mut self) -> &mut dyn BatchObserver {
        &mut self.progress
    }

    fn tally(&self) -> &BatchTally {
        &self.progress.monitor.tally
    }

    fn show(&self, level: MessageLevel, message: &str) {
        match level {
            MessageLevel::Info | MessageLevel::Warning => self.progress.print_info(&format!("titan: {message}")),
            MessageLevel::Critical => self.progress.print_always(&format!("titan: {message}")),
        }
    }

    fn show_upload(&self, progress: TransferProgress) {
        self.progress.print_upload_event(progress);
    }

    fn take_reporter(&mut self) -> Result<Box<dyn ResultReporter>, Error> {
        if background::is_background_process() {
            // The messages so far are for the terminal, not for `titan attach`.
            self.progress.flush();
        }
        background::detach_from_terminal(self.directory.path(), self.has_printed)?;
        Ok(Box::new(TaskReporter::new(self.batch, self.directory, &self.progress, self.retry_failed)?))
    }

    fn clear(&self) {
        self.progress.finish();
    }

    fn has_panicked(&self) -> bool {
        panic_hook::has_panicked()
    }

    fn show_outcome(&self, summary: &RunSummary<'_>, report: &RunReport, is_batch_final: bool) {
        FinalReport { presenter: self, summary, run_report: report, is_batch_final }.show();
    }
}

/// Prints the managers of a newly detached batch, and the commands to follow or cancel it.
pub(crate) fn announce_detached(record: &DetachRecord, batch: &StoredBatch) {
    let manager_names: Vec<String> = record.replica_names().iter().map(|name| printable(name)).collect();
    let managers = match &manager_names[..] {
        [leading @ .., last] if !leading.is_empty() => format!("{} and {last}", leading.join(", ")),
        _ => manager_names.concat(),
    };
    stdio::print_stderr(&format!(
        "titan: batch {} is detached, managed by {managers}\n  download results:  {}\n  show progress:     {}\n  \
         cancel:            {}",
        batch.id,
        batch.command("attach"),
        batch.command("status"),
        batch.command("cancel"),
    ));
}

/// Returns the line that describes the batch's hosts, or `None` if it should be omitted.
pub(crate) fn host_summary_line(batch: &Batch) -> Option<String> {
    let is_interactive_or_verbose = io::IsTerminal::is_terminal(&io::stderr()) || batch.output.verbosity.level() > 0;
    match (&batch.host_summary, &batch.kind) {
        // `titan map` shows the line only on a terminal or with `--verbose`, and never for the default hosts.
        (summary, BatchKind::Command) => {
            if is_interactive_or_verbose {
                summary.clone()
            } else {
                None
            }
        }
        (Some(summary), _) => Some(summary.clone()),
        (None, _) => Some(titan_spec::hosts::DEFAULT_HOST_SUMMARY.to_owned()),
    }
}

fn format_resume_message(directory: &BatchDir, recovered: &RecoveredState) -> String {
    let TaskCounts { total, completed, is_growing, .. } = recovered.counts();
    let total = if is_growing { titan_store::task_count::read(directory.path(), total) } else { Some(total) };
    let total = total.map_or("?".to_owned(), |total| total.to_string());
    format!("titan: resuming batch {}: {completed} of {total} done", directory.id())
}

/// Returns the kernel's advice on making tasks smaller, for use if no host has enough memory.
fn smaller_tasks_hint(prepared: &PreparedBatch<'_>) -> Option<&'static str> {
    prepared.jobs().iter().find_map(|job| match &job.tasks {
        PreparedTasks::Kernel(plan) => Some(plan.smaller_tasks_hint()),
        PreparedTasks::Command(_) | PreparedTasks::KernelArray(_) | PreparedTasks::Parts(_) => None,
    })
}
