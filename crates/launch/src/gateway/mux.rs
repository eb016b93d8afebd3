//! Multiplexes the stdio streams of several processes over one connection. Each stream has its own credit-based flow
//! control, so a slow reader does not block the other streams.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_platform::sync::lock;
use titan_proto::{codec, length_prefix};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

/// The flow control window: the maximum number of bytes of one stream that have been sent but not yet consumed.
const WINDOW_BYTES: usize = 2 << 20;
const CHUNK_BYTES: usize = 64 << 10;
const MAX_FRAME_BYTES: usize = 1 << 20;
const MAX_QUEUED_FRAMES: usize = 16;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// The number of consecutive keepalive intervals without data after which the connection times out.
const MAX_SILENT_INTERVALS: u32 = 5;

/// A process ID, as assigned by the client, and a file descriptor: 0 for stdin, 1 for stdout or 2 for stderr.
pub(super) type StreamId = (u32, u8);

#[derive(Debug, Serialize, Deserialize)]
enum MuxFrame {
    Data(StreamId, bytes::Bytes),
    /// The receiver has consumed this many bytes, so the sender may send as many more.
    Credit(StreamId, u32),
    /// The sender has reached the end of the stream.
    Close(StreamId),
    Keepalive,
    Control(ProcessMessage),
}

/// A message that starts or stops a process, or reports its exit.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ProcessMessage {
    Start {
        process_id: u32,
        script: String,
    },
    Stop {
        process_id: u32,
    },
    /// `code` is `None` if a signal killed the process.
    Exited {
        process_id: u32,
        code: Option<i32>,
    },
}

/// One end of a multiplexed connection.
#[derive(Clone)]
pub(super) struct Mux {
    frame_tx: mpsc::Sender<MuxFrame>,
    streams: Arc<Mutex<HashMap<StreamId, MuxStream>>>,
}

enum MuxStream {
    Outgoing {
        /// One permit for each byte that may still be sent.
        credit: Arc<Semaphore>,
    },
    /// `window` has one permit for each byte that the peer may still send. A chunk's permits are returned once the
    /// chunk has been written to the stream's destination.
    Incoming { chunk_tx: mpsc::UnboundedSender<bytes::Bytes>, window: Arc<Semaphore> },
}

/// The queue of outgoing frames.
pub(super) struct FrameQueue(mpsc::Receiver<MuxFrame>);

impl Mux {
    pub(super) fn new() -> (Self, FrameQueue) {
        let (frame_tx, frame_queue) = mpsc::channel(MAX_QUEUED_FRAMES);
        (Self { frame_tx, streams: Arc::default() }, FrameQueue(frame_queue))
    }

    pub(super) fn is_closed(&self) -> bool {
        self.frame_tx.is_closed()
    }

    /// Sends `message` to the peer, or discards it if the connection is closed.
    pub(super) async fn send(&self, message: ProcessMessage) {
        let _ = self.frame_tx.send(MuxFrame::Control(message)).await;
    }

    /// Opens an outgoing stream. The returned future copies `source` to the peer until EOF.
    pub(super) fn send_stream<R: AsyncRead + Unpin>(
        &self,
        id: StreamId,
        mut source: R,
    ) -> impl Future<Output = ()> + use<R> {
        let credit = Arc::new(Semaphore::new(WINDOW_BYTES));
        let frame_tx = self.frame_tx.clone();
        lock(&self.streams).insert(id, MuxStream::Outgoing { credit: Arc::clone(&credit) });
        async move {
            let mut buffer = vec![0; CHUNK_BYTES];
            while let Ok(length @ 1..) = source.read(&mut buffer).await {
                let Ok(permit) = credit.acquire_many(length as u32).await else { return };
                permit.forget();
                if frame_tx.send(MuxFrame::Data(id, bytes::Bytes::copy_from_slice(&buffer[..length]))).await.is_err() {
                    return;
                }
            }
            let _ = frame_tx.send(MuxFrame::Close(id)).await;
        }
    }

    /// Opens an incoming stream. The returned future copies it to `sink`, discarding any data that `sink` fails to
    /// accept.
    pub(super) fn receive_stream<W: AsyncWrite + Unpin>(
        &self,
        id: StreamId,
        mut sink: W,
    ) -> impl Future<Output = ()> + use<W> {
        let (chunk_tx, mut chunk_rx) = mpsc::unbounded_channel();
        let frame_tx = self.frame_tx.clone();
        let window = Arc::new(Semaphore::new(WINDOW_BYTES));
        lock(&self.streams).insert(id, MuxStream::Incoming { chunk_tx, window: Arc::clone(&window) });
        async move {
            while let Some(chunk) = chunk_rx.recv().await {
                let _ = sink.write_all(&chunk).await;
                window.add_permits(chunk.len());
                let _ = frame_tx.send(MuxFrame::Credit(id, chunk.len() as u32)).await;
            }
        }
    }

    /// Closes the streams of a process.
    pub(super) fn close_streams(&self, process_id: u32) {
        let mut streams = lock(&self.streams);
        for fd in 0..3 {
            if let Some(MuxStream::Outgoing { credit }) = streams.remove(&(process_id, fd)) {
                credit.close();
            }
        }
    }

    /// Exchanges frames until the connection fails, then closes all streams.
    pub(super) async fn run(
        &self,
        frame_queue: FrameQueue,
        reader: impl AsyncRead + Unpin,
        writer: impl AsyncWrite + Unpin,
        on_message: impl FnMut(ProcessMessage),
    ) -> io::Error {
        let error = tokio::select! {
            Err(error) = self.read_frames(BufReader::new(reader), on_message) => error,
            Err(error) = write_frames(frame_queue, writer) => error,
        };
        let process_ids: Vec<u32> = lock(&self.streams).keys().map(|(process_id, _)| *process_id).collect();
        for process_id in process_ids {
            self.close_streams(process_id);
        }
        error
    }

    async fn read_frames(
        &self,
        mut reader: impl AsyncRead + Unpin,
        mut on_message: impl FnMut(ProcessMessage),
    ) -> io::Result<()> {
        let invalid_data = || io::Error::new(io::ErrorKind::InvalidData, "invalid gateway message");
        loop {
            let mut prefix = [0; 4];
            read_exact(&mut reader, &mut prefix).await?;
            let mut body = vec![0; length_prefix::parse(prefix, MAX_FRAME_BYTES).map_err(|_| invalid_data())?];
            read_exact(&mut reader, &mut body).await?;
            match codec::decode(&body).map_err(|_| invalid_data())? {
                MuxFrame::Data(id, chunk) => {
                    if let Some(MuxStream::Incoming { chunk_tx, window }) = lock(&self.streams).get(&id) {
                        // Even an empty chunk costs a permit, so that the number of queued chunks is bounded.
                        window.try_acquire_many(chunk.len().max(1) as u32).map_err(|_| invalid_data())?.forget();
                        let _ = chunk_tx.send(chunk);
                    }
                }
                MuxFrame::Credit(id, byte_count) => {
                    if let Some(MuxStream::Outgoing { credit }) = lock(&self.streams).get(&id) {
                        credit.add_permits((byte_count as usize).min(WINDOW_BYTES - credit.available_permits()));
                    }
                }
                MuxFrame::Close(id) => {
                    lock(&self.streams).remove(&id);
                }
                MuxFrame::Keepalive => {}
                MuxFrame::Control(message) => on_message(message),
            }
        }
    }
}

/// Fills `buffer`, or fails if the peer is silent for too long.
///
/// The timeout is counted in intervals rather than elapsed time, so that it does not fire just because this process was
/// suspended.
async fn read_exact(reader: &mut (impl AsyncRead + Unpin), mut buffer: &mut [u8]) -> io::Result<()> {
    let mut silent_intervals = 0;
    while !buffer.is_empty() {
        match timeout(KEEPALIVE_INTERVAL, reader.read(buffer)).await {
            Ok(Ok(0)) => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the connection was closed")),
            Ok(result) => (buffer, silent_intervals) = (&mut buffer[result?..], 0),
            Err(_) if silent_intervals < MAX_SILENT_INTERVALS => silent_intervals += 1,
            Err(_) => return Err(io::Error::new(io::ErrorKind::TimedOut, "the connection timed out")),
        }
    }
    Ok(())
}

async fn write_frames(FrameQueue(mut frame_rx): FrameQueue, mut writer: impl AsyncWrite + Unpin) -> io::Result<()> {
    loop {
        let frame = timeout(KEEPALIVE_INTERVAL, frame_rx.recv()).await.ok().flatten().unwrap_or(MuxFrame::Keepalive);
        let body = codec::encode(&frame).map_err(io::Error::other)?;
        writer.write_all(&length_prefix::add(&body)).await?;
        writer.flush().await?;
    }
}

#[cfg(test)]
mod fuzz {
    use titan_fuzz::{arbitrary, check, draw, mutate, with_memory_limit};

    use super::*;

    /// Allows for a maximum-size frame, its decoded copy, and the window of the incoming stream.
    const MEMORY_LIMIT_BYTES: usize = 2 * MAX_FRAME_BYTES + WINDOW_BYTES;

    fn arbitrary_frames() -> Vec<u8> {
        let mut bytes = Vec::new();
        for _ in 0..draw::below(8) {
            let id = (0, draw::pick(&[0, 1]));
            let frame = match draw::below(4) {
                0 => MuxFrame::Data(id, draw::bytes(100).into()),
                1 => MuxFrame::Credit(id, draw::number() as u32),
                2 => MuxFrame::Close(id),
                _ => arbitrary::value(),
            };
            let body = codec::encode(&frame).unwrap();
            bytes.extend(length_prefix::add(&body));
        }
        mutate::bytes(&mut bytes);
        bytes
    }

    #[test]
    fn gateway_frames() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        check!(|| {
            let bytes = arbitrary_frames();
            with_memory_limit(MEMORY_LIMIT_BYTES + 64 * bytes.len(), || {
                let (mux, frame_queue) = Mux::new();
                let mut received = Vec::new();
                let send_future = mux.send_stream((0, 0), tokio::io::repeat(0));
                let receive_future = mux.receive_stream((0, 1), &mut received);
                // Both streams must finish when the connection closes.
                runtime.block_on(async {
                    tokio::join!(mux.run(frame_queue, &bytes[..], tokio::io::sink(), drop), send_future, receive_future)
                });
                assert!(received.len() <= bytes.len());
            });
        });
    }
}
