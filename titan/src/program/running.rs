//! The thread that runs a batch for a program.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use titan_config::Error;
use titan_config::cluster::Cluster;
use titan_config::text::printable;
use titan_control::client::Placement;
use titan_engine::driver::Observer;
use titan_engine::driver::notification::Notification;
use titan_engine::outcome::BatchOutcome;
use titan_engine::run::Options;
use titan_engine::runtime::block_on;
use titan_engine::sinks::Reporter;
use titan_engine::tally::Tally;
use titan_lifecycle::{
    Finished, Frontend, Level, LifecycleError, Monitor, NewBatch, OpenBatch, Presenter, StartOptions, output_files,
};
use titan_manager::Manager;
use titan_spec::batch::Batch as BatchSpec;
use titan_store::ending::{Ending, Endings};
use tokio::sync::mpsc::UnboundedSender;

use super::hosts::{HostState, Hosts};
use super::warnings::Warnings;
use super::{check_ready, program_name};

/// The files that the batch as a whole has written, or why it could not continue.
pub(super) type RunResult = Result<Vec<PathBuf>, LifecycleError>;

/// Returns a batch without jobs, which starts in the current directory.
pub(super) fn batch(cluster: &Cluster) -> Result<BatchSpec, Error> {
    check_ready(cluster)?;
    let folder = std::env::current_dir()?;
    Ok(BatchSpec {
        name: program_name(),
        root: folder.clone(),
        folder,
        cluster: cluster.clone(),
        ..BatchSpec::default()
    })
}

/// A batch that this program has opened.
pub(super) struct Startable {
    pub(super) open: OpenBatch,
    pub(super) warnings: Arc<Warnings>,
}

impl Startable {
    /// Creates a batch. The program may change its files as soon as this returns.
    pub(super) fn create(batch: BatchSpec, batch_dir: Option<&Path>, engine: Options) -> Result<Self, LifecycleError> {
        let warnings = Arc::new(Warnings::default());
        let options = StartOptions { batch_dir, shown: program_name(), engine, ..StartOptions::default() };
        Ok(Self { open: NewBatch::create(batch, options, warnings.clone())?.open()?, warnings })
    }

    /// Runs the batch on a new thread. `on_end` is called once its directory is unlocked.
    pub(super) fn spawn(
        self,
        reporter: Box<dyn Reporter>,
        on_end: impl FnOnce(RunResult) + Send + 'static,
    ) -> Result<Running, Error> {
        let (stop, endings) = Endings::channel();
        let hosts = Hosts::default();
        let running = Running { stop, hosts: hosts.clone() };
        thread::Builder::new().name("batch".to_owned()).spawn(move || on_end(self.run(reporter, &hosts, endings)))?;
        Ok(running)
    }

    fn run(mut self, reporter: Box<dyn Reporter>, hosts: &Hosts, endings: Endings) -> RunResult {
        let run = self.open.prepare()?;
        hosts.name(run.ready.hosts());
        let directory = &run.handle.stored.path;
        let mut presenter =
            Silent { monitor: run.monitor(), hosts, warnings: &self.warnings, directory, reporter: Some(reporter) };
        let Finished { outcome, ended } = block_on(run.execute(&mut presenter, endings))?;
        match (outcome, ended.feed_error) {
            (BatchOutcome::NoWorkers, _) => Err(LifecycleError::NoWorkers(hosts.troubles())),
            (_, Some(reason)) => Err(Error::usage(reason).into()),
            (_, None) => ended.files.map_err(LifecycleError::Write),
        }
    }

    /// Starts the batch on its hosts.
    pub(super) fn detach(mut self) -> Result<(), LifecycleError> {
        outside_runtime(move || {
            let run = self.open.prepare()?;
            let hosts = &Hosts::default();
            let directory = &run.handle.stored.path;
            let presenter =
                Silent { monitor: run.monitor(), hosts, warnings: &self.warnings, directory, reporter: None };
            let detached = block_on(run.detach(&Placement::Default, &presenter, Endings::channel().1));
            // The caller gets no ID with which it could resume the batch.
            if !self.open.handle.is_on_hosts() {
                self.open.directory.discard();
            }
            detached.map(drop)
        })
    }
}

/// Runs code that starts a runtime on another thread, because the caller's may already belong to one.
pub(super) fn outside_runtime<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| scope.spawn(work).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Converts an error for the functions that return [`Error`].
pub(super) fn to_error(error: LifecycleError) -> Error {
    match error {
        LifecycleError::Write(error) => error.into(),
        // These kinds are released.
        LifecycleError::NoWorkers(_) => Error::local(error),
        LifecycleError::Interrupted { .. } => Error::usage("the batch was cancelled"),
        error => error.into(),
    }
}

/// A batch that runs on its own thread.
#[derive(Debug)]
pub(super) struct Running {
    stop: UnboundedSender<Ending>,
    hosts: Hosts,
}

impl Running {
    pub(super) fn hosts(&self) -> Vec<HostState> {
        self.hosts.states()
    }

    pub(super) fn stop(&self, ending: Ending) {
        // Sending fails only if the batch has stopped already.
        let _ = self.stop.send(ending);
    }
}

/// A presenter that prints nothing.
struct Silent<'a> {
    monitor: Monitor,
    hosts: &'a Hosts,
    warnings: &'a Warnings,
    directory: &'a Path,
    reporter: Option<Box<dyn Reporter>>,
}

impl Presenter for Silent<'_> {
    fn observer(&mut self) -> &mut dyn Observer {
        self
    }

    fn tally(&self) -> &Tally {
        &self.monitor.tally
    }

    fn show(&self, level: Level, message: &str) {
        if level != Level::Info {
            self.warnings.warn(message);
        }
    }

    fn reporter(&mut self) -> Result<Box<dyn Reporter>, Error> {
        output_files::mark_direct_delivery(self.directory)?;
        Ok(self.reporter.take().expect("a run takes its reporter once"))
    }
}

impl Observer for Silent<'_> {
    fn note(&mut self, notification: &Notification) {
        self.monitor.tally.note(notification);
        self.hosts.note(notification);
        if let Notification::Remark { host, remark } = notification {
            self.warnings.warn(&format!("{}: {}", self.monitor.tally.name(*host), printable(remark)));
        }
    }

    fn wants_sessions(&self) -> bool {
        false
    }

    fn publish(&mut self, manager: &Manager) {
        self.monitor.expire_status();
        self.tick(manager);
    }

    fn tick(&mut self, manager: &Manager) {
        self.monitor.tick(manager);
        self.hosts.tick(manager);
    }
}
