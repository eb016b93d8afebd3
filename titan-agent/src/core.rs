//! The agent's state machine, which decides when attempts start, what is sent to the manager, and when the agent exits.
//!
//! It performs no I/O and reads no clock. The caller passes in events and the current time, and applies the resulting
//! effects.
//!
//! # Terms
//! - An attempt is *dispatched* when it leaves the queue and is passed to an executor, which runs it.
//! - The manager *recalls* an attempt that has not started in order to run it elsewhere. If the attempt was already
//!   dispatched, the agent first has to *withdraw* it from the executor.
//! - In a *takeover*, a new manager replaces the previous one. It then either *adopts* or *forgets* each attempt.
//! - A *notice* is an attempt's message for the user, such as a warning.
//! - The *lease* limits how long the agent keeps running without contact with the manager.
//! - A termination signal starts a *drain*, in which the agent stops its attempts and delivers their outcomes.

mod dispatch;
mod event;
mod exit;
mod outcome;
mod takeover;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::{
    AttemptOutcome, JobPayload, MAX_SLOTS, SessionConfig, SlotLimit, TaskPayload, ToAgent, ToManager,
};
use titan_proto::service::ServiceEndpoint;
use titan_proto::time::Timestamp;

pub use event::{AgentEffect, AgentEvent, AgentExitReason, AttemptCompletion, ManagerProtocolError};
pub use exit::UnacknowledgedAttempt;
use exit::{Drain, OutcomeOrigin};

/// Limit on the total size of results that the manager has not acknowledged.
///
/// No attempts start while the limit is reached, so that a slow link cannot exhaust the agent's memory.
pub const MAX_UNACKNOWLEDGED_BYTES: u64 = 64 << 20;
/// Maximum length of the attempt queue. Exceeding it is a protocol error.
const MAX_QUEUED_ATTEMPTS: usize = 1 << 20;
/// Number of queued attempts per slot that is enough to keep the agent busy while it delays its reports.
const DEEP_QUEUE_PER_SLOT: usize = 8;
/// Maximum expected interval between two [`AgentEvent::Tick`] events.
///
/// After a gap of more than twice this interval, the agent assumes that it was suspended.
pub const MAX_TICK_INTERVAL: Duration = Duration::from_secs(1);
/// The lease duration that applies until a manager configures one.
pub(crate) const INITIAL_LEASE: Duration = Duration::from_secs(60);
/// While the average run time of kernel tasks is below this threshold, they are dispatched in bursts of many tasks per
/// slot.
const FAST_KERNEL_THRESHOLD: Duration = Duration::from_micros(100);
/// Commands are dispatched before a slot is free while their average run time is below this threshold.
const FAST_COMMAND_THRESHOLD: Duration = Duration::from_millis(20);

/// A finished attempt whose outcome the manager has not acknowledged.
#[derive(Debug, Clone)]
struct FinishedAttempt {
    task: TaskId,
    /// The result of a kernel task. Empty for commands, whose output is streamed.
    result: Bytes,
    /// The [`ToManager::Finished`] message that reported the outcome.
    outcome_message: ToManager,
    origin: OutcomeOrigin,
}

impl FinishedAttempt {
    fn was_stopped(&self) -> bool {
        matches!(self.outcome_message, ToManager::Finished { outcome: AttemptOutcome::Cancelled, .. })
    }
}

/// An attempt that has not been dispatched to an executor yet.
#[derive(Debug)]
struct QueuedAttempt {
    attempt: AttemptId,
    task: TaskId,
    /// Number of attempts of this task so far, including this one.
    attempt_count: u32,
    payload: TaskPayload,
    /// Whether the attempt's input files are still being fetched.
    waits_for_inputs: bool,
}

/// The kind of an attempt, which determines how many attempts may run concurrently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AttemptKind {
    /// A command. Each running command occupies a slot.
    Command,
    /// The first attempt of a kernel task. Fast kernel tasks are started in bursts that exceed the slot count.
    Kernel,
    /// A retry of a kernel task, whose previous attempt may have crashed an agent. It is never part of a burst, so that
    /// another crash can be attributed to it.
    KernelRetry,
    /// A service replica, which does not occupy a slot.
    Replica,
}

#[derive(Debug, Clone, Copy)]
struct RunningAttempt {
    task: TaskId,
    kind: AttemptKind,
}

/// The agent's state machine. All state changes go through [`Agent::handle`].
#[derive(Debug, Default)]
pub struct Agent {
    /// The configured number of slots, or 0 before the agent is configured.
    slots: u32,
    /// Number of slots that the host's resource limits currently allow the agent to use.
    capacity: u32,
    /// Set while the queue may use only some of the slots.
    slot_limit: Option<SlotLimit>,
    /// Zero means that the lease does not expire.
    configured_lease: Duration,
    /// The latest grant of any manager. It applies if it is longer than `configured_lease`.
    granted_lease: Duration,
    /// The longest time that a job allows between SIGTERM and SIGKILL.
    longest_kill_delay: Duration,
    drain: Option<Drain>,
    exits_on_disconnect: bool,
    defined_jobs: BTreeSet<JobId>,
    /// The jobs whose tasks are service replicas.
    service_jobs: BTreeSet<JobId>,
    /// The jobs whose tasks need GPUs.
    gpu_jobs: BTreeSet<JobId>,
    /// The endpoints of the service replicas that have passed their readiness check.
    ready_replicas: BTreeMap<AttemptId, ServiceEndpoint>,
    queue: VecDeque<QueuedAttempt>,
    running: BTreeMap<AttemptId, RunningAttempt>,
    /// Number of running attempts, indexed by [`AttemptKind`].
    running_by_kind: [usize; 4],
    /// Commands that were dispatched early and will start as soon as a slot is free.
    awaiting_slot: BTreeMap<AttemptId, TaskId>,
    /// Attempts in `running` that do not have their GPUs yet. To the manager, they have not started.
    awaiting_gpus: BTreeSet<AttemptId>,
    /// Commands in `awaiting_slot` or `awaiting_gpus` that the manager has recalled.
    recalled: BTreeSet<AttemptId>,
    /// Attempts whose input files have not been released yet.
    holding_inputs: BTreeSet<AttemptId>,
    unacknowledged: BTreeMap<AttemptId, FinishedAttempt>,
    /// The notices of attempts whose outcomes have not been acknowledged. They are resent after a takeover, because the
    /// previous manager may have died before logging them.
    notices: BTreeMap<AttemptId, Vec<ToManager>>,
    /// Total size of the results in `unacknowledged`.
    unacknowledged_bytes: u64,
    /// Exponential moving average of the run time of kernel tasks.
    average_kernel_time: Duration,
    /// Exponential moving average of the run time of commands.
    average_command_time: Duration,
    /// Attempts that were asked to stop and have not finished yet.
    stopping: BTreeSet<AttemptId>,
    /// Attempts that the new manager chose to forget, and that have not finished yet. Their outcomes are not reported.
    forgotten: BTreeSet<AttemptId>,
    lease_renewed_at: Timestamp,
    last_tick_at: Timestamp,
    has_exited: bool,
}

impl Agent {
    /// Creates an unconfigured agent whose initial lease starts at `now`.
    pub fn new(now: Timestamp) -> Self {
        Self {
            configured_lease: INITIAL_LEASE,
            // Start at the thresholds, so that tasks count as fast only after a run time has been measured.
            average_kernel_time: FAST_KERNEL_THRESHOLD,
            average_command_time: FAST_COMMAND_THRESHOLD,
            lease_renewed_at: now,
            last_tick_at: now,
            ..Self::default()
        }
    }

    /// Handles an event and appends the resulting effects to `effects`.
    ///
    /// After an [`AgentEffect::Exit`], the agent only records how its attempts end, and produces no effects.
    pub fn handle(&mut self, now: Timestamp, event: AgentEvent, effects: &mut Vec<AgentEffect>) {
        if !self.has_exited {
            self.dispatch_event(now, event, effects);
            self.dispatch_queued(now, effects);
            self.finish_drain_if_done(now, effects);
        } else if matches!(
            event,
            AgentEvent::AttemptStarted { .. } | AgentEvent::Notice { .. } | AgentEvent::AttemptFinished { .. }
        ) {
            self.dispatch_event(now, event, &mut Vec::new());
        }
    }

    fn dispatch_event(&mut self, now: Timestamp, event: AgentEvent, effects: &mut Vec<AgentEffect>) {
        match event {
            AgentEvent::Message(message) => self.on_message(message, effects),
            AgentEvent::LeaseRenewed { at } => self.lease_renewed_at = self.lease_renewed_at.max(at),
            AgentEvent::InputsStaged { attempt, failure } => self.on_inputs_staged(attempt, failure, effects),
            AgentEvent::AttemptStarted { attempt } => {
                if let Some(task) = self.awaiting_slot.remove(&attempt) {
                    self.record_and_report_start(attempt, task, AttemptKind::Command, effects);
                } else if self.awaiting_gpus.remove(&attempt) {
                    effects.push(AgentEffect::Send(ToManager::Started { attempt }));
                }
            }
            AgentEvent::WithdrawReply { attempt, was_withdrawn } => {
                self.on_withdraw_reply(attempt, was_withdrawn, effects);
            }
            AgentEvent::ReplicaReady { attempt, endpoint } => {
                self.ready_replicas.insert(attempt, endpoint.clone());
                effects.push(AgentEffect::Send(ToManager::ReplicaReady { attempt, endpoint }));
            }
            AgentEvent::Notice { attempt, message } => {
                if self.is_dispatched(attempt) && !self.forgotten.contains(&attempt) {
                    self.notices.entry(attempt).or_default().push(message.clone());
                }
                effects.push(AgentEffect::Send(message));
            }
            AgentEvent::AttemptFinished { attempt, completion } => {
                if let Some(drain) = &mut self.drain {
                    drain.progressed_at = now;
                }
                self.on_finished(attempt, completion, effects);
            }
            AgentEvent::CapacityMeasured { capacity: measured_capacity, reason } => {
                self.on_capacity_measured(measured_capacity, reason, effects);
            }
            // `slots == 0` means that the agent was never configured, so it has no reason to wait for a reconnection.
            // A drain continues, because the same signal may have closed the connection.
            AgentEvent::ConnectionClosed if (self.exits_on_disconnect && self.drain.is_none()) || self.slots == 0 => {
                self.exit(AgentExitReason::ConnectionClosed, effects);
            }
            AgentEvent::ConnectionClosed => {}
            AgentEvent::TakenOver => self.on_taken_over(effects),
            AgentEvent::Goodbye => self.exit(AgentExitReason::Goodbye, effects),
            AgentEvent::Terminated => self.on_terminated(now, effects),
            AgentEvent::Tick => self.on_tick(now, effects),
        }
    }

    fn exit(&mut self, reason: AgentExitReason, effects: &mut Vec<AgentEffect>) {
        self.stop_scheduling();
        effects.push(AgentEffect::Exit(reason));
    }

    fn on_message(&mut self, message: ToAgent, effects: &mut Vec<AgentEffect>) {
        match message {
            ToAgent::Configure(config) => self.on_configure(config, effects),
            ToAgent::DefineJob { job, payload } => {
                self.defined_jobs.insert(job);
                if let JobPayload::Command(command) = &payload {
                    self.service_jobs.extend(command.service.is_some().then_some(job));
                    self.gpu_jobs.extend((command.required_gpu_thousandths() > 0).then_some(job));
                    self.longest_kill_delay = self.longest_kill_delay.max(Duration::from_millis(command.kill_after_ms));
                }
                effects.push(AgentEffect::PrepareJob { job, payload });
            }
            ToAgent::Start { attempt, task, attempt_count, payload } => {
                self.on_start(
                    QueuedAttempt { attempt, task, attempt_count, payload, waits_for_inputs: false },
                    effects,
                );
            }
            ToAgent::Files { set, entries } => effects.push(AgentEffect::AddFileEntries { set, entries }),
            ToAgent::BlobChunkSent { stream, failure } => effects.push(AgentEffect::FinishChunk { stream, failure }),
            ToAgent::FileList { set, list } => effects.push(AgentEffect::SetFileList { set, list }),
            ToAgent::Recall { attempt } => self.on_recall(attempt, effects),
            ToAgent::Cancel { attempt } => self.on_cancel(attempt, effects),
            ToAgent::Acknowledge { attempt } => {
                self.discard_outcome(attempt);
                effects.push(AgentEffect::DiscardStream { attempt });
            }
            ToAgent::Adopt { attempt, received_bytes, .. } => self.on_adopt(attempt, received_bytes, effects),
            ToAgent::Forget { attempt } => self.on_forget(attempt, effects),
            ToAgent::ServiceEndpoints { service, endpoints } => {
                effects.push(AgentEffect::SetEndpoints { service, endpoints });
            }
            ToAgent::Retire { attempt } => self.on_retire(attempt, effects),
            ToAgent::SetSlots { slots } => self.on_set_slots(slots, effects),
            ToAgent::LimitSlots(limit) => self.set_slot_limit(limit),
            ToAgent::SetLease { lease_ms } => {
                self.granted_lease = Duration::from_millis(lease_ms);
                effects.push(AgentEffect::Send(ToManager::LeaseSet));
            }
            ToAgent::StopWorkers { job } => effects.push(AgentEffect::StopWorkers { job }),
            ToAgent::Exit => self.exit(AgentExitReason::Interrupted, effects),
        }
    }

    /// Gracefully stops a service replica that is no longer needed.
    fn on_retire(&mut self, attempt: AttemptId, effects: &mut Vec<AgentEffect>) {
        if let Some(task) = self.remove_queued(attempt) {
            self.report_outcome(attempt, task, AttemptCompletion::Cancelled, OutcomeOrigin::StopRequest, effects);
        } else if self.running.contains_key(&attempt) {
            effects.push(AgentEffect::Retire { attempt });
        }
    }

    fn on_configure(&mut self, config: SessionConfig, effects: &mut Vec<AgentEffect>) {
        self.slots = config.slots.clamp(1, MAX_SLOTS);
        self.capacity = self.slots;
        self.slot_limit = None;
        self.configured_lease = Duration::from_millis(config.lease_ms);
        self.exits_on_disconnect = config.exits_on_disconnect;
        effects.push(AgentEffect::Configure(SessionConfig { slots: self.slots, ..config }));
        self.resend_notices(effects);
        effects.extend(self.drain.map(|_| AgentEffect::Send(ToManager::Draining)));
    }

    fn on_set_slots(&mut self, slots: u32, effects: &mut Vec<AgentEffect>) {
        let was_constrained = self.capacity < self.slots;
        self.slots = slots.clamp(1, MAX_SLOTS);
        self.capacity = self.slots;
        // A report of reduced capacity may still be in flight to the manager, so send one that supersedes it.
        if was_constrained {
            effects.push(AgentEffect::Send(ToManager::CapacityChanged {
                max_tasks: self.capacity,
                reason: String::new(),
            }));
        }
        effects.push(AgentEffect::SetSlots(self.slots));
    }

    fn on_capacity_measured(&mut self, measured_capacity: u32, reason: String, effects: &mut Vec<AgentEffect>) {
        let capacity = measured_capacity.clamp(1, self.slots.max(1));
        if self.slots > 0 && capacity != self.capacity {
            self.capacity = capacity;
            effects.push(AgentEffect::Send(ToManager::CapacityChanged { max_tasks: capacity, reason }));
        }
    }

    fn on_start(&mut self, mut queued: QueuedAttempt, effects: &mut Vec<AgentEffect>) {
        let protocol_error = if self.slots == 0 {
            ManagerProtocolError::NotConfigured
        } else if !self.defined_jobs.contains(&queued.task.job) {
            ManagerProtocolError::UnknownJob
        } else if self.queue.len() >= MAX_QUEUED_ATTEMPTS {
            ManagerProtocolError::QueueFull
        } else {
            if let Some(command) = queued.payload.command()
                && !command.inputs.is_empty()
            {
                effects.push(AgentEffect::StageInputs { attempt: queued.attempt, sets: command.inputs.clone() });
                self.holding_inputs.insert(queued.attempt);
                queued.waits_for_inputs = true;
            }
            self.enqueue(queued);
            return;
        };
        self.exit(AgentExitReason::Protocol { reason: protocol_error }, effects);
    }

    /// Handles the result of fetching an attempt's input files.
    fn on_inputs_staged(
        &mut self,
        attempt: AttemptId,
        failure: Option<AttemptOutcome>,
        effects: &mut Vec<AgentEffect>,
    ) {
        if let Some(outcome) = failure {
            if let Some(task) = self.remove_queued(attempt) {
                self.report_outcome(
                    attempt,
                    task,
                    AttemptCompletion::without_process(outcome),
                    OutcomeOrigin::Run,
                    effects,
                );
            }
        } else if let Some(queued) = self.queue.iter_mut().find(|queued| queued.attempt == attempt) {
            queued.waits_for_inputs = false;
        } else {
            // The attempt was cancelled or recalled while its inputs were being fetched.
            effects.push(AgentEffect::ReleaseInputs { attempt });
        }
    }

    fn release_inputs(&mut self, attempt: AttemptId, effects: &mut Vec<AgentEffect>) {
        if self.holding_inputs.remove(&attempt) {
            effects.push(AgentEffect::ReleaseInputs { attempt });
        }
    }

    fn on_recall(&mut self, attempt: AttemptId, effects: &mut Vec<AgentEffect>) {
        if self.is_awaiting_start(attempt) {
            self.recalled.insert(attempt);
            return effects.push(AgentEffect::Withdraw { attempt });
        }
        let was_withdrawn = self.remove_queued(attempt).is_some();
        if was_withdrawn {
            self.release_inputs(attempt, effects);
        }
        effects.push(recall_reply(attempt, was_withdrawn));
    }

    fn on_withdraw_reply(&mut self, attempt: AttemptId, was_withdrawn: bool, effects: &mut Vec<AgentEffect>) {
        if was_withdrawn {
            self.remove_dispatched(attempt);
            self.release_inputs(attempt, effects);
        }
        if self.recalled.remove(&attempt) {
            effects.push(recall_reply(attempt, was_withdrawn));
        } else if let Some(task) = self.awaiting_slot.remove(&attempt) {
            // The withdrawal was caused by a takeover, but the command had already started. Tracking it as running lets
            // the new manager adopt it.
            self.add_running(attempt, task, AttemptKind::Command);
        } else {
            // The new manager adopts the attempt as running, and expects no report of its start.
            self.awaiting_gpus.remove(&attempt);
        }
    }

    fn on_cancel(&mut self, attempt: AttemptId, effects: &mut Vec<AgentEffect>) {
        if let Some(task) = self.remove_queued(attempt) {
            self.report_outcome(attempt, task, AttemptCompletion::Cancelled, OutcomeOrigin::StopRequest, effects);
        } else if self.is_dispatched(attempt) {
            self.stop(attempt, effects);
        }
    }

    /// Returns true if an attempt is running or may start at any moment.
    fn is_dispatched(&self, attempt: AttemptId) -> bool {
        self.running.contains_key(&attempt) || self.awaiting_slot.contains_key(&attempt)
    }

    /// Returns true if an attempt was dispatched, and its executor has yet to report its start.
    fn is_awaiting_start(&self, attempt: AttemptId) -> bool {
        self.awaiting_slot.contains_key(&attempt) || self.awaiting_gpus.contains(&attempt)
    }

    fn stop(&mut self, attempt: AttemptId, effects: &mut Vec<AgentEffect>) {
        if self.stopping.insert(attempt) {
            effects.push(AgentEffect::Stop { attempt });
        }
    }

    /// Removes an attempt from the queue and returns its task, or `None` if the attempt is not queued.
    fn remove_queued(&mut self, attempt: AttemptId) -> Option<TaskId> {
        let index = self.queue.iter().position(|queued| queued.attempt == attempt)?;
        self.queue.remove(index).map(|queued| queued.task)
    }

    /// Returns true if commands occupy all slots and many more attempts are queued.
    ///
    /// In that state, reports of finished attempts can be delayed without leaving a slot idle.
    pub fn has_deep_queue(&self) -> bool {
        let usable_slots = self.capacity as usize;
        self.running_by_kind[AttemptKind::Command as usize] + self.awaiting_slot.len() >= usable_slots
            && self.queue.len() >= usable_slots * DEEP_QUEUE_PER_SLOT
    }

    /// Returns the number of running attempts, excluding service replicas.
    pub fn running_count(&self) -> usize {
        self.running.len() - self.running_by_kind[AttemptKind::Replica as usize]
    }

    /// Returns the attempts whose outcomes the manager has not acknowledged.
    pub fn unacknowledged_ids(&self) -> impl Iterator<Item = AttemptId> {
        self.unacknowledged.keys().copied()
    }
}

fn recall_reply(attempt: AttemptId, was_withdrawn: bool) -> AgentEffect {
    AgentEffect::Send(if was_withdrawn {
        ToManager::Recalled { attempt }
    } else {
        ToManager::AlreadyStarted { attempt }
    })
}

#[cfg(test)]
mod tests;
