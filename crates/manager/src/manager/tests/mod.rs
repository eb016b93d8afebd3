//! Unit tests of the manager, and the harness that drives them.
//!
//! Tests follow these conventions:
//! - Worker `n` runs on host `n`, unless the test sets another host with [`WorkerBuilder::on_host`].
//! - Jobs are numbered from 0 in order of submission.
//! - Each manager numbers its attempts from 1 in order of assignment.
//! - A *fenced* task is one whose attempts must never overlap ([`RerunPolicy::Lost`]).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use titan_proto::id::{AttemptId, Epoch, JobId, TaskId};
use titan_proto::message::{
    AttemptOutcome, FailureCause, HeldAttempt, HeldAttemptState, JobPayload, ResultSummary, TaskPayload, ToAgent,
    ToManager,
};
use titan_proto::time::Timestamp;

use super::*;
use crate::backpressure::Backpressure;
use crate::config::{HaltCondition, HaltPolicy};
use crate::effect::{
    AcceptedResult, BatchCompletion, EndCause, FinishReason, ManagerRecord, ManagerReport, TaskOutcome,
};
use crate::event::{HostId, JobDependency, JobSpec, RerunPolicy, ResourceRequest, WorkerCapacity, WorkerId};
use crate::journal::JournalEntry;
use crate::journal::tests::manager_started;
use crate::policy::Placement;
use crate::state::jobs::Task;
use crate::status::TaskLifecycle;
use crate::worker::{AttemptPhase, WorkerHealth};

mod allocations;
mod attempt_ends;
mod bad_hosts;
mod commits;
mod control_commands;
mod delivery;
mod dependencies;
mod drains;
mod failover;
mod fencing;
mod fuzz;
mod host_exclusion;
mod hosts;
mod joins;
mod leases;
mod locality;
mod lost_attempts;
mod lost_entries;
mod outages;
mod quarantines;
mod replica_replacement;
mod resource_requests;
mod resume;
mod retries;
mod rolling_updates;
mod row_limits;
mod schedules;
mod services;
mod shutdown;
mod stragglers;
mod tasks;

const HOST_1: HostId = HostId(1);
const HOST_2: HostId = HostId(2);
const HOST_3: HostId = HostId(3);

const WORKER_1: WorkerId = WorkerId(1);
const WORKER_2: WorkerId = WorkerId(2);
const WORKER_3: WorkerId = WorkerId(3);

const JOB_0: JobId = JobId(0);
const JOB_1: JobId = JobId(1);
const JOB_2: JobId = JobId(2);
const JOB_3: JobId = JobId(3);

const TICK_INTERVAL: Duration = secs(5);
/// The default time without contact after which a worker is UNHEALTHY.
const UNHEALTHY_TIMEOUT: Duration = secs(30);

/// The result of every successful attempt. The values are arbitrary.
const RESULT_SUMMARY: ResultSummary = ResultSummary { size_bytes: 1, crc: 2, run_time_us: 3 };

// Default field values for an expected `BatchCompletion`, one set per finish reason. All task counts are zero, and
// tests override them: `BatchCompletion { completed: 2, ..DONE_DEFAULTS }`.
const DONE_DEFAULTS: BatchCompletion =
    BatchCompletion { reason: FinishReason::Done, completed: 0, failed: 0, cancelled: 0 };
const CANCELLED_DEFAULTS: BatchCompletion = BatchCompletion { reason: FinishReason::Cancelled, ..DONE_DEFAULTS };
const NO_WORKERS_DEFAULTS: BatchCompletion = BatchCompletion { reason: FinishReason::NoWorkers, ..DONE_DEFAULTS };
const HALTED_WITH_SUCCESS_DEFAULTS: BatchCompletion =
    BatchCompletion { reason: FinishReason::Halted(true), ..DONE_DEFAULTS };
const HALTED_WITH_FAILURE_DEFAULTS: BatchCompletion =
    BatchCompletion { reason: FinishReason::Halted(false), ..DONE_DEFAULTS };

/// The number of slots of a worker.
#[derive(Debug, Clone, Copy)]
struct SlotCount(u32);

/// The number of tasks in a job.
#[derive(Debug, Clone, Copy)]
struct TaskCount(u32);

/// An attempt that the manager has assigned to a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Assignment {
    worker: WorkerId,
    attempt: AttemptId,
    task: TaskId,
}

/// Feeds events to a [`Manager`] on a simulated clock, and checks its invariants after each one.
///
/// Queries such as [`Self::assignments`] see only the most recent effects: those of the last event, and of any ticks
/// that [`Self::advance`] has sent since then.
struct ManagerHarness {
    manager: Manager,
    now: Timestamp,
    /// The most recent effects.
    effects: Vec<ManagerEffect>,
    /// All entries that have been journaled, including those of previous managers.
    journal: Vec<JournalEntry>,
}

impl ManagerHarness {
    fn new() -> Self {
        Self::with_config(test_config())
    }

    fn with_config(config: ManagerConfig) -> Self {
        let should_retry_failed = false;
        let journal = vec![manager_started(config.epoch.0, should_retry_failed)];
        Self { manager: Manager::new(config), now: Timestamp::default(), effects: Vec::new(), journal }
    }

    /// Passes an event to the manager, discarding the previous effects.
    fn handle(&mut self, event: ManagerEvent) -> &mut Self {
        self.effects.clear();
        self.handle_keeping_effects(event);
        self
    }

    fn handle_keeping_effects(&mut self, event: ManagerEvent) {
        let first_new_effect = self.effects.len();
        let at_ms = self.now.as_micros() / 1_000;
        let previously_running = self.running_attempts();
        self.manager.handle(self.now, event, &mut self.effects);
        self.manager.check_invariants();
        self.check_ends_are_reported(previously_running, first_new_effect);
        let new_entries = self.effects[first_new_effect..].iter().filter_map(|effect| match effect {
            ManagerEffect::Record(record) => Some(JournalEntry::Manager { record: record.clone(), at_ms }),
            _ => None,
        });
        self.journal.extend(new_entries);
    }

    fn running_attempts(&self) -> BTreeSet<AttemptId> {
        self.manager
            .workers
            .attempts_where(|assignment| assignment.phase == AttemptPhase::Running)
            .into_iter()
            .collect()
    }

    /// Asserts that each attempt that has stopped running is reported exactly once.
    fn check_ends_are_reported(&self, mut running: BTreeSet<AttemptId>, first_new_effect: usize) {
        for effect in &self.effects[first_new_effect..] {
            match effect {
                ManagerEffect::Report(ManagerReport::Adopted { attempt, .. }) => running.extend([attempt]),
                ManagerEffect::AttemptEnded(end) => assert!(running.remove(&end.started.attempt), "{end:?}"),
                _ => {}
            }
        }
        assert!(running.is_subset(&self.running_attempts()), "no end was reported among {running:?}");
    }

    /// Returns the attempts that have ended, each with its cause and duration.
    fn ended_attempts(&self) -> Vec<(AttemptId, EndCause, Duration)> {
        let ends = self.effects.iter().filter_map(|effect| match effect {
            ManagerEffect::AttemptEnded(end) => Some((end.started.attempt, end.cause, end.started.elapsed)),
            _ => None,
        });
        ends.collect()
    }

    /// Passes an event to the manager, keeping the previous effects. Skips journaling and the invariant checks, which
    /// are too slow for large batches.
    fn handle_unchecked(&mut self, event: ManagerEvent) {
        self.manager.handle(self.now, event, &mut self.effects);
    }

    /// Advances the clock and sends a tick after each [`TICK_INTERVAL`]. The effects of the ticks accumulate.
    fn advance(&mut self, duration: Duration) -> &mut Self {
        for _ in 0..duration.as_secs() / TICK_INTERVAL.as_secs() {
            self.advance_without_ticks(TICK_INTERVAL).handle_keeping_effects(ManagerEvent::Tick);
        }
        self
    }

    /// Like [`Self::advance`], but `workers` send a heartbeat before each tick. Each heartbeat discards the previous
    /// effects.
    fn advance_with_heartbeats(&mut self, workers: &[WorkerId], duration: Duration) -> &mut Self {
        for _ in 0..duration.as_secs() / TICK_INTERVAL.as_secs() {
            for &worker in workers {
                self.heartbeat(worker);
            }
            self.advance(TICK_INTERVAL);
        }
        self
    }

    fn advance_without_ticks(&mut self, duration: Duration) -> &mut Self {
        self.now = self.now + duration;
        self
    }

    fn submit(&mut self, job: JobSpec) -> &mut Self {
        self.submit_all(vec![job])
    }

    fn submit_all(&mut self, jobs: Vec<JobSpec>) -> &mut Self {
        self.handle(ManagerEvent::Submit(jobs))
    }

    /// Submits a [`test_job`] with `task_count` tasks.
    fn submit_tasks(&mut self, task_count: u32) -> &mut Self {
        self.submit(test_job(TaskCount(task_count)))
    }

    /// Reports that the host's agent is being launched.
    fn launch_host(&mut self, host: HostId) -> &mut Self {
        self.handle(ManagerEvent::HostStarting { host })
    }

    /// Reports that launching the host's agent has failed and will be retried.
    fn fail_launch(&mut self, host: HostId) -> &mut Self {
        self.handle(ManagerEvent::LaunchFailed { host })
    }

    /// Reports that the host is permanently down.
    fn mark_host_down(&mut self, host: HostId) -> &mut Self {
        self.handle(ManagerEvent::HostDown { host })
    }

    /// Connects a new worker.
    fn join(&mut self, worker: WorkerId, slots: SlotCount) -> &mut Self {
        self.join_with(WorkerBuilder::new(worker, slots))
    }

    fn join_with_capacity(&mut self, worker: WorkerId, capacity: WorkerCapacity) -> &mut Self {
        self.join_with(WorkerBuilder::with_capacity(worker, capacity))
    }

    fn join_with(&mut self, worker: WorkerBuilder) -> &mut Self {
        self.handle(worker.into_event())
    }

    /// Ends the worker's session. Its attempts may keep running until its lease expires.
    fn disconnect(&mut self, worker: WorkerId) -> &mut Self {
        self.handle(ManagerEvent::SessionLost { worker, is_dead: false })
    }

    /// Ends the worker's session and confirms that all of its attempts have exited.
    fn kill(&mut self, worker: WorkerId) -> &mut Self {
        self.handle(ManagerEvent::SessionLost { worker, is_dead: true })
    }

    fn heartbeat(&mut self, worker: WorkerId) -> &mut Self {
        self.handle(ManagerEvent::Heartbeat { worker })
    }

    /// Passes a message from the worker to the manager.
    fn receive(&mut self, worker: WorkerId, message: ToManager) -> &mut Self {
        self.handle(ManagerEvent::Message { worker, message })
    }

    /// Reports that the worker has started the attempt.
    fn start(&mut self, worker: WorkerId, attempt: AttemptId) -> &mut Self {
        self.receive(worker, ToManager::Started { attempt })
    }

    /// Reports that the attempt has finished with `outcome`.
    fn finish(&mut self, worker: WorkerId, attempt: AttemptId, outcome: AttemptOutcome) -> &mut Self {
        self.receive(worker, ToManager::Finished { attempt, outcome, process: None })
    }

    /// Reports that the attempt has succeeded.
    fn complete(&mut self, worker: WorkerId, attempt: AttemptId) -> &mut Self {
        self.finish(worker, attempt, success())
    }

    /// Reports that the attempt has failed because of its task, not its host.
    fn fail(
        &mut self,
        worker: WorkerId,
        attempt: AttemptId,
        reason: impl Into<titan_proto::failure::FailureReason>,
    ) -> &mut Self {
        self.finish(worker, attempt, AttemptOutcome::failed(reason))
    }

    /// Reports that the worker has removed the attempt from its queue without starting it.
    fn confirm_recall(&mut self, worker: WorkerId, attempt: AttemptId) -> &mut Self {
        self.receive(worker, ToManager::Recalled { attempt })
    }

    /// Returns the attempts that the most recent effects assign to workers, in order.
    fn assignments(&self) -> Vec<Assignment> {
        self.effects
            .iter()
            .filter_map(|effect| match effect {
                ManagerEffect::Start { worker, attempt, task, .. } => Some(assignment(*worker, *attempt, *task)),
                _ => None,
            })
            .collect()
    }

    /// Returns the task of each of the [`Self::assignments`].
    fn assigned_tasks(&self) -> Vec<TaskId> {
        self.assignments().iter().map(|assignment| assignment.task).collect()
    }

    /// Returns the worker of each of the [`Self::assignments`].
    fn assigned_workers(&self) -> Vec<WorkerId> {
        self.assignments().iter().map(|assignment| assignment.worker).collect()
    }

    /// Returns the oldest attempt that is currently assigned to the worker.
    fn first_attempt_on(&self, worker: WorkerId) -> Option<AttemptId> {
        let attempts = self.manager.workers.attempts();
        attempts.iter().find(|(_, attempt)| attempt.worker == worker).map(|(id, _)| *id)
    }

    fn has_sent(&self, expected: &ToAgent) -> bool {
        self.effects.iter().any(|effect| matches!(effect, ManagerEffect::Send { message, .. } if message == expected))
    }

    fn has_reported(&self, expected: &ManagerReport) -> bool {
        self.effects.iter().any(|effect| matches!(effect, ManagerEffect::Report(report) if report == expected))
    }

    /// Returns the task outcomes that the most recent effects deliver to the consumer of the results.
    fn delivered_outcomes(&self) -> Vec<TaskOutcome> {
        self.effects
            .iter()
            .flat_map(|effect| match effect {
                ManagerEffect::Deliver(outcome) => vec![outcome.clone()],
                ManagerEffect::DeliverUnstarted(tasks) => tasks.clone().collect(),
                _ => Vec::new(),
            })
            .collect()
    }

    /// Returns how the batch finished, or `None` if the most recent effects do not finish it.
    fn completion(&self) -> Option<BatchCompletion> {
        self.effects.iter().find_map(|effect| match effect {
            ManagerEffect::Finished(completion) => Some(*completion),
            _ => None,
        })
    }
}

/// Builds a [`ManagerEvent::WorkerJoined`].
struct WorkerBuilder {
    host: HostId,
    worker: WorkerId,
    capacity: WorkerCapacity,
    is_host_clean: bool,
    held_attempts: Vec<HeldAttempt>,
}

impl WorkerBuilder {
    fn new(worker: WorkerId, slots: SlotCount) -> Self {
        Self::with_capacity(worker, capacity(slots))
    }

    fn with_capacity(worker: WorkerId, capacity: WorkerCapacity) -> Self {
        Self { host: HostId(worker.0), worker, capacity, is_host_clean: false, held_attempts: Vec::new() }
    }

    fn on_host(self, host: HostId) -> Self {
        Self { host, ..self }
    }

    /// Confirms that all earlier attempts on the host have exited, apart from those in [`Self::with_held_attempts`].
    fn with_clean_host(self) -> Self {
        Self { is_host_clean: true, ..self }
    }

    /// Sets the attempts of a previous manager that the worker still holds, and that the current manager may take over.
    fn with_held_attempts(self, held_attempts: Vec<HeldAttempt>) -> Self {
        Self { held_attempts, ..self }
    }

    fn into_event(self) -> ManagerEvent {
        let Self { host, worker, capacity, is_host_clean, held_attempts } = self;
        ManagerEvent::WorkerJoined { host, worker, capacity, is_host_clean, held_attempts }
    }
}

/// Returns the default configuration with a lease of one minute.
fn test_config() -> ManagerConfig {
    ManagerConfig { lease: secs(60), ..ManagerConfig::default() }
}

/// Returns a configuration that halts on `condition` and stops running tasks.
fn halt_now_config(condition: HaltCondition) -> ManagerConfig {
    ManagerConfig { halt: Some(HaltPolicy { is_immediate: true, condition }), ..test_config() }
}

/// Returns a configuration that halts on `condition` and lets running tasks finish.
fn halt_soon_config(condition: HaltCondition) -> ManagerConfig {
    ManagerConfig { halt: Some(HaltPolicy { is_immediate: false, condition }), ..test_config() }
}

/// Returns a kernel job whose tasks get two retries and whose attempts may overlap.
fn test_job(TaskCount(task_count): TaskCount) -> JobSpec {
    let work = JobPayload::Kernel { name: "test".into(), params: vec![], timeout_ms: 0 };
    JobSpec { retries: 2, ..JobSpec::new("job", work, task_count) }
}

fn job_without_retries(task_count: TaskCount) -> JobSpec {
    JobSpec { retries: 0, ..test_job(task_count) }
}

/// Returns a job to which more tasks may be added.
fn open_job(task_count: TaskCount) -> JobSpec {
    JobSpec { is_closed: false, ..test_job(task_count) }
}

/// Returns a job in which the attempts of a task must never overlap.
fn fenced_job(task_count: TaskCount) -> JobSpec {
    JobSpec { rerun: RerunPolicy::Lost, ..test_job(task_count) }
}

/// Returns a [`fenced_job`] without retries.
fn fenced_job_without_retries(task_count: TaskCount) -> JobSpec {
    JobSpec { retries: 0, ..fenced_job(task_count) }
}

/// Returns a dependency that waits until all tasks of `job` have succeeded.
fn after_job(job: JobId) -> JobDependency {
    JobDependency::on_entire_job(job)
}

/// Returns a dependency in which each task waits until the corresponding task of `job` has succeeded.
fn after_matching_task(job: JobId) -> JobDependency {
    JobDependency { is_per_task: true, ..after_job(job) }
}

/// Returns a dependency that waits until all tasks of `job` have finished, successfully or not.
fn after_any_outcome(job: JobId) -> JobDependency {
    JobDependency { allows_failure: true, ..after_job(job) }
}

/// Returns a capacity with one core and 1 GiB of memory per slot.
fn capacity(SlotCount(slots): SlotCount) -> WorkerCapacity {
    WorkerCapacity { slots, cores: slots, memory_bytes: u64::from(slots) << 30, ..WorkerCapacity::default() }
}

fn assignment(worker: WorkerId, attempt: AttemptId, task: TaskId) -> Assignment {
    Assignment { worker, attempt, task }
}

/// Returns the ID of an attempt that the first manager assigned.
fn attempt(number: u32) -> AttemptId {
    AttemptId { epoch: Epoch(1), number }
}

/// Returns the ID of an attempt that the second manager assigned, after a resume or failover.
fn epoch_2_attempt(number: u32) -> AttemptId {
    AttemptId { epoch: Epoch(2), number }
}

/// Returns the ID of a task of the first job.
fn task(index: u32) -> TaskId {
    task_in(JOB_0, index)
}

fn task_in(job: JobId, index: u32) -> TaskId {
    TaskId { job, index }
}

/// Describes an attempt of a previous manager that is still running on an agent.
fn running_attempt(attempt: AttemptId, task: TaskId) -> HeldAttempt {
    HeldAttempt { attempt, task, state: HeldAttemptState::Running, first_offset: 0 }
}

/// Describes an attempt of a previous manager that has finished, but whose outcome is not acknowledged yet.
fn finished_attempt(attempt: AttemptId, task: TaskId) -> HeldAttempt {
    HeldAttempt { state: HeldAttemptState::Finished, ..running_attempt(attempt, task) }
}

fn success() -> AttemptOutcome {
    AttemptOutcome::Completed(RESULT_SUMMARY)
}

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}
