//! The simulated user. Each command is a process on the local machine that calls Titan's libraries as the CLI does.

use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use titan_config::Error;
use titan_control::client::{BatchClient, ReplicaPlacement, RequestDelivery};
use titan_engine::driver::{BatchDisposition, RunReport};
use titan_engine::outcome;
use titan_engine::run::{EngineOptions, PreparedBatch};
use titan_engine::tasks::inputs::RequiredInputs;
use titan_manager::FinishReason;
use titan_manager::journal::RecoveredState;
use titan_platform::sync::lock;
use titan_project::snapshot::{self, InputSnapshot};
use titan_spec::batch::update::diff_services;
use titan_spec::batch::{Batch, JobValues};
use titan_store::detached::DetachRecord;
use titan_store::dir::{BatchDir, OpenedBatch};
use titan_store::end_marker::{BatchLifecycle, EndMarker};
use titan_store::request::BatchRequest;
use titan_store::saved_pipe::SavedPipe;
use titan_store::shutdown::{ShutdownReason, ShutdownReceiver};
use titan_store::specification::{BatchHeader, BatchSpecification, reject_legacy};
use titan_store::{BatchStore, StoredBatch, values};
use titan_system::now_ms;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tracing::info;

use crate::oracle::Oracle;
use crate::outcome::OracleRule;
use crate::process::SimProcess;
use crate::project::SOURCE_FILE;
use crate::scenario::{MachineId, UserCommand};
use crate::terminal::SimTerminal;
use crate::transport::new_transport;
use crate::world::{ProcessRole, SimWorld};
use crate::{controls, workload};

pub(crate) struct SimUser {
    world: Arc<SimWorld>,
    /// The batch, cached because the simulation polls it.
    cached_batch: Mutex<Option<StoredBatch>>,
    foreground: Mutex<Option<ForegroundProcess>>,
    /// True if the downloaded batch could not be removed from some hosts, in which case the CLI suggests `titan clean`.
    needs_clean: AtomicBool,
}

/// The foreground process, which prints results and receives Ctrl-C.
struct ForegroundProcess {
    shutdown_sender: mpsc::UnboundedSender<ShutdownReason>,
    interrupted_at: Option<Instant>,
}

impl SimUser {
    pub(crate) fn new(world: Arc<SimWorld>) -> Arc<Self> {
        Arc::new(Self {
            world,
            cached_batch: Mutex::default(),
            foreground: Mutex::default(),
            needs_clean: AtomicBool::new(false),
        })
    }

    /// Starts a command.
    ///
    /// Returns `None` if the local machine is off, or if the command is a cancel, update or control request and an
    /// identical one is still in progress.
    pub(crate) fn start(self: &Arc<Self>, command: UserCommand) -> Option<Arc<SimProcess>> {
        let is_request = matches!(command, UserCommand::Cancel | UserCommand::Update | UserCommand::Control(_));
        if !self.world.is_up(MachineId::LOCAL) || (is_request && self.is_running(|other| other == command)) {
            return None;
        }
        // Derive a short name, such as `Pause` or `CancelTask`, from the innermost variant. Tests match these names.
        let command_name =
            format!("{command:?}").replace("Control(", "").replace("Hold(Cancel", "CancelTask").replace("Hold(", "");
        let command_name = command_name.split([' ', '(', ')']).next().unwrap_or_default().to_owned();
        let process = self.world.new_process(MachineId::LOCAL, &command_name, ProcessRole::User(command));
        let user = Arc::clone(self);
        let store = self.store().with_system(Arc::clone(&process) as _);
        process.start(async move {
            info!("started");
            let result = user.execute(command, &store).await;
            info!(?result, "exited");
            user.world.oracle.count_event(format!("{command_name}: {}", result.unwrap_or("failed")));
        });
        Some(process)
    }

    /// Presses Ctrl-C.
    pub(crate) fn interrupt(&self) {
        if let Some(foreground) = lock(&self.foreground).as_mut().filter(|process| process.interrupted_at.is_none()) {
            info!("Ctrl-C");
            foreground.interrupted_at = Some(Instant::now());
            let _ = foreground.shutdown_sender.send(ShutdownReason::Interrupt);
        }
    }

    /// Submits, resumes or attaches to the batch, unless a process is already running, detaching or downloading it.
    pub(crate) fn ensure_foreground(self: &Arc<Self>) {
        if !self.is_running(|command| {
            !matches!(
                command,
                UserCommand::Status | UserCommand::Cancel | UserCommand::Update | UserCommand::Control(_)
            )
        }) {
            self.start(match self.batch() {
                None => UserCommand::Run,
                Some(batch) if DetachRecord::read(&batch.path).is_some() => UserCommand::Attach,
                Some(_) => UserCommand::Resume,
            });
        }
    }

    pub(crate) fn is_detached(&self) -> bool {
        self.batch().is_some_and(|batch| DetachRecord::read(&batch.path).is_some())
    }

    /// Returns true if the batch has finished, all results are printed, and it is no longer detached.
    pub(crate) fn is_finished(&self) -> bool {
        self.batch().is_some_and(|batch| is_fully_delivered(&batch) && DetachRecord::read(&batch.path).is_none())
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.batch()
            .and_then(|batch| EndMarker::read(&batch.path))
            .is_some_and(|marker| marker.state == BatchLifecycle::Cancelled)
    }

    pub(crate) fn needs_clean(&self) -> bool {
        self.needs_clean.load(Ordering::Relaxed)
    }

    /// Runs `titan clean`, which removes the batch from hosts that were unreachable earlier.
    pub(crate) async fn clean(&self) {
        if let Some(batch) = self.batch() {
            self.client(&batch).remove_leftovers().await;
        }
    }

    fn is_running(&self, predicate: impl Fn(UserCommand) -> bool) -> bool {
        !self
            .world
            .processes(MachineId::LOCAL, |role| matches!(role, ProcessRole::User(command) if predicate(*command)))
            .is_empty()
    }

    fn store(&self) -> BatchStore {
        BatchStore::new(&self.world.disk(MachineId::LOCAL).root().join("batches"))
    }

    /// Returns the simulation's only batch, or `None` if it has not been submitted yet.
    fn batch(&self) -> Option<StoredBatch> {
        let mut batch = lock(&self.cached_batch);
        if !batch.as_ref().is_some_and(|batch| batch.path.exists()) {
            *batch = self.store().list().pop();
        }
        batch.clone()
    }

    fn client(&self, batch: &StoredBatch) -> BatchClient {
        BatchClient::new(batch).with_transport(new_transport(&self.world, MachineId::LOCAL))
    }

    fn engine_options(&self) -> EngineOptions {
        EngineOptions { transport: new_transport(&self.world, MachineId::LOCAL), ..EngineOptions::default() }
    }

    /// Executes a command.
    ///
    /// Returns a label for the result, such as "ok", under which the simulation's summary counts the command. The
    /// methods for the individual commands return the same labels.
    async fn execute(&self, command: UserCommand, store: &BatchStore) -> Result<&'static str, Error> {
        let started_at = Instant::now();
        let result = match (command, self.batch()) {
            (UserCommand::Run, _) => self.submit(store, None).await,
            (UserCommand::RunDetached { managers }, _) => {
                self.submit(store, Some(ReplicaPlacement::Count(managers))).await
            }
            (_, None) => Ok("no batch"),
            (UserCommand::Detach { managers }, Some(batch)) => self.detach(store, &batch, managers).await,
            (UserCommand::Attach, Some(batch)) => self.attach(store, &batch).await,
            (UserCommand::Resume, Some(batch)) => self.resume(store, &batch).await,
            (UserCommand::Status, Some(batch)) => self.check_status(&batch).await,
            (UserCommand::Cancel, Some(batch)) => self.cancel(&batch).await,
            (UserCommand::Update, Some(batch)) => self.update(&batch).await,
            (UserCommand::Control(control), Some(batch)) => {
                controls::send(&self.world, &self.client(&batch), control).await
            }
        };
        // Only these commands must succeed in the absence of faults. The others may be rejected when they race with
        // another process or with batch completion.
        let must_succeed = matches!(command, UserCommand::Run | UserCommand::Status | UserCommand::Cancel);
        if let Err(error) = &result
            && must_succeed
            && self.world.oracle.is_stable_since(started_at)
        {
            self.world
                .oracle
                .fail(OracleRule::Command, format!("{command:?} failed although nothing else did: {error}"));
        }
        result
    }

    /// Creates the batch. Starts it detached if `placement` is given, and runs it in the foreground otherwise.
    async fn submit(&self, store: &BatchStore, placement: Option<ReplicaPlacement>) -> Result<&'static str, Error> {
        let batch = workload::build_batch(&self.world.scenario, self.world.project.path())?;
        let header = BatchHeader { name: batch.name.clone(), started_at_ms: now_ms(), ..BatchHeader::default() };
        let specification = BatchSpecification { header, secret: self.world.fork_rng().next_u64(), batch };
        let directory = store.create(&specification, specification.batch.cluster.state)?;
        open_pipe(&specification.batch, &directory)?;
        if InputSnapshot::is_needed(&specification.batch) {
            snapshot::take(&specification.batch, directory.path(), &mut |_, _| ())?;
        }
        let prepared =
            PreparedBatch::new(&specification.batch, &directory, RecoveredState::default(), self.engine_options())?;
        let Some(placement) = placement else { return self.run_foreground(prepared, &directory).await };
        let client = self.client(&store.resolve(directory.id().as_str())?);
        let mut exit_guard = self.new_exit_guard(ProcessDuty::HandOver);
        let handover = client.prepare_detached_start(&reject_legacy, prepared, &placement, &mut log_progress).await?;
        handover.commit(&mut log_progress).await?;
        exit_guard.exited_cleanly = true;
        Ok("ok")
    }

    async fn resume(&self, store: &BatchStore, batch: &StoredBatch) -> Result<&'static str, Error> {
        if is_fully_delivered(batch) {
            return Ok("already finished");
        }
        let OpenedBatch { directory, specification, recovered } = store.open(batch, &reject_legacy)?;
        open_pipe(&specification.batch, &directory)?;
        // The agents had no manager until now. The oracle must tolerate the effects of this, as it does after a fault.
        self.world.oracle.record_disruption(Duration::ZERO);
        self.run_foreground(
            PreparedBatch::new(&specification.batch, &directory, recovered, self.engine_options())?,
            &directory,
        )
        .await
    }

    async fn run_foreground(&self, prepared: PreparedBatch<'_>, directory: &BatchDir) -> Result<&'static str, Error> {
        let mut shutdown_receiver = self.enter_foreground();
        let mut exit_guard = self.new_exit_guard(ProcessDuty::RunTasks);
        let run_report = prepared.run(&mut self.terminal(), Box::new(self.terminal()), &mut shutdown_receiver).await?;
        let label = record_exit(&self.world.oracle, directory, &run_report)?;
        exit_guard.exited_cleanly = run_report.write_error.is_none();
        let has_no_workers =
            run_report.completion.is_some_and(|completion| completion.reason == FinishReason::NoWorkers);
        let has_reason = run_report.shutdown_reason.is_some()
            || exit_guard.has_disk_failed()
            || (has_no_workers && self.world.oracle.has_flapping_host());
        if label == "stopped" && !has_reason {
            self.world.oracle.fail(OracleRule::Command, format!("the batch stopped without a reason: {run_report:?}"));
        }
        Ok(label)
    }

    async fn detach(
        &self,
        store: &BatchStore,
        batch: &StoredBatch,
        manager_count: usize,
    ) -> Result<&'static str, Error> {
        self.world.oracle.record_detach_request();
        let client = self.client(batch);
        let mut exit_guard = self.new_exit_guard(ProcessDuty::HandOver);
        let result = match client
            .prepare_detach(store, &reject_legacy, &ReplicaPlacement::Count(manager_count), &mut log_progress)
            .await
        {
            Ok(handover) => handover.commit(&mut log_progress).await,
            Err(error) => Err(error),
        };
        exit_guard.exited_cleanly = true;
        // Without a fault, a detach may fail only if it races with another command or with batch completion.
        let is_race_error = |error: &Error| {
            ["already", "finished", "stopping", "exited"].iter().any(|keyword| error.problem.contains(keyword))
        };
        if let Some(error) =
            result.as_ref().err().filter(|error| !is_race_error(error) && self.world.oracle.was_never_disrupted())
        {
            self.world.oracle.fail(OracleRule::Detach, format!("detach failed although nothing else did: {error}"));
        }
        result.map(|_| "ok")
    }

    async fn attach(&self, store: &BatchStore, batch: &StoredBatch) -> Result<&'static str, Error> {
        let client = self.client(batch);
        let Some(detach_record) = DetachRecord::read(&batch.path) else { return Ok("not detached") };
        let OpenedBatch { directory, specification, recovered } = store.open_for_transfer(batch, &reject_legacy)?;
        // If the batch is already marked as finished locally, it only remains to be removed from its hosts.
        if EndMarker::read(&batch.path).is_none() {
            let mut shutdown_receiver = self.enter_foreground();
            let mut exit_guard = self.new_exit_guard(ProcessDuty::DeliverResults);
            let prepared = PreparedBatch::for_download(&specification.batch, &directory, recovered)?;
            let mut run_report = client
                .download(
                    &detach_record,
                    prepared,
                    &mut self.terminal(),
                    Box::new(self.terminal()),
                    &mut shutdown_receiver,
                )
                .await?;
            if run_report.disposition == BatchDisposition::Lost {
                self.world.oracle.fail(OracleRule::LostTask, "the hosts have lost the batch");
            }
            // After Ctrl-C, the batch keeps running on its hosts.
            if run_report.shutdown_reason.is_some() {
                run_report.disposition = BatchDisposition::Detached;
            }
            let label = record_exit(&self.world.oracle, &directory, &run_report)?;
            exit_guard.exited_cleanly = run_report.write_error.is_none();
            // A batch whose leader has run out of hosts is complete on its replicas, and is resumed from here.
            let is_out_of_hosts = exit_guard.exited_cleanly
                && run_report.completion.is_some_and(|completion| completion.reason == FinishReason::NoWorkers);
            if label != "ok" && !is_out_of_hosts {
                return Ok(label);
            }
        }
        if !client.release_from_hosts(&detach_record).await.is_empty() {
            self.needs_clean.store(true, Ordering::Relaxed);
        }
        Ok("ok")
    }

    async fn check_status(&self, batch: &StoredBatch) -> Result<&'static str, Error> {
        self.world.oracle.check_status(self.client(batch).status().await?.progress.completed);
        Ok("ok")
    }

    async fn cancel(&self, batch: &StoredBatch) -> Result<&'static str, Error> {
        self.world.oracle.record_cancel_request();
        self.send_request(batch, &BatchRequest::Cancel, Oracle::record_cancel_ack).await
    }

    async fn update(&self, batch: &StoredBatch) -> Result<&'static str, Error> {
        let scenario = &self.world.scenario;
        let version = self.world.oracle.record_update_request();
        let changes = diff_services(
            &workload::build_jobs(scenario, workload::INITIAL_VERSION),
            &workload::build_jobs(scenario, version),
        )
        .map_err(Error::usage)?;
        self.send_request(batch, &BatchRequest::UpdateServices(changes), |oracle| oracle.record_update_ack(version))
            .await
    }

    async fn send_request(
        &self,
        batch: &StoredBatch,
        request: &BatchRequest,
        on_commit: impl FnOnce(&Oracle),
    ) -> Result<&'static str, Error> {
        if self.client(batch).request(request, &RequiredInputs::default()).await? == RequestDelivery::NoManager {
            return Ok("no manager");
        }
        on_commit(&self.world.oracle);
        Ok("ok")
    }

    /// Makes the calling command the foreground process, and returns the receiver of its Ctrl-C signal.
    fn enter_foreground(&self) -> ShutdownReceiver {
        let (shutdown_sender, shutdown_receiver) = ShutdownReceiver::channel();
        *lock(&self.foreground) = Some(ForegroundProcess { shutdown_sender, interrupted_at: None });
        shutdown_receiver
    }

    fn terminal(&self) -> SimTerminal {
        SimTerminal::new(&self.world)
    }

    fn new_exit_guard(&self, duty: ProcessDuty) -> ExitGuard<'_> {
        let initial_failed_write_count = self.world.disk(MachineId::LOCAL).failed_write_count();
        let batch_path = self.batch().map(|batch| batch.path).unwrap_or_default();
        ExitGuard {
            user: self,
            duty,
            started_at: Instant::now(),
            initial_failed_write_count,
            batch_path,
            exited_cleanly: false,
        }
    }
}

/// Returns true if the batch has finished and all of its results have been printed.
fn is_fully_delivered(batch: &StoredBatch) -> bool {
    EndMarker::read(&batch.path).is_some() && !batch.has_unprinted_results()
}

fn log_progress(message: &str) {
    info!("{message}");
}

/// Provides the input of a `--pipe` batch. The pipe is drained up front, because blocking on it would need a real
/// thread.
fn open_pipe(batch: &Batch, directory: &BatchDir) -> io::Result<()> {
    let JobValues::Lists(lists) = &batch.jobs[0].values else { return Ok(()) };
    let Some(name) = lists.pipe_name() else { return Ok(()) };
    if SavedPipe::exists(directory.path()) {
        return directory.reopen_pipe(lists, None);
    }
    let saved_pipe = SavedPipe::new(name, values::pipe_framing(lists), File::open(batch.root.join(SOURCE_FILE))?);
    io::copy(&mut saved_pipe.reader(), &mut io::sink())?;
    directory.attach_pipe(saved_pipe)
}

/// Records how a run or a download exited, in the batch directory and in the oracle. Returns the command's result
/// label.
fn record_exit(oracle: &Oracle, directory: &BatchDir, run_report: &RunReport) -> io::Result<&'static str> {
    let hosts_never_usable = false;
    let Some((exit, state)) = outcome::exit_record(run_report, hosts_never_usable) else {
        return Ok(if run_report.disposition == BatchDisposition::Detached { "left running" } else { "stopped" });
    };
    directory.record_exit(exit, state)?;
    oracle.record_batch_exit(exit.completion, exit.exit_code);
    Ok(if exit.is_final { "ok" } else { "stopped" })
}

/// The responsibility of a user process, which determines the effects of killing it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ProcessDuty {
    /// Runs the manager and prints results.
    RunTasks,
    /// Only downloads and prints results.
    DeliverResults,
    /// Hands the batch over to the host daemons.
    HandOver,
}

/// Notifies the oracle when a user process exits or is killed, so that the oracle tolerates the reruns and duplicate
/// deliveries that this can cause.
struct ExitGuard<'a> {
    user: &'a SimUser,
    duty: ProcessDuty,
    started_at: Instant,
    /// Number of writes that had failed on the local disk when the guard was created.
    initial_failed_write_count: u32,
    batch_path: std::path::PathBuf,
    /// Remains false if the process is killed, returns early with an error, or fails to write a result.
    exited_cleanly: bool,
}

impl ExitGuard<'_> {
    /// Returns true if a write to the local disk has failed since the guard was created.
    fn has_disk_failed(&self) -> bool {
        self.user.world.disk(MachineId::LOCAL).failed_write_count() > self.initial_failed_write_count
    }
}

impl Drop for ExitGuard<'_> {
    fn drop(&mut self) {
        let SimWorld { oracle, .. } = &*self.user.world;
        if self.duty == ProcessDuty::HandOver {
            // A client that is killed after committing the handover may leave daemons waiting to be started.
            let batch_path = self.user.world.disk(MachineId::LOCAL).current_path(&self.batch_path);
            if !self.exited_cleanly && DetachRecord::read(&batch_path).is_some() {
                oracle.record_disruption(Duration::ZERO);
            }
            return;
        }
        let interrupted_at = lock(&self.user.foreground).take().and_then(|foreground| foreground.interrupted_at);
        if !self.exited_cleanly {
            oracle.allow_redelivery();
        }
        if self.duty == ProcessDuty::RunTasks {
            // A result that cannot be stored stops the batch, but the process exits only after its other tasks have
            // stopped. The interruption therefore dates from the first failed write.
            let write_failed_at = self.user.world.disk(MachineId::LOCAL).first_write_failure_since(self.started_at);
            let stopping_since = interrupted_at.into_iter().chain(write_failed_at).min();
            if let Some(stopping_since) = stopping_since.or(self.has_disk_failed().then(Instant::now)) {
                oracle.record_interruption(stopping_since);
            }
            if !self.exited_cleanly {
                oracle.record_disruption(Duration::ZERO);
            }
        }
    }
}
