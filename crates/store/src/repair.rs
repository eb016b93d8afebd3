//! Makes a batch with a damaged journal resumable from the journal's intact part.

use std::io;

use titan_config::Error;
use titan_manager::journal::{JournalEntry, RecoveredState};
use titan_manager::{HostId, ManagerRecord, SavedState};
use titan_spec::batch::Batch;

use crate::end_marker::EndMarker;
use crate::journal::{BatchJournal, damage};
use crate::lock::lock_batch;
use crate::{BatchStore, StoredBatch};

impl BatchStore {
    /// Cuts off a batch's journal where its damage starts. Returns false if it is intact, or if the batch is running or
    /// has finished.
    pub fn repair_journal(&self, stored: &StoredBatch, batch: &Batch) -> Result<bool, Error> {
        let repair = || -> io::Result<bool> {
            crate::dir::check_owned_dir(&stored.path)?;
            let Ok(_lock) = lock_batch(&stored.path)? else { return Ok(false) };
            if EndMarker::read(&stored.path).is_some() || !damage::truncate_at_damage(&stored.path)? {
                return Ok(false);
            }
            let mut recovered = RecoveredState::default();
            let journal =
                BatchJournal::open(&self.system, &stored.path, |entry, is_synced| recovered.apply(entry, is_synced));
            let journal = journal.map_err(io::Error::other)?;
            // The lost entries may have granted any lease up to the limit.
            let host_count = recovered.host_names.len().max(batch.cluster.hosts.len()) as u32;
            let grants = batch.max_lease().into_iter().flat_map(|lease| {
                (0..host_count).map(move |id| ManagerRecord::Saved(SavedState::Lease { host: HostId(id), lease }))
            });
            let at_ms = titan_system::now_ms();
            let entries = grants.map(|record| JournalEntry::Manager { record, at_ms });
            journal.append_and_flush(entries.chain([JournalEntry::EntriesLost]), None);
            journal.sync().map(|()| true)
        };
        repair().map_err(|error| Error::local(format!("cannot recover batch {}: {error}", stored.id)))
    }
}
