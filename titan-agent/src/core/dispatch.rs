//! Decides when queued attempts are dispatched to the executors, which run them.
//!
//! Normally, an attempt is dispatched when a slot is free. Two optimizations reduce the overhead for very short tasks:
//!
//! - Fast kernel tasks are dispatched in *bursts* of many tasks per slot.
//! - Fast commands are dispatched *early*, and then wait for a slot in the executor.

use std::collections::VecDeque;

use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{SlotLimit, TaskPayload, ToManager};
use titan_proto::time::Timestamp;

use super::{
    Agent, AgentEffect, AttemptKind, FAST_COMMAND_THRESHOLD, FAST_KERNEL_THRESHOLD, MAX_UNACKNOWLEDGED_BYTES,
    QueuedAttempt, RunningAttempt,
};

/// Maximum number of fast kernel tasks in a burst, per slot.
pub(super) const MAX_BURST_PER_SLOT: usize = 128;
/// Maximum number of tasks in a burst, across all slots. If the agent crashes, any task in the burst could be the
/// cause, so this limits the number of suspects.
const MAX_BURST_SIZE: usize = 1_024;
/// Maximum number of fast commands per slot that are dispatched early. A slot's thread takes the next of these without
/// involving the event loop.
pub(super) const MAX_WAITING_PER_SLOT: usize = 16;

impl Agent {
    pub(super) fn dispatch_queued(&mut self, now: Timestamp, effects: &mut Vec<AgentEffect>) {
        // The lease may have expired while the agent was suspended. Start nothing until the manager renews it.
        if self.has_lease_expired(now) || self.drain.is_some() {
            return;
        }
        let burst_size = self.burst_size();
        self.start_replicas(effects);
        while !self.has_exited && self.unacknowledged_bytes < MAX_UNACKNOWLEDGED_BYTES {
            let Some(index) = self.next_dispatchable() else { return };
            // Commands that are already waiting for a slot have priority.
            let can_start_now = self.awaiting_slot.is_empty()
                && self.running_count() < self.concurrency_limit(&self.queue[index], burst_size)
                && self.is_within_slot_limit(self.queue[index].attempt);
            if !can_start_now && !self.can_dispatch_early(&self.queue[index]) {
                return;
            }
            let Some(QueuedAttempt { attempt, task, attempt_count, payload, .. }) = self.queue.remove(index) else {
                return;
            };
            if can_start_now {
                self.record_and_report_start(attempt, task, attempt_kind(&payload, attempt_count), effects);
            } else {
                self.awaiting_slot.insert(attempt, task);
            }
            let reports_start = self.is_awaiting_start(attempt);
            effects.push(AgentEffect::Start { attempt, task, attempt_count, payload, reports_start });
        }
    }

    /// Adds an attempt to the queue. Dedicated attempts come first, because they do not wait for a shared slot.
    pub(super) fn enqueue(&mut self, queued: QueuedAttempt) {
        let index = if self.is_dedicated(queued.attempt) {
            self.queue.partition_point(|other| self.is_dedicated(other.attempt))
        } else {
            self.queue.len()
        };
        self.queue.insert(index, queued);
    }

    pub(super) fn set_slot_limit(&mut self, limit: Option<SlotLimit>) {
        self.slot_limit = limit;
        for queued in std::mem::take(&mut self.queue) {
            self.enqueue(queued);
        }
    }

    fn is_dedicated(&self, attempt: AttemptId) -> bool {
        self.slot_limit.as_ref().is_some_and(|limit| limit.dedicated_attempts.binary_search(&attempt).is_ok())
    }

    /// Returns false if an attempt needs a shared slot, and all of them are in use.
    fn is_within_slot_limit(&self, attempt: AttemptId) -> bool {
        let Some(limit) = &self.slot_limit else { return true };
        let shared_attempts = self
            .running
            .iter()
            .filter(|(id, running)| running.kind != AttemptKind::Replica && !self.is_dedicated(**id));
        self.is_dedicated(attempt) || shared_attempts.count() < limit.shared_slots as usize
    }

    /// Returns the queue index of the next attempt to dispatch.
    ///
    /// An attempt may overtake those that are waiting for inputs, unless there is only one slot: users choose a single
    /// slot to run tasks in order. Service replicas occupy no slot, so they never block the queue.
    fn next_dispatchable(&self) -> Option<usize> {
        let blocks_queue = |queued: &QueuedAttempt| self.slots == 1 && !self.service_jobs.contains(&queued.task.job);
        let index = self.queue.iter().position(|queued| !queued.waits_for_inputs || blocks_queue(queued))?;
        (!self.queue[index].waits_for_inputs).then_some(index)
    }

    /// Starts all queued service replicas whose inputs are available. Replicas do not wait for slots.
    fn start_replicas(&mut self, effects: &mut Vec<AgentEffect>) {
        let is_startable_replica =
            |queued: &QueuedAttempt| self.service_jobs.contains(&queued.task.job) && !queued.waits_for_inputs;
        if self.service_jobs.is_empty() || self.has_exited || !self.queue.iter().any(is_startable_replica) {
            return;
        }
        let (replicas, other_attempts): (VecDeque<_>, _) =
            std::mem::take(&mut self.queue).into_iter().partition(is_startable_replica);
        self.queue = other_attempts;
        for QueuedAttempt { attempt, task, attempt_count, payload, .. } in replicas {
            self.record_and_report_start(attempt, task, AttemptKind::Replica, effects);
            let reports_start = self.is_awaiting_start(attempt);
            effects.push(AgentEffect::Start { attempt, task, attempt_count, payload, reports_start });
        }
    }

    /// Records an attempt as running and notifies the manager. If it needs GPUs, the notification waits until it has
    /// them.
    pub(super) fn record_and_report_start(
        &mut self,
        attempt: AttemptId,
        task: TaskId,
        kind: AttemptKind,
        effects: &mut Vec<AgentEffect>,
    ) {
        self.add_running(attempt, task, kind);
        if self.gpu_jobs.contains(&task.job) {
            self.awaiting_gpus.insert(attempt);
        } else {
            effects.push(AgentEffect::Send(ToManager::Started { attempt }));
        }
    }

    /// Removes an attempt that has left its executor. Returns its task, or `None` if it was not dispatched.
    pub(super) fn remove_dispatched(&mut self, attempt: AttemptId) -> Option<TaskId> {
        let Some(running) = self.running.remove(&attempt) else { return self.awaiting_slot.remove(&attempt) };
        self.running_by_kind[running.kind as usize] -= 1;
        self.awaiting_gpus.remove(&attempt);
        Some(running.task)
    }

    pub(super) fn add_running(&mut self, attempt: AttemptId, task: TaskId, kind: AttemptKind) {
        self.running.insert(attempt, RunningAttempt { task, kind });
        self.running_by_kind[kind as usize] += 1;
    }

    /// Returns true if all running attempts, apart from service replicas, are of this `kind`.
    fn all_running_are(&self, kind: AttemptKind) -> bool {
        self.running_by_kind[kind as usize] == self.running_count()
    }

    /// Returns true if an attempt may be dispatched before a slot is free.
    ///
    /// This applies to fast commands when the queue is long and only commands are running. It saves waking a slot's
    /// thread for each command.
    fn can_dispatch_early(&self, queued: &QueuedAttempt) -> bool {
        let usable_slots = self.capacity as usize;
        let max_waiting = usable_slots * MAX_WAITING_PER_SLOT;
        let is_plain_command = queued.payload.command().is_some()
            && queued.attempt_count <= 1
            && !self.gpu_jobs.contains(&queued.task.job);
        let are_commands_fast = self.average_command_time < FAST_COMMAND_THRESHOLD;
        let has_room_to_wait = self.awaiting_slot.len() < max_waiting;
        let is_queue_long = self.queue.len() >= max_waiting;
        is_plain_command
            && self.slot_limit.is_none()
            && are_commands_fast
            && has_room_to_wait
            && is_queue_long
            && self.all_running_are(AttemptKind::Command)
    }

    /// Returns how many fast kernel tasks may be in flight at once, or 0 if no burst should start now.
    ///
    /// Dispatching such tasks individually would take longer than computing them, so the threads work through a burst
    /// instead. A new burst starts once half of the previous one has finished. A burst takes at most half of the queue,
    /// so that the manager can still move the rest to other hosts if the tasks turn out to be slow.
    fn burst_size(&self) -> usize {
        let max_size = (self.queue.len() / 2).min(self.capacity as usize * MAX_BURST_PER_SLOT).min(MAX_BURST_SIZE);
        if self.average_kernel_time < FAST_KERNEL_THRESHOLD && self.running_count() <= max_size / 2 {
            max_size
        } else {
            0
        }
    }

    /// Returns the concurrency limit that applies to `queued`: the number of usable slots, or more during a burst.
    fn concurrency_limit(&self, queued: &QueuedAttempt, burst_size: usize) -> usize {
        let can_burst = attempt_kind(&queued.payload, queued.attempt_count) == AttemptKind::Kernel
            && self.slot_limit.is_none()
            && self.all_running_are(AttemptKind::Kernel);
        let usable_slots = self.capacity as usize;
        if can_burst { usable_slots.max(burst_size) } else { usable_slots }
    }
}

fn attempt_kind(payload: &TaskPayload, attempt_count: u32) -> AttemptKind {
    match payload {
        TaskPayload::Command(_) => AttemptKind::Command,
        TaskPayload::Kernel | TaskPayload::KernelWithParams { .. } if attempt_count > 1 => AttemptKind::KernelRetry,
        TaskPayload::Kernel | TaskPayload::KernelWithParams { .. } => AttemptKind::Kernel,
    }
}
