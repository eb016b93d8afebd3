//! Runs a batch from the command line: shows its progress, prints its tasks' output, and maps its outcome to an exit
//! code.
//!
//! # Layout
//! - this file: from a batch to its exit code.
//! - [`begin`]: creates a new batch's directory.
//! - [`detached`]: detaches a batch, and finishes a download. [`first_requests`]: checks its Slurm requests.
//! - [`inputs`]: the snapshot of the inputs. [`unsent`]: the hint about a file that tasks lack.
//! - [`judge`]: the exit code and the final messages.

pub(crate) mod begin;
pub(crate) mod detached;
mod first_requests;
pub(crate) mod inputs;
mod judge;
mod unsent;

use std::io;
use std::path::{Path, PathBuf};

use titan_config::Error;
use titan_control::client::Client;
use titan_engine::run::{Options, Ready};
use titan_engine::tally::HostState;
use titan_engine::tally::files::FileSummary;
use titan_engine::tasks::spec::ReadyTasks;
use titan_manager::journal::Past;
use titan_manager::journal::past::PastCounts;
use titan_project::reuse::Reuse;
use titan_proto::id::{BatchId, JobId};
use titan_spec::batch::{Batch, Kind};
use titan_store::Stored;
use titan_store::detached::Detached;
use titan_store::dir::BatchDir;
use titan_store::ending::{Ending, Endings};

use crate::exit::{self, Failure};
use crate::output::joblog::JobLog;
use crate::output::reporter::TaskReporter;
use crate::output::results::ResultsFolder;
use crate::progress::Progress;
use crate::signals::Signals;
use crate::tell::warnings;
use crate::{background, bug};
use judge::Judged;

/// A batch that has its directory, and what the process that runs it knows beside.
pub(crate) struct Running<'a> {
    pub(crate) batch: &'a Batch,
    pub(crate) directory: &'a BatchDir,
    /// Folder that was chosen for batches.
    pub(crate) batch_dir: Option<&'a Path>,
    /// State that earlier titan processes have left in the journal.
    pub(crate) past: Past,
    /// True if an earlier titan process has begun the batch.
    pub(crate) is_resumed: bool,
    /// True if tasks that have FAILED are tried again.
    pub(crate) retries_failed: bool,
    /// True if the logs of a new batch go on with those of another one.
    pub(crate) adds_to_logs: bool,
    /// Results of earlier batches that needn't be made again.
    pub(crate) reuse: Reuse,
    /// The hosts that own the batch, if this process only downloads its results.
    pub(crate) detached: Option<Detached>,
}

impl<'a> Running<'a> {
    /// Returns a new batch, of which nothing has run.
    pub(crate) fn new(batch: &'a Batch, directory: &'a BatchDir, batch_dir: Option<&'a Path>) -> Self {
        Self {
            batch,
            directory,
            batch_dir,
            past: Past::default(),
            is_resumed: false,
            retries_failed: false,
            adds_to_logs: false,
            reuse: Reuse::default(),
            detached: None,
        }
    }

    /// Runs the batch on a runtime of its own, and returns its exit code.
    pub(crate) fn run(self) -> Result<u8, Failure> {
        if !self.is_resumed && self.detached.is_none() {
            inputs::take_first(self.batch, self.directory)?;
        }
        let path = self.directory.path();
        background::save_exit_code(path, None);
        titan_engine::runtime::block_on(self.run_async())
            .inspect_err(|failure| background::save_exit_code(path, Some(failure.code)))
    }

    async fn run_async(mut self) -> Result<u8, Failure> {
        let mut endings = Signals::listen()?.into_endings();
        let (batch, directory, reuse) = (self.batch, self.directory, self.reuse.clone());
        let (past, warn) = (std::mem::take(&mut self.past), warnings(!batch.printing.is_quiet));
        let options = Options { retries_failed: self.retries_failed, reuse: reuse.clone(), warn, ..Options::default() };
        let ready = match self.detached {
            Some(_) => Ready::for_download(batch, directory, past)?,
            None => Ready::new(batch, directory, past, options)?,
        };
        let mut progress = Progress::new(batch, &ready, directory.path());
        progress.tally.leave_out(|name| batch.cluster.find_host(name).is_none());
        let is_known = self.detached.is_some() && background::was_shown(directory.path());
        if let Some(place) = place(batch).filter(|_| !is_known) {
            progress.say(&format!("titan: {place}"));
        }
        if !ready.is_new() && self.detached.is_none() {
            progress.say(&going_on(directory.id(), ready.past()));
        }
        if self.detached.is_some() {
            // The leader reports those that are not.
            progress.tally.hosts.iter_mut().for_each(|host| host.state = HostState::Healthy);
        }
        if self.detached.is_none() {
            self.install_venv(&ready, &progress, &mut endings).await?;
        }
        if let Some(placement) = background::handed_to() {
            return detached::start(&self, ready, placement, &progress, &mut endings).await;
        }
        let logs = self.logs(&ready)?;
        let prints = batch.kind != Kind::Kernel && !batch.printing.is_mute;
        // Output of hosts is printed here from where the batch was detached on.
        let has_printed = prints && self.detached.is_none() && ready.past().counts().completed > 0;
        background::leave_terminal(directory.path(), has_printed)?;
        let reporter = TaskReporter::new(batch, directory, logs, &progress, self.retries_failed)?;
        progress.tally.restore(ready.past());
        let (is_new, smaller_tasks) = (ready.is_new(), smaller_tasks_hint(&ready));
        let had_kept_files = ready.past().has_kept_files;
        let mut ended = match &self.detached {
            Some(detached) => {
                let client = Client::new(&directory.stored());
                client.download(detached, (ready, directory), &mut progress, Box::new(reporter), &mut endings).await?
            }
            None => ready.run(&mut progress, Box::new(reporter), &mut endings).await?,
        };
        if ended.is_left && self.detached.is_none() {
            progress.clear();
            return Ok(detached::exit_after_handover(&self));
        }
        if bug::is_noticed() {
            // Other errors are consequences of the bug.
            (ended.ending, ended.write_error) = (Some(Ending::Bug), None);
        }
        drop::<Endings>(endings);
        progress.clear();
        progress.tally.kept = reuse.count();
        if let Some(outcome) =
            self.detached.as_ref().and_then(|detached| detached::incomplete_download(&self, detached, &ended))
        {
            return outcome;
        }
        let (has_kept_files, outputs) = (had_kept_files || ended.has_kept_files, std::mem::take(&mut ended.report));
        let files = FileSummary::at_end(directory, self.batch, has_kept_files, outputs).await;
        let judged = Judged::of(&self, (is_new, smaller_tasks), &ended, &progress);
        judged.note(&self, &ended)?;
        let code = judged.conclude(&self, &ended, &files, &progress).await;
        if let Some(detached) = &self.detached {
            detached::release(&directory.stored(), detached).await;
        }
        let exit_code = code.as_ref().map_or_else(|failure| failure.code, |code| *code);
        let told = titan_report::at_end(batch, directory, exit_code);
        code.and_then(|code| Ok(told.map(|()| code)?))
    }

    /// Installs the Python environment, if the batch has one. A new batch is discarded if that fails.
    async fn install_venv(&self, ready: &Ready<'_>, progress: &Progress, endings: &mut Endings) -> Result<(), Failure> {
        let report = |line: &str| progress.say(&format!("titan: {line}"));
        let installed = tokio::select! {
            biased;
            installed = ready.install_venv(&report, &report) => installed.map_err(Failure::from),
            ending = endings.next() => {
                progress.say("interrupted while installing the Python environment");
                Err(Failure::silent(crate::signals::exit_code(ending)))
            }
        };
        if installed.is_err() {
            progress.clear();
            if !self.is_resumed && ready.is_new() {
                self.directory.discard();
            }
        }
        installed
    }

    /// Opens the files of `--results` and `--joblog`, either new or to be continued.
    fn logs(&self, ready: &Ready<'_>) -> Result<(Option<ResultsFolder>, Option<JobLog>), Error> {
        let (total, is_new) = (ready.total(), !self.is_resumed && ready.is_new());
        let in_full = |path: &PathBuf| self.batch.folder.join(path);
        let results =
            self.batch.printing.results.as_ref().map(in_full).map(|path| match is_new && !self.adds_to_logs {
                true => ResultsFolder::create(&path, total),
                false => ResultsFolder::resume(&path, total, &ready.past().told(JobId(0))),
            });
        let joblog = self.batch.printing.joblog.as_ref().map(in_full).map(|path| match is_new {
            true if self.adds_to_logs => JobLog::add_to(&path),
            true => JobLog::create(&path),
            false => JobLog::resume(&path),
        });
        Ok((results.transpose()?, joblog.transpose()?))
    }
}

/// Checks that the directories in which a batch was started still exist. `command` continues the batch.
pub(crate) fn check_project(batch: &Batch, stored: &Stored, command: &str) -> Result<(), Failure> {
    [&batch.folder, &batch.root].into_iter().try_for_each(|path| {
        std::fs::read_dir(path).map(drop).map_err(|error| {
            let problem = format!("cannot access the batch's working directory {}: {error}", path.display());
            let hint = format!(
                "restore the directory, or make that path a symlink to its new location, then run: {}; or cancel the batch: {}",
                stored.command(command),
                stored.command("cancel")
            );
            Failure::hinted(exit::USAGE, problem, hint)
        })
    })
}

/// Returns the line that says where the batch runs, if people want to see it.
fn place(batch: &Batch) -> Option<String> {
    let is_looked_at = io::IsTerminal::is_terminal(&io::stderr()) || batch.printing.verbose > 0;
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
