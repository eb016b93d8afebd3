//! Removes a finished batch from its hosts without downloading its results.

use titan_config::Error;
use titan_engine::runtime::block_on;
use titan_store::detached::DetachRecord;
use titan_store::end_marker::EndMarker;
use titan_store::lock;

use crate::handle::BatchHandle;

impl BatchHandle {
    /// Returns the outcome of a detached batch, or the reason why its results cannot be discarded now.
    pub fn check_discardable(&self) -> Result<EndMarker, Error> {
        let batch = &self.stored;
        let cannot_discard = |reason: &str| Error::usage(format!("cannot discard batch {}: {reason}", batch.id));
        if let Some(holder) = lock::batch_holder(&batch.path) {
            return Err(cannot_discard(&format!("{holder} is downloading it")));
        }
        // A download or an earlier discard may have been interrupted before it removed the batch from its hosts.
        if let Some(end_marker) = EndMarker::read(&batch.path) {
            return Ok(end_marker);
        }
        let progress = self.status()?.progress;
        let has_responded = progress.group.as_ref().is_some_and(|group| group.has_quorum);
        progress.end_marker.ok_or_else(|| {
            if has_responded {
                cannot_discard("it has not finished").with_hint(format!("cancel it first: {}", batch.command("cancel")))
            } else {
                cannot_discard("its hosts have not confirmed that it has finished")
                    .with_hint(format!("check them with: {}", batch.command("status")))
            }
        })
    }

    /// Deletes the results of a detached batch that has finished with `end_marker`. This leaves a finished local batch,
    /// which lists the hosts that could not be reached.
    pub fn discard_results(&self, end_marker: &EndMarker) -> Result<(), Error> {
        // Holding the batch's lock keeps a download from starting.
        let opened =
            self.store().open_for_transfer(&self.stored, &|legacy| self.frontend.convert_legacy_hosts(legacy))?;
        let Some(detach_record) = DetachRecord::read(&self.stored.path) else { return Ok(()) };
        // Record the end first. Otherwise an interruption would leave a batch that seems to need a resume.
        opened.directory.record_exit(end_marker.exit(), end_marker.state)?;
        block_on(async {
            self.remove_from_hosts(&self.client(), &detach_record).await;
            Ok(())
        })
    }
}
