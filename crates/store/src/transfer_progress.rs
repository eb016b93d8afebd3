//! Measures and describes the progress of a file transfer. Sizes and rates are those of the files, before compression.

use std::collections::VecDeque;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use titan_config::units::{human_duration, human_size};

use crate::lock;

/// The file in a batch directory that holds the progress of a handover's upload.
const HANDOVER_UPLOAD_FILE: &str = "upload.json";
/// The rate is the average over this much time.
const RATE_WINDOW: Duration = Duration::from_secs(5);
/// No rate is given before this much time has passed.
const MIN_RATE_TIME: Duration = Duration::from_millis(900);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferProgress {
    /// Number of bytes transferred so far.
    pub bytes: u64,
    pub total_bytes: u64,
    /// The recent rate, or 0 if it is unknown.
    #[serde(rename = "bytes_per_second")]
    pub bytes_per_s: u64,
    pub seconds_left: Option<u64>,
}

impl TransferProgress {
    /// Returns the time that `bytes` take at the recent rate.
    pub fn time_for(&self, bytes: u64) -> Option<Duration> {
        (self.bytes_per_s > 0).then(|| Duration::from_secs(bytes.div_ceil(self.bytes_per_s)))
    }
}

impl fmt::Display for TransferProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", human_size(self.bytes), human_size(self.total_bytes))?;
        if self.bytes_per_s > 0 {
            write!(f, ", {}/s", human_size(self.bytes_per_s))?;
        }
        match self.seconds_left {
            Some(seconds) => write!(f, ", about {} left", human_duration(Duration::from_secs(seconds))),
            None => Ok(()),
        }
    }
}

/// Describes the transfers in progress, one phrase for each direction.
pub fn describe_transfers(upload: Option<TransferProgress>, download: Option<TransferProgress>) -> Vec<String> {
    let upload = upload.map(|progress| format!("uploading {progress}"));
    upload.into_iter().chain(download.map(|progress| format!("downloading {progress}"))).collect()
}

/// Publishes the progress of a handover's upload, for as long as it exists.
#[derive(Debug)]
pub struct HandoverUploadFile(PathBuf);

impl HandoverUploadFile {
    pub fn new(batch_dir: &Path) -> Self {
        Self(batch_dir.join(HANDOVER_UPLOAD_FILE))
    }

    pub fn write(&self, progress: TransferProgress) {
        // If this fails, other processes read the previous progress.
        let _ = serde_json::to_vec(&progress).map(|json| titan_fs::replace_file(&self.0, &json));
    }

    /// Returns the progress of the upload, if one is running.
    pub fn read(batch_dir: &Path) -> Option<TransferProgress> {
        // A killed process leaves the file behind, but releases the lock.
        let progress = crate::read_json(&batch_dir.join(HANDOVER_UPLOAD_FILE))?;
        lock::handover_holder(batch_dir).is_some().then_some(progress)
    }
}

impl Drop for HandoverUploadFile {
    fn drop(&mut self) {
        titan_fs::remove_replaced_file(&self.0);
    }
}

/// Counts the bytes of a transfer, and measures their recent rate.
#[derive(Debug, Clone)]
pub struct TransferMeter {
    started_at: Instant,
    bytes: u64,
    /// The values of `bytes` during the rate window, preceded by the last one before it.
    samples: VecDeque<(Instant, u64)>,
}

impl TransferMeter {
    pub fn new(now: Instant) -> Self {
        Self { started_at: now, bytes: 0, samples: VecDeque::new() }
    }

    pub fn add(&mut self, now: Instant, bytes: u64) {
        self.bytes = self.bytes.saturating_add(bytes);
        self.samples.push_back((now, self.bytes));
        while self.samples.get(1).is_some_and(|(at, _)| now - *at >= RATE_WINDOW) {
            self.samples.pop_front();
        }
    }

    pub fn elapsed(&self, now: Instant) -> Duration {
        now - self.started_at
    }

    pub fn progress(&self, now: Instant, remaining_bytes: u64) -> TransferProgress {
        let (first_at, first_bytes) = self.samples.front().copied().unwrap_or((now, 0));
        // Without a sample in the window, the transfer has stalled and has no rate.
        let last_at = self.samples.back().map(|(at, _)| *at).filter(|at| now - *at < RATE_WINDOW);
        let time = last_at.map_or(Duration::ZERO, |last_at| last_at - first_at);
        let bytes_per_s =
            if time < MIN_RATE_TIME { 0.0 } else { (self.bytes - first_bytes) as f64 / time.as_secs_f64() };
        let progress = TransferProgress {
            bytes: self.bytes,
            total_bytes: self.bytes.saturating_add(remaining_bytes),
            bytes_per_s: bytes_per_s as u64,
            seconds_left: None,
        };
        TransferProgress { seconds_left: progress.time_for(remaining_bytes).map(|time| time.as_secs()), ..progress }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_transfer_has_neither_rate_nor_time_left() {
        let start = Instant::now();
        let last_sample_at = start + Duration::from_secs(1);
        let mut meter = TransferMeter::new(start);
        meter.add(start, 0);
        meter.add(last_sample_at, 10);
        let estimate = |now| (meter.progress(now, 30).bytes_per_s, meter.progress(now, 30).seconds_left);
        assert_eq!(estimate(last_sample_at + RATE_WINDOW / 2), (10, Some(3)));
        assert_eq!(estimate(last_sample_at + RATE_WINDOW), (0, None));
    }
}
