//! Delays attempts that could crash the agent until they have been announced to the manager.
//!
//! An attempt is announced once its `Started` message has been written to the connection. If the attempt then crashes
//! the agent, the manager knows that it was running, and counts the crash against its task.

use std::collections::VecDeque;

use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::TaskPayload;

use crate::files::StagedInputs;

/// An attempt that is about to be passed to its executor.
pub(super) struct PendingStart {
    pub(super) attempt: AttemptId,
    pub(super) task: TaskId,
    /// Number of attempts of this task so far, including this one.
    pub(super) attempt_count: u32,
    pub(super) payload: TaskPayload,
    pub(super) inputs: StagedInputs,
    /// Whether the attempt may have to wait for a slot or for GPUs, and reports when it starts.
    pub(super) reports_start: bool,
}

impl PendingStart {
    /// Returns true if the attempt could crash the agent, and must therefore be announced first.
    ///
    /// Kernels run inside the agent's process. Commands run in their own processes, but a retry is treated as a risk
    /// too, because its previous attempt may have killed an agent. One that reports its own start has no announcement
    /// to wait for.
    fn may_crash_agent(&self) -> bool {
        !self.is_command() || (self.attempt_count > 1 && !self.reports_start)
    }

    pub(super) fn is_command(&self) -> bool {
        self.payload.command().is_some()
    }
}

/// The attempts that are about to start, in FIFO order.
#[derive(Default)]
pub(super) struct StartQueue {
    /// Attempts whose announcements have not been written yet.
    unannounced: VecDeque<PendingStart>,
    /// Number of leading attempts in `unannounced` whose announcements are part of the write in progress.
    announcing_count: usize,
    /// Whether there were unannounced attempts at the last call to [`Self::tick`], and no write has completed after it.
    is_stalled: bool,
    /// Attempts that may start now.
    ready: VecDeque<PendingStart>,
}

impl StartQueue {
    pub(super) fn push(&mut self, start: PendingStart) {
        let queue = if start.may_crash_agent() { &mut self.unannounced } else { &mut self.ready };
        queue.push_back(start);
    }

    /// Returns true if an attempt is waiting for its announcement to be written.
    pub(super) fn has_unannounced(&self) -> bool {
        !self.unannounced.is_empty()
    }

    /// Records that the announcements of all waiting attempts are being written.
    pub(super) fn on_write_started(&mut self) {
        self.announcing_count = self.unannounced.len();
    }

    /// Releases the attempts whose announcements were part of the completed write.
    pub(super) fn on_write_finished(&mut self) {
        self.ready.extend(self.unannounced.drain(..std::mem::take(&mut self.announcing_count)));
        self.is_stalled = false;
    }

    /// Releases all unannounced attempts if the connection is down or has stalled since the previous call, so that
    /// slots do not sit idle. The event loop calls this periodically.
    pub(super) fn tick(&mut self, is_connected: bool) {
        if self.is_stalled || !is_connected {
            // Proceed as if all announcements had been written.
            self.on_write_started();
            self.on_write_finished();
        }
        self.is_stalled = self.has_unannounced();
    }

    pub(super) fn pop_ready(&mut self) -> Option<PendingStart> {
        self.ready.pop_front()
    }

    /// Removes a command from the queue, and returns true if it was there. Kernel tasks cannot be withdrawn.
    pub(super) fn withdraw(&mut self, attempt: AttemptId) -> bool {
        let is_match = |start: &PendingStart| start.attempt == attempt && start.is_command();
        if let Some(index) = self.ready.iter().position(is_match) {
            self.ready.remove(index);
            return true;
        }
        let Some(index) = self.unannounced.iter().position(is_match) else { return false };
        self.unannounced.remove(index);
        self.announcing_count -= usize::from(index < self.announcing_count);
        true
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::id::{Epoch, JobId};

    use super::*;

    const CONNECTED: bool = true;
    const DISCONNECTED: bool = false;

    fn pending_start(number: u32, attempt_count: u32, payload: TaskPayload) -> PendingStart {
        let attempt = AttemptId { epoch: Epoch(1), number };
        let task = TaskId { job: JobId(0), index: number };
        PendingStart { attempt, task, attempt_count, payload, inputs: StagedInputs::default(), reports_start: false }
    }

    fn kernel_task(number: u32) -> PendingStart {
        pending_start(number, 1, TaskPayload::Kernel)
    }

    fn command_task(number: u32) -> PendingStart {
        pending_start(number, 1, TaskPayload::Command(Box::default()))
    }

    fn command_retry(number: u32) -> PendingStart {
        pending_start(number, 2, TaskPayload::Command(Box::default()))
    }

    fn drain_ready(queue: &mut StartQueue) -> Vec<u32> {
        std::iter::from_fn(|| queue.pop_ready()).map(|start| start.attempt.number).collect()
    }

    #[test]
    fn tick_releases_unannounced_attempts_if_stalled_or_disconnected() {
        let mut queue = StartQueue::default();
        queue.push(kernel_task(1));
        queue.tick(CONNECTED);
        assert!(queue.pop_ready().is_none());
        queue.tick(CONNECTED);
        assert!(queue.pop_ready().is_some());
        queue.push(kernel_task(2));
        queue.tick(DISCONNECTED);
        assert!(queue.pop_ready().is_some());
    }

    #[test]
    fn attempts_that_may_crash_agent_wait_for_announcement() {
        let mut queue = StartQueue::default();
        for start in [command_task(1), command_retry(2), kernel_task(3)] {
            queue.push(start);
        }
        assert_eq!(drain_ready(&mut queue), [1]);
        queue.on_write_started();
        queue.push(kernel_task(4));
        queue.on_write_finished();
        assert_eq!(drain_ready(&mut queue), [2, 3]);
        assert!(queue.has_unannounced());
    }

    #[test]
    fn commands_can_be_withdrawn_from_either_queue() {
        let mut queue = StartQueue::default();
        for start in [command_task(1), command_retry(2), command_retry(3), kernel_task(4)] {
            queue.push(start);
        }
        queue.on_write_started();
        let mut withdraw = |number| queue.withdraw(AttemptId { epoch: Epoch(1), number });
        // Attempt 4 is a kernel task, and attempt 5 is not queued.
        assert_eq!([1, 2, 4, 5].map(&mut withdraw), [true, true, false, false]);
        queue.on_write_finished();
        assert_eq!(drain_ready(&mut queue), [3, 4]);
    }
}
