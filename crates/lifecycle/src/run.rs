//! Runs an open batch, and records its outcome.

use std::sync::Arc;
use std::time::Instant;

use titan_control::client::Client;
use titan_engine::driver::{Disposition, Ended};
use titan_engine::on_finish;
use titan_engine::outcome::{self, BatchOutcome};
use titan_engine::run::{Options, Ready};
use titan_engine::summary::{Delivered, Summary};
use titan_engine::tally::HostState;
use titan_engine::tally::files::FileSummary;
use titan_manager::journal::Past;
use titan_project::reuse::Reuse;
use titan_spec::batch::Batch;
use titan_store::detached::Detached;
use titan_store::dir::{BatchDir, Opened};
use titan_store::ending::{Ending, Endings};

use crate::error::{LifecycleError, Step};
use crate::frontend::{Level, Presenter};
use crate::handle::BatchHandle;
use crate::logs::{LogMode, Logs};
use crate::monitor::Monitor;

/// The relation of this process to the batch that it has opened.
#[derive(Debug)]
pub enum RunMode {
    New,
    /// The batch is new, has no log, and ends with this process.
    Ephemeral,
    /// An earlier process has started the batch.
    Resumed,
    /// These hosts own the batch, and this process delivers its results.
    Download(Box<Detached>),
}

/// A batch whose directory this process has locked.
pub struct OpenBatch {
    pub handle: BatchHandle,
    pub batch: Batch,
    pub directory: BatchDir,
    /// The state in the log.
    pub past: Past,
    pub mode: RunMode,
    pub(crate) log_mode: LogMode,
    pub(crate) options: Options,
}

/// A batch whose tasks are restored, and that has not contacted a host yet.
pub struct Run<'a> {
    pub handle: &'a BatchHandle,
    pub mode: &'a RunMode,
    pub ready: Ready<'a>,
    pub retries_failed: bool,
    log_mode: LogMode,
    reuse: Reuse,
}

/// The result of a run. After a local write error, there is a [`LifecycleError`] instead.
#[derive(Debug)]
pub struct Finished {
    pub outcome: BatchOutcome,
    pub ended: Ended,
}

impl OpenBatch {
    /// Takes over a batch that an earlier process has started.
    pub(crate) fn continued(handle: &BatchHandle, opened: Opened, mode: RunMode) -> Self {
        Self {
            handle: handle.clone(),
            batch: opened.specification.batch,
            directory: opened.directory,
            past: opened.past,
            mode,
            log_mode: LogMode::Resume,
            options: Options::default(),
        }
    }

    /// Restores the tasks. This consumes the state, so it works only once.
    pub fn prepare(&mut self) -> Result<Run<'_>, LifecycleError> {
        let past = std::mem::take(&mut self.past);
        let mut options = std::mem::take(&mut self.options);
        if !self.batch.printing.verbosity.is_quiet() {
            let frontend = Arc::clone(&self.handle.frontend);
            options.warn = Arc::new(move |message| frontend.warn(message));
        }
        let reuse = options.reuse.clone();
        let retries_failed = options.retries_failed;
        let ready = match self.mode {
            RunMode::Download(_) => Ready::for_download(&self.batch, &self.directory, past)?,
            _ => Ready::new(&self.batch, &self.directory, past, options)?,
        };
        Ok(Run { handle: &self.handle, mode: &self.mode, ready, retries_failed, log_mode: self.log_mode, reuse })
    }
}

impl Run<'_> {
    /// Returns a monitor for the run's presenter.
    pub fn monitor(&self) -> Monitor {
        let mut monitor = Monitor::new(&self.ready, !matches!(self.mode, RunMode::Ephemeral));
        if let RunMode::Download(_) = self.mode {
            // The leader reports those that are not.
            monitor.tally.hosts.iter_mut().for_each(|host| host.state = HostState::Healthy);
        }
        monitor
    }

    /// Runs the batch, or downloads its results, until it finishes, is detached or is stopped.
    pub async fn execute(
        self,
        presenter: &mut dyn Presenter,
        mut endings: Endings,
    ) -> Result<Finished, LifecycleError> {
        self.install_venv(presenter, &mut endings).await?;
        let Self { handle, mode, ready, log_mode, reuse, .. } = self;
        let concluding = Concluding {
            handle,
            mode,
            batch: ready.batch(),
            directory: ready.directory(),
            is_first_run: ready.is_new(),
            reuse,
        };
        let had_kept_files = ready.past().has_kept_files;
        let logs = Logs::open(&ready, log_mode).map_err(titan_config::Error::from)?;
        let reporter = logs.around(presenter.reporter()?);
        let mut ended = match mode {
            RunMode::Download(detached) => {
                let client = Client::new(&handle.stored);
                client.download(detached, ready, presenter.observer(), reporter, &mut endings).await?
            }
            _ => ready.run(presenter.observer(), reporter, &mut endings).await?,
        };
        drop(endings);
        presenter.clear();
        ended.has_kept_files |= had_kept_files;
        if presenter.has_panicked() {
            // Other errors are consequences of the bug.
            ended.ending = Some(Ending::Bug);
            ended.write_error = None;
        }
        concluding.conclude(ended, presenter).await
    }

    /// Installs the Python environment, if the batch has one. A new batch is discarded if that fails.
    pub(crate) async fn install_venv(
        &self,
        presenter: &dyn Presenter,
        endings: &mut Endings,
    ) -> Result<(), LifecycleError> {
        if let RunMode::Download(_) = self.mode {
            return Ok(());
        }
        let inform = |message: &str| presenter.show(Level::Info, message);
        let warn = |message: &str| presenter.show(Level::Warning, message);
        let installed = tokio::select! {
            biased;
            installed = self.ready.install_venv(&inform, &warn) => installed.map_err(LifecycleError::from),
            ending = endings.next() => Err(self.handle.interrupted(Step::InstallVenv, ending)),
        };
        if installed.is_err() && matches!(self.mode, RunMode::New) {
            self.ready.directory().discard();
        }
        installed
    }
}

/// What is needed after the driver has exited.
struct Concluding<'a> {
    handle: &'a BatchHandle,
    mode: &'a RunMode,
    batch: &'a Batch,
    directory: &'a BatchDir,
    is_first_run: bool,
    reuse: Reuse,
}

impl Concluding<'_> {
    async fn conclude(self, mut ended: Ended, presenter: &dyn Presenter) -> Result<Finished, LifecycleError> {
        if let RunMode::Download(detached) = self.mode {
            self.check_download(detached, &mut ended)?;
        }
        let outcome = BatchOutcome::of(&ended);
        if outcome == BatchOutcome::Detached {
            return Ok(Finished { outcome, ended });
        }
        let report = std::mem::take(&mut ended.report);
        let files = FileSummary::at_end(self.directory, self.batch, ended.has_kept_files, report).await;
        let never_started = self.is_first_run && presenter.tally().present().all(|host| host.is_hopeless);
        let conclusion = outcome::conclusion(&ended, never_started);
        if let Some(conclusion) = conclusion.filter(|_| !matches!(self.mode, RunMode::Ephemeral)) {
            self.directory.conclude(conclusion).map_err(LifecycleError::Write)?;
        }
        let has_outputs = ended.ending.is_none() && ended.write_error.is_none();
        let summary = Summary {
            batch: self.directory.id().as_str(),
            name: &self.batch.name,
            outcome,
            verdict: ended.verdict,
            tally: presenter.tally(),
            ended_at: Instant::now(),
            delivered: Some(Delivered {
                reused: self.reuse.count(),
                kernel_report: ended.written.as_deref().and_then(<[_]>::first),
                outputs: ended.files.as_deref().ok().filter(|_| has_outputs).unwrap_or_default(),
                files: &files,
            }),
        };
        presenter.finished(&summary, &ended, conclusion.is_some_and(|conclusion| conclusion.is_final));
        let printed = self.publish(&summary, &ended, presenter).await;
        if let RunMode::Download(detached) = self.mode {
            self.handle.release(detached).await;
        }
        let result =
            printed.and_then(|()| ended.take_local_error().map_or(Ok(()), |error| Err(LifecycleError::Write(error))));
        let exit_code = result.as_ref().map_or_else(LifecycleError::exit_code, |()| outcome.exit_code());
        let reported = titan_report::at_end(self.batch, self.directory, exit_code);
        result?;
        reported?;
        Ok(Finished { outcome, ended })
    }

    /// Leaves the batch on its hosts unless the download has delivered everything.
    fn check_download(&self, detached: &Detached, ended: &mut Ended) -> Result<(), LifecycleError> {
        let batch = Box::new(self.handle.stored.clone());
        if ended.disposition == Disposition::Lost {
            detached.release(self.directory.path(), &[]);
            return Err(LifecycleError::Lost { batch, is_adopted: detached.adopted.is_some() });
        }
        if let Some(source) = ended.take_local_error() {
            return Err(LifecycleError::Download { batch, source });
        }
        if ended.ending.is_some() {
            ended.disposition = Disposition::Detached;
        }
        Ok(())
    }

    /// Passes the summary to `--on-finish`, and prints it for `--json`.
    async fn publish(
        &self,
        summary: &Summary<'_>,
        ended: &Ended,
        presenter: &dyn Presenter,
    ) -> Result<(), LifecycleError> {
        let printing = &self.batch.printing;
        // The leader of a detached batch has run the command, and an interrupted batch has not finished.
        let is_due = !matches!(self.mode, RunMode::Download(_)) && ended.ending.is_none();
        if let Some(command) = printing.on_finish.as_ref().filter(|_| is_due)
            && let Err(error) = on_finish::run(command, &self.batch.folder, &summary.json()).await
        {
            presenter.show(Level::Serious, &format!("warning: {error}"));
            presenter.clear();
        }
        if printing.json && summary.outcome != BatchOutcome::BrokenPipe && !ended.is_output_torn {
            self.handle.frontend.print(&summary.json()).map_err(LifecycleError::Stdout)?;
        }
        Ok(())
    }
}
