//! The lease as the watcher holds it. The agent tells the watcher each time that it begins anew. If nothing is told until it is over, the
//! watcher ends the agent, which then stands still or hangs and can't end itself. The clock counts the time that the machine sleeps.

use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use rustix::io::{FdFlags, fcntl_setfd, ioctl_fionbio};
use titan_platform::machine::since_boot;

use crate::core::INITIAL_LEASE;
use crate::poll::wait;
use crate::variables;

/// Time after its lease in which the agent can end by itself.
const GRACE: Duration = Duration::from_secs(2);
/// Maximum time between two checks of the clock. The timeout of `poll` does not count the time that the machine sleeps.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Size of a message, in bytes. It holds the lease in ms from now on, 0 if there is none.
const MESSAGE_BYTES: usize = 8;

/// The agent's end of the pipe.
#[derive(Debug)]
pub(super) struct Teller {
    pipe: PipeWriter,
}

impl Teller {
    /// Opens the end that the watcher has given to this process.
    pub(super) fn inherited() -> Option<Self> {
        let number = std::env::var(variables::LEASE).ok()?.parse().ok()?;
        titan_platform::descriptors::duplicate(number).ok().map(|pipe| Self { pipe: pipe.into() })
    }

    /// Tells the watcher what is left of the lease; None: there is none.
    pub(super) fn tell(&mut self, left: Option<Duration>) {
        let ms = left.map_or(0, |left| u64::try_from(left.as_millis()).unwrap_or(u64::MAX).max(1));
        // A message may be lost if the pipe is full: it holds enough of them then.
        let _ = self.pipe.write(&ms.to_le_bytes());
    }
}

/// The watcher's end of the pipe, with the clock of the lease.
#[derive(Debug)]
pub(super) struct Holder {
    /// The pipe. None: the agent has closed its end.
    pipe: Option<PipeReader>,
    /// The end of the lease and its grace period, as time since the boot.
    deadline: Option<Duration>,
}

impl Holder {
    /// Makes both ends. The agent inherits the second.
    pub(super) fn new() -> io::Result<(Self, PipeWriter)> {
        let (pipe, told) = io::pipe()?;
        fcntl_setfd(&told, FdFlags::empty())?;
        // The agent must never wait for the watcher.
        ioctl_fionbio(&told, true)?;
        let mut holder = Self { pipe: Some(pipe), deadline: None };
        holder.set(INITIAL_LEASE);
        Ok((holder, told))
    }

    /// Waits until the agent has ended or its lease is over. True: the lease is over, or the `lifeline` is broken.
    pub(super) fn wait(&mut self, agent: BorrowedFd<'_>, lifeline: Option<BorrowedFd<'_>>) -> io::Result<bool> {
        loop {
            // The clock is read before the pipe, since this process may have been stopped while the agent renewed the lease.
            let left = self.deadline.map_or(CHECK_INTERVAL, |deadline| deadline.saturating_sub(since_boot()));
            match wait([Some(agent), self.pipe.as_ref().map(AsFd::as_fd), lifeline], left.min(CHECK_INTERVAL)) {
                [true, ..] => return Ok(false),
                [.., true] => return Ok(true),
                [_, true, _] => self.hear()?,
                _ if left.is_zero() => return Ok(true),
                _ => {}
            }
        }
    }

    fn hear(&mut self) -> io::Result<()> {
        let Some(pipe) = &mut self.pipe else { return Ok(()) };
        let mut messages = [0; MESSAGE_BYTES * 64];
        let length = pipe.read(&mut messages)?;
        let last = messages[..length].chunks_exact(MESSAGE_BYTES).next_back();
        match last.and_then(|message| message.try_into().ok()).map(u64::from_le_bytes) {
            Some(ms) => self.set(Duration::from_millis(ms)),
            None => self.pipe = None,
        }
        Ok(())
    }

    fn set(&mut self, lease: Duration) {
        self.deadline = (!lease.is_zero()).then(|| since_boot().saturating_add(lease).saturating_add(GRACE));
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use rustix::process::Pid;

    use super::*;

    fn told(left: Option<Duration>) -> bool {
        let (mut holder, told) = Holder::new().unwrap();
        let mut agent = Command::new("sleep").arg("30").stdin(Stdio::null()).spawn().unwrap();
        let exited = titan_platform::exits::of_child(Pid::from_child(&agent)).unwrap();
        let mut teller = Teller { pipe: told };
        teller.tell(Some(Duration::from_secs(600)));
        teller.tell(left);
        if left.is_none() {
            agent.kill().unwrap();
        }
        let is_over = holder.wait(exited.as_fd(), None).unwrap();
        let _ = agent.kill();
        agent.wait().unwrap();
        is_over
    }

    #[test]
    fn the_last_lease_that_was_told_is_the_one_that_ends() {
        assert!(told(Some(Duration::ZERO)));
        assert!(!told(None), "the agent has ended, and no lease");
    }
}
