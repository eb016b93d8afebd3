//! One connection, as the agent sees it. One thread reads and one writes. Each side says hello first.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread;
use std::time::{Duration, Instant};

use titan_proto::frame::Decoder;

use super::error::ServeError;

/// Number of bytes read at once.
const READ_BYTES: usize = 64 << 10;
/// Time after the agent's hello in which a manager has to say hello too.
pub(super) const HANDSHAKE_SPAN: Duration = Duration::from_secs(60);
/// Maximum time to keep reading after a write has failed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Number that tells the connections of this agent apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LineId(pub(super) u64);

/// News from a connection's threads.
#[derive(Debug)]
pub(super) enum LineNews {
    Bytes(Vec<u8>),
    Written,
    /// Nothing more can be read, or nothing more written.
    Ended,
}

/// The two directions of a connection.
pub(super) struct Streams {
    pub(super) input: Box<dyn Read + Send>,
    pub(super) output: Box<dyn Write + Send>,
    /// The socket to the bridge that has passed them on, unless they are the agent's own.
    pub(super) bridge: Option<UnixStream>,
}

/// A connection.
#[derive(Debug)]
pub(super) struct Line {
    pub(super) id: LineId,
    pub(super) stage: Stage,
    /// A write is under way.
    pub(super) is_busy: bool,
    to_writer: SyncSender<Vec<u8>>,
    /// Socket to the process that has handed the connection over. When this is shut, that process ends, and so do both threads.
    bridge: Option<UnixStream>,
}

/// Progress of a connection.
#[derive(Debug)]
pub(super) enum Stage {
    /// The manager's hello, or a part of it, is still to come.
    Greeting { bytes: Vec<u8>, by: Instant },
    /// Both sides have said hello.
    Talking(Decoder),
}

impl Line {
    /// Begins a connection over these streams. The agent's hello goes out first.
    pub(super) fn open(
        id: LineId,
        streams: Streams,
        hello: Vec<u8>,
        tell: impl Fn(LineNews) -> bool + Send + Clone + 'static,
    ) -> Result<Self, ServeError> {
        let Streams { input, output, bridge } = streams;
        let (to_writer, writes) = mpsc::sync_channel::<Vec<u8>>(1);
        let told = tell.clone();
        spawn("reader", move || read_all(input, told))?;
        spawn("writer", move || write_all(output, &writes, tell))?;
        let is_busy = to_writer.send(hello).is_ok();
        let stage = Stage::Greeting { bytes: Vec::new(), by: Instant::now() + HANDSHAKE_SPAN };
        Ok(Self { id, stage, is_busy, to_writer, bridge })
    }

    /// Gives bytes to the thread that writes. The caller makes sure that no other write is under way.
    pub(super) fn write(&mut self, bytes: Vec<u8>) {
        self.is_busy = self.to_writer.send(bytes).is_ok();
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        if let Some(bridge) = &self.bridge {
            let _ = bridge.shutdown(Shutdown::Both);
        }
    }
}

pub(super) fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> Result<(), ServeError> {
    let started = thread::Builder::new().name(name.to_owned()).spawn(body);
    started.map(drop).map_err(ServeError::Thread)
}

fn read_all(mut input: impl Read, tell: impl Fn(LineNews) -> bool) {
    let mut buffer = vec![0; READ_BYTES];
    loop {
        let news = match input.read(&mut buffer) {
            Ok(0) => LineNews::Ended,
            Ok(length) => LineNews::Bytes(buffer[..length].to_vec()),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(_) => LineNews::Ended,
        };
        let ended = matches!(news, LineNews::Ended);
        if !tell(news) || ended {
            return;
        }
    }
}

fn write_all(mut output: impl Write, writes: &Receiver<Vec<u8>>, tell: impl Fn(LineNews) -> bool) {
    while let Ok(bytes) = writes.recv() {
        if output.write_all(&bytes).and_then(|()| output.flush()).is_err() {
            drop(output);
            // The manager's goodbye may still be unread. This wait ends when the reader has ended the connection.
            let _ = writes.recv_timeout(DRAIN_TIMEOUT);
            tell(LineNews::Ended);
            return;
        }
        if !tell(LineNews::Written) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A peer that does not read, and sends its goodbye only once the agent has stopped writing.
    struct ClosedPeer(io::PipeWriter);

    impl Write for ClosedPeer {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(io::ErrorKind::BrokenPipe.into())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl Drop for ClosedPeer {
        fn drop(&mut self) {
            self.0.write_all(b"goodbye").unwrap();
        }
    }

    #[test]
    fn input_is_still_read_after_a_write_has_failed() {
        let (input, peer) = io::pipe().unwrap();
        let (sender, news) = mpsc::channel();
        let tell = move |news| sender.send(news).is_ok();
        let streams = Streams { input: Box::new(input), output: Box::new(ClosedPeer(peer)), bridge: None };
        let _line = Line::open(LineId(1), streams, b"hello".to_vec(), tell).unwrap();
        assert!(matches!(news.recv(), Ok(LineNews::Bytes(bytes)) if bytes == b"goodbye"));
        assert!(matches!(news.recv(), Ok(LineNews::Ended)));
    }
}
