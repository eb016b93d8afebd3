//! titan's own stdout and stderr, where the output of tasks is printed.

use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileTypeExt;

use titan_platform::fs::copy_to_pipe;
use titan_proto::capture::{Channel, HEADER_BYTES, NoRecord, parse_header};

use crate::progress::Stage;

/// Bytes that are read at once from a result that goes to a pipe. The rest of a longer record is copied by the operating system.
const SHORT_BYTES: usize = 4 << 10;

/// The two streams that the output of tasks is printed to.
pub(super) struct Streams {
    stdout: Stream,
    stderr: Stream,
    /// Writes beside the progress that is shown on the terminal; `None` if stderr isn't a terminal.
    stage: Option<Stage>,
    /// The stream whose last line on a terminal isn't complete.
    open_line: Option<Channel>,
}

struct Stream {
    file: File,
    /// True if pages can be sent to the stream as they are. That isn't done with a file, since it ignores others that write to the same
    /// file.
    is_pipe: bool,
}

impl Stream {
    fn new(stream: BorrowedFd<'_>) -> io::Result<Self> {
        let file = File::from(stream.try_clone_to_owned()?);
        Ok(Self { is_pipe: is_pipe(&file)?, file })
    }
}

fn is_pipe(file: &File) -> io::Result<bool> {
    let kind = file.metadata()?.file_type();
    Ok(kind.is_fifo() || kind.is_socket())
}

impl Streams {
    /// Opens both streams without buffers, so that the output of a task is there when the next one is reported.
    pub(super) fn new(stage: Stage) -> io::Result<Self> {
        let is_shared = io::stderr().is_terminal();
        let stdout = Stream::new(io::stdout().as_fd())?;
        let stderr = Stream::new(io::stderr().as_fd())?;
        Ok(Self { stdout, stderr, stage: is_shared.then_some(stage), open_line: None })
    }

    /// Ends an incomplete line on a terminal that also shows progress, which would be drawn over that line otherwise.
    pub(super) fn end_line(&mut self) -> io::Result<()> {
        self.open_line.take().map_or(Ok(()), |channel| self.write(channel, b"\n"))
    }

    /// Writes a piece of a task's output.
    pub(super) fn write(&mut self, channel: Channel, bytes: &[u8]) -> io::Result<()> {
        let mut stream = &self.stream(channel).file;
        let written = match &self.stage {
            Some(stage) if stream.is_terminal() => {
                let (mut stream, bytes) = (stream.try_clone()?, bytes.to_vec());
                if let Some(last) = bytes.last() {
                    self.open_line = (*last != b'\n').then_some(channel);
                }
                stage.write(move || stream.write_all(&bytes)).unwrap_or(Ok(()))
            }
            _ => stream.write_all(bytes),
        };
        forgive(channel, written.map_err(|error| unwritten(channel, error)))
    }

    /// Returns true if [`Streams::copy`] can be used.
    pub(super) fn is_pipe(&self, channel: Channel) -> bool {
        self.stream(channel).is_pipe
    }

    /// Copies what a task wrote to one of its streams; long records are copied by the operating system. Returns true if it wrote to the
    /// other one too.
    pub(super) fn copy(&self, result: File, channel: Channel) -> io::Result<bool> {
        forgive(channel, copy(result, channel, &self.stream(channel).file))
    }

    fn stream(&self, channel: Channel) -> &Stream {
        match channel {
            Channel::Stdout => &self.stdout,
            _ => &self.stderr,
        }
    }
}

/// Ignores that nobody reads stderr, which is no reason to stop.
fn forgive<T: Default>(channel: Channel, written: io::Result<T>) -> io::Result<T> {
    match written {
        Err(error) if channel == Channel::Stderr && error.kind() == io::ErrorKind::BrokenPipe => Ok(T::default()),
        written => written,
    }
}

/// Names stdout in an error's message. A broken pipe stays as it is, since its kind already says that nobody reads the stream.
fn unwritten(channel: Channel, error: io::Error) -> io::Error {
    match (channel, error.kind()) {
        (Channel::Stderr, _) | (_, io::ErrorKind::BrokenPipe) => error,
        (_, kind) => io::Error::new(kind, format!("stdout: {error}")),
    }
}

/// Copies the records of one stream to a pipe. Returns true if there are records of the other one.
fn copy(result: File, channel: Channel, mut pipe: &File) -> io::Result<bool> {
    // Only headers and short records are read here. The rest of long records needn't pass through this process.
    let mut result = BufReader::with_capacity(SHORT_BYTES, result);
    let mut has_others = false;
    loop {
        let mut header = [0; HEADER_BYTES];
        match result.read_exact(&mut header) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(has_others),
            read => read?,
        }
        let (of, length) = parse_header(header).ok_or_else(|| io::Error::other(NoRecord))?;
        if matches!(of, Channel::Entry | Channel::Content) {
            return Ok(has_others);
        }
        if of != channel {
            has_others = true;
            result.seek_relative(length.into())?;
            continue;
        }
        let here = result.buffer();
        let here = &here[..here.len().min(length as usize)];
        let (read, rest) = (here.len(), length as usize - here.len());
        let written = pipe.write_all(here);
        result.consume(read);
        let sent = written.and_then(|()| copy_to_pipe(result.get_mut(), pipe, rest));
        sent.map_err(|error| unwritten(channel, error))?;
    }
}

#[cfg(test)]
mod tests {
    use std::io::Seek;
    use std::os::fd::OwnedFd;

    use titan_proto::capture::header;

    use super::*;

    /// Copies a result made of these records to a pipe. Returns what was copied, and whether there are records of the other stream.
    fn copied(records: &[(Channel, &[u8])], channel: Channel) -> (Vec<u8>, bool) {
        let (mut reader, writer) = io::pipe().unwrap();
        let writer = File::from(OwnedFd::from(writer));
        let result = result(records);
        let copying = std::thread::spawn(move || copy(result, channel, &writer));
        let mut bytes = Vec::new();
        reader.read_to_end(&mut bytes).unwrap();
        (bytes, copying.join().unwrap().unwrap())
    }

    fn result(records: &[(Channel, &[u8])]) -> File {
        let mut file = tempfile::tempfile().unwrap();
        for (channel, bytes) in records {
            file.write_all(&header(*channel, bytes.len() as u32)).unwrap();
            file.write_all(bytes).unwrap();
        }
        file.rewind().unwrap();
        file
    }

    #[test]
    fn each_channel_is_copied_by_itself_and_files_are_not() {
        let long: Vec<u8> = (0..60_000_u32).map(|number| number as u8).collect();
        let records = [
            (Channel::Stdout, &b"short\n"[..]),
            (Channel::Stderr, &long[..50_000]),
            (Channel::Stdout, &long),
            (Channel::Stderr, b"end\n"),
            (Channel::Stdout, &long[..SHORT_BYTES]),
            (Channel::Entry, b"a file"),
            (Channel::Content, b"its bytes"),
        ];
        let stdout = [&b"short\n"[..], &long, &long[..SHORT_BYTES]].concat();
        assert_eq!(copied(&records, Channel::Stdout), (stdout, true));
        assert_eq!(copied(&records, Channel::Stderr), ([&long[..50_000], b"end\n"].concat(), true));
        assert_eq!(copied(&records[2..3], Channel::Stdout), (long, false));
        assert_eq!(copied(&[], Channel::Stdout), (Vec::new(), false));
    }

    #[test]
    fn what_is_no_record_is_an_error_and_not_of_the_stream() {
        let mut none = tempfile::tempfile().unwrap();
        none.write_all(b"no record").unwrap();
        none.rewind().unwrap();
        let (_reader, writer) = io::pipe().unwrap();
        let problem = copy(none, Channel::Stdout, &File::from(OwnedFd::from(writer))).unwrap_err();
        assert_eq!(problem.to_string(), "the captured stdout and stderr are malformed");
    }

    #[test]
    fn a_stderr_that_nobody_reads_is_no_reason_to_stop() {
        let (reader, writer) = io::pipe().unwrap();
        drop(reader);
        let writer = File::from(OwnedFd::from(writer));
        for bytes in [&[1; 60_000][..], b"short"] {
            let copied =
                |channel| forgive(channel, copy(result(&[(channel, bytes), (channel, bytes)]), channel, &writer));
            assert!(copied(Channel::Stderr).is_ok());
            assert_eq!(copied(Channel::Stdout).unwrap_err().kind(), io::ErrorKind::BrokenPipe);
        }
    }

    #[test]
    fn only_a_pipe_is_sent_pages() {
        let file = tempfile::tempfile().unwrap();
        let (_reader, writer) = io::pipe().unwrap();
        assert!(is_pipe(&File::from(OwnedFd::from(writer))).unwrap() && !is_pipe(&file).unwrap());
    }
}
