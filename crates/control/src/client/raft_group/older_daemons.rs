//! Recognizes the daemons of Titan 0.5.0 and earlier, which can only send the whole log.
//!
//! Such a daemon closes the connection when it receives a call that it does not know. The daemons of one batch may be
//! of several releases, because a daemon restarts as the release of the client that finds it down.

use std::collections::BTreeMap;
use std::io;
use std::sync::Mutex;

use titan_platform::sync::lock;

/// One unanswered call proves nothing, because the link may have broken at that moment.
const MIN_UNANSWERED_CALLS: u32 = 2;

/// The number of consecutive calls that each host's daemon has closed the connection on.
#[derive(Default)]
pub(super) struct OlderDaemons(Mutex<BTreeMap<String, u32>>);

impl OlderDaemons {
    pub(super) fn contains(&self, host: &str) -> bool {
        lock(&self.0).get(host).is_some_and(|count| *count >= MIN_UNANSWERED_CALLS)
    }

    /// Records the first reply to a call that older daemons lack. Returns `None` if the daemon may be one of them.
    pub(super) fn record_reply<T>(&self, host: &str, reply: io::Result<T>) -> Option<io::Result<T>> {
        let mut counts = lock(&self.0);
        if reply.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::UnexpectedEof) {
            *counts.entry(host.to_owned()).or_default() += 1;
            return None;
        }
        counts.remove(host);
        Some(reply)
    }
}
