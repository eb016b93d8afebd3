//! The agent's side of a connection to a manager.
//!
//! Each connection has a reader thread and a writer thread. Both peers start by sending a handshake message, the
//! *hello*. The threads also decode, decompress and compress, so that the agent's event loop does not.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread;
use std::time::{Duration, Instant};

use titan_proto::frame::{self, FrameDecoder, FrameError, WireItem};
use titan_proto::handshake::{HandshakeError, HandshakeMessage};

use super::error::ServeError;

const READ_BUFFER_BYTES: usize = 64 << 10;
/// How long the manager has to send its hello after the agent has sent its own.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time to keep reading after a write has failed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Distinguishes the successive connections of an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ManagerConnectionId(pub(super) u64);

/// An event from a connection's reader or writer thread.
#[derive(Debug)]
pub(super) enum ManagerConnectionEvent {
    /// The manager's first message.
    Handshake(Result<Box<HandshakeMessage>, HandshakeError>),
    Received(Vec<WireItem>),
    /// The rest of the input is unreadable.
    Corrupt(FrameError),
    /// The pending write was compressed to this length, and is about to start.
    Compressed(usize),
    WriteFinished,
    /// The input reached EOF, or a read or write failed.
    Closed,
}

/// The input and output streams of a connection.
pub(super) struct ConnectionStreams {
    pub(super) input: Box<dyn Read + Send>,
    pub(super) output: Box<dyn Write + Send>,
    /// The socket to the *bridge*, the process that passed the streams to the agent. `None` if the streams are the
    /// agent's own stdin and stdout.
    pub(super) bridge: Option<UnixStream>,
}

/// An open connection to a manager.
#[derive(Debug)]
pub(super) struct ManagerConnection {
    pub(super) id: ManagerConnectionId,
    pub(super) phase: ConnectionPhase,
    /// Whether a write is in progress.
    pub(super) is_writing: bool,
    write_tx: SyncSender<PendingWrite>,
    /// The socket to the bridge. Shutting it down terminates the bridge and both I/O threads.
    bridge: Option<UnixStream>,
}

/// Bytes for the writer thread.
#[derive(Debug)]
pub(super) enum PendingWrite {
    Plain(Vec<u8>),
    /// Frames that the thread compresses first.
    Compressible(Vec<u8>),
}

/// The phase of a connection.
#[derive(Debug)]
pub(super) enum ConnectionPhase {
    /// Waiting for the manager's hello.
    Handshaking { deadline: Instant },
    /// The handshake is complete, and the peers exchange frames.
    Established,
}

impl ManagerConnection {
    /// Spawns the I/O threads for `streams`, and sends the agent's `hello`.
    ///
    /// The threads report events through `notify`, and exit if it returns false.
    pub(super) fn open(
        id: ManagerConnectionId,
        streams: ConnectionStreams,
        hello: Vec<u8>,
        notify: impl Fn(ManagerConnectionEvent) -> bool + Send + Clone + 'static,
    ) -> Result<Self, ServeError> {
        let ConnectionStreams { input, output, bridge } = streams;
        let (write_tx, write_rx) = mpsc::sync_channel(1);
        let reader_notify = notify.clone();
        spawn_thread("reader", move || read_loop(input, reader_notify))?;
        spawn_thread("writer", move || write_loop(output, &write_rx, notify))?;
        let is_writing = write_tx.send(PendingWrite::Plain(hello)).is_ok();
        let phase = ConnectionPhase::Handshaking { deadline: Instant::now() + HANDSHAKE_TIMEOUT };
        Ok(Self { id, phase, is_writing, write_tx, bridge })
    }

    /// Passes bytes to the writer thread. The caller must ensure that no other write is in progress.
    pub(super) fn write(&mut self, write: PendingWrite) {
        self.is_writing = self.write_tx.send(write).is_ok();
    }
}

impl Drop for ManagerConnection {
    fn drop(&mut self) {
        if let Some(bridge) = &self.bridge {
            let _ = bridge.shutdown(Shutdown::Both);
        }
    }
}

pub(super) fn spawn_thread(name: &str, body: impl FnOnce() + Send + 'static) -> Result<(), ServeError> {
    let spawned = thread::Builder::new().name(name.to_owned()).spawn(body);
    spawned.map(drop).map_err(ServeError::ThreadSpawn)
}

fn read_loop(mut input: impl Read, notify: impl Fn(ManagerConnectionEvent) -> bool) {
    let mut buffer = vec![0; READ_BUFFER_BYTES];
    let mut decoder = InputDecoder::Handshake(Vec::new());
    loop {
        let events = match input.read(&mut buffer) {
            Ok(length @ 1..) => decoder.decode(&buffer[..length]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Ok(0) | Err(_) => break,
        };
        if !events.into_iter().all(&notify) {
            return;
        }
    }
    notify(ManagerConnectionEvent::Closed);
}

/// Turns the bytes from a manager into events.
enum InputDecoder {
    /// Holds the start of the handshake message.
    Handshake(Vec<u8>),
    Frames(FrameDecoder),
    /// The input is invalid, and the rest of it is ignored.
    Failed,
}

impl InputDecoder {
    fn decode(&mut self, bytes: &[u8]) -> Vec<ManagerConnectionEvent> {
        let mut events = Vec::new();
        match self {
            Self::Handshake(buffer) => {
                buffer.extend_from_slice(bytes);
                match HandshakeMessage::decode(buffer) {
                    Ok(None) => {}
                    Ok(Some((message, length))) => {
                        let frame_bytes = buffer.split_off(length);
                        *self = Self::Frames(FrameDecoder::default());
                        events.push(ManagerConnectionEvent::Handshake(Ok(Box::new(message))));
                        events.extend(self.decode(&frame_bytes));
                    }
                    Err(error) => {
                        *self = Self::Failed;
                        events.push(ManagerConnectionEvent::Handshake(Err(error)));
                    }
                }
            }
            Self::Frames(decoder) => {
                decoder.push(bytes);
                let mut items = Vec::new();
                let error = loop {
                    match decoder.next_item() {
                        Ok(Some(item)) => items.push(item),
                        result => break result.err(),
                    }
                };
                events.extend((!items.is_empty()).then_some(ManagerConnectionEvent::Received(items)));
                if let Some(error) = error {
                    *self = Self::Failed;
                    events.push(ManagerConnectionEvent::Corrupt(error));
                }
            }
            Self::Failed => {}
        }
        events
    }
}

fn write_loop(
    mut output: impl Write,
    write_rx: &Receiver<PendingWrite>,
    notify: impl Fn(ManagerConnectionEvent) -> bool,
) {
    while let Ok(write) = write_rx.recv() {
        let bytes = match write {
            PendingWrite::Plain(bytes) => bytes,
            PendingWrite::Compressible(frames) => {
                let bytes = frame::compress(frames);
                notify(ManagerConnectionEvent::Compressed(bytes.len()));
                bytes
            }
        };
        if output.write_all(&bytes).and_then(|()| output.flush()).is_err() {
            drop(output);
            // The manager's final goodbye message may still be unread, so give the reader time to drain the input.
            // Dropping the `ManagerConnection` closes the channel, which cuts this wait short.
            let _ = write_rx.recv_timeout(DRAIN_TIMEOUT);
            notify(ManagerConnectionEvent::Closed);
            return;
        }
        if !notify(ManagerConnectionEvent::WriteFinished) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::handshake::GOODBYE;

    use super::*;

    /// An output stream on which every write fails. When it is dropped, it writes a Goodbye to the agent's input.
    struct BrokenOutput(io::PipeWriter);

    impl Write for BrokenOutput {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(io::ErrorKind::BrokenPipe.into())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl Drop for BrokenOutput {
        fn drop(&mut self) {
            self.0.write_all(GOODBYE).unwrap();
        }
    }

    #[test]
    fn input_is_drained_after_write_failure() {
        let (input, input_writer) = io::pipe().unwrap();
        let (sender, events) = mpsc::channel();
        let notify = move |event| sender.send(event).is_ok();
        let streams =
            ConnectionStreams { input: Box::new(input), output: Box::new(BrokenOutput(input_writer)), bridge: None };
        let _connection = ManagerConnection::open(ManagerConnectionId(1), streams, b"hello".to_vec(), notify).unwrap();
        let Ok(ManagerConnectionEvent::Handshake(Ok(message))) = events.recv() else { panic!("no handshake message") };
        assert!(matches!(*message, HandshakeMessage::Goodbye));
        assert!(matches!(events.recv(), Ok(ManagerConnectionEvent::Closed)));
    }
}
