//! Streams the committed log, the leader's notifications and the status to a client that downloads them.

use std::io;
use std::time::Duration;

use titan_platform::sync::lock;
use titan_raft::Stream;
use tokio::io::{AsyncReadExt, AsyncWrite, split};
use tokio::sync::Mutex;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::sleep;

use super::Daemon;
use super::server::{Caller, describe};
use crate::protocol::Followed;
use crate::wire;

const READ_BYTES: usize = 1 << 20;
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// Returns when the client disconnects.
pub(super) async fn stream(daemon: &Daemon, from: u64, stream: Stream) -> io::Result<()> {
    let _download = daemon.downloads.subscribe();
    let (mut reader, writer) = split(stream);
    let writer = Mutex::new(writer);
    tokio::select! {
        sent = send_events(daemon, from, &writer) => sent,
        sent = send_status(daemon, &writer) => sent,
        _ = reader.read_u8() => Ok(()),
    }
}

async fn send(to: &Mutex<impl AsyncWrite + Unpin>, item: &Followed) -> io::Result<()> {
    wire::send(&mut *to.lock().await, item).await
}

/// Sends each notification before the records that were committed after it: a client stops reading at the batch's end.
async fn send_events(daemon: &Daemon, mut position: u64, to: &Mutex<impl AsyncWrite + Unpin>) -> io::Result<()> {
    let raft = daemon.raft()?;
    let mut state = raft.state();
    let mut notifications = daemon.notifications.subscribe();
    let host_states: Vec<Vec<u8>> =
        lock(&daemon.leading).iter().flat_map(|it| it.host_states.values().cloned()).collect();
    for notification in host_states {
        send(to, &Followed::Notification(notification)).await?;
    }
    let forward = async |received| match received {
        Ok(notification) => send(to, &Followed::Notification(notification)).await,
        // Everything that matters is also in the log.
        Err(RecvError::Lagged(_)) => Ok(()),
        Err(RecvError::Closed) => Err(io::ErrorKind::BrokenPipe.into()),
    };
    loop {
        let records = raft.read(position, READ_BYTES)?;
        if records.is_empty() {
            send(to, &Followed::UpToDate).await?;
            loop {
                let received = tokio::select! {
                    committed = state.wait_for(|state| state.committed > position) => {
                        committed.map_err(io::Error::other)?;
                        break;
                    }
                    received = notifications.recv() => received,
                };
                forward(received).await?;
            }
        }
        for record in records {
            for _ in 0..notifications.len() {
                if notifications.is_empty() {
                    break;
                }
                forward(notifications.recv().await).await?;
            }
            send(to, &Followed::Record { body: record.body()?, header: record.header }).await?;
            position += 1;
        }
    }
}

async fn send_status(daemon: &Daemon, to: &Mutex<impl AsyncWrite + Unpin>) -> io::Result<()> {
    loop {
        send(to, &Followed::Status(Box::new(describe(daemon, Caller::Client).await?))).await?;
        sleep(STATUS_INTERVAL).await;
    }
}
