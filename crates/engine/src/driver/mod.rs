//! Connects a manager to agents, clients and the clock. The same driver runs a batch in the foreground and on the
//! leader of a detached batch; only its journal, transport and sinks (the destinations of results) differ.
//!
//! This file contains the event loop. A single `select!` waits for all inputs, and their handlers are synchronous.
//!
//! - [`batch_core`]: the manager with its journal and sinks. [`clock`]: the manager's time source.
//! - [`follower`]: replays another manager's journal instead of driving agents.
//! - [`events`]: turns inputs into manager events. [`effects`]: performs the effects that involve agents.
//! - [`requests`], [`control`], [`additions`], [`service_updates`]: handle client requests.
//! - [`fan_out`]: reads the rows of jobs from the outputs of others.
//! - [`finish`]: stops the sinks and the agents after the event loop.
//! - [`handover`]: passes the running batch to the next manager, for `titan detach`.
//! - [`supervisor`], [`session`], [`handshake`], [`backoff`], [`disconnect`]: the Tokio task that supervises each host.
//!   [`messages`]: its messages to and from the event loop.
//! - [`connection`], [`ack_gate`], [`offered_files`], [`result_writer`], [`throttle`]: the connection to an agent.
//! - [`allocations`]: Slurm nodes and Kubernetes pods. [`staging`]: prepares a task's input files.
//! - [`output_locations`]: which hosts have the outputs that later tasks read.
//! - `persistent`: stops the persistent workers of finished jobs.
//! - [`observer`], [`notification`], [`reporting`], [`timeline`], [`run_report`]: information for front ends and
//!   reports.

pub(crate) mod ack_gate;
pub(crate) mod additions;
pub(crate) mod allocations;
mod backoff;
pub(crate) mod batch_core;
pub(crate) mod clock;
pub(crate) mod connection;
mod control;
mod disconnect;
mod effects;
mod events;
mod failure_outputs;
pub(crate) mod fan_out;
mod finish;
pub mod follower;
mod handover;
pub mod handshake;
pub(crate) mod locale;
pub(crate) mod messages;
pub mod notification;
mod observer;
mod offered_files;
pub(crate) mod output_locations;
mod persistent;
mod reporting;
mod requests;
mod result_writer;
mod run_report;
pub(crate) mod service_updates;
mod session;
pub(crate) mod staging;
pub(crate) mod supervisor;
pub(crate) mod throttle;
mod timeline;
mod totals;
pub(crate) mod upload_turns;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use titan_launch::Launcher;
use titan_manager::journal::recovered::RecordedWarnings;
use titan_manager::{HostId, JobSpec, ManagerEvent, WorkerId};
use titan_project::reuse::ReuseCache;
use titan_proto::id::JobId;
use titan_store::dir::BatchDir;
use titan_store::naming::TaskNaming;
use titan_store::request::RequestEnvelope;
use titan_store::service_logs::ServiceLogWriter;
use titan_store::shutdown::{ShutdownReason, ShutdownReceiver};
use titan_system::boxed;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinError, JoinSet};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

use crate::tasks::JobTasks;
use crate::tasks::feed::FeedEvent;
use additions::HostAdditions;
use allocations::AllocationPools;
use batch_core::BatchCore;
use clock::SleepDetector;
use fan_out::RowReads;
use handover::HandoverPhase;
use messages::{HostEvent, WorkerCommand};
use notification::Notification;
pub use observer::{BatchObserver, ManagerView};
use output_locations::OutputLocations;
use requests::UncommittedRequest;
pub use run_report::{BatchDisposition, RunReport};
use service_updates::ServiceVersions;
use staging::TaskStaging;
use supervisor::{HostSupervisor, SupervisorContext};
use timeline::TimelineTracker;
pub use totals::BatchTotals;

/// Capacity of the host event channel. Connections stop reading while it is full.
pub(crate) const HOST_EVENT_CAPACITY: usize = 1_024;
/// Maximum number of messages taken from one channel per iteration of the event loop.
const MAX_EVENTS_PER_RECV: usize = 256;
/// Interval between calls to [`BatchObserver::on_refresh`].
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);

/// Idle sleep is inhibited only after this time, so that a short batch does not pay for another process.
const SLEEP_INHIBITOR_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct DriverSettings {
    /// Interval between the manager's periodic ticks.
    pub tick_interval: Duration,
    /// Maximum time to wait for tasks to stop.
    pub stop_timeout: Duration,
    /// Whether all tasks contribute to one output. If so, a failure to store any result stops the batch.
    pub has_single_output: bool,
    /// Whether the batch's tasks can save checkpoints.
    pub has_checkpoints: bool,
    /// Whether output is printed in task order.
    pub keeps_order: bool,
    /// Whether to keep this machine from sleeping when idle.
    pub inhibits_sleep: bool,
    /// The results of earlier batches that can stand in for running a task.
    pub reuse_cache: ReuseCache,
    pub naming: Arc<TaskNaming>,
}

/// The per-job state that a driver starts with.
pub(crate) struct DriverJobs<'a> {
    /// The generator of each job's tasks, indexed by job ID.
    pub job_tasks: Vec<Arc<dyn JobTasks>>,
    pub staging: TaskStaging,
    pub output_locations: OutputLocations,
    pub services: ServiceVersions<'a>,
}

/// The host supervisors that a driver starts with, and the channels that pause and stop them.
pub(crate) struct DriverHosts<'a> {
    pub host_additions: HostAdditions<'a>,
    pub supervisors: Vec<HostSupervisor>,
    pub allocations: AllocationPools,
    /// Set to true to pause all writes to agents during a handover.
    pub pause_tx: watch::Sender<bool>,
    /// Set to true to make the supervisors shut down their agents and exit.
    pub stop_tx: watch::Sender<bool>,
}

/// The channels on which the event loop receives its inputs.
pub(crate) struct DriverInputs {
    pub host_events: mpsc::Receiver<HostEvent>,
    /// Events from the task feeds, which create tasks as their input values are read.
    pub feed_events: mpsc::Receiver<FeedEvent>,
    /// Reports on `feed_events` too.
    pub row_reads: RowReads,
    pub requests: mpsc::Receiver<RequestEnvelope>,
}

/// The driver's handle to a worker with an open session.
struct WorkerHandle {
    host: HostId,
    commands: mpsc::UnboundedSender<Vec<WorkerCommand>>,
    /// Commands to send with the next flush. They are sent together because waking the connection costs more than
    /// handling a command.
    outbox: Vec<WorkerCommand>,
    /// Whether the worker runs on this machine, and so reads input files in place.
    is_local: bool,
    slots: u32,
    /// Number of requests to stop persistent workers that the agent has not answered.
    pending_stop_requests: u32,
    /// Whether the connection was lost and reconnecting has failed at least once.
    is_disconnected: bool,
}

impl WorkerHandle {
    /// Returns true if the agent copies outputs to its cache on request.
    fn can_cache_outputs(&self) -> bool {
        !self.is_local
    }
}

/// A handle to a running [`HostSupervisor`].
struct SupervisorHandle {
    host: HostId,
    launcher: Arc<dyn Launcher>,
    context: Weak<SupervisorContext>,
    abort_handle: AbortHandle,
}

/// The reason why the event loop exited.
enum LoopExit {
    Finished,
    /// A second signal arrived or a thread panicked, so the driver exits without waiting for tasks or sinks.
    Aborted,
    /// The batch was detached, and the next manager adopts the agents on these hosts.
    HandedOver(BTreeSet<HostId>),
}

/// Runs a batch by feeding events to its manager and performing the manager's effects.
pub(crate) struct BatchDriver<'a> {
    core: BatchCore<'a>,
    directory: &'a BatchDir,
    settings: DriverSettings,
    inputs: DriverInputs,
    job_tasks: Vec<Arc<dyn JobTasks>>,
    staging: TaskStaging,
    output_locations: OutputLocations,
    /// The jobs whose persistent workers may be running.
    persistent_jobs: BTreeSet<JobId>,
    services: ServiceVersions<'a>,
    service_logs: ServiceLogWriter,
    /// Supervisors that have not been spawned yet.
    pending_supervisors: Vec<HostSupervisor>,
    running_supervisors: Vec<SupervisorHandle>,
    host_additions: HostAdditions<'a>,
    workers: BTreeMap<WorkerId, WorkerHandle>,
    allocations: AllocationPools,
    pause_tx: watch::Sender<bool>,
    stop_tx: watch::Sender<bool>,
    timeline: TimelineTracker,
    sleep_detector: SleepDetector,
    uncommitted_requests: VecDeque<UncommittedRequest>,
    handover: HandoverPhase,
    /// Number of results that could not be stored locally since a result was last stored successfully.
    consecutive_store_failures: u32,
    /// Warnings that this or an earlier manager has already journaled.
    recorded_warnings: RecordedWarnings,
    /// Number of results whose delivery is deferred until the batch is resumed.
    deferred_result_count: u32,
    /// Number of tasks that the value lists produce, once they have been counted.
    counted_task_count: Option<u64>,
    /// When a signal or a client first requested that the batch stop.
    stop_requested_at: Option<Instant>,
}

impl<'a> BatchDriver<'a> {
    pub(crate) fn new(
        core: BatchCore<'a>,
        directory: &'a BatchDir,
        settings: DriverSettings,
        DriverJobs { job_tasks, staging, output_locations, services }: DriverJobs<'a>,
        DriverHosts { host_additions, supervisors, allocations, pause_tx, stop_tx }: DriverHosts<'a>,
        inputs: DriverInputs,
        recorded_warnings: RecordedWarnings,
    ) -> Self {
        Self {
            core,
            directory,
            settings,
            inputs,
            job_tasks,
            staging,
            output_locations,
            persistent_jobs: BTreeSet::new(),
            services,
            service_logs: ServiceLogWriter::new(directory.path()),
            pending_supervisors: supervisors,
            running_supervisors: Vec::new(),
            host_additions,
            workers: BTreeMap::new(),
            allocations,
            pause_tx,
            stop_tx,
            timeline: TimelineTracker::new(Instant::now()),
            sleep_detector: SleepDetector::new(directory.system().uptime()),
            uncommitted_requests: VecDeque::new(),
            handover: HandoverPhase::Inactive,
            consecutive_store_failures: 0,
            recorded_warnings,
            deferred_result_count: 0,
            counted_task_count: None,
            stop_requested_at: None,
        }
    }

    /// Runs all jobs to completion, then disconnects from the hosts.
    ///
    /// `is_cancelled` is true if the journal already contains a cancel request.
    pub(crate) async fn run(
        mut self,
        jobs: Vec<JobSpec>,
        is_cancelled: bool,
        shutdown: &mut ShutdownReceiver,
    ) -> RunReport {
        let hosts = self.pending_supervisors.iter().map(|supervisor| (supervisor.id, supervisor.is_retired));
        for (host, is_retired) in hosts.collect::<Vec<_>>() {
            self.handle_event(ManagerEvent::HostStarting { host });
            if is_retired {
                self.handle_event(ManagerEvent::HostRetired { host });
            }
        }
        for host in self.allocations.hosts().collect::<Vec<_>>() {
            self.handle_event(ManagerEvent::HostOnDemand { host });
            self.notify(&Notification::HostUnneeded { host });
        }
        // Submit the jobs before starting any supervisor, so that the manager knows every restored task when agents
        // report their attempts.
        self.handle_event(ManagerEvent::Submit(jobs));
        if is_cancelled {
            self.cancel();
        }
        if self.settings.reuse_cache.is_enabled() && self.core.manager.has_finished() {
            // Every task is reused, so no host is contacted.
            for supervisor in std::mem::take(&mut self.pending_supervisors) {
                self.notify(&Notification::HostUnneeded { host: supervisor.id });
            }
        }
        let mut join_set = JoinSet::new();
        self.spawn_supervisors(&mut join_set);
        let exit = self.run_event_loop(&mut join_set, shutdown).await;
        self.inputs.requests.close();
        self.host_additions.supervisor_factory = None;
        self.pending_supervisors.clear();
        let supervisors = std::mem::take(&mut self.running_supervisors);
        self.close_timeline();
        match exit {
            LoopExit::HandedOver(adopted_hosts) => {
                self.finish_handover(join_set, supervisors, &adopted_hosts, shutdown).await
            }
            exit => {
                let report = self.finish(join_set, matches!(exit, LoopExit::Aborted), shutdown).await;
                let unreleased_allocations = supervisors
                    .iter()
                    .filter_map(|supervisor| supervisor.launcher.allocator()?.job_id_to_cancel())
                    .collect();
                RunReport { unreleased_allocations, ..report }
            }
        }
    }

    fn spawn_supervisors(&mut self, join_set: &mut JoinSet<()>) {
        let spawn = |supervisor: HostSupervisor| SupervisorHandle {
            host: supervisor.id,
            launcher: Arc::clone(&supervisor.launcher),
            context: Arc::downgrade(&supervisor.context),
            abort_handle: join_set.spawn(boxed(supervisor.run())),
        };
        self.running_supervisors.extend(self.pending_supervisors.drain(..).map(spawn));
    }

    async fn run_event_loop(&mut self, join_set: &mut JoinSet<()>, shutdown: &mut ShutdownReceiver) -> LoopExit {
        let mut ticks = interval(self.settings.tick_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut refreshes = interval(REFRESH_INTERVAL);
        refreshes.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut host_events = Vec::new();
        let mut feed_events = Vec::new();
        let mut workers_dropped_at = None;
        // Limits the wait for tasks if the manager stops them itself, as for `--halt`. If a signal or a client
        // requested the stop, `stop_deadline` applies instead.
        let mut halt_deadline = None;
        let mut inhibit_at = self.settings.inhibits_sleep.then(|| Instant::now() + SLEEP_INHIBITOR_DELAY);
        let mut _sleep_inhibitor = None;
        while !self.is_finished() {
            let wakeup = self.core.manager.next_wakeup().map(|wakeup| self.core.clock.to_instant(wakeup));
            let stop_deadline =
                workers_dropped_at.or(self.stop_requested_at).map(|start_time| start_time + self.settings.stop_timeout);
            let is_halting = stop_deadline.is_none() && self.core.manager.is_stopping_running_tasks();
            halt_deadline =
                is_halting.then(|| halt_deadline.unwrap_or_else(|| Instant::now() + self.settings.stop_timeout));
            self.flush_outboxes();
            // Start an added host only after its addition is committed. Otherwise the next manager might not know about
            // its agent.
            if self.uncommitted_requests.is_empty() {
                self.spawn_supervisors(join_set);
            }
            tokio::select! {
                1.. = self.inputs.host_events.recv_many(&mut host_events, MAX_EVENTS_PER_RECV) => {
                    self.on_host_events(&mut host_events);
                }
                1.. = self.inputs.feed_events.recv_many(&mut feed_events, MAX_EVENTS_PER_RECV),
                    if stop_deadline.is_none() =>
                {
                    self.on_feed_events(&mut feed_events);
                }
                Some(envelope) = self.inputs.requests.recv() => self.on_request(envelope),
                Some(result) = join_set.join_next() => propagate_panic(result),
                staged = self.staging.next() => self.on_staged(staged),
                progress = self.core.next_progress() => self.on_progress(progress),
                _ = ticks.tick() => self.handle_event(ManagerEvent::Tick),
                () = sleep_until_deadline(wakeup) => self.handle_event(ManagerEvent::Tick),
                _ = refreshes.tick() => {
                    self.notify_executable_uploads();
                    self.refresh();
                    if let Some(adopted_hosts) = self.advance_handover().await {
                        return LoopExit::HandedOver(adopted_hosts);
                    }
                }
                reason = shutdown.next() => {
                    let should_abort = self.start_shutdown_or_abort(reason);
                    if should_abort {
                        return LoopExit::Aborted;
                    }
                }
                () = sleep_until_deadline(inhibit_at) => {
                    inhibit_at = None;
                    _sleep_inhibitor = self.directory.system().inhibit_sleep();
                }
                () = sleep_until_deadline(halt_deadline) => {
                    halt_deadline = None;
                    self.handle_event(ManagerEvent::StopTimedOut);
                }
                // The first timeout drops the workers. A second one exits the loop even if the manager has not
                // finished.
                () = sleep_until_deadline(stop_deadline) => match workers_dropped_at.replace(Instant::now()) {
                    None => self.drop_workers(),
                    Some(_) => break,
                },
            }
        }
        LoopExit::Finished
    }

    /// Does the periodic work: updates the timeline and the display, and requests or releases allocations.
    fn refresh(&mut self) {
        if let Some(duration) = self.sleep_detector.take_sleep(self.directory.system().uptime()) {
            self.handle_event(ManagerEvent::Slept { duration });
        }
        self.update_timeline();
        self.stop_persistent_workers();
        self.core.refresh();
        let events = self.allocations.autoscale(&self.core.manager, Instant::now());
        for event in events {
            self.handle_event(event);
        }
    }

    /// Starts a graceful shutdown. Returns true if the driver must exit immediately instead.
    fn start_shutdown_or_abort(&mut self, reason: ShutdownReason) -> bool {
        let is_repeated = self.core.report.shutdown_reason.is_some();
        // Closing a terminal may send SIGHUP twice.
        if is_repeated && reason == ShutdownReason::Hangup {
            return false;
        }
        self.core.report.shutdown_reason = Some(reason);
        // After a panic, a graceful shutdown could wait forever.
        if is_repeated || reason == ShutdownReason::Bug {
            return true;
        }
        self.notify(&Notification::Stopping(reason));
        self.request_stop();
        false
    }

    fn request_stop(&mut self) {
        self.core.sinks.lift_backlog_limits();
        self.stop_requested_at.get_or_insert_with(Instant::now);
        self.handle_event(ManagerEvent::Cancel);
    }

    fn is_finished(&self) -> bool {
        self.core.report.completion.is_some() || self.core.report.write_error.is_some()
    }

    /// Declares all workers lost, because their tasks did not stop in time.
    fn drop_workers(&mut self) {
        for worker in self.workers.keys().copied().collect::<Vec<_>>() {
            self.handle_event(ManagerEvent::SessionLost { worker, is_dead: false });
        }
        self.handle_event(ManagerEvent::StopTimedOut);
    }
}

/// Sleeps until the deadline, or forever if there is none.
async fn sleep_until_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Propagates a panic from a host supervisor.
fn propagate_panic(result: Result<(), JoinError>) {
    if let Err(error) = result
        && error.is_panic()
    {
        std::panic::resume_unwind(error.into_panic());
    }
}
