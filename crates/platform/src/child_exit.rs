//! Exposes a child's exit as a file descriptor, so that it can be polled together with the child's output.

use std::io::{self, PipeReader};
use std::os::fd::OwnedFd;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use rustix::io::retry_on_intr;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

/// Stack size of an [`ExitWaiter`] thread, which only blocks in a syscall.
const WAITER_STACK_BYTES: usize = 64 << 10;
/// Polling interval while a child is stopped by a signal.
const STOPPED_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns a descriptor that becomes readable when a child has exited. The child is not reaped.
pub fn pollable_fd(pid: Pid) -> io::Result<OwnedFd> {
    crate::os::spawn::open_pidfd(pid).map_or_else(|| Ok(ExitWaiter::new(wait_without_reaping)?.watch(pid)), Ok)
}

/// Blocks until a child has exited, and leaves it as a zombie for the caller to reap.
pub(crate) fn wait_without_reaping(pid: Pid) {
    let wait = || waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
    // On macOS, `waitid` also returns when the child has stopped rather than exited.
    while retry_on_intr(wait).is_ok_and(|status| status.is_some_and(|status| status.stopped())) {
        thread::sleep(STOPPED_POLL_INTERVAL);
    }
}

/// A thread that waits for one child to exit.
///
/// Create it before spawning the child. A failure to create the thread then cannot leave a child running unwatched.
pub(crate) struct ExitWaiter {
    pid_sender: mpsc::Sender<Pid>,
    /// The read end of a pipe that the thread closes when the child has exited.
    exit_reader: PipeReader,
}

impl ExitWaiter {
    /// Starts the thread, which passes the pid from [`Self::watch`] to `wait`. `wait` must block until that child has
    /// exited.
    ///
    /// If the waiter is dropped before `watch` is called, the thread exits without calling `wait`.
    pub(crate) fn new(wait: impl FnOnce(Pid) + Send + 'static) -> io::Result<Self> {
        let (exit_reader, exit_writer) = io::pipe()?;
        let (pid_sender, pid_receiver) = mpsc::channel();
        thread::Builder::new().name("exit".to_owned()).stack_size(WAITER_STACK_BYTES).spawn(move || {
            if let Ok(pid) = pid_receiver.recv() {
                wait(pid);
            }
            drop(exit_writer);
        })?;
        Ok(Self { pid_sender, exit_reader })
    }

    /// Passes `pid` to the thread, and returns a descriptor that becomes readable when the thread has finished waiting.
    pub(crate) fn watch(self, pid: Pid) -> OwnedFd {
        self.pid_sender.send(pid).expect("the thread is waiting for the pid");
        self.exit_reader.into()
    }
}
