//! Carries the streams of several processes over one connection. Each stream has its own flow control, so a process that
//! does not read delays no other.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_platform::sync::lock;
use titan_proto::codec;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

/// Maximum number of a stream's bytes that the receiver has not passed on yet.
const WINDOW_BYTES: usize = 2 << 20;
const CHUNK_BYTES: usize = 64 << 10;
const MAX_FRAME_BYTES: u32 = 1 << 20;
const MAX_QUEUED_FRAMES: usize = 16;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Number of keepalive intervals without a byte after which the peer counts as gone.
const MAX_SILENT_INTERVALS: u32 = 5;

/// A process, and the number of its stdin, stdout or stderr.
pub(super) type StreamId = (u32, u8);

#[derive(Debug, Serialize, Deserialize)]
enum Frame {
    Data(StreamId, bytes::Bytes),
    /// The receiver has passed this many bytes on.
    Credit(StreamId, u32),
    Close(StreamId),
    Keepalive,
    Control(Control),
}

/// A message about a process.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Control {
    Start {
        process: u32,
        script: String,
    },
    Stop {
        process: u32,
    },
    /// `code` is `None` after a signal.
    Exited {
        process: u32,
        code: Option<i32>,
    },
}

/// One end of the connection.
#[derive(Clone)]
pub(super) struct Mux {
    frames: mpsc::Sender<Frame>,
    streams: Arc<Mutex<HashMap<StreamId, Stream>>>,
}

enum Stream {
    Outgoing {
        credit: Arc<Semaphore>,
    },
    /// Each chunk holds its share of `window` until it is passed on.
    Incoming {
        chunks: mpsc::UnboundedSender<bytes::Bytes>,
        window: Arc<Semaphore>,
    },
}

/// The frames that wait to be written.
pub(super) struct Outbox(mpsc::Receiver<Frame>);

impl Mux {
    pub(super) fn new() -> (Self, Outbox) {
        let (frames, outbox) = mpsc::channel(MAX_QUEUED_FRAMES);
        (Self { frames, streams: Arc::default() }, Outbox(outbox))
    }

    pub(super) fn is_closed(&self) -> bool {
        self.frames.is_closed()
    }

    /// Does nothing if the connection is closed.
    pub(super) async fn send(&self, control: Control) {
        let _ = self.frames.send(Frame::Control(control)).await;
    }

    /// Opens a stream to the peer. The future sends all of `source`.
    pub(super) fn upload<R: AsyncRead + Unpin>(
        &self,
        id: StreamId,
        mut source: R,
    ) -> impl Future<Output = ()> + use<R> {
        let credit = Arc::new(Semaphore::new(WINDOW_BYTES));
        let frames = self.frames.clone();
        lock(&self.streams).insert(id, Stream::Outgoing { credit: Arc::clone(&credit) });
        async move {
            let mut buffer = vec![0; CHUNK_BYTES];
            while let Ok(length @ 1..) = source.read(&mut buffer).await {
                let Ok(permit) = credit.acquire_many(length as u32).await else { return };
                permit.forget();
                if frames.send(Frame::Data(id, bytes::Bytes::copy_from_slice(&buffer[..length]))).await.is_err() {
                    return;
                }
            }
            let _ = frames.send(Frame::Close(id)).await;
        }
    }

    /// Opens a stream from the peer. The future writes all of it to `sink`, or discards it once `sink` fails.
    pub(super) fn download<W: AsyncWrite + Unpin>(
        &self,
        id: StreamId,
        mut sink: W,
    ) -> impl Future<Output = ()> + use<W> {
        let (chunks, mut received) = mpsc::unbounded_channel();
        let frames = self.frames.clone();
        let window = Arc::new(Semaphore::new(WINDOW_BYTES));
        lock(&self.streams).insert(id, Stream::Incoming { chunks, window: Arc::clone(&window) });
        async move {
            while let Some(chunk) = received.recv().await {
                let _ = sink.write_all(&chunk).await;
                window.add_permits(chunk.len());
                let _ = frames.send(Frame::Credit(id, chunk.len() as u32)).await;
            }
        }
    }

    /// Closes the streams of a process.
    pub(super) fn forget(&self, process: u32) {
        let mut streams = lock(&self.streams);
        for number in 0..3 {
            if let Some(Stream::Outgoing { credit }) = streams.remove(&(process, number)) {
                credit.close();
            }
        }
    }

    /// Exchanges frames until the connection fails, then closes all streams.
    pub(super) async fn run(
        &self,
        outbox: Outbox,
        reader: impl AsyncRead + Unpin,
        writer: impl AsyncWrite + Unpin,
        on_control: impl FnMut(Control),
    ) -> io::Error {
        let error = tokio::select! {
            Err(error) = self.receive(BufReader::new(reader), on_control) => error,
            Err(error) = write_frames(outbox, writer) => error,
        };
        let processes: Vec<u32> = lock(&self.streams).keys().map(|(process, _)| *process).collect();
        processes.into_iter().for_each(|process| self.forget(process));
        error
    }

    async fn receive(&self, mut reader: impl AsyncRead + Unpin, mut on_control: impl FnMut(Control)) -> io::Result<()> {
        let invalid = || io::Error::new(io::ErrorKind::InvalidData, "invalid gateway message");
        loop {
            let mut prefix = [0; 4];
            read_exact(&mut reader, &mut prefix).await?;
            let length = Some(u32::from_le_bytes(prefix)).filter(|length| *length <= MAX_FRAME_BYTES);
            let mut body = vec![0; length.ok_or_else(invalid)? as usize];
            read_exact(&mut reader, &mut body).await?;
            match codec::decode(&body).map_err(|_| invalid())? {
                Frame::Data(id, chunk) => {
                    if let Some(Stream::Incoming { chunks, window }) = lock(&self.streams).get(&id) {
                        window.try_acquire_many(chunk.len().max(1) as u32).map_err(|_| invalid())?.forget();
                        let _ = chunks.send(chunk);
                    }
                }
                Frame::Credit(id, bytes) => {
                    if let Some(Stream::Outgoing { credit }) = lock(&self.streams).get(&id) {
                        credit.add_permits((bytes as usize).min(WINDOW_BYTES - credit.available_permits()));
                    }
                }
                Frame::Close(id) => drop(lock(&self.streams).remove(&id)),
                Frame::Keepalive => {}
                Frame::Control(control) => on_control(control),
            }
        }
    }
}

/// Counts silence in intervals, so that a process that was suspended does not blame its peer.
async fn read_exact(reader: &mut (impl AsyncRead + Unpin), mut buffer: &mut [u8]) -> io::Result<()> {
    let mut silent_intervals = 0;
    while !buffer.is_empty() {
        match timeout(KEEPALIVE_INTERVAL, reader.read(buffer)).await {
            Ok(Ok(0)) => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the connection was closed")),
            Ok(read) => (buffer, silent_intervals) = (&mut buffer[read?..], 0),
            Err(_) if silent_intervals < MAX_SILENT_INTERVALS => silent_intervals += 1,
            Err(_) => return Err(io::Error::new(io::ErrorKind::TimedOut, "the connection timed out")),
        }
    }
    Ok(())
}

async fn write_frames(Outbox(mut frames): Outbox, mut writer: impl AsyncWrite + Unpin) -> io::Result<()> {
    loop {
        let frame = timeout(KEEPALIVE_INTERVAL, frames.recv()).await.ok().flatten().unwrap_or(Frame::Keepalive);
        let body = codec::encode(&frame).map_err(io::Error::other)?;
        writer.write_all(&[&(body.len() as u32).to_le_bytes()[..], &body].concat()).await?;
        writer.flush().await?;
    }
}

#[cfg(test)]
mod fuzz {
    use titan_fuzz::{arbitrary, check, draw, mutate, with_memory_limit};

    use super::*;

    /// A frame that is announced, its decoded form, and the window of the open stream.
    const BOUND_BYTES: usize = 2 * MAX_FRAME_BYTES as usize + WINDOW_BYTES;

    fn frames() -> Vec<u8> {
        let mut bytes = Vec::new();
        for _ in 0..draw::below(8) {
            let id = (0, draw::pick(&[0, 1]));
            let frame = match draw::below(4) {
                0 => Frame::Data(id, draw::bytes(100).into()),
                1 => Frame::Credit(id, draw::number() as u32),
                2 => Frame::Close(id),
                _ => arbitrary::value(),
            };
            let body = codec::encode(&frame).unwrap();
            bytes.extend((body.len() as u32).to_le_bytes().into_iter().chain(body));
        }
        mutate::bytes(&mut bytes);
        bytes
    }

    #[test]
    fn gateway_frames() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        check!(|| {
            let bytes = frames();
            with_memory_limit(BOUND_BYTES + 64 * bytes.len(), || {
                let ((mux, outbox), mut received) = (Mux::new(), Vec::new());
                let (upload, download) =
                    (mux.upload((0, 0), tokio::io::repeat(0)), mux.download((0, 1), &mut received));
                // Both streams must end with the connection.
                runtime.block_on(async {
                    tokio::join!(mux.run(outbox, &bytes[..], tokio::io::sink(), drop), upload, download)
                });
                assert!(received.len() <= bytes.len());
            });
        });
    }
}
