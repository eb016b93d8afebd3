//! Asks an attempt's thread to stop its task. The request goes through a pipe, the *stop pipe*, so that the thread can
//! poll for it together with the task's output.

use std::io::{self, PipeReader, PipeWriter, Write};
use std::os::fd::AsFd;
use std::sync::Mutex;
use std::time::Duration;

use titan_platform::sync::lock;

use crate::poll::wait_readable;

/// A reason to stop a service replica, other than cancellation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ReplicaStopReason {
    /// The replica is no longer needed. It shuts down gracefully, and its outputs are collected.
    Retired,
    /// The replica failed a health check, with this message.
    Unhealthy(String),
}

/// Lets other threads ask an attempt's thread to stop its task.
#[derive(Default)]
pub(super) struct StopHandle(Mutex<StopHandleState>);

/// The progress of an attempt's wait for GPUs, during which it can be withdrawn although it has a thread.
#[derive(Default, PartialEq, Eq)]
enum GpuWait {
    #[default]
    NotStarted,
    Waiting,
    Withdrawn,
    Finished,
}

#[derive(Default)]
struct StopHandleState {
    gpu_wait: GpuWait,
    is_cancelled: bool,
    /// Whether the attempt was cancelled because the agent exits.
    is_interrupted: bool,
    /// Whether the task's process has exited.
    has_exited: bool,
    /// Whether the agent has asked the task's processes to exit, and some of them may still be cleaning up.
    is_terminating: bool,
    /// The write end of the stop pipe, while the attempt runs. Closing it means cancellation. Writing a byte means that
    /// `replica_stop_reason` is set.
    pipe: Option<PipeWriter>,
    /// Only the first reason is recorded.
    replica_stop_reason: Option<ReplicaStopReason>,
}

impl StopHandle {
    /// Creates the stop pipe and returns its read end. Returns `None` if a stop was already requested.
    pub(super) fn open_pipe(&self) -> io::Result<Option<PipeReader>> {
        let mut state = lock(&self.0);
        if state.is_cancelled || state.replica_stop_reason.is_some() {
            return Ok(None);
        }
        let (reader, writer) = io::pipe()?;
        state.pipe = Some(writer);
        Ok(Some(reader))
    }

    /// Runs `wait`, during which [`Self::withdraw`] succeeds. Returns `None` if the attempt was withdrawn.
    ///
    /// An attempt that waits again after a failed spawn has reported its start, and cannot be withdrawn.
    pub(super) fn allow_withdrawal_during<T>(&self, wait: impl FnOnce() -> T) -> Option<T> {
        let advance = |from, to| {
            let mut state = lock(&self.0);
            if state.gpu_wait == from {
                state.gpu_wait = to;
            }
        };
        advance(GpuWait::NotStarted, GpuWait::Waiting);
        let result = wait();
        advance(GpuWait::Waiting, GpuWait::Finished);
        (!self.is_withdrawn()).then_some(result)
    }

    /// Stops the attempt if it is waiting for GPUs. Returns true in that case, and its task then never starts.
    pub(super) fn withdraw(&self) -> bool {
        let mut state = lock(&self.0);
        let can_withdraw = state.gpu_wait == GpuWait::Waiting && !state.is_cancelled;
        if can_withdraw {
            state.gpu_wait = GpuWait::Withdrawn;
            state.pipe = None;
        }
        can_withdraw
    }

    pub(super) fn is_withdrawn(&self) -> bool {
        lock(&self.0).gpu_wait == GpuWait::Withdrawn
    }

    pub(super) fn cancel(&self) {
        let mut state = lock(&self.0);
        state.is_cancelled = true;
        state.pipe = None;
    }

    /// Cancels the attempt because the agent exits, unless its process has exited and only its result remains to be
    /// sent.
    pub(super) fn interrupt(&self) {
        let mut state = lock(&self.0);
        if !state.has_exited {
            state.is_interrupted = true;
            state.is_cancelled = true;
            state.pipe = None;
        }
    }

    pub(super) fn is_interrupted(&self) -> bool {
        lock(&self.0).is_interrupted
    }

    /// Records whether the task has stopped running. While it has, [`Self::interrupt`] has no effect.
    pub(super) fn set_exited(&self, has_exited: bool) {
        lock(&self.0).has_exited = has_exited;
    }

    pub(super) fn set_terminating(&self, is_terminating: bool) {
        lock(&self.0).is_terminating = is_terminating;
    }

    /// Returns true if only the result remains to be sent. An interrupted manager does not wait for such an attempt.
    pub(super) fn is_sending_result(&self) -> bool {
        let state = lock(&self.0);
        state.has_exited && !state.is_terminating
    }

    /// Requests that the replica stop. Only the first call has an effect.
    pub(super) fn stop_replica(&self, reason: ReplicaStopReason) {
        let mut state = lock(&self.0);
        if state.replica_stop_reason.is_none() {
            state.replica_stop_reason = Some(reason);
            if let Some(pipe) = &mut state.pipe {
                // This write cannot block, because a single byte always fits in the pipe buffer.
                let _ = pipe.write_all(&[0]);
            }
        }
    }

    pub(super) fn replica_stop_reason(&self) -> Option<ReplicaStopReason> {
        lock(&self.0).replica_stop_reason.clone()
    }

    /// Closes the pipe when the attempt finishes, to free the file descriptor without waiting for the handle to be
    /// dropped.
    pub(super) fn close_pipe(&self) {
        lock(&self.0).pipe = None;
    }
}

/// Returns true if a stop request is pending on the pipe. Does not block.
pub(super) fn is_stop_requested(stop_pipe: &PipeReader) -> bool {
    wait_readable([Some(stop_pipe.as_fd())], Duration::ZERO)[0]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempt_can_be_withdrawn_only_during_its_first_wait() {
        let waiting = StopHandle::default();
        assert_eq!(waiting.allow_withdrawal_during(|| assert!(waiting.withdraw())), None);

        let started = StopHandle::default();
        assert!(!started.withdraw());
        assert_eq!(started.allow_withdrawal_during(|| ()), Some(()));
        assert_eq!(started.allow_withdrawal_during(|| started.withdraw()), Some(false));
    }
}
