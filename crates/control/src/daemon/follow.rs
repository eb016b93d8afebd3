//! Streams the committed log, the leader's notifications and the replica's status to a downloading client.
//!
//! The client acknowledges nothing, so the stream never waits for a round trip.

use std::io;
use std::time::Duration;

use titan_platform::sync::lock;
use titan_raft::{BoxedStream, LogRecord, StoredRecord};
use tokio::io::{AsyncReadExt, AsyncWrite, split};
use tokio::sync::Mutex;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::sleep;

use super::Daemon;
use super::committed_log::CommittedLog;
use super::log_filter::LogFilter;
use super::logged_results::LoggedResults;
use super::server::{Caller, replica_status};
use crate::protocol::{FollowMessage, FollowStart};
use crate::selection::LogSelection;
use crate::wire;

const MAX_READ_BYTES: usize = 1 << 20;
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// For each batch of records that is sent, the backlog is counted this many batches further.
const COUNTED_READS_PER_READ: usize = 256;

/// The bodies that a client still needs.
struct Backlog {
    /// The position of the first record that is not counted in `bytes`.
    end_position: u64,
    bytes: u64,
}

impl Backlog {
    fn count(&mut self, filter: &mut LogFilter, records: &[StoredRecord]) -> io::Result<()> {
        self.end_position += records.len() as u64;
        for record in records {
            filter.observe(record)?;
            self.bytes += filter.backlog_bytes(record)?;
        }
        Ok(())
    }

    /// Counts `records`, which start at `position` and are about to be sent. If they carry results, counts on.
    fn update(
        &mut self,
        log: &dyn CommittedLog,
        filter: &mut LogFilter,
        position: u64,
        records: &[StoredRecord],
    ) -> io::Result<()> {
        if position == self.end_position {
            // A chunk that was counted before its job was known may have been left out.
            self.bytes = 0;
        }
        self.count(filter, records.get((self.end_position - position) as usize..).unwrap_or_default())?;
        if self.bytes >= MAX_READ_BYTES as u64 / 2 {
            for _ in 0..COUNTED_READS_PER_READ {
                match log.read(self.end_position, MAX_READ_BYTES)? {
                    records if records.is_empty() => break,
                    records => self.count(filter, &records)?,
                }
            }
        }
        Ok(())
    }
}

/// Streams the selected parts of the log from `start` until the client disconnects.
pub(super) async fn stream(
    daemon: &Daemon,
    start: FollowStart,
    selection: LogSelection,
    stream: BoxedStream,
) -> io::Result<()> {
    let results = LoggedResults::new(daemon.committed_log()?, &daemon.result_index);
    let filter = LogFilter::new(selection, start.stored_result_bytes, results);
    let _download_guard = daemon.active_downloads.subscribe();
    let (mut reader, writer) = split(stream);
    let writer = Mutex::new(writer);
    tokio::select! {
        result = send_records_and_notifications(daemon, start.position, filter, &writer) => result,
        result = send_status_periodically(daemon, &writer) => result,
        // The client sends nothing, so a completed read means that it has disconnected.
        _ = reader.read_u8() => Ok(()),
    }
}

async fn send(writer: &Mutex<impl AsyncWrite + Unpin>, message: &FollowMessage) -> io::Result<()> {
    wire::send(&mut *writer.lock().await, message).await
}

/// Sends log records and notifications. Each notification is sent before any record that was committed after it,
/// because the client stops reading at the record that finishes the batch.
async fn send_records_and_notifications(
    daemon: &Daemon,
    mut position: u64,
    mut filter: LogFilter,
    writer: &Mutex<impl AsyncWrite + Unpin>,
) -> io::Result<()> {
    let log = daemon.committed_log()?;
    if filter.needs_history() {
        let (base_dir, log) = (daemon.directory.base_dir(), log.clone());
        filter = daemon.run_blocking(move || filter.read_history(&base_dir, &*log).map(|()| filter)).await?;
    }
    let mut backlog = Backlog { end_position: position, bytes: 0 };
    let mut log_status = log.status();
    let mut notifications = daemon.notification_sender.subscribe();
    // Start with the latest notification about each host, which the client has missed.
    let host_notifications: Vec<Vec<u8>> =
        lock(&daemon.leader_context).iter().flat_map(|context| context.host_notifications.values().cloned()).collect();
    for notification in host_notifications {
        send(writer, &FollowMessage::Notification(notification)).await?;
    }
    let forward = async |received| match received {
        Ok(notification) => send(writer, &FollowMessage::Notification(notification)).await,
        // Losing notifications is acceptable, because all essential information is also in the log.
        Err(RecvError::Lagged(_)) => Ok(()),
        Err(RecvError::Closed) => Err(io::ErrorKind::BrokenPipe.into()),
    };
    loop {
        let records = log.read(position, MAX_READ_BYTES)?;
        if records.is_empty() {
            send(writer, &FollowMessage::UpToDate).await?;
            loop {
                let received = tokio::select! {
                    wait_result = log_status.wait_for(|status| status.committed_count > position) => {
                        wait_result.map_err(io::Error::other)?;
                        break;
                    }
                    received = notifications.recv() => received,
                };
                forward(received).await?;
            }
        }
        filter.catch_up()?;
        backlog.update(&*log, &mut filter, position, &records)?;
        if backlog.bytes > 0 {
            send(writer, &FollowMessage::Backlog(backlog.bytes)).await?;
        }
        position += records.len() as u64;
        let mut skipped_count = 0;
        for record in records {
            let Some(LogRecord { header, body }) = filter.apply(&record)? else {
                skipped_count += 1;
                continue;
            };
            send_skipped(writer, std::mem::take(&mut skipped_count)).await?;
            // Forward only the notifications that are queued now, so that new ones cannot delay the record forever.
            // The queue may run empty sooner, because a receiver that has lagged skips notifications.
            for _ in 0..notifications.len() {
                if notifications.is_empty() {
                    break;
                }
                forward(notifications.recv().await).await?;
            }
            backlog.bytes = backlog.bytes.saturating_sub(filter.backlog_bytes(&record)?);
            send(writer, &FollowMessage::Record { header, body }).await?;
        }
        send_skipped(writer, skipped_count).await?;
    }
}

async fn send_skipped(writer: &Mutex<impl AsyncWrite + Unpin>, count: u64) -> io::Result<()> {
    if count > 0 {
        send(writer, &FollowMessage::Skipped(count)).await?;
    }
    Ok(())
}

async fn send_status_periodically(daemon: &Daemon, writer: &Mutex<impl AsyncWrite + Unpin>) -> io::Result<()> {
    loop {
        send(writer, &FollowMessage::Status(Box::new(replica_status(daemon, Caller::Client).await?))).await?;
        sleep(STATUS_INTERVAL).await;
    }
}
