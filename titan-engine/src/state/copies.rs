//! Copies of a batch's record elsewhere: a batch that goes on without the machine that began it has several keepers.

use std::fmt::Debug;

use titan_manager::journal::Entry;
use titan_proto::id::AttemptId;

/// Others that keep what happens in a batch. Both functions return when enough of them have it. If that can't be any more, they end this
/// process, since another one goes on with the batch.
pub(crate) trait Copies: Send + Sync + Debug {
    /// Gives them entries, and the results that these speak of.
    fn note(&self, entries: &[Entry]);

    /// Gives them what has arrived of an attempt's result. Afterwards its sender forgets it.
    fn arrived(&self, attempt: AttemptId);
}
