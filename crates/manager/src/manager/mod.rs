//! The manager and its event handlers.
//!
//! [`Manager::handle`] dispatches each event. Each submodule implements one aspect of scheduling on top of the
//! components in [`crate::state`].

mod adoption;
mod allocations;
mod bad_hosts;
mod commit;
mod control;
mod drain;
mod eligibility;
mod failure;
mod follower;
mod health;
mod hold;
mod invariants;
mod jobs;
mod lease;
mod locality;
mod loss;
mod outage;
mod outcome;
mod placement;
mod recovery;
mod reopen;
mod replacement;
mod rows;
mod services;
mod shutdown;
mod stragglers;
mod unschedulable;
mod updates;
mod view;

use titan_proto::message::{AttemptOutcome, ResultSummary};
use titan_proto::time::Timestamp;

use crate::cluster::ClusterView;
use crate::config::ManagerConfig;
use crate::control::ControlState;
use crate::effect::ManagerEffect;
use crate::event::ManagerEvent;
use crate::host_health::HostHealth;
use crate::scheduler::Scheduler;
use crate::state::admission::AdmissionControl;
use crate::state::fencing::Fencing;
use crate::state::hosts::HostTable;
use crate::state::jobs::JobTable;
use crate::state::leases::LeaseTable;
use crate::state::locality::LocalityTable;
use crate::state::lost_attempts::LostAttempts;
use crate::state::queue::TaskQueue;
use crate::state::recovery::RecoveryTracker;
use crate::state::retries::RetryTracker;
use crate::state::services::ServiceTable;
use crate::state::shutdown::ShutdownState;
use crate::state::workers::WorkerTable;
pub use hold::LeaseWait;
use loss::WorkerLoss;
pub use view::{DependencyWait, ReplicaView, WorkerView};

/// The state machine that decides which worker runs which task. Its state changes only through [`Manager::handle`].
#[derive(Debug, Default)]
pub struct Manager {
    config: ManagerConfig,
    /// Time of the event that is being handled.
    now: Timestamp,
    /// Effects that the current event has produced so far, in order.
    effects: Vec<ManagerEffect>,
    jobs: JobTable,
    queue: TaskQueue,
    scheduler: Scheduler,
    /// Decides whether any task may start, regardless of its worker.
    admission: AdmissionControl,
    retries: RetryTracker,
    /// Tasks that must not start yet, mainly because an earlier attempt may still be running.
    fencing: Fencing,
    workers: WorkerTable,
    hosts: HostTable,
    leases: LeaseTable,
    lost_attempts: LostAttempts,
    host_health: HostHealth,
    locality: LocalityTable,
    services: ServiceTable,
    /// The changes that the user has made to the running batch, such as pausing it.
    controls: ControlState,
    /// What a resumed batch has yet to restore or take over from previous managers.
    recovery: RecoveryTracker,
    shutdown: ShutdownState,
}

impl Manager {
    /// Creates a manager for a new batch.
    pub fn new(config: ManagerConfig) -> Self {
        Self {
            workers: WorkerTable::new(config.policy),
            host_health: HostHealth::new(config.quarantine_duration),
            config,
            ..Self::default()
        }
    }

    /// Handles an event and appends the resulting effects to `effects`, in order.
    ///
    /// All events after [`ManagerEffect::Finished`] are ignored.
    pub fn handle(&mut self, now: Timestamp, event: ManagerEvent, effects: &mut Vec<ManagerEffect>) {
        if self.has_finished() {
            return;
        }
        self.now = now;
        self.effects = std::mem::take(effects);
        let is_tick = event == ManagerEvent::Tick;
        self.release_expired_holds();
        while let Some(task) = self.retries.pop_due(now) {
            self.reschedule(task);
            self.queue.request_schedulability_check();
        }
        self.dispatch(event);
        self.finish_adoption_if_done();
        loop {
            self.propagate_task_outcomes();
            self.halt_if_triggered();
            self.shut_down_unneeded_services();
            self.advance_rolling_updates();
            self.advance_drain();
            self.evaluate_failing_hosts();
            self.place_tasks();
            // A quarantined host may be the best one for the tasks that remain.
            while self.lift_quarantines() {
                self.place_tasks();
            }
            // Placement stops at a row that fits no worker.
            let has_skipped_rows = self.skip_oversized_rows();
            if has_skipped_rows {
                continue;
            }
            let has_failed_task = self.fail_task_blocked_by_services();
            if !has_failed_task {
                break;
            }
        }
        if is_tick {
            // Give slow tasks a second attempt only after placement, so that queued tasks get the free slots first.
            self.speculate_on_stragglers();
        }
        self.rebalance_worker_queues();
        self.finish_batch_if_done();
        *effects = std::mem::take(&mut self.effects);
    }

    fn cluster(&self) -> ClusterView<'_> {
        let Self { now, jobs, retries, workers, hosts, controls, .. } = self;
        ClusterView { now: *now, jobs, retries, workers, hosts, controls }
    }

    fn dispatch(&mut self, event: ManagerEvent) {
        match event {
            ManagerEvent::Submit(specs) => {
                // A resumed batch submits its jobs again. For a new batch, there is nothing to restore.
                self.restore_batch_state();
                for spec in specs {
                    self.on_submit(spec);
                }
            }
            ManagerEvent::Grow { job, new_task_count } => self.on_grow(job, new_task_count),
            ManagerEvent::Close { job } => self.on_close(job),
            ManagerEvent::RowsRead { job, task_count, joins } => self.on_rows_read(job, task_count, joins),
            ManagerEvent::RowsInvalid { job, reason } => self.on_rows_invalid(job, reason),
            ManagerEvent::HostStarting { host } => self.on_host_starting(host),
            ManagerEvent::HostOnDemand { host } => self.hosts.add_on_demand(host),
            ManagerEvent::PoolMeasured { hosts, capacity } => {
                self.hosts.set_expected_size(&hosts, &capacity);
                self.queue.request_schedulability_check();
            }
            ManagerEvent::HostRetired { host } => self.hosts.retire(host),
            ManagerEvent::ReleaseWorker { worker } => self.on_release_worker(worker),
            ManagerEvent::LaunchFailed { host } => self.on_launch_failed(host),
            ManagerEvent::HostDown { host } => self.on_host_down(host),
            ManagerEvent::HostCleanedUp { host } => self.mark_host_clean(host),
            ManagerEvent::WorkerJoined { host, worker, capacity, is_host_clean, held_attempts } => {
                self.on_worker_joined(host, worker, capacity);
                self.adopt_attempts(worker, held_attempts, is_host_clean);
                self.start_lease(worker, is_host_clean);
            }
            ManagerEvent::Message { worker, message } => {
                self.on_contact(worker);
                self.on_message(worker, message);
            }
            ManagerEvent::Heartbeat { worker } => self.on_contact(worker),
            ManagerEvent::RoundTripMeasured { worker, round_trip } => self.on_round_trip_measured(worker, round_trip),
            ManagerEvent::SessionLost { worker, is_dead } => self.on_session_lost(worker, is_dead),
            ManagerEvent::AgentReplaced { worker } => self.lose_worker(worker, WorkerLoss::Replaced),
            ManagerEvent::Slept { duration } => {
                self.workers.record_sleep(duration);
                self.lost_attempts.record_sleep(duration);
            }
            ManagerEvent::Committed { task, error } => self.on_committed(task, error),
            ManagerEvent::CommitAborted { task } => self.on_commit_aborted(task),
            ManagerEvent::StoreFailed { attempt } => self.on_store_failed(attempt),
            ManagerEvent::Backpressure(backpressure) => self.on_backpressure(backpressure),
            ManagerEvent::Replicated(record) => self.on_replicated(record),
            ManagerEvent::LeaderFinished(reason) => self.shutdown.record_leader_finish(reason),
            ManagerEvent::CancelTask { task } => self.on_cancel_task(task, None),
            ManagerEvent::Cancel => self.on_cancel(),
            ManagerEvent::Halt => self.on_halt(),
            ManagerEvent::StopTimedOut => self.on_stop_timed_out(),
            ManagerEvent::Abandon => self.on_abandon(),
            ManagerEvent::UpdateService { job, spec } => self.on_update_service(job, *spec),
            ManagerEvent::Tick => self.on_tick(),
            ManagerEvent::Drain { hosts } => self.on_drain(hosts),
            ManagerEvent::Control { request, control } => self.on_control(request, control),
            ManagerEvent::Reopened { task } => self.on_reopened(task),
            ManagerEvent::Reused { worker, attempt } => {
                self.on_unsent_attempt_finished(worker, attempt, AttemptOutcome::Completed(ResultSummary::EMPTY));
            }
            ManagerEvent::StagingFailed { worker, attempt, reason } => {
                self.on_unsent_attempt_finished(worker, attempt, AttemptOutcome::failed(reason));
            }
            ManagerEvent::StagingCancelled { worker, attempt } => {
                self.on_unsent_attempt_finished(worker, attempt, AttemptOutcome::Cancelled);
            }
            ManagerEvent::StagingRecalled { worker, attempt } => self.on_staging_recalled(worker, attempt),
            ManagerEvent::InputsElsewhere { worker, attempt, cached_bytes } => {
                self.on_inputs_elsewhere(worker, attempt, cached_bytes);
            }
        }
    }

    /// Updates the dependents of finished tasks, and fails the tasks that can no longer run. Each step can trigger the
    /// other, so both repeat until nothing changes.
    fn propagate_task_outcomes(&mut self) {
        self.process_finish_events();
        while self.fail_unschedulable_tasks()
            || self.fail_replicas_with_lost_data()
            || self.fail_one_suspended_replica()
        {
            self.process_finish_events();
        }
        // Let later scans of the job table skip the leading jobs that have finished.
        self.jobs.advance_finished_prefix();
    }
}

#[cfg(test)]
mod tests;
