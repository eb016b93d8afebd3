//! Carries a client's connection to a daemon in a [`Session`], for calls that move much data.
//!
//! The session keeps the queue on the link short, so that a writer notices a slow link at once. It also compresses
//! while the link is the bottleneck.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use titan_launch::Transport;
use titan_manager::journal::HostTraffic;
use titan_platform::sync::lock;
use titan_proto::frame::{FrameDecoder, WireItem, compress};
use titan_proto::session::{IncomingPayload, Session};
use titan_proto::time::Timestamp;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use crate::wire::STALL_TIMEOUT;

/// Capacity of each buffer between the link and the user of the stream.
const BUFFER_BYTES: usize = 128 << 10;
/// Maximum amount of unacknowledged data, before compression.
const MAX_UNACKED_BYTES: u64 = 16 << 20;
/// The calls on the stream have their own keepalives.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(365 * 24 * 3_600);

/// Runs `work` outside the event loop.
pub(crate) async fn run_blocking<T: Send + 'static>(
    transport: &dyn Transport,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (sender, receiver) = oneshot::channel();
    transport.spawn_blocking(Box::new(move || drop(sender.send(work()))));
    receiver.await.map_err(io::Error::other)
}

/// Moves data between a link and the stream that [`Self::new`] returns.
pub(crate) struct StreamPump {
    local: DuplexStream,
    session: Session,
    transport: Arc<dyn Transport>,
    /// The bytes that have crossed the link.
    pub(crate) traffic: Arc<Mutex<HostTraffic>>,
}

impl StreamPump {
    pub(crate) fn new(transport: &Arc<dyn Transport>, may_compress: bool) -> (Self, DuplexStream) {
        let (local, stream) = tokio::io::duplex(BUFFER_BYTES);
        let mut session = Session::new(Timestamp::default(), HEARTBEAT_INTERVAL);
        if may_compress {
            session.enable_compression();
        }
        (Self { local, session, transport: Arc::clone(transport), traffic: Arc::default() }, stream)
    }

    /// Runs until one side has closed, and all that it wrote has been delivered to the other.
    pub(crate) async fn run(
        self,
        link_reader: &mut (dyn AsyncRead + Send + Unpin),
        link_writer: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> io::Result<()> {
        let Self { local, mut session, transport, traffic } = self;
        let (mut local_reader, mut local_writer) = tokio::io::split(local);
        let started_at = Instant::now();
        let now = || Timestamp::default() + started_at.elapsed();
        let mut decoder = FrameDecoder::default();
        let mut to_link = Bytes::new();
        let mut to_local: VecDeque<Bytes> = VecDeque::new();
        let mut from_local = BytesMut::new();
        let (mut is_link_open, mut is_link_writable, mut is_local_open) = (true, true, true);
        let mut stalls_at = started_at + STALL_TIMEOUT;
        loop {
            // Frames are decoded, and thereby acknowledged, only as fast as their data is read.
            while to_local.iter().map(Bytes::len).sum::<usize>() < BUFFER_BYTES {
                if decoder.needs_inflating() {
                    let inflate = move || decoder.inflate().map(|()| decoder);
                    decoder = run_blocking(&*transport, inflate).await?.map_err(invalid_data)?;
                }
                let Some(item) = decoder.next_item().map_err(invalid_data)? else { break };
                let WireItem::Frame(frame) = item else { return Ok(()) };
                if let IncomingPayload::Bulk { data, .. } = session.on_frame(now(), frame).map_err(invalid_data)? {
                    to_local.extend((is_local_open && !data.is_empty()).then_some(data));
                }
            }
            if (!is_link_open && to_local.is_empty()) || (!is_local_open && session.is_idle()) {
                return Ok(());
            }
            if to_link.is_empty()
                && let Some(mut frames) = session.poll_transmit(now())
            {
                if session.poll_compression(now()) {
                    frames = run_blocking(&*transport, || compress(frames)).await?;
                    session.on_compressed(now(), frames.len());
                }
                to_link = frames.into();
            }
            let awaits_link = is_link_open && to_local.is_empty();
            if session.is_idle() || !awaits_link {
                stalls_at = Instant::now() + STALL_TIMEOUT;
            }
            let has_send_capacity =
                session.queued_bulk_bytes() < BUFFER_BYTES as u64 && session.unacked_bulk_bytes() < MAX_UNACKED_BYTES;
            from_local.reserve(BUFFER_BYTES / 2);
            let session_deadline = started_at + session.next_deadline().since(Timestamp::default());
            let next_local_write = to_local.front().cloned().unwrap_or_default();
            tokio::select! {
                biased;
                result = link_writer.write(&to_link), if is_link_writable && !to_link.is_empty() => match result {
                    Ok(length @ 1..) => {
                        to_link.advance(length);
                        lock(&traffic).sent_bytes += length as u64;
                        is_link_writable = !to_link.is_empty() || link_writer.flush().await.is_ok();
                    }
                    // The last data from the peer may still be unread.
                    _ => is_link_writable = false,
                },
                result = local_writer.write(&next_local_write), if !to_local.is_empty() => match result {
                    Ok(length) if length == next_local_write.len() => {
                        to_local.pop_front();
                    }
                    Ok(length) => to_local[0].advance(length),
                    Err(_) => to_local.clear(),
                },
                result = local_reader.read_buf(&mut from_local), if is_local_open && has_send_capacity => match result? {
                    0 => is_local_open = false,
                    _ => session.send_chunk(0, from_local.split().freeze()),
                },
                result = link_reader.read_buf(decoder.read_buffer(BUFFER_BYTES / 2)), if awaits_link => {
                    let length = result?;
                    is_link_open = length > 0;
                    lock(&traffic).received_bytes += length as u64;
                    stalls_at = Instant::now() + STALL_TIMEOUT;
                }
                () = sleep_until(session_deadline), if to_link.is_empty() => {}
                () = sleep_until(stalls_at), if !session.is_idle() && awaits_link => {
                    return Err(io::ErrorKind::TimedOut.into());
                }
            }
        }
    }
}

fn invalid_data(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

#[cfg(test)]
mod tests {
    use titan_launch::DirectTransport;

    use super::*;

    fn connect(link: DuplexStream) -> (DuplexStream, Arc<Mutex<HostTraffic>>) {
        let (pump, stream) = StreamPump::new(&(Arc::new(DirectTransport) as _), true);
        let traffic = Arc::clone(&pump.traffic);
        let (mut reader, mut writer) = tokio::io::split(link);
        tokio::spawn(async move { pump.run(&mut reader, &mut writer).await });
        (stream, traffic)
    }

    #[tokio::test(start_paused = true)]
    async fn everything_crosses_slow_link_compressed_although_writer_has_closed() {
        let (near, mut near_end) = tokio::io::duplex(1 << 20);
        let (far, mut far_end) = tokio::io::duplex(1 << 20);
        tokio::spawn(async move {
            let mut buffer = [0; 4 << 10];
            let mut ack_buffer = [0; 4 << 10];
            loop {
                tokio::time::sleep(Duration::from_millis(2)).await;
                tokio::select! {
                    biased;
                    Ok(length @ 1..) = far_end.read(&mut ack_buffer) => {
                        let _ = near_end.write_all(&ack_buffer[..length]).await;
                    }
                    length = near_end.read(&mut buffer) => match length.unwrap() {
                        0 => return,
                        length => far_end.write_all(&buffer[..length]).await.unwrap(),
                    },
                }
            }
        });
        let ((mut writer, traffic), (mut reader, _)) = (connect(near), connect(far));
        let data: Vec<u8> = (0..400_000_u32).flat_map(|row| format!("{},row\n", row % 999).into_bytes()).collect();
        let sent = data.clone();
        tokio::spawn(async move { writer.write_all(&sent).await });
        let mut received = Vec::new();
        reader.read_to_end(&mut received).await.unwrap();
        assert!(received == data);
        assert!(lock(&traffic).sent_bytes < data.len() as u64 / 2, "{traffic:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn unacknowledged_data_times_out() {
        let (near, _silent_peer) = tokio::io::duplex(4 << 10);
        let (mut stream, _) = connect(near);
        stream.write_all(b"call").await.unwrap();
        assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
    }
}
