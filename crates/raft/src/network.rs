//! Connections to peers, and the timers of the storage task.
//!
//! A connection carries messages in one direction. The sender writes a greeting, then length-prefixed messages, and a
//! zero length when it is idle. The receiver writes one byte per interval. Either end gives up when the other is silent,
//! because TCP can take minutes to notice a dead peer or a repaired network.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use titan_wal::GroupCommit;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, BufWriter};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::queue::Outbox;
use crate::shared::{Incoming, Link, Peer, Shared};
use crate::wire::{Lane, MAX_MESSAGE_BYTES, Message};
use crate::{ReplicaId, Stream};

const TICK: Duration = Duration::from_millis(100);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const SILENCE_TIMEOUT: Duration = Duration::from_secs(4);
/// Long enough for a TLS handshake between busy hosts.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const MIN_RETRY_INTERVAL: Duration = Duration::from_millis(50);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Stops the storage task and the incoming connections when it is dropped.
struct StopGuard(Arc<Shared>);

impl Drop for StopGuard {
    fn drop(&mut self) {
        self.0.inbox.update(|inbox| inbox.is_closed = true);
        for peer in &self.0.peers {
            for lane in Lane::ALL {
                peer.link(lane).incoming.update(|incoming| incoming.is_closed = true);
            }
        }
    }
}

/// Returns the network task.
pub(crate) fn run(shared: Arc<Shared>) -> impl Future<Output = ()> {
    // Created outside the future, so that it also works if the future is never polled.
    let guard = StopGuard(shared);
    async move {
        let shared = &guard.0;
        let mut tasks = JoinSet::new();
        for position in 0..shared.peers.len() {
            for lane in Lane::ALL {
                let shared = shared.clone();
                tasks.spawn(async move { keep_connected(&shared, &shared.peers[position], lane).await });
            }
        }
        tasks.spawn(group_proposals(shared.clone()));
        loop {
            sleep(TICK).await;
            shared.inbox.update(|inbox| inbox.has_tick = true);
            if let Some(Err(error)) = tasks.try_join_next()
                && let Ok(panic) = error.try_into_panic()
            {
                std::panic::resume_unwind(panic);
            }
        }
    }
}

/// Wakes the storage task for proposals. Each round costs every replica a sync, so a busy leader lets them accumulate.
async fn group_proposals(shared: Arc<Shared>) {
    let mut group_commit = GroupCommit::new(shared.environment.uptime());
    loop {
        shared.proposed.notified().await;
        if let Some(delay) = group_commit.delay(shared.environment.uptime()) {
            sleep(delay).await;
        }
        shared.inbox.update(|inbox| inbox.has_request = true);
    }
}

async fn keep_connected(shared: &Shared, peer: &Peer, lane: Lane) {
    let link = peer.link(lane);
    let mut retry_interval = MIN_RETRY_INTERVAL;
    loop {
        let started = Instant::now();
        match within(CONNECT_TIMEOUT, connect(shared, peer.id, lane)).await {
            Ok(stream) => {
                set_connected(shared, peer, lane, Ok(()));
                let Err(error) = send(link, stream).await;
                set_connected(shared, peer, lane, Err(error));
                retry_interval = MIN_RETRY_INTERVAL;
            }
            Err(error) => tracing::debug!(replica = shared.config.id, peer = peer.id, %error, "cannot connect"),
        }
        // The minimum always applies: two replicas whose connections fail at once would otherwise spin.
        sleep(MIN_RETRY_INTERVAL).await;
        let _ = timeout_at(started + retry_interval, link.peer_is_up.notified()).await;
        retry_interval = MAX_RETRY_INTERVAL.min(2 * retry_interval);
    }
}

/// Opens a connection and waits for the first keepalive, which shows that the peer serves it.
async fn connect(shared: &Shared, to: ReplicaId, lane: Lane) -> io::Result<Stream> {
    let mut stream = shared.environment.connect(to).await?;
    stream.write_all(&lane.greeting()).await?;
    stream.flush().await?;
    stream.read_u8().await?;
    Ok(stream)
}

fn set_connected(shared: &Shared, peer: &Peer, lane: Lane, status: io::Result<()>) {
    peer.link(lane).outbox.lock().reset(status.is_ok());
    shared.inbox.update(|inbox| inbox.has_link_change = true);
    let mut has_changed = false;
    shared.publish(|state| {
        let unreachable = shared.peers.iter().filter(|peer| !peer.is_reachable()).map(|peer| peer.id).collect();
        has_changed = state.unreachable != unreachable;
        state.unreachable = unreachable;
    });
    let replica = shared.config.id;
    let peer = peer.id;
    match status {
        Ok(()) if has_changed => tracing::info!(replica, peer, "connected to a peer"),
        Err(error) if has_changed => tracing::info!(replica, peer, %error, "lost a peer"),
        _ => {}
    }
}

/// Sends queued messages until the connection fails. The receiver's keepalives are the timeout for the writes.
async fn send(link: &Link, stream: Stream) -> io::Result<Infallible> {
    let (mut reader, writer) = tokio::io::split(stream);
    let read_keepalives = async {
        loop {
            read_exact(&mut reader, &mut [0]).await?;
        }
    };
    tokio::select! {
        biased;
        result = read_keepalives => result,
        result = write_messages(link, BufWriter::new(writer)) => result,
    }
}

async fn write_messages(link: &Link, mut writer: impl AsyncWrite + Unpin) -> io::Result<Infallible> {
    loop {
        match timeout(KEEPALIVE_INTERVAL, link.outbox.wait_for(Outbox::pop)).await {
            Ok(message) => writer.write_all(&message.encode()).await?,
            Err(_) => writer.write_u32_le(0).await?,
        }
        if link.outbox.lock().bytes() == 0 {
            writer.flush().await?;
        }
    }
}

/// Receives messages until the connection fails or is replaced.
pub(crate) async fn serve(shared: &Shared, from: ReplicaId, mut stream: Stream) -> io::Result<()> {
    let peer = shared.peer(from).ok_or_else(|| invalid(format!("replica {from} is not a peer in this Raft group")))?;
    let mut greeting = [0; 2];
    read_exact(&mut stream, &mut greeting).await?;
    let lane = Lane::ALL.into_iter().find(|lane| lane.greeting() == greeting);
    let link = peer.link(lane.ok_or_else(|| invalid(format!("replica {from} uses another Raft protocol")))?);
    let number = link.incoming.update(|incoming| {
        incoming.count += 1;
        incoming.count
    });
    link.peer_is_up.notify_one();
    let is_obsolete = |incoming: &mut Incoming| (incoming.is_closed || incoming.count != number).then_some(());
    let (reader, writer) = tokio::io::split(stream);
    tokio::select! {
        biased;
        () = link.incoming.wait_for(is_obsolete) => Ok(()),
        Err(error) = write_keepalives(writer) => Err(error),
        Err(error) = read_messages(shared, from, BufReader::new(reader)) => Err(error),
    }
}

async fn write_keepalives(mut writer: impl AsyncWrite + Unpin) -> io::Result<Infallible> {
    loop {
        within(SILENCE_TIMEOUT, writer.write_u8(0)).await?;
        within(SILENCE_TIMEOUT, writer.flush()).await?;
        sleep(KEEPALIVE_INTERVAL).await;
    }
}

async fn read_messages(shared: &Shared, from: ReplicaId, mut reader: impl AsyncRead + Unpin) -> io::Result<Infallible> {
    loop {
        let mut length = [0; 4];
        read_exact(&mut reader, &mut length).await?;
        match u32::from_le_bytes(length) as usize {
            0 => {}
            length @ ..=MAX_MESSAGE_BYTES => {
                let mut bytes = vec![0; length];
                read_exact(&mut reader, &mut bytes).await?;
                let message = Message::decode(&bytes)?;
                shared.inbox.update(|inbox| inbox.push(from, message));
            }
            length => return Err(invalid(format!("a Raft message of {length} bytes is too long"))),
        }
    }
}

/// Fills the buffer. The timeout applies to each read, so that a long message can cross a slow network.
async fn read_exact(reader: &mut (impl AsyncRead + Unpin), mut buffer: &mut [u8]) -> io::Result<()> {
    while !buffer.is_empty() {
        match within(SILENCE_TIMEOUT, reader.read(buffer)).await? {
            0 => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the peer closed the connection")),
            count => buffer = &mut buffer[count..],
        }
    }
    Ok(())
}

async fn within<T>(limit: Duration, operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, operation).await.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "the peer does not respond"))?
}

fn invalid(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}
