//! Turns the exit of a child into a descriptor that can be polled together with its output.

use std::io::{self, PipeReader};
use std::os::fd::OwnedFd;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use rustix::io::retry_on_intr;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

/// Stack size of a thread that only waits.
const STACK_BYTES: usize = 64 << 10;
/// Interval at which a stopped child is checked.
const STOPPED_INTERVAL: Duration = Duration::from_millis(50);

/// Returns a descriptor that becomes readable when a child has exited. The child is not reaped.
pub fn of_child(pid: Pid) -> io::Result<OwnedFd> {
    crate::os::spawn::pidfd(pid).map_or_else(|| Ok(Waiter::new(wait_without_reaping)?.watch(pid)), Ok)
}

pub(crate) fn wait_without_reaping(pid: Pid) {
    let wait = || waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
    // On macOS, waitid also returns for a child that is only stopped.
    while retry_on_intr(wait).is_ok_and(|status| status.is_some_and(|status| status.stopped())) {
        thread::sleep(STOPPED_INTERVAL);
    }
}

/// A thread that waits for one child. It is created first, so that no child runs unwatched for lack of a thread.
pub(crate) struct Waiter {
    child: mpsc::Sender<Pid>,
    exited: PipeReader,
}

impl Waiter {
    /// Starts the thread. It exits if this value is dropped without a child.
    pub(crate) fn new(wait: impl FnOnce(Pid) + Send + 'static) -> io::Result<Self> {
        let (exited, open) = io::pipe()?;
        let (child, receiver) = mpsc::channel();
        thread::Builder::new().name("exit".to_owned()).stack_size(STACK_BYTES).spawn(move || {
            if let Ok(pid) = receiver.recv() {
                wait(pid);
            }
            drop(open);
        })?;
        Ok(Self { child, exited })
    }

    /// Returns a descriptor that becomes readable when `wait` has returned.
    pub(crate) fn watch(self, pid: Pid) -> OwnedFd {
        self.child.send(pid).expect("the thread is waiting for the pid");
        self.exited.into()
    }
}
