//! Waits for several descriptors at once.

use std::os::fd::BorrowedFd;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// On macOS, `poll` refuses a timeout of more than 2³¹ ms.
const MAX_POLL_SECONDS: i64 = 86_400;

/// Returns which of these can be read or have been closed, after a wait of at most `span`.
pub(crate) fn wait<const COUNT: usize>(descriptors: [Option<BorrowedFd<'_>>; COUNT], span: Duration) -> [bool; COUNT] {
    let given = descriptors.iter().flatten();
    let mut polled: Vec<PollFd<'_>> = given.map(|given| PollFd::from_borrowed_fd(*given, PollFlags::IN)).collect();
    let timeout = Timespec::try_from(span).ok().map(|it| Timespec { tv_sec: it.tv_sec.min(MAX_POLL_SECONDS), ..it });
    let has_polled = poll(&mut polled, timeout.as_ref()).is_ok();
    let mut ready = polled.iter().map(|polled| has_polled && !polled.revents().is_empty());
    descriptors.map(|descriptor| descriptor.is_some() && ready.next() == Some(true))
}
