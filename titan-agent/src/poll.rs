//! Waits on several file descriptors at once.

use std::os::fd::BorrowedFd;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// Upper bound on the timeout, because `poll` on macOS rejects timeouts above 2³¹ ms.
const MAX_POLL_SECONDS: i64 = 86_400;

/// Waits up to `timeout` for any descriptor to become readable or be closed, and returns a readiness flag for each.
///
/// `None` entries are never ready.
pub(crate) fn wait_readable<const N: usize>(descriptors: [Option<BorrowedFd<'_>>; N], timeout: Duration) -> [bool; N] {
    wait_ready(descriptors.map(readable), timeout)
}

/// Returns an entry for [`wait_ready`] that waits until a descriptor is readable.
pub(crate) fn readable(descriptor: Option<BorrowedFd<'_>>) -> Option<(BorrowedFd<'_>, PollFlags)> {
    Some((descriptor?, PollFlags::IN))
}

/// Like [`wait_readable`], with the events to wait for on each descriptor.
pub(crate) fn wait_ready<const N: usize>(
    descriptors: [Option<(BorrowedFd<'_>, PollFlags)>; N],
    timeout: Duration,
) -> [bool; N] {
    let present_fds = descriptors.iter().flatten();
    let mut poll_fds: Vec<PollFd<'_>> = present_fds.map(|(fd, flags)| PollFd::from_borrowed_fd(*fd, *flags)).collect();
    let timespec = Timespec::try_from(timeout)
        .ok()
        .map(|timespec| Timespec { tv_sec: timespec.tv_sec.min(MAX_POLL_SECONDS), ..timespec });
    let poll_succeeded = poll(&mut poll_fds, timespec.as_ref()).is_ok();
    let mut readiness = poll_fds.iter().map(|poll_fd| poll_succeeded && !poll_fd.revents().is_empty());
    descriptors.map(|descriptor| descriptor.is_some() && readiness.next() == Some(true))
}
