//! Read-only snapshots of a detached batch's state, downloaded from its hosts.

use titan_engine::deputy::glance::Glance;
use titan_engine::deputy::home::Away;
use titan_engine::state::{Stored, lock};

use crate::exit::Failure;

/// Downloads a snapshot of the batch's state. Returns `None` if the state is local.
pub(crate) fn glance_at(batch: &Stored) -> Result<Option<Glance>, Failure> {
    titan_engine::runtime::block_on(glance_async(batch))
}

/// Does what [`glance_at`] does, on the current runtime.
pub(crate) async fn glance_async(batch: &Stored) -> Result<Option<Glance>, Failure> {
    let away = || Away::of(&batch.path).filter(|_| lock::holder(&batch.path).is_none());
    let Some(asked) = away() else { return Ok(None) };
    match Glance::take(asked, &batch.path).await {
        // Another process started to download the batch in the meantime.
        Err(_) if away().is_none() => Ok(None),
        taken => Ok(Some(taken?)),
    }
}

/// Returns the batch with the snapshot's directory, if there is one, in place of its own.
pub(crate) fn seen_in(batch: Stored, glance: Option<&Glance>) -> Stored {
    Stored { path: glance.map_or_else(|| batch.path.clone(), |glance| glance.path.clone()), ..batch }
}
