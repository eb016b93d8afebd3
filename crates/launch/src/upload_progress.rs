//! Adds up the progress of all uploads of executables, so that a user on a slow link sees why no host has started.

use std::sync::Mutex;

use titan_platform::sync::lock;
use titan_proto::message::TransferSample;

/// The combined progress of the uploads, in the sizes of their files.
#[derive(Debug, Default)]
pub struct UploadProgress(Mutex<UploadTotals>);

#[derive(Debug, Default)]
struct UploadTotals {
    sample: TransferSample,
    /// Whether an upload has been slow since there was last nothing to upload.
    is_slow: bool,
    has_changed: bool,
}

/// One upload's part of the progress. Dropping it removes the bytes that were not uploaded.
pub(crate) struct TrackedUpload<'p> {
    progress: &'p UploadProgress,
    remaining_bytes: u64,
}

impl UploadProgress {
    pub(crate) fn track(&self, size_bytes: u64) -> TrackedUpload<'_> {
        lock(&self.0).sample.remaining_bytes += size_bytes;
        TrackedUpload { progress: self, remaining_bytes: size_bytes }
    }

    pub(crate) fn mark_slow(&self) {
        lock(&self.0).is_slow = true;
    }

    /// Returns the progress since the previous sample. Returns `None` if there is none, or if all uploads are fast.
    pub fn take_sample(&self) -> Option<TransferSample> {
        let mut totals = lock(&self.0);
        let sample = (totals.is_slow && totals.has_changed).then_some(totals.sample);
        if totals.sample.remaining_bytes == 0 {
            *totals = UploadTotals::default();
        } else if sample.is_some() {
            totals.sample.transferred_bytes = 0;
            totals.has_changed = false;
        }
        sample
    }
}

impl TrackedUpload<'_> {
    /// Records that the host has acknowledged all but `remaining_bytes` of the file.
    pub(crate) fn advance_to(&mut self, remaining_bytes: u64) {
        let acked_bytes = self.remaining_bytes - remaining_bytes;
        self.remaining_bytes = remaining_bytes;
        let mut totals = lock(&self.progress.0);
        totals.sample.transferred_bytes += acked_bytes;
        totals.sample.remaining_bytes -= acked_bytes;
        totals.has_changed = true;
    }
}

impl Drop for TrackedUpload<'_> {
    fn drop(&mut self) {
        let mut totals = lock(&self.progress.0);
        totals.sample.remaining_bytes -= self.remaining_bytes;
        totals.has_changed = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take(progress: &UploadProgress) -> Option<(u64, u64)> {
        progress.take_sample().map(|sample| (sample.transferred_bytes, sample.remaining_bytes))
    }

    #[test]
    fn uploads_are_reported_from_the_first_slow_one_until_all_have_ended() {
        let progress = UploadProgress::default();
        let (mut completed, mut failed) = (progress.track(100), progress.track(50));
        completed.advance_to(90);
        assert_eq!(take(&progress), None);

        failed.advance_to(45);
        progress.mark_slow();
        assert_eq!([take(&progress), take(&progress)], [Some((15, 135)), None]);
        completed.advance_to(0);
        drop(completed);
        assert_eq!(take(&progress), Some((90, 45)));
        drop(failed);
        assert_eq!([take(&progress), take(&progress)], [Some((0, 0)), None]);

        progress.track(10).advance_to(5);
        assert_eq!(take(&progress), None);
    }
}
