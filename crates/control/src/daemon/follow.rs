//! Streams the committed log, the leader's notifications and the replica's status to a downloading client.

use std::io;
use std::time::Duration;

use titan_platform::sync::lock;
use titan_raft::BoxedStream;
use tokio::io::{AsyncReadExt, AsyncWrite, split};
use tokio::sync::Mutex;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::sleep;

use super::Daemon;
use super::server::{Caller, replica_status};
use crate::protocol::FollowMessage;
use crate::wire;

const MAX_READ_BYTES: usize = 1 << 20;
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// Streams the log from `start_position` until the client disconnects.
pub(super) async fn stream(daemon: &Daemon, start_position: u64, stream: BoxedStream) -> io::Result<()> {
    let _download_guard = daemon.active_downloads.subscribe();
    let (mut reader, writer) = split(stream);
    let writer = Mutex::new(writer);
    tokio::select! {
        result = send_records_and_notifications(daemon, start_position, &writer) => result,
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
        for record in records {
            // Forward only the notifications that are queued now, so that new ones cannot delay the record forever.
            // The queue may run empty sooner, because a receiver that has lagged skips notifications.
            for _ in 0..notifications.len() {
                if notifications.is_empty() {
                    break;
                }
                forward(notifications.recv().await).await?;
            }
            send(writer, &FollowMessage::Record { body: record.body()?, header: record.header }).await?;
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
