//! Clients that say on stderr when a batch does not respond.

use titan_control::client::{Client, User};
use titan_store::Stored;
use tokio::sync::watch;

use crate::tell;

/// Returns a client, and the sender that interrupts its requests.
pub(crate) fn interruptible(batch: &Stored) -> (Client, watch::Sender<bool>) {
    let (interrupt, is_interrupted) = watch::channel(false);
    let user = User { notify: |notice| tell::to_stderr(&format!("titan: {notice}")), is_interrupted };
    (Client::new(batch).with_user(user), interrupt)
}

/// Returns a client for commands that only read, and so have nothing to withdraw.
pub(crate) fn for_queries(batch: &Stored) -> Client {
    interruptible(batch).0
}
