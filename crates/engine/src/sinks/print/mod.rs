//! Prints the output of tasks exactly once. Writes never wait for the reader, and a cursor records each of them, so printing
//! can stop after any byte and continue in another process.
//!
//! - `source`: the bytes that a result prints. `tagged`: `--tag`.

mod source;
mod tagged;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use titan_collections::SortedMap;
use titan_manager::{Lifecycle, TaskEnd};
use titan_proto::capture::Channel;
use titan_proto::id::{AttemptId, TaskId};
use titan_spec::batch::printing::{Tag, TaskOutput};
use titan_store::cursors::{Cursors, ResultId};
use titan_store::spool::Spool;
use titan_store::system::BoxFuture;
use titan_store::{cursors, replace_file};

use super::record::TaskRecord;
use source::{Layout, Piece, STDERR, STDOUT, STREAMS, Source};
use tagged::Tagged;

/// File with the stream and the rest of a line that was printed in part, if its result may never be printed again.
const TORN_LINE: &str = "torn-line";

/// The stdout and stderr of the process.
pub trait Console: Send {
    /// Writes some of the bytes, or fails with [`io::ErrorKind::WouldBlock`].
    fn write(&mut self, channel: Channel, bytes: &[u8]) -> io::Result<usize>;

    /// Waits until a write may succeed, but only for a fraction of a second.
    fn wait(&mut self, channel: Channel) -> BoxFuture<'static, ()>;

    /// Like [`Console::write`], for a range of a file and without copying it. Returns `None` if that is not possible.
    fn send_file(&mut self, _channel: Channel, _file: &File, _offset: u64, _bytes: usize) -> Option<io::Result<usize>> {
        None
    }

    /// Marks the end of a task's output, unless lines are printed as they arrive.
    fn end_result(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// Warns that the last process was killed, so that its last write may be repeated.
    fn warn_of_repetition(&mut self) {}
}

/// The outcome of one step of printing.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Progressed,
    Blocked(Channel),
    Idle,
}

pub(crate) struct Printer {
    pub(super) console: Box<dyn Console>,
    output: TaskOutput,
    spool: Spool,
    cursors: Cursors,
    /// The sources that are being printed, in order.
    active: VecDeque<Source>,
    /// With `--line-buffer`, the running attempts that are not active.
    followed: SortedMap<AttemptId, Source>,
    torn_line: PathBuf,
    /// True while the first source is the content of that file.
    has_torn_line: bool,
}

impl Printer {
    /// `is_unreported` tells which results of earlier processes may still be printed.
    pub(crate) fn open(
        mut console: Box<dyn Console>,
        output: TaskOutput,
        batch: &Path,
        spool: Spool,
        is_unreported: &dyn Fn(ResultId) -> bool,
    ) -> io::Result<Self> {
        let (cursors, was_killed) = Cursors::open(batch, is_unreported)?;
        if was_killed {
            console.warn_of_repetition();
        }
        let torn_line = batch.join(cursors::DIRECTORY).join(TORN_LINE);
        let mut active = VecDeque::new();
        if let [stream @ (0 | 1), rest @ ..] = &fs::read(&torn_line).unwrap_or_default()[..] {
            let mut source = Source::new(None, Layout::Lines { incomplete: Default::default() }, None, [0; 2]);
            source.push(usize::from(*stream), rest.to_vec());
            active.push_back(source);
        }
        let has_torn_line = !active.is_empty();
        Ok(Self { console, output, spool, cursors, active, followed: SortedMap::new(), torn_line, has_torn_line })
    }

    /// Returns true if the lines of running attempts are printed.
    pub(super) fn is_live(&self) -> bool {
        self.output.is_live()
    }

    /// Returns the task whose output an earlier process has printed in part. Nothing else may be printed before its rest.
    pub(super) fn torn_task(&self) -> Option<TaskId> {
        self.cursors.first_task().filter(|_| !self.is_live())
    }

    /// Returns the end time with which an earlier process has started to print a task.
    pub(super) fn printed_end_time(&self, end: &TaskEnd) -> Option<Duration> {
        let cursor = self.cursors.get((end.task, end.attempt)).filter(|_| !self.is_live());
        cursor.map(|cursor| Duration::from_millis(cursor.ended_at_ms))
    }

    /// Starts to print a task that has ended. `line` replaces its stdout, or with JSON all of its output.
    pub(super) fn start(&mut self, record: &TaskRecord, line: Option<Vec<u8>>) -> io::Result<()> {
        let TaskEnd { task, attempt, state, .. } = record.end;
        if state == Lifecycle::Cancelled && self.cursors.is_cancelled(task) {
            return Ok(());
        }
        let mut source = match attempt.and_then(|attempt| self.followed.remove(&attempt)) {
            Some(source) => source,
            None => {
                let id = (state != Lifecycle::Cancelled).then_some((task, attempt));
                let first = if line.is_some() { STDERR } else { STDOUT };
                self.source(id, self.tag(task, &record.asked.values), first, record.ended.as_millis() as u64)?
            }
        };
        self.followed.retain(|_, other| other.id.is_some_and(|id| id.0 != task));
        line.into_iter().for_each(|line| source.push(STDOUT, line));
        if !self.output.is_json() {
            source.update(record.open(&self.spool)?)?;
        }
        source.is_complete = true;
        self.active.push_back(source);
        Ok(())
    }

    /// Notes that a task has been printed and reported.
    pub(super) fn finish(&mut self, end: &TaskEnd) -> io::Result<()> {
        if end.state != Lifecycle::Cancelled {
            self.forget(end.task);
        } else if self.output.is_json() && end.reason.is_some() {
            self.cursors.mark_cancelled(end.task)?;
        }
        Ok(())
    }

    /// Forgets what was printed of a task.
    pub(super) fn forget(&mut self, task: TaskId) {
        self.cursors.release(task);
    }

    /// Follows a running attempt. A new leader announces it again.
    pub(super) fn follow(&mut self, attempt: AttemptId, task: TaskId, values: &[Vec<u8>]) -> io::Result<()> {
        if !self.followed.contains_key(&attempt) {
            let source = self.source(Some((task, Some(attempt))), self.tag(task, values), STDOUT, 0)?;
            self.followed.insert(attempt, source);
        }
        Ok(())
    }

    /// Starts to print the lines that running attempts have written by now.
    pub(super) fn start_new_lines(&mut self) -> io::Result<()> {
        for (attempt, mut source) in std::mem::take(&mut self.followed) {
            source.update(self.spool.open_part(attempt)?)?;
            self.active.push_back(source);
        }
        Ok(())
    }

    /// Starts to print the rest of an attempt that does not count, and deletes it from the spool.
    pub(super) fn start_discarded(&mut self, attempt: AttemptId) -> io::Result<()> {
        if let Some(mut source) = self.followed.remove(&attempt) {
            source.update(self.spool.open_part(attempt)?)?;
            source.is_complete = true;
            self.active.push_back(source);
        }
        self.spool.discard(attempt);
        Ok(())
    }

    /// Returns how much of the output of followed attempts waits for the reader.
    pub(super) fn unprinted_live_bytes(&self) -> u64 {
        let unread = |source: &Source| Some(source.unread_bytes(self.spool.part_bytes(source.id?.1?)));
        self.active.iter().chain(self.followed.values()).filter_map(unread).sum()
    }

    fn source(
        &mut self,
        id: Option<ResultId>,
        tag: Option<Tagged>,
        first: usize,
        ended_at_ms: u64,
    ) -> io::Result<Source> {
        let cursor = id.map(|id| self.cursors.reserve(id, ended_at_ms)).transpose()?.unwrap_or_default();
        let layout = match self.is_live() {
            true => Layout::Lines { incomplete: Default::default() },
            false => Layout::Grouped { stream: first, has_stderr: false },
        };
        Ok(Source::new(id, layout, tag, cursor.printed_bytes))
    }

    fn tag(&self, task: TaskId, values: &[Vec<u8>]) -> Option<Tagged> {
        match self.output.tag() {
            Tag::None => None,
            Tag::Values => Some(Tagged::new(values)),
            Tag::Pattern(pattern) => Some(Tagged::new(&[pattern.text(values, u64::from(task.index) + 1)])),
        }
    }

    /// Does at most one read or one write. Other output may be started only while this returns [`Step::Idle`].
    pub(super) fn step(&mut self) -> io::Result<Step> {
        let Some(source) = self.active.front_mut() else { return Ok(Step::Idle) };
        let Some(piece @ &Piece { stream, .. }) = source.pieces.front() else {
            if !source.advance()? {
                self.finish_source()?;
            }
            return Ok(Step::Progressed);
        };
        self.cursors.file.set_writing(true)?;
        let written = match write(&mut *self.console, piece, source.file()) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => written,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(Step::Blocked(STREAMS[stream])),
            Err(error) => return Err(error),
        };
        source.pieces[0].range.start += written as u64;
        source.pieces.pop_front_if(|piece| piece.range.is_empty());
        source.id.map_or(Ok(()), |id| self.cursors.advance(id, stream, written))?;
        if source.pieces.is_empty() && std::mem::take(&mut self.has_torn_line) {
            fs::remove_file(&self.torn_line)?;
        }
        Ok(Step::Progressed)
    }

    fn finish_source(&mut self) -> io::Result<()> {
        let source = self.active.pop_front().expect("a source is active");
        if let (false, Some((_, Some(attempt)))) = (source.is_complete, source.id) {
            self.followed.insert(attempt, source);
        }
        if self.is_live() { Ok(()) } else { self.console.end_result() }
    }

    /// Stops printing. Returns false if some output was left unfinished.
    pub(super) fn close(mut self) -> bool {
        // After a failure, the next process warns.
        let _ = self.save_torn_line().and_then(|()| self.cursors.file.set_writing(false));
        self.active.is_empty()
    }

    /// The next process must complete a line before it prints any other, but it cannot wait for a running attempt's output:
    /// that may arrive late, or never.
    fn save_torn_line(&mut self) -> io::Result<()> {
        let Some(source) = self.active.front().filter(|source| self.output.is_live() || source.id.is_none()) else {
            return Ok(());
        };
        let Some(Piece { stream, bytes: Some(bytes), range }) = source.pieces.front() else { return Ok(()) };
        let (written, rest) = bytes.split_at(range.start as usize);
        if written.last().is_none_or(|byte| *byte == b'\n') {
            return Ok(());
        }
        let rest = memchr::memchr(b'\n', rest).map_or(rest, |newline| &rest[..=newline]);
        replace_file(&self.torn_line, &[&[*stream as u8], rest].concat())?;
        source.id.map_or(Ok(()), |id| self.cursors.advance(id, *stream, rest.len()))
    }
}

fn write(console: &mut dyn Console, Piece { stream, bytes, range }: &Piece, file: Option<&File>) -> io::Result<usize> {
    let channel = STREAMS[*stream];
    let length = (range.end - range.start) as usize;
    if let Some(bytes) = bytes {
        return console.write(channel, &bytes[range.start as usize..]);
    }
    let file = file.expect("only a result with a file has ranges");
    console.send_file(channel, file, range.start, length).unwrap_or_else(|| {
        let mut bytes = vec![0; length];
        file.read_exact_at(&mut bytes, range.start)?;
        console.write(channel, &bytes)
    })
}
