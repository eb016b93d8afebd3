//! Measures the download of a replicated log, for the progress display and the summary.

use std::sync::{Arc, Mutex};

use titan_engine::driver::notification::Notification;
use titan_manager::journal::HostTraffic;
use titan_platform::sync::lock;
use titan_proto::message::TransferSample;

use crate::protocol::FollowMessage;

/// Progress is reported after this many bytes of records, and with each status message.
const REPORT_INTERVAL_BYTES: u64 = 64 << 10;
/// A download is first shown when this much of it remains.
const MIN_BACKLOG_BYTES: u64 = 512 << 10;

pub(super) struct DownloadMeter {
    /// The unreported bytes on the link, if the connection counts them.
    link_traffic: Arc<Mutex<HostTraffic>>,
    results: TransferSample,
    unreported_record_bytes: u64,
}

impl DownloadMeter {
    pub(super) fn new(link_traffic: Arc<Mutex<HostTraffic>>) -> Self {
        Self { link_traffic, results: TransferSample::default(), unreported_record_bytes: 0 }
    }

    /// Counts a message, and returns a notification if one is due.
    pub(super) fn on_message(&mut self, message: &FollowMessage) -> Option<Notification> {
        let results = &mut self.results;
        match message {
            FollowMessage::Backlog(bytes) if *bytes >= MIN_BACKLOG_BYTES || results.remaining_bytes > 0 => {
                results.remaining_bytes = *bytes;
            }
            FollowMessage::Record { header, body } => {
                self.unreported_record_bytes += (header.len() + body.len()) as u64;
                let counted_bytes = results.remaining_bytes.min(body.len() as u64);
                results.transferred_bytes += counted_bytes;
                results.remaining_bytes -= counted_bytes;
            }
            _ => {}
        }
        let has_just_finished = results.transferred_bytes > 0 && results.remaining_bytes == 0;
        let is_due = has_just_finished
            || self.unreported_record_bytes >= REPORT_INTERVAL_BYTES
            || matches!(message, FollowMessage::Status(_));
        if !is_due {
            return None;
        }
        Some(self.take_notification())
    }

    fn take_notification(&mut self) -> Notification {
        self.unreported_record_bytes = 0;
        let traffic = std::mem::take(&mut *lock(&self.link_traffic));
        let results = self.results;
        self.results.transferred_bytes = 0;
        Notification::DownloadProgress { results, traffic }
    }
}
