//! The network task, which maintains the connections to peers. It also drives the timers of the storage task, which
//! runs the consensus algorithm.
//!
//! A replica opens one connection to each peer per [`Lane`]: one for control messages, and one for log entries. A
//! connection carries messages in one direction. The sender writes a greeting followed by length-prefixed messages, and
//! writes a zero length as a keepalive when idle. The receiver writes one keepalive byte per interval. Either end
//! closes the connection when it stops receiving data, because TCP can take minutes to detect a dead peer or to recover
//! from an outage.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use titan_wal::GroupCommit;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, BufWriter};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::context::{IncomingConnections, PeerLink, RaftPeer, ReplicaContext};
use crate::queue::PeerOutbox;
use crate::wire::{Lane, MAX_MESSAGE_BYTES, RaftMessage};
use crate::{BoxedStream, ReplicaId};

const TICK_INTERVAL: Duration = Duration::from_millis(100);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// Long enough for a TLS handshake between busy hosts.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const MIN_RETRY_INTERVAL: Duration = Duration::from_millis(50);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Stops the storage task and the incoming connections when it is dropped.
struct ShutdownGuard(Arc<ReplicaContext>);

impl Drop for ShutdownGuard {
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
pub(crate) fn run(context: Arc<ReplicaContext>) -> impl Future<Output = ()> {
    // Create the guard outside the future, so that it is dropped even if the future is never polled.
    let guard = ShutdownGuard(context);
    async move {
        let context = &guard.0;
        let mut tasks = JoinSet::new();
        for peer_index in 0..context.peers.len() {
            for lane in Lane::ALL {
                let context = context.clone();
                tasks.spawn(async move { maintain_connection(&context, &context.peers[peer_index], lane).await });
            }
        }
        tasks.spawn(batch_proposals(context.clone()));
        loop {
            sleep(TICK_INTERVAL).await;
            context.inbox.update(|inbox| inbox.has_tick = true);
            if let Some(Err(error)) = tasks.try_join_next()
                && let Ok(panic) = error.try_into_panic()
            {
                std::panic::resume_unwind(panic);
            }
        }
    }
}

/// Wakes the storage task when proposals are queued. Each batch costs every replica a sync, so a busy leader delays the
/// wakeup to collect more proposals.
async fn batch_proposals(context: Arc<ReplicaContext>) {
    let mut group_commit = GroupCommit::new(context.environment.uptime());
    loop {
        context.proposal_queued.notified().await;
        if let Some(delay) = group_commit.next_sync_delay(context.environment.uptime()) {
            sleep(delay).await;
        }
        context.inbox.update(|inbox| inbox.has_leader_request = true);
    }
}

/// Keeps the outgoing connection to `peer` on `lane` open, and reconnects with exponential backoff.
async fn maintain_connection(context: &ReplicaContext, peer: &RaftPeer, lane: Lane) {
    let link = peer.link(lane);
    let mut retry_interval = MIN_RETRY_INTERVAL;
    loop {
        let started = Instant::now();
        match with_timeout(CONNECT_TIMEOUT, connect(context, peer.id, lane)).await {
            Ok(stream) => {
                update_link_status(context, peer, lane, Ok(()));
                let Err(error) = run_outgoing_connection(link, stream).await;
                update_link_status(context, peer, lane, Err(error));
                retry_interval = MIN_RETRY_INTERVAL;
            }
            Err(error) => tracing::debug!(replica = context.config.id, peer = peer.id, %error, "cannot connect"),
        }
        // Always wait for the minimum interval. A connection from the peer cuts the rest of the backoff short, so two
        // replicas whose connections fail immediately would otherwise keep waking each other in a busy loop.
        sleep(MIN_RETRY_INTERVAL).await;
        let _ = timeout_at(started + retry_interval, link.peer_connected.notified()).await;
        retry_interval = MAX_RETRY_INTERVAL.min(2 * retry_interval);
    }
}

/// Opens a connection and waits for the first keepalive, which confirms that the peer has accepted it.
async fn connect(context: &ReplicaContext, peer_id: ReplicaId, lane: Lane) -> io::Result<BoxedStream> {
    let mut stream = context.environment.connect(peer_id).await?;
    stream.write_all(&lane.greeting()).await?;
    stream.flush().await?;
    stream.read_u8().await?;
    Ok(stream)
}

/// Records that an outgoing connection was established (`Ok`) or lost (`Err`), and discards its queued messages.
fn update_link_status(context: &ReplicaContext, peer: &RaftPeer, lane: Lane, result: io::Result<()>) {
    peer.link(lane).outbox.lock().reset(result.is_ok());
    context.inbox.update(|inbox| inbox.has_connection_change = true);
    let mut has_changed = false;
    context.update_status(|status| {
        let unreachable_peers = context.peers.iter().filter(|peer| !peer.is_reachable()).map(|peer| peer.id).collect();
        has_changed = status.unreachable_peers != unreachable_peers;
        status.unreachable_peers = unreachable_peers;
    });
    let replica = context.config.id;
    let peer = peer.id;
    match result {
        Ok(()) if has_changed => tracing::info!(replica, peer, "connected to a peer"),
        Err(error) if has_changed => tracing::info!(replica, peer, %error, "lost a peer"),
        _ => {}
    }
}

/// Sends queued messages until the connection fails. Writes need no timeout, because missing keepalives reveal a dead
/// receiver.
async fn run_outgoing_connection(link: &PeerLink, stream: BoxedStream) -> io::Result<!> {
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

async fn write_messages(link: &PeerLink, mut writer: impl AsyncWrite + Unpin) -> io::Result<!> {
    loop {
        match timeout(KEEPALIVE_INTERVAL, link.outbox.wait_for(PeerOutbox::pop)).await {
            Ok(message) => writer.write_all(&message.encode()).await?,
            Err(_) => writer.write_u32_le(0).await?,
        }
        if link.outbox.lock().queued_bytes() == 0 {
            writer.flush().await?;
        }
    }
}

/// Receives messages until the connection fails or is replaced.
pub(crate) async fn serve(context: &ReplicaContext, from: ReplicaId, mut stream: BoxedStream) -> io::Result<()> {
    let peer =
        context.peer(from).ok_or_else(|| protocol_error(format!("replica {from} is not a peer in this Raft group")))?;
    let mut greeting = [0; 2];
    read_exact(&mut stream, &mut greeting).await?;
    let lane = Lane::ALL.into_iter().find(|lane| lane.greeting() == greeting);
    let link = peer.link(lane.ok_or_else(|| protocol_error(format!("replica {from} uses another Raft protocol")))?);
    let generation = link.incoming.update(|incoming| {
        incoming.generation += 1;
        incoming.generation
    });
    link.peer_connected.notify_one();
    let is_obsolete =
        |incoming: &mut IncomingConnections| (incoming.is_closed || incoming.generation != generation).then_some(());
    let (reader, writer) = tokio::io::split(stream);
    tokio::select! {
        biased;
        () = link.incoming.wait_for(is_obsolete) => Ok(()),
        Err(error) = write_keepalives(writer) => Err(error),
        Err(error) = read_messages(context, from, BufReader::new(reader)) => Err(error),
    }
}

async fn write_keepalives(mut writer: impl AsyncWrite + Unpin) -> io::Result<!> {
    loop {
        with_timeout(IDLE_TIMEOUT, writer.write_u8(0)).await?;
        with_timeout(IDLE_TIMEOUT, writer.flush()).await?;
        sleep(KEEPALIVE_INTERVAL).await;
    }
}

async fn read_messages(context: &ReplicaContext, from: ReplicaId, mut reader: impl AsyncRead + Unpin) -> io::Result<!> {
    loop {
        let mut length_prefix = [0; 4];
        read_exact(&mut reader, &mut length_prefix).await?;
        match u32::from_le_bytes(length_prefix) as usize {
            // A zero length is a keepalive.
            0 => {}
            length @ ..=MAX_MESSAGE_BYTES => {
                let mut bytes = vec![0; length];
                read_exact(&mut reader, &mut bytes).await?;
                let message = RaftMessage::decode(&bytes)?;
                context.inbox.update(|inbox| inbox.push(from, message));
            }
            length => return Err(protocol_error(format!("a Raft message of {length} bytes is too long"))),
        }
    }
}

/// Fills the buffer. The timeout applies to each read, so that a large message does not time out on a slow network.
async fn read_exact(reader: &mut (impl AsyncRead + Unpin), mut buffer: &mut [u8]) -> io::Result<()> {
    while !buffer.is_empty() {
        match with_timeout(IDLE_TIMEOUT, reader.read(buffer)).await? {
            0 => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the peer closed the connection")),
            read_bytes => buffer = &mut buffer[read_bytes..],
        }
    }
    Ok(())
}

async fn with_timeout<T>(duration: Duration, operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(duration, operation)
        .await
        .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "the peer does not respond"))?
}

fn protocol_error(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}
