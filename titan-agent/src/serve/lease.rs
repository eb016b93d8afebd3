//! Lets the *watcher*, the agent's parent process, enforce the agent's lease: the time for which the agent may keep
//! running without contact with the manager.
//!
//! The agent reports each renewal over a pipe, and normally exits on its own when the lease expires. If it is stopped
//! or hung and fails to do so, the watcher kills it. The lease's clock keeps running while the machine is suspended.

use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use rustix::io::{FdFlags, fcntl_setfd, ioctl_fionbio};
use titan_platform::machine::uptime;

use crate::core::INITIAL_LEASE;
use crate::env_vars;
use crate::poll::wait_readable;

/// How long the agent has to exit on its own after its lease expires.
const GRACE_PERIOD: Duration = Duration::from_secs(2);
/// Maximum time between two clock checks. A single long `poll` would miss the expiry, because its timeout does not
/// advance while the machine is suspended.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Size of a message: the remaining lease in milliseconds as a little-endian `u64`, or 0 if the lease never expires.
const MESSAGE_BYTES: usize = 8;

/// The agent's end of the lease pipe.
#[derive(Debug)]
pub(super) struct LeaseReporter {
    pipe: PipeWriter,
}

impl LeaseReporter {
    /// Opens the descriptor that was inherited from the watcher.
    pub(super) fn from_env() -> Option<Self> {
        let fd = std::env::var(env_vars::LEASE_FD).ok()?.parse().ok()?;
        titan_platform::descriptors::duplicate(fd).ok().map(|pipe| Self { pipe: pipe.into() })
    }

    /// Reports the remaining lease duration to the watcher. `remaining` is `None` if the lease never expires.
    pub(super) fn report(&mut self, remaining: Option<Duration>) {
        let remaining_ms =
            remaining.map_or(0, |remaining| u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX).max(1));
        // The pipe is non-blocking. If it is full, drop the message: the watcher still has earlier renewals to read.
        let _ = self.pipe.write(&remaining_ms.to_le_bytes());
    }
}

/// The watcher's end of the lease pipe, which tracks when the lease expires.
#[derive(Debug)]
pub(super) struct LeaseMonitor {
    /// `None` once the agent has closed its end.
    pipe: Option<PipeReader>,
    /// The system uptime at which the lease expires, or `None` if the lease never expires.
    deadline: Option<Duration>,
}

impl LeaseMonitor {
    /// Creates the monitor and the write end of its pipe, which the agent inherits.
    pub(super) fn new() -> io::Result<(Self, PipeWriter)> {
        let (pipe, writer) = io::pipe()?;
        fcntl_setfd(&writer, FdFlags::empty())?;
        // The agent must never block on the watcher.
        ioctl_fionbio(&writer, true)?;
        let mut monitor = Self { pipe: Some(pipe), deadline: None };
        monitor.renew(INITIAL_LEASE);
        Ok((monitor, writer))
    }

    /// Blocks until the agent exits or has to be killed. Returns true if it has to be killed.
    ///
    /// That is the case when the lease expires, or when the other end of the optional `lifeline` pipe is closed.
    pub(super) fn wait_for_exit_or_expiry(
        &mut self,
        agent_exit_fd: BorrowedFd<'_>,
        lifeline: Option<BorrowedFd<'_>>,
    ) -> io::Result<bool> {
        // The grace period starts when the expiry is noticed, so an agent gets it even if the machine slept through
        // both.
        let mut expiry_noticed_at = None;
        loop {
            // Read the clock before polling the pipe. Otherwise, a renewal that arrived while this process was stopped
            // could be missed.
            let now = uptime();
            let remaining = match self.deadline {
                Some(deadline) if deadline <= now => {
                    (*expiry_noticed_at.get_or_insert(now) + GRACE_PERIOD).saturating_sub(now)
                }
                deadline => {
                    expiry_noticed_at = None;
                    deadline.map_or(CHECK_INTERVAL, |deadline| deadline.saturating_sub(now))
                }
            };
            let pipe_fd = self.pipe.as_ref().map(AsFd::as_fd);
            match wait_readable([Some(agent_exit_fd), pipe_fd, lifeline], remaining.min(CHECK_INTERVAL)) {
                // The agent has exited.
                [true, ..] => return Ok(false),
                // The lifeline was closed.
                [.., true] => return Ok(true),
                [_, true, _] => self.read_renewals()?,
                _ if remaining.is_zero() => return Ok(true),
                _ => {}
            }
        }
    }

    fn read_renewals(&mut self) -> io::Result<()> {
        let Some(pipe) = &mut self.pipe else { return Ok(()) };
        let mut messages = [0; MESSAGE_BYTES * 64];
        let read_len = pipe.read(&mut messages)?;
        let (whole_messages, _) = messages[..read_len].as_chunks::<MESSAGE_BYTES>();
        match whole_messages.last() {
            Some(&remaining_ms) => self.renew(Duration::from_millis(u64::from_le_bytes(remaining_ms))),
            // EOF: the agent has closed its end.
            None => self.pipe = None,
        }
        Ok(())
    }

    /// Sets the deadline to `remaining` from now. Zero means that the lease never expires.
    fn renew(&mut self, remaining: Duration) {
        self.deadline = (!remaining.is_zero()).then(|| uptime().saturating_add(remaining));
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use rustix::process::Pid;

    use super::*;

    /// Reports a long lease followed by `remaining`, and returns whether the monitor sees the lease expire.
    fn expires_after_reporting(remaining: Option<Duration>) -> bool {
        let (mut monitor, writer) = LeaseMonitor::new().unwrap();
        let mut agent = Command::new("sleep").arg("30").stdin(Stdio::null()).spawn().unwrap();
        let exit_fd = titan_platform::child_exit::pollable_fd(Pid::from_child(&agent)).unwrap();
        let mut reporter = LeaseReporter { pipe: writer };
        reporter.report(Some(Duration::from_secs(600)));
        reporter.report(remaining);
        // With an unlimited lease, only the agent's exit can end the wait.
        if remaining.is_none() {
            agent.kill().unwrap();
        }
        let has_expired = monitor.wait_for_exit_or_expiry(exit_fd.as_fd(), None).unwrap();
        let _ = agent.kill();
        agent.wait().unwrap();
        has_expired
    }

    #[test]
    fn latest_report_determines_expiry() {
        assert!(expires_after_reporting(Some(Duration::ZERO)));
        assert!(!expires_after_reporting(None), "an unlimited lease does not expire");
    }
}
