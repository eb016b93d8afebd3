//! Titan's own stdout and stderr, written without waiting for their reader, so that the number of written bytes is known
//! when Titan is interrupted.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileTypeExt;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{SendFlags, send};
use rustix::pipe::PIPE_BUF;
use titan_engine::sinks::print::Console;
use titan_platform::fs::{reopen_nonblocking, send_to_pipe};
use titan_proto::capture::Channel;
use titan_store::system::BoxFuture;

use crate::background;
use crate::progress::Stage;

/// Maximum duration of one wait for a reader.
const WAIT_TIMEOUT: Duration = Duration::from_millis(20);

pub(crate) const REPETITION_WARNING: &str =
    "titan: warning: the previous titan process did not exit cleanly, so the end of its output may be repeated";

/// One stream. Other processes share its file description, so that cannot be made nonblocking.
pub(crate) struct Stream {
    file: File,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A pipe that was reopened as nonblocking.
    OwnPipe,
    /// Any other pipe. Once it is writable, it takes `PIPE_BUF` bytes without blocking.
    SharedPipe,
    Socket,
    Terminal,
    File,
}

impl Stream {
    pub(crate) fn new(stream: BorrowedFd<'_>) -> io::Result<Self> {
        let file = File::from(stream.try_clone_to_owned()?);
        let kind = match file.metadata()?.file_type() {
            kind if kind.is_fifo() => match reopen_nonblocking(&file) {
                Some(file) => return Ok(Self { file, kind: Kind::OwnPipe }),
                None => Kind::SharedPipe,
            },
            kind if kind.is_socket() => Kind::Socket,
            _ if file.is_terminal() => Kind::Terminal,
            _ => Kind::File,
        };
        Ok(Self { file, kind })
    }

    /// Writes some of the bytes, or fails with [`io::ErrorKind::WouldBlock`].
    pub(crate) fn write(&self, bytes: &[u8]) -> io::Result<usize> {
        let written = match self.kind {
            Kind::SharedPipe | Kind::Terminal if !self.is_writable(Duration::ZERO) => {
                Err(io::ErrorKind::WouldBlock.into())
            }
            Kind::SharedPipe => (&self.file).write(&bytes[..bytes.len().min(PIPE_BUF)]),
            Kind::Socket => send(&self.file, bytes, SendFlags::DONTWAIT).map_err(io::Error::from),
            Kind::OwnPipe | Kind::Terminal | Kind::File => (&self.file).write(bytes),
        };
        written.map_err(|error| {
            if error.kind() == io::ErrorKind::Interrupted { io::ErrorKind::WouldBlock.into() } else { error }
        })
    }

    /// Waits briefly for the reader.
    pub(crate) fn wait(&self) {
        self.is_writable(WAIT_TIMEOUT);
    }

    /// A stream that has failed counts as writable, so that a write reports the error.
    fn is_writable(&self, timeout: Duration) -> bool {
        let ready = poll(&mut [PollFd::new(&self.file, PollFlags::OUT)], Timespec::try_from(timeout).ok().as_ref());
        !matches!(ready, Ok(0) | Err(rustix::io::Errno::INTR))
    }
}

/// The two streams that the output of tasks is printed to.
pub(super) struct Streams {
    stdout: Stream,
    stderr: Stream,
    stage: Stage,
    /// The stream whose last line on a terminal is incomplete.
    open_line: Option<Channel>,
}

impl Streams {
    pub(super) fn new(stage: Stage) -> io::Result<Self> {
        let stdout = Stream::new(io::stdout().as_fd())?;
        let stderr = Stream::new(io::stderr().as_fd())?;
        Ok(Self { stdout, stderr, stage, open_line: None })
    }

    fn stream(&self, channel: Channel) -> &Stream {
        if channel == Channel::Stdout { &self.stdout } else { &self.stderr }
    }

    /// Writes to a terminal that also shows progress.
    fn write_beside_progress(&mut self, channel: Channel, bytes: &[u8]) -> io::Result<usize> {
        let mut terminal = self.stream(channel).file.try_clone()?;
        let copy = bytes.to_vec();
        self.open_line = (!bytes.ends_with(b"\n")).then_some(channel);
        self.stage.write(move || terminal.write_all(&copy)).unwrap_or(Ok(())).map(|()| bytes.len())
    }
}

impl Console for Streams {
    fn write(&mut self, channel: Channel, bytes: &[u8]) -> io::Result<usize> {
        let stream = self.stream(channel);
        let written = match (stream.kind, self.stderr.kind) {
            (Kind::Terminal, Kind::Terminal) if stream.is_writable(Duration::ZERO) => {
                self.write_beside_progress(channel, bytes)
            }
            (Kind::Terminal, Kind::Terminal) => Err(io::ErrorKind::WouldBlock.into()),
            _ if background::is_ahead_of_viewer(channel, &stream.file) => Err(io::ErrorKind::WouldBlock.into()),
            _ => stream.write(bytes),
        };
        outcome(channel, written, bytes.len())
    }

    fn wait(&mut self, channel: Channel) -> BoxFuture<'static, ()> {
        match self.stream(channel) {
            Stream { kind: Kind::File, .. } => std::thread::sleep(WAIT_TIMEOUT),
            stream => stream.wait(),
        }
        Box::pin(async {})
    }

    fn send_file(&mut self, channel: Channel, file: &File, offset: u64, bytes: usize) -> Option<io::Result<usize>> {
        let stream = Some(self.stream(channel)).filter(|stream| stream.kind == Kind::OwnPipe)?;
        // Some versions of Linux block on a full pipe although it is nonblocking.
        if !stream.is_writable(Duration::ZERO) {
            return Some(Err(io::ErrorKind::WouldBlock.into()));
        }
        send_to_pipe(file, offset, &stream.file, bytes).map(|sent| outcome(channel, sent, bytes))
    }

    /// Ends an incomplete line, over which the progress would be drawn.
    fn end_result(&mut self) -> io::Result<()> {
        self.open_line.map_or(Ok(()), |channel| self.write_beside_progress(channel, b"\n").map(drop))
    }

    fn warn_of_repetition(&mut self) {
        self.stage.say(REPETITION_WARNING);
    }
}

/// Names stdout in an error, and ignores that nobody reads stderr.
fn outcome(channel: Channel, written: io::Result<usize>, length: usize) -> io::Result<usize> {
    written.or_else(|error| match (channel, error.kind()) {
        (Channel::Stderr, io::ErrorKind::BrokenPipe) => Ok(length),
        (Channel::Stderr, _) | (_, io::ErrorKind::BrokenPipe | io::ErrorKind::WouldBlock) => Err(error),
        (_, kind) => Err(io::Error::new(kind, format!("stdout: {error}"))),
    })
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::fd::OwnedFd;

    use super::*;

    fn assert_counts_until_full(stream: Stream, mut reader: impl Read) {
        let written: usize = std::iter::from_fn(|| stream.write(&[7; 50_001]).ok()).sum();
        assert_eq!(stream.write(&[7; 50_001]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(stream);
        assert_eq!(reader.read_to_end(&mut Vec::new()).unwrap(), written);
    }

    #[test]
    fn a_pipe_that_nobody_reads_never_blocks_and_counts_what_it_took() {
        let (reader, writer) = io::pipe().unwrap();
        let stream = Stream::new(writer.as_fd()).unwrap();
        assert!(!rustix::fs::fcntl_getfl(writer).unwrap().contains(rustix::fs::OFlags::NONBLOCK));
        assert_counts_until_full(stream, reader);
        let (reader, writer) = io::pipe().unwrap();
        assert_counts_until_full(Stream { file: OwnedFd::from(writer).into(), kind: Kind::SharedPipe }, reader);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_socket_that_nobody_reads_never_blocks_and_counts_what_it_took() {
        let (reader, writer) = std::os::unix::net::UnixStream::pair().unwrap();
        let stream = Stream::new(writer.as_fd()).unwrap();
        drop(writer);
        assert_counts_until_full(stream, reader);
    }

    #[test]
    fn a_closed_stderr_is_no_reason_to_stop() {
        let closed = |channel| outcome(channel, Err(io::ErrorKind::BrokenPipe.into()), 5).map_err(|error| error.kind());
        assert_eq!([Channel::Stderr, Channel::Stdout].map(closed), [Ok(5), Err(io::ErrorKind::BrokenPipe)]);
    }
}
