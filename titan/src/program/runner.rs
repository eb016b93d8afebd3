//! Runs a batch on a background thread.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use titan_config::Error;
use titan_config::cluster::{Cluster, SleepPolicy};
use titan_config::text::printable;
use titan_control::client::ReplicaPlacement;
use titan_engine::driver::notification::Notification;
use titan_engine::driver::{BatchObserver, ManagerView};
use titan_engine::outcome::BatchOutcome;
use titan_engine::run::EngineOptions;
use titan_engine::runtime::block_on;
use titan_engine::sinks::ResultReporter;
use titan_engine::tally::BatchTally;
use titan_lifecycle::{
    BatchMonitor, FinishedRun, Frontend, LifecycleError, MessageLevel, NewBatch, OpenBatch, Presenter, StartOptions,
    output_files,
};
use titan_spec::batch::Batch as BatchDefinition;
use titan_store::shutdown::{ShutdownReason, ShutdownReceiver};
use tokio::sync::mpsc::UnboundedSender;

use super::hosts::{HostState, HostTracker};
use super::warnings::WarningCollector;
use super::{check_cluster, program_name};

/// The result of running a batch: the paths of the files that all its tasks produced together, such as a kernel's
/// image, or the error that stopped the batch.
pub(super) type RunResult = Result<Vec<PathBuf>, LifecycleError>;

/// Checks that `cluster` is usable, and returns a batch with no jobs, whose paths are relative to the current
/// directory.
pub(super) fn empty_batch(cluster: &Cluster) -> Result<BatchDefinition, Error> {
    check_cluster(cluster)?;
    let working_dir = std::env::current_dir()?;
    Ok(BatchDefinition {
        name: program_name(),
        root: working_dir.clone(),
        working_dir,
        cluster: cluster.clone(),
        sleep_policy: SleepPolicy::for_program(&cluster.scheduler),
        ..BatchDefinition::default()
    })
}

/// A batch that this process has opened and locked. It can either be run on a thread or be detached, so that its hosts
/// manage it.
pub(super) struct BatchRunner {
    pub(super) open_batch: OpenBatch,
    pub(super) warnings: Arc<WarningCollector>,
}

impl BatchRunner {
    /// Creates a batch and snapshots its input files, so the program may modify them as soon as this function returns.
    ///
    /// The batch's state is stored in a new subdirectory of `batch_dir`, or of the default location if that is `None`.
    pub(super) fn create(
        batch: BatchDefinition,
        batch_dir: Option<&Path>,
        engine_options: EngineOptions,
    ) -> Result<Self, LifecycleError> {
        let warnings = Arc::new(WarningCollector::default());
        let options =
            StartOptions { batch_dir, command_line: program_name(), engine_options, ..StartOptions::default() };
        Ok(Self { open_batch: NewBatch::create(batch, options, warnings.clone())?.open()?, warnings })
    }

    /// Runs the batch on a new thread. `reporter` receives the result of each task. `on_exit` is called after the batch
    /// has stopped and has been unlocked.
    pub(super) fn spawn(
        self,
        reporter: Box<dyn ResultReporter>,
        on_exit: impl FnOnce(RunResult) + Send + 'static,
    ) -> Result<BatchThread, Error> {
        let (shutdown_sender, shutdown_receiver) = ShutdownReceiver::channel();
        let host_tracker = HostTracker::default();
        let batch_thread = BatchThread { shutdown_sender, host_tracker: host_tracker.clone() };
        thread::Builder::new()
            .name("batch".to_owned())
            .spawn(move || on_exit(self.run(reporter, &host_tracker, shutdown_receiver)))?;
        Ok(batch_thread)
    }

    fn run(
        mut self,
        reporter: Box<dyn ResultReporter>,
        host_tracker: &HostTracker,
        shutdown_receiver: ShutdownReceiver,
    ) -> RunResult {
        let handle = self.open_batch.handle.clone();
        let batch_run = self.open_batch.prepare()?;
        host_tracker.reset(batch_run.prepared.host_names());
        let mut presenter = SilentPresenter {
            monitor: batch_run.monitor(),
            host_tracker,
            warnings: &self.warnings,
            batch_dir: &batch_run.handle.stored.path,
            reporter: Some(reporter),
        };
        let FinishedRun { outcome, run_report } = block_on(batch_run.execute(&mut presenter, shutdown_receiver))?;
        match (outcome, run_report.feed_error) {
            (BatchOutcome::NoWorkers, _) => Err(LifecycleError::NoWorkers(host_tracker.describe_errors())),
            // The engine could not read the input values from which it creates tasks.
            (_, Some(input_error)) => Err(Error::usage(input_error).into()),
            (BatchOutcome::WrongResults, None) => handle.check_results().map(|()| Vec::new()).map_err(Into::into),
            (_, None) => run_report.output_files.map_err(LifecycleError::Write),
        }
    }

    /// Starts the batch as a detached batch, which its hosts manage.
    pub(super) fn detach(mut self) -> Result<(), LifecycleError> {
        run_outside_runtime(move || {
            let batch_run = self.open_batch.prepare()?;
            let host_tracker = &HostTracker::default();
            let presenter = SilentPresenter {
                monitor: batch_run.monitor(),
                host_tracker,
                warnings: &self.warnings,
                batch_dir: &batch_run.handle.stored.path,
                reporter: None,
            };
            let result =
                block_on(batch_run.detach(&ReplicaPlacement::Default, &presenter, ShutdownReceiver::channel().1));
            // If detaching failed, the caller gets no ID with which to resume the batch, so discard it.
            if !self.open_batch.handle.is_detached() {
                self.open_batch.directory.discard();
            }
            result.map(drop)
        })
    }
}

/// Runs `f` on a separate thread, and waits for its result.
///
/// This lets `f` start a Tokio runtime, which would panic on a thread that is already inside one.
pub(super) fn run_outside_runtime<T: Send>(f: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| scope.spawn(f).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// A handle to the thread that is running a batch.
#[derive(Debug)]
pub(super) struct BatchThread {
    shutdown_sender: UnboundedSender<ShutdownReason>,
    host_tracker: HostTracker,
}

impl BatchThread {
    pub(super) fn host_states(&self) -> Vec<HostState> {
        self.host_tracker.states()
    }

    pub(super) fn stop(&self, reason: ShutdownReason) {
        // Sending fails only if the batch has stopped already.
        let _ = self.shutdown_sender.send(reason);
    }
}

/// Receives the progress and messages of a running batch. The command line would print them; this type only records
/// them, for the program and for `titan status`.
struct SilentPresenter<'a> {
    /// Keeps a tally of the tasks and hosts, and periodically writes the status file that `titan status` reads.
    monitor: BatchMonitor,
    host_tracker: &'a HostTracker,
    warnings: &'a WarningCollector,
    /// The batch's own subdirectory, in which its state is stored.
    batch_dir: &'a Path,
    /// The receiver of task results. `None` once the run has taken it, or if the batch is being detached.
    reporter: Option<Box<dyn ResultReporter>>,
}

impl Presenter for SilentPresenter<'_> {
    fn observer(&mut self) -> &mut dyn BatchObserver {
        self
    }

    fn tally(&self) -> &BatchTally {
        &self.monitor.tally
    }

    fn show(&self, level: MessageLevel, message: &str) {
        if level != MessageLevel::Info {
            self.warnings.warn(message);
        }
    }

    fn take_reporter(&mut self) -> Result<Box<dyn ResultReporter>, Error> {
        // Record that results go to the program, and will therefore be missing from the batch's saved stdout.
        output_files::mark_direct_delivery(self.batch_dir)?;
        Ok(self.reporter.take().expect("the reporter is taken only once per run"))
    }
}

impl BatchObserver for SilentPresenter<'_> {
    fn on_notification(&mut self, notification: &Notification) {
        self.monitor.tally.on_notification(notification);
        self.host_tracker.on_notification(notification);
        if let Notification::HostWarning { host, text } = notification {
            self.warnings.warn(&format!("{}: {}", self.monitor.tally.host_name(*host), printable(text)));
        }
    }

    fn traces_messages(&self) -> bool {
        false
    }

    fn publish_status(&mut self, view: ManagerView<'_>) {
        // Make `on_refresh` write the status file now, instead of waiting for the next periodic write.
        self.monitor.make_status_due();
        self.on_refresh(view);
    }

    fn on_refresh(&mut self, view: ManagerView<'_>) {
        self.monitor.tick(view);
        self.host_tracker.update_from_manager(view.manager);
    }
}
