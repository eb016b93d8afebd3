//! Presents the run of a batch on the terminal: progress, the output of tasks, and the summary.
//!
//! # Layout
//! - this file: from an open batch to its exit code.
//! - [`command_line`]: the command line that is stored with a batch.
//! - [`epilogue`]: the messages at the end. [`unsent`]: the hint about a file that tasks lack.

pub(crate) mod command_line;
mod epilogue;
mod unsent;

use std::io;

use titan_config::Error;
use titan_config::pattern::shell;
use titan_config::text::printable;
use titan_engine::driver::{Ended, Observer};
use titan_engine::outcome::BatchOutcome;
use titan_engine::run::Ready;
use titan_engine::runtime::block_on;
use titan_engine::sinks::Reporter;
use titan_engine::summary::Summary;
use titan_engine::tally::Tally;
use titan_engine::tasks::spec::ReadyTasks;
use titan_lifecycle::{Level, LifecycleError, OpenBatch, Presenter, Run, RunMode};
use titan_manager::journal::Past;
use titan_manager::journal::past::PastCounts;
use titan_proto::id::BatchId;
use titan_spec::batch::{Batch, Kind};
use titan_spec::paths::bytes_of;
use titan_store::Stored;
use titan_store::detached::Detached;
use titan_store::dir::BatchDir;

use crate::options::StateArgs;
use crate::output::reporter::TaskReporter;
use crate::progress::Progress;
use crate::signals::Signals;
use crate::{background, bug, exit, tell};
use epilogue::Epilogue;

/// Runs, detaches or downloads a batch, and returns the exit code.
pub(crate) fn run(mut open: OpenBatch, state: &StateArgs) -> Result<u8, LifecycleError> {
    let path = open.directory.path().to_owned();
    background::save_exit_code(&path, None);
    block_on(present(&mut open, state)).inspect_err(|error| background::save_exit_code(&path, Some(error.exit_code())))
}

async fn present(open: &mut OpenBatch, state: &StateArgs) -> Result<u8, LifecycleError> {
    let endings = Signals::listen()?.into_endings();
    let run = open.prepare()?;
    let mut display = Display::new(&run, state);
    let Display { batch, mode, stored, .. } = display;
    let result = match background::handed_to() {
        Some(placement) => run.detach(placement, &display, endings).await.map(|detached| {
            if !batch.printing.verbosity.is_quiet() {
                announce_detached(&detached, stored);
            }
            exit::SUCCESS
        }),
        None => run.execute(&mut display, endings).await.map(|finished| match (finished.outcome, mode) {
            // The viewer that has started this download reports its own exit code.
            (BatchOutcome::Detached, RunMode::Download(_)) => exit::SUCCESS,
            (BatchOutcome::Detached, _) if !batch.printing.verbosity.is_quiet() => {
                tell::to_stderr(&format!(
                    "titan: batch {} was detached; attach with: {}",
                    stored.id,
                    display.command("attach")
                ));
                finished.outcome.exit_code()
            }
            (outcome, _) => outcome.exit_code(),
        }),
    };
    let result = result.or_else(|error| match error {
        LifecycleError::Interrupted { .. } => {
            display.progress.say(&error.to_string());
            Ok(error.exit_code())
        }
        _ => Err(error),
    });
    display.clear();
    result
}

/// The terminal's view of one run.
struct Display<'a> {
    batch: &'a Batch,
    directory: &'a BatchDir,
    stored: &'a Stored,
    state: &'a StateArgs,
    mode: &'a RunMode,
    progress: Progress,
    retries_failed: bool,
    /// Whether an earlier process has printed output of tasks.
    has_printed: bool,
    smaller_tasks_hint: Option<&'static str>,
}

impl<'a> Display<'a> {
    fn new(run: &Run<'a>, state: &'a StateArgs) -> Self {
        let Run { handle, mode, ready, retries_failed, .. } = run;
        let batch = ready.batch();
        let directory = ready.directory();
        let progress = Progress::new(batch, run.monitor());
        let is_download = matches!(mode, RunMode::Download(_));
        if let Some(place) = place(batch).filter(|_| !(is_download && background::was_shown(directory.path()))) {
            progress.say(&format!("titan: {place}"));
        }
        if !ready.is_new() && !is_download {
            progress.say(&going_on(directory.id(), ready.past()));
        }
        let prints = batch.kind != Kind::Kernel && !batch.printing.tasks.is_mute();
        Self {
            batch,
            directory,
            stored: &handle.stored,
            state,
            mode,
            progress,
            retries_failed: *retries_failed,
            // A download prints everything from the handover on.
            has_printed: prints && !is_download && ready.past().counts().completed > 0,
            smaller_tasks_hint: smaller_tasks_hint(ready),
        }
    }

    /// Returns a `titan` command about this batch, with `--batch-dir` as the user wrote it.
    fn command(&self, arguments: &str) -> String {
        let quoted = self.state.batch_dir.as_ref().map(|path| shell::for_paste(&[bytes_of(path).to_vec()]));
        let option = quoted.map(|path| format!(" --batch-dir {}", String::from_utf8_lossy(&path)));
        format!("titan {arguments}{} {}", option.unwrap_or_default(), self.stored.id)
    }
}

impl Presenter for Display<'_> {
    fn observer(&mut self) -> &mut dyn Observer {
        &mut self.progress
    }

    fn tally(&self) -> &Tally {
        &self.progress.monitor.tally
    }

    fn show(&self, level: Level, message: &str) {
        match level {
            Level::Info | Level::Warning => self.progress.say(&format!("titan: {message}")),
            Level::Serious => self.progress.tell(&format!("titan: {message}")),
        }
    }

    fn reporter(&mut self) -> Result<Box<dyn Reporter>, Error> {
        background::leave_terminal(self.directory.path(), self.has_printed)?;
        Ok(Box::new(TaskReporter::new(self.batch, self.directory, &self.progress, self.retries_failed)?))
    }

    fn clear(&self) {
        self.progress.clear();
    }

    fn has_panicked(&self) -> bool {
        bug::is_noticed()
    }

    fn finished(&self, summary: &Summary<'_>, ended: &Ended, is_final: bool) {
        Epilogue { display: self, summary, ended, is_final }.show();
    }
}

/// Shows how to reach a batch that has been detached.
pub(crate) fn announce_detached(detached: &Detached, batch: &Stored) {
    let names: Vec<String> = detached.replica_names().iter().map(|name| printable(name)).collect();
    let managers = match &names[..] {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => names.concat(),
    };
    tell::to_stderr(&format!(
        "titan: batch {} is detached, managed by {managers}\n  download results:  {}\n  show progress:     {}\n  \
         cancel:            {}",
        batch.id,
        batch.command("attach"),
        batch.command("status"),
        batch.command("cancel"),
    ));
}

/// Returns the line that says where the batch runs, if people want to see it.
fn place(batch: &Batch) -> Option<String> {
    let is_looked_at = io::IsTerminal::is_terminal(&io::stderr()) || batch.printing.verbosity.level() > 0;
    match (&batch.place, &batch.kind) {
        // For a command the hosts aren't named if nobody is looking, or if they are the default.
        (place, Kind::Command) => place.clone().filter(|_| is_looked_at),
        (Some(place), _) => Some(place.clone()),
        (None, _) => Some(titan_spec::hosts::DEFAULT.to_owned()),
    }
}

fn going_on(id: &BatchId, past: &Past) -> String {
    let PastCounts { total, completed, is_growing, .. } = past.counts();
    let total = if is_growing { "?".to_owned() } else { total.to_string() };
    format!("titan: resuming batch {id}: {completed} of {total} done")
}

/// Returns advice for when every slot has too little memory.
fn smaller_tasks_hint(ready: &Ready<'_>) -> Option<&'static str> {
    ready.jobs().iter().find_map(|job| match &job.tasks {
        ReadyTasks::Kernel(plan) => Some(plan.smaller_tasks_hint()),
        ReadyTasks::Command(_) | ReadyTasks::Kernels(_) | ReadyTasks::Parts(_) => None,
    })
}
