//! Waits for the descriptors of a running attempt, and forwards the output that arrives on its pipes.

use std::io::{PipeReader, Read};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use rustix::io::{ioctl_fionread, read, retry_on_intr};
use titan_proto::capture::CaptureChannel;

use super::attempt::CommandAttempt;
use super::memory;
use super::outcome::TerminationReason;
use super::output_sink::MAX_CHUNK_BYTES;
use super::start::RunningCommand;
use super::stop::{ReplicaStopReason, is_stop_requested};
use crate::poll::{readable, wait_ready};

/// Polling interval for conditions that no file descriptor signals, such as memory usage.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Polling interval while output that spilled to disk is waiting to be forwarded.
const BACKLOG_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long to pause reading after one output pipe closes. A process that closes a pipe is usually exiting, and its
/// exit ends the pause immediately.
const PIPE_CLOSE_DELAY: Duration = Duration::from_millis(1);
/// The stream that each of the process's output pipes carries.
const CHANNELS: [CaptureChannel; 2] = [CaptureChannel::Stdout, CaptureChannel::Stderr];

impl RunningCommand {
    /// Waits for output, a stop request, a worker's status, the process's exit or `deadline`, and reads any available
    /// output. Returns true if the process has exited.
    pub(super) fn poll_once(
        &mut self,
        attempt: &mut CommandAttempt,
        stop_pipe: &PipeReader,
        is_terminating: bool,
        deadline: Option<Instant>,
    ) -> bool {
        let time_left = deadline.map_or(Duration::MAX, |deadline| deadline.saturating_duration_since(Instant::now()));
        let time_left = time_left.min(attempt.host.scratch.evictor.poll());
        // Wait for capacity in the output buffer separately, because there is no file descriptor to poll for it.
        let has_capacity = attempt.sink.poll_capacity(time_left.min(POLL_INTERVAL));
        let mut timeout = if !has_capacity {
            Duration::ZERO
        } else if !attempt.sink.is_flushed() {
            // Wake up regularly to forward spilled output as capacity becomes available.
            time_left.min(BACKLOG_POLL_INTERVAL)
        } else if memory::needs_polling(attempt, &self.process.tree) {
            time_left.min(POLL_INTERVAL)
        } else {
            time_left
        };
        let is_pausing = std::mem::take(&mut self.pipe_just_closed);
        if is_pausing {
            timeout = timeout.min(PIPE_CLOSE_DELAY);
        }
        let output_fds = if has_capacity && !is_pausing {
            self.process.root.pipes.each_ref().map(|pipe| pipe.as_ref().map(AsFd::as_fd))
        } else {
            [None, None]
        };
        let stop_fd = (!is_terminating).then(|| stop_pipe.as_fd());
        let (channel, timeout) = match &self.worker {
            Some(worker) if !is_terminating => {
                let (channel, max_wait) = worker.wait_condition();
                (Some(channel), timeout.min(max_wait))
            }
            _ => (None, timeout),
        };
        let [exit, stop, stdout, stderr] =
            [Some(self.process.root.exit_fd.as_fd()), stop_fd, output_fds[0], output_fds[1]].map(readable);
        let [has_exited, has_stop_request, _, is_pipe_readable @ ..] =
            wait_ready([exit, stop, channel, stdout, stderr], timeout);
        if has_stop_request {
            self.requested_termination = Some(read_stop_request(stop_pipe, attempt));
        }
        for pipe_index in [0, 1] {
            if is_pipe_readable[pipe_index] {
                self.read_pipe(pipe_index, MAX_CHUNK_BYTES, attempt);
            }
        }
        has_exited
    }

    /// Reads the data that is currently buffered in the pipes, ignoring anything that leftover processes write later.
    /// Returns false if the attempt was stopped before all data was read.
    pub(super) fn drain_pipes(&mut self, attempt: &mut CommandAttempt, stop_pipe: &PipeReader) -> bool {
        for pipe_index in [0, 1] {
            let buffered_bytes =
                self.process.root.pipes[pipe_index].as_ref().and_then(|pipe| ioctl_fionread(pipe).ok());
            let mut remaining_bytes = buffered_bytes.unwrap_or(0) as usize;
            while remaining_bytes > 0 {
                if !attempt.sink.wait_for_capacity(|| is_stop_requested(stop_pipe)) {
                    return false;
                }
                match self.read_pipe(pipe_index, remaining_bytes, attempt) {
                    0 => break,
                    length => remaining_bytes = remaining_bytes.saturating_sub(length),
                }
            }
        }
        true
    }

    /// Reads up to `max_bytes` from a pipe and forwards the data. Returns the number of bytes read, or closes the pipe
    /// and returns 0 on EOF or an error.
    ///
    /// Never inlined, so that the large buffer occupies the stack only during this call.
    #[inline(never)]
    fn read_pipe(&mut self, pipe_index: usize, max_bytes: usize, attempt: &mut CommandAttempt) -> usize {
        let Some(pipe) = &mut self.process.root.pipes[pipe_index] else { return 0 };
        // Leave the buffer uninitialized, because zeroing it would take longer than reading the output of a typical
        // task.
        let mut buffer = [MaybeUninit::uninit(); MAX_CHUNK_BYTES];
        let buffer = &mut buffer[..max_bytes.min(MAX_CHUNK_BYTES)];
        let read_result = retry_on_intr(|| {
            let (chunk, _) = read(&*pipe, &mut *buffer)?;
            if CHANNELS[pipe_index] == CaptureChannel::Stderr {
                self.disk_space.on_stderr(chunk);
            }
            if !chunk.is_empty() && !attempt.try_log_replica_output(chunk) {
                attempt.sink.write_record(CHANNELS[pipe_index], chunk);
            }
            Ok(chunk.len())
        });
        match read_result {
            Ok(length @ 1..) => length,
            _ => {
                self.process.root.pipes[pipe_index] = None;
                self.pipe_just_closed = true;
                0
            }
        }
    }
}

/// Reads from the stop pipe. A byte means that a [`ReplicaStopReason`] is set, and EOF means cancellation.
fn read_stop_request(mut stop_pipe: &PipeReader, attempt: &CommandAttempt) -> TerminationReason {
    let received_byte = stop_pipe.read(&mut [0]).is_ok_and(|length| length > 0);
    if !received_byte {
        return TerminationReason::Cancelled;
    }
    match attempt.stop_handle.replica_stop_reason() {
        Some(ReplicaStopReason::Retired) => TerminationReason::Retired,
        Some(ReplicaStopReason::Unhealthy(message)) => TerminationReason::Unhealthy { message },
        None => TerminationReason::Cancelled,
    }
}
