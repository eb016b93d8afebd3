//! Streams the committed log, the leader's notifications and the replica's status to a downloading client.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use titan_platform::sync::lock;
use titan_proto::id::AttemptId;
use titan_raft::{BoxedStream, Raft, StoredRecord};
use tokio::io::{AsyncReadExt, AsyncWrite, split};
use tokio::sync::Mutex;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::sleep;

use super::Daemon;
use super::server::{Caller, replica_status};
use crate::protocol::FollowMessage;
use crate::record::RecordHeader;
use crate::wire;

const MAX_READ_BYTES: usize = 1 << 20;
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// For each batch of records that is sent, the backlog is counted this many batches further.
const COUNTED_READS_PER_READ: usize = 256;

/// The bodies that a client still needs.
struct Backlog {
    /// The number of bytes of each result that the client already has.
    stored_result_bytes: BTreeMap<AttemptId, u64>,
    /// The position of the first record that is not counted in `bytes`.
    end_position: u64,
    bytes: u64,
}

impl Backlog {
    fn is_body_needed(&self, record: &StoredRecord) -> bool {
        let is_stored = |attempt, offset: u64| {
            self.stored_result_bytes.get(&attempt).is_some_and(|bytes| offset + record.body_len() as u64 <= *bytes)
        };
        record.body_len() > 0
            && !matches!(RecordHeader::decode(&record.header), Ok(RecordHeader::ResultChunk { attempt, offset }) if is_stored(attempt, offset))
    }

    fn count(&mut self, records: &[StoredRecord]) {
        self.end_position += records.len() as u64;
        let needed_records = records.iter().filter(|record| self.is_body_needed(record));
        self.bytes += needed_records.map(|record| record.body_len() as u64).sum::<u64>();
    }

    /// Counts `records`, which start at `position` and are about to be sent. If they carry results, counts on.
    fn update(&mut self, raft: &Raft, position: u64, records: &[StoredRecord]) -> io::Result<()> {
        self.count(records.get((self.end_position - position) as usize..).unwrap_or_default());
        if self.bytes >= MAX_READ_BYTES as u64 / 2 {
            for _ in 0..COUNTED_READS_PER_READ {
                match raft.read(self.end_position, MAX_READ_BYTES)? {
                    records if records.is_empty() => break,
                    records => self.count(&records),
                }
            }
        }
        Ok(())
    }
}

/// Streams the log from `start_position` until the client disconnects. `stored_result_bytes` is `None` for a client
/// that does not know [`FollowMessage::Backlog`].
pub(super) async fn stream(
    daemon: &Daemon,
    start_position: u64,
    stored_result_bytes: Option<BTreeMap<AttemptId, u64>>,
    stream: BoxedStream,
) -> io::Result<()> {
    let backlog = stored_result_bytes.map(|stored_result_bytes| Backlog {
        stored_result_bytes,
        end_position: start_position,
        bytes: 0,
    });
    let _download_guard = daemon.active_downloads.subscribe();
    let (mut reader, writer) = split(stream);
    let writer = Mutex::new(writer);
    tokio::select! {
        result = send_records_and_notifications(daemon, start_position, backlog, &writer) => result,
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
    mut backlog: Option<Backlog>,
    writer: &Mutex<impl AsyncWrite + Unpin>,
) -> io::Result<()> {
    let raft = daemon.raft()?;
    let mut raft_status = raft.status();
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
        let records = raft.read(position, MAX_READ_BYTES)?;
        if records.is_empty() {
            send(writer, &FollowMessage::UpToDate).await?;
            loop {
                let received = tokio::select! {
                    wait_result = raft_status.wait_for(|status| status.committed_count > position) => {
                        wait_result.map_err(io::Error::other)?;
                        break;
                    }
                    received = notifications.recv() => received,
                };
                forward(received).await?;
            }
        }
        if let Some(backlog) = &mut backlog {
            backlog.update(&raft, position, &records)?;
            if backlog.bytes > 0 {
                send(writer, &FollowMessage::Backlog(backlog.bytes)).await?;
            }
        }
        for record in records {
            // Forward only the notifications that are queued now, so that new ones cannot delay the record forever.
            // The queue may run empty sooner, because a receiver that has lagged skips notifications.
            for _ in 0..notifications.len() {
                if notifications.is_empty() {
                    break;
                }
                forward(notifications.recv().await).await?;
            }
            let is_body_needed = backlog.as_ref().is_none_or(|backlog| backlog.is_body_needed(&record));
            let body = if is_body_needed { record.body()? } else { Bytes::new() };
            if let Some(backlog) = &mut backlog {
                backlog.bytes -= body.len() as u64;
            }
            send(writer, &FollowMessage::Record { body, header: record.header }).await?;
            position += 1;
        }
    }
}

async fn send_status_periodically(daemon: &Daemon, writer: &Mutex<impl AsyncWrite + Unpin>) -> io::Result<()> {
    loop {
        send(writer, &FollowMessage::Status(Box::new(replica_status(daemon, Caller::Client).await?))).await?;
        sleep(STATUS_INTERVAL).await;
    }
}
