//! Read-only snapshots of a detached batch's state, downloaded from its hosts.

use titan_control::client::Snapshot;
use titan_store::Stored;
use titan_store::detached::Detached;

use crate::client;
use crate::exit::Failure;

/// Downloads a snapshot of the batch's state. Returns `None` if the state is local.
pub(crate) fn snapshot_of(batch: &Stored) -> Result<Option<Snapshot>, Failure> {
    match Detached::of(&batch.path) {
        Some(_) => Ok(titan_engine::runtime::block_on(client::for_queries(batch).snapshot())?),
        None => Ok(None),
    }
}

/// Returns the batch with the snapshot's directory, if there is one, in place of its own.
pub(crate) fn seen_in(batch: Stored, snapshot: Option<&Snapshot>) -> Stored {
    Stored { path: snapshot.map_or_else(|| batch.path.clone(), |snapshot| snapshot.path.clone()), ..batch }
}
