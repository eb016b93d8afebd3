//! Nonblocking writes to stdout and stderr.
//!
//! Because writes never block on the reader, Titan knows exactly how many bytes it has written when it is interrupted.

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
use titan_proto::capture::CaptureChannel;
use titan_system::BoxFuture;

use crate::background;
use crate::progress::RendererHandle;

/// Maximum duration of one wait for a stream to become writable.
const WAIT_TIMEOUT: Duration = Duration::from_millis(20);

pub(crate) const REPEATED_OUTPUT_WARNING: &str =
    "titan: warning: the previous titan process did not exit cleanly, so the end of its output may be repeated";

/// Stdout or stderr. The open file description is shared with other processes, so `O_NONBLOCK` must not be set on it.
pub(crate) struct OutputStream {
    file: File,
    kind: OutputStreamKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OutputStreamKind {
    /// A pipe that was reopened to get a private, nonblocking file description.
    ReopenedPipe,
    /// Any other pipe. Once it is writable, it accepts `PIPE_BUF` bytes without blocking.
    SharedPipe,
    Socket,
    Terminal,
    File,
}

impl OutputStream {
    pub(crate) fn new(fd: BorrowedFd<'_>) -> io::Result<Self> {
        let file = File::from(fd.try_clone_to_owned()?);
        let kind = match file.metadata()?.file_type() {
            file_type if file_type.is_fifo() => match reopen_nonblocking(&file) {
                Some(file) => return Ok(Self { file, kind: OutputStreamKind::ReopenedPipe }),
                None => OutputStreamKind::SharedPipe,
            },
            file_type if file_type.is_socket() => OutputStreamKind::Socket,
            _ if file.is_terminal() => OutputStreamKind::Terminal,
            _ => OutputStreamKind::File,
        };
        Ok(Self { file, kind })
    }

    /// Writes some of the bytes, or fails with [`io::ErrorKind::WouldBlock`].
    pub(crate) fn write(&self, bytes: &[u8]) -> io::Result<usize> {
        let result = match self.kind {
            OutputStreamKind::SharedPipe | OutputStreamKind::Terminal if !self.is_writable(Duration::ZERO) => {
                Err(io::ErrorKind::WouldBlock.into())
            }
            OutputStreamKind::SharedPipe => (&self.file).write(&bytes[..bytes.len().min(PIPE_BUF)]),
            OutputStreamKind::Socket => send(&self.file, bytes, SendFlags::DONTWAIT).map_err(io::Error::from),
            OutputStreamKind::ReopenedPipe | OutputStreamKind::Terminal | OutputStreamKind::File => {
                (&self.file).write(bytes)
            }
        };
        // Report `EINTR` as `WouldBlock`, so that the caller retries.
        result.map_err(|error| {
            if error.kind() == io::ErrorKind::Interrupted { io::ErrorKind::WouldBlock.into() } else { error }
        })
    }

    /// Waits up to [`WAIT_TIMEOUT`] for the stream to become writable.
    pub(crate) fn wait_writable(&self) {
        self.is_writable(WAIT_TIMEOUT);
    }

    /// Polls the stream. A stream in an error state counts as writable, so that the next write reports the error.
    fn is_writable(&self, timeout: Duration) -> bool {
        let ready_count =
            poll(&mut [PollFd::new(&self.file, PollFlags::OUT)], Timespec::try_from(timeout).ok().as_ref());
        !matches!(ready_count, Ok(0) | Err(rustix::io::Errno::INTR))
    }
}

/// The [`Console`] that prints task output to stdout and stderr.
pub(super) struct StdioConsole {
    stdout: OutputStream,
    stderr: OutputStream,
    renderer: RendererHandle,
    /// The channel whose last write to the terminal did not end with a newline.
    unterminated_line_channel: Option<CaptureChannel>,
    /// Whether a closed stdout cancels the batch, so that it is not an error.
    is_embedded: bool,
}

impl StdioConsole {
    pub(super) fn new(renderer: RendererHandle, is_embedded: bool) -> io::Result<Self> {
        let stdout = OutputStream::new(io::stdout().as_fd())?;
        let stderr = OutputStream::new(io::stderr().as_fd())?;
        Ok(Self { stdout, stderr, renderer, unterminated_line_channel: None, is_embedded })
    }

    fn stream(&self, channel: CaptureChannel) -> &OutputStream {
        if channel == CaptureChannel::Stdout { &self.stdout } else { &self.stderr }
    }

    /// Writes to a terminal that also shows progress.
    fn write_above_progress(&mut self, channel: CaptureChannel, bytes: &[u8]) -> io::Result<usize> {
        let mut terminal = self.stream(channel).file.try_clone()?;
        let buffer = bytes.to_vec();
        self.unterminated_line_channel = (!bytes.ends_with(b"\n")).then_some(channel);
        self.renderer.write_exclusive(move || terminal.write_all(&buffer)).unwrap_or(Ok(())).map(|()| bytes.len())
    }
}

impl Console for StdioConsole {
    fn write(&mut self, channel: CaptureChannel, bytes: &[u8]) -> io::Result<usize> {
        let stream = self.stream(channel);
        let result = match (stream.kind, self.stderr.kind) {
            (OutputStreamKind::Terminal, OutputStreamKind::Terminal) if stream.is_writable(Duration::ZERO) => {
                self.write_above_progress(channel, bytes)
            }
            (OutputStreamKind::Terminal, OutputStreamKind::Terminal) => Err(io::ErrorKind::WouldBlock.into()),
            // A background download must not get too far ahead of the `titan attach` process that shows its output.
            _ if background::is_ahead_of_viewer(channel, &stream.file) => Err(io::ErrorKind::WouldBlock.into()),
            _ => stream.write(bytes),
        };
        match result {
            Err(error) if self.is_embedded && is_disconnection(&error) => Ok(bytes.len()),
            result => map_write_error(channel, result, bytes.len()),
        }
    }

    fn wait_writable(&mut self, channel: CaptureChannel) -> BoxFuture<'static, ()> {
        match self.stream(channel) {
            // A file is always writable, so polling would return at once. The wait is for `titan attach` to catch up.
            OutputStream { kind: OutputStreamKind::File, .. } => std::thread::sleep(WAIT_TIMEOUT),
            stream => stream.wait_writable(),
        }
        Box::pin(async {})
    }

    fn send_file(
        &mut self,
        channel: CaptureChannel,
        file: &File,
        offset: u64,
        max_bytes: usize,
    ) -> Option<io::Result<usize>> {
        let stream = Some(self.stream(channel)).filter(|stream| stream.kind == OutputStreamKind::ReopenedPipe)?;
        // Some Linux versions block when sending a file to a full pipe, even if the pipe is nonblocking.
        if !stream.is_writable(Duration::ZERO) {
            return Some(Err(io::ErrorKind::WouldBlock.into()));
        }
        send_to_pipe(file, offset, &stream.file, max_bytes).map(|result| map_write_error(channel, result, max_bytes))
    }

    /// Terminates an incomplete line, which the progress bars would otherwise overwrite.
    fn end_task_output(&mut self) -> io::Result<()> {
        self.unterminated_line_channel.map_or(Ok(()), |channel| self.write_above_progress(channel, b"\n").map(drop))
    }

    fn warn_possible_duplicate(&mut self) {
        self.renderer.print_line(REPEATED_OUTPUT_WARNING);
    }
}

fn is_disconnection(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset)
}

/// Treats a broken pipe on stderr as a successful write, and prefixes unexpected stdout errors with `stdout:`.
fn map_write_error(channel: CaptureChannel, result: io::Result<usize>, requested_bytes: usize) -> io::Result<usize> {
    result.or_else(|error| match (channel, error.kind()) {
        (CaptureChannel::Stderr, io::ErrorKind::BrokenPipe) => Ok(requested_bytes),
        (CaptureChannel::Stderr, _) | (_, io::ErrorKind::BrokenPipe | io::ErrorKind::WouldBlock) => Err(error),
        (_, kind) => Err(io::Error::new(kind, format!("stdout: {error}"))),
    })
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::fd::OwnedFd;

    use super::*;

    fn assert_fills_without_blocking(stream: OutputStream, mut reader: impl Read) {
        let data = [7; 50_001];
        let written_bytes: usize = std::iter::from_fn(|| stream.write(&data).ok()).sum();
        assert_eq!(stream.write(&data).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(stream);
        assert_eq!(reader.read_to_end(&mut Vec::new()).unwrap(), written_bytes);
    }

    #[test]
    fn full_pipe_never_blocks_and_reports_bytes_written() {
        let (reader, writer) = io::pipe().unwrap();
        let stream = OutputStream::new(writer.as_fd()).unwrap();
        assert!(!rustix::fs::fcntl_getfl(writer).unwrap().contains(rustix::fs::OFlags::NONBLOCK));
        assert_fills_without_blocking(stream, reader);
        let (reader, writer) = io::pipe().unwrap();
        assert_fills_without_blocking(
            OutputStream { file: OwnedFd::from(writer).into(), kind: OutputStreamKind::SharedPipe },
            reader,
        );
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn full_socket_never_blocks_and_reports_bytes_written() {
        let (reader, writer) = std::os::unix::net::UnixStream::pair().unwrap();
        let stream = OutputStream::new(writer.as_fd()).unwrap();
        drop(writer);
        assert_fills_without_blocking(stream, reader);
    }

    #[test]
    fn broken_pipe_is_ignored_only_on_stderr() {
        let requested_bytes = 5;
        let write_to_closed_pipe = |channel| {
            map_write_error(channel, Err(io::ErrorKind::BrokenPipe.into()), requested_bytes)
                .map_err(|error| error.kind())
        };
        assert_eq!(
            [CaptureChannel::Stderr, CaptureChannel::Stdout].map(write_to_closed_pipe),
            [Ok(requested_bytes), Err(io::ErrorKind::BrokenPipe)]
        );
    }
}
