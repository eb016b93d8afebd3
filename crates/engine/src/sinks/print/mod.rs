//! Prints the output of tasks exactly once.
//!
//! Writes never block, and after each one the number of printed bytes is stored on disk, in a *cursor*. Printing can
//! therefore stop after any byte and resume in another process. The output is read from the [`Spool`], the batch's
//! result store.
//!
//! - `source`: converts a stored result into the bytes to print.
//! - `json_output`: wraps output in JSON objects for `--embedded`.
//! - `tagger`: prefixes each line for `--tag`.

mod json_output;
mod source;
mod tagger;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use titan_fs::replace_shared_file;
use titan_manager::{TaskLifecycle, TaskOutcome};
use titan_proto::capture::CaptureChannel;
use titan_proto::id::{AttemptId, TaskId};
use titan_spec::batch::output::{LineTag, TaskOutputMode};
use titan_store::cursors;
use titan_store::cursors::{PrintCursors, ResultId};
use titan_store::spool::Spool;
use titan_system::BoxFuture;

use super::record::TaskRecord;
use source::{PrintLayout, PrintSegment, PrintSource, STDERR, STDOUT, STREAMS};
use tagger::LineTagger;

/// Name of the file that stores the rest of a partly printed line, in case its result is never printed again. The first
/// byte is the stream index: 0 for stdout, 1 for stderr.
const PARTIAL_LINE_FILE: &str = "torn-line";

/// The stdout and stderr of the process.
pub trait Console: Send {
    /// Writes some of the bytes, or fails with [`io::ErrorKind::WouldBlock`].
    fn write(&mut self, channel: CaptureChannel, bytes: &[u8]) -> io::Result<usize>;

    /// Waits until a write may succeed, but for at most a fraction of a second.
    fn wait_writable(&mut self, channel: CaptureChannel) -> BoxFuture<'static, ()>;

    /// Like [`Console::write`], but sends a range of a file without copying it. Returns `None` if that is not
    /// supported.
    fn send_file(
        &mut self,
        _channel: CaptureChannel,
        _file: &File,
        _offset: u64,
        _max_bytes: usize,
    ) -> Option<io::Result<usize>> {
        None
    }

    /// Marks the end of a task's output. Not called if lines are printed as they arrive.
    fn end_task_output(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// Warns that the previous process was killed, so its last write may be repeated.
    fn warn_possible_duplicate(&mut self) {}
}

/// The outcome of one step of printing.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PrintStep {
    /// The step did some work, and more may remain.
    Progressed,
    /// This channel cannot accept more bytes right now.
    Blocked(CaptureChannel),
    /// There is nothing to print.
    Idle,
}

/// Prints task output to a [`Console`], one non-blocking step at a time.
pub(crate) struct OutputPrinter {
    pub(super) console: Box<dyn Console>,
    mode: TaskOutputMode,
    spool: Spool,
    cursors: PrintCursors,
    /// The sources (each the output of one attempt) that are being printed, in order.
    print_queue: VecDeque<PrintSource>,
    /// With `--line-buffer`, the sources of running attempts that are waiting for more output. A source moves to
    /// `print_queue` while its new lines are printed.
    followed_attempts: BTreeMap<AttemptId, PrintSource>,
    partial_line_path: PathBuf,
    /// True while the first source in `print_queue` is the content of `partial_line_path`.
    is_completing_partial_line: bool,
}

impl OutputPrinter {
    /// Opens the batch's print cursors. `is_unreported` selects the results of earlier processes that may still be
    /// printed.
    pub(crate) fn open(
        mut console: Box<dyn Console>,
        mode: TaskOutputMode,
        batch_dir: &Path,
        spool: Spool,
        is_unreported: &dyn Fn(ResultId) -> bool,
    ) -> io::Result<Self> {
        let (cursors, was_killed) = PrintCursors::open(batch_dir, is_unreported)?;
        if was_killed {
            console.warn_possible_duplicate();
        }
        let partial_line_path = batch_dir.join(cursors::CURSORS_DIR).join(PARTIAL_LINE_FILE);
        let mut print_queue = VecDeque::new();
        if let [stream @ (0 | 1), rest @ ..] = &fs::read(&partial_line_path).unwrap_or_default()[..] {
            let mut source =
                PrintSource::new(None, PrintLayout::Lines { incomplete_lines: Default::default() }, None, [0; 2]);
            source.push(usize::from(*stream), rest.to_vec());
            print_queue.push_back(source);
        }
        let is_completing_partial_line = !print_queue.is_empty();
        Ok(Self {
            console,
            mode,
            spool,
            cursors,
            print_queue,
            followed_attempts: BTreeMap::new(),
            partial_line_path,
            is_completing_partial_line,
        })
    }

    /// Returns true if the lines of running attempts are printed.
    pub(super) fn is_live(&self) -> bool {
        self.mode.is_live()
    }

    /// Returns the task whose output an earlier process has partly printed. The rest of it must be printed before any
    /// other output.
    pub(super) fn partly_printed_task(&self) -> Option<TaskId> {
        if self.is_live() { None } else { self.cursors.first_task() }
    }

    /// Returns the finish time that an earlier process recorded when it started to print this task.
    pub(super) fn recorded_finish_time(&self, outcome: &TaskOutcome) -> Option<Duration> {
        if self.is_live() {
            return None;
        }
        let cursor = self.cursors.get((outcome.task, outcome.attempt));
        cursor.map(|cursor| Duration::from_millis(cursor.ended_at_ms))
    }

    /// Starts printing a finished task. `stdout_override` replaces its stdout or, in JSON mode, all of its output. If JSON
    /// is printed live, it follows the output instead.
    pub(super) fn start_task(&mut self, record: &TaskRecord, stdout_override: Option<Vec<u8>>) -> io::Result<()> {
        let TaskOutcome { task, attempt, state, .. } = record.outcome;
        // A new manager cancels the task again, but its cancellation must be printed only once.
        if state == TaskLifecycle::Cancelled && self.cursors.is_cancellation_printed(task) {
            return Ok(());
        }
        let mut source = match attempt.and_then(|attempt| self.followed_attempts.remove(&attempt)) {
            Some(source) => source,
            None => {
                let result_id = (state != TaskLifecycle::Cancelled).then_some((task, attempt));
                let first_stream = if stdout_override.is_some() { STDERR } else { STDOUT };
                self.new_source(
                    result_id,
                    self.create_tagger(task, &record.invocation.values),
                    first_stream,
                    record.finished_at.as_millis() as u64,
                )?
            }
        };
        self.followed_attempts.retain(|_, other| other.result_id.is_some_and(|id| id.0 != task));
        if self.mode == TaskOutputMode::LiveJson {
            source.last_line = stdout_override;
        } else if let Some(line) = stdout_override {
            source.push(STDOUT, line);
        }
        if self.is_live() || !self.mode.is_json() {
            source.update(record.open_result(&self.spool)?)?;
        }
        source.is_complete = true;
        self.print_queue.push_back(source);
        Ok(())
    }

    /// Records that a task has been printed and reported.
    pub(super) fn finish_task(&mut self, outcome: &TaskOutcome) -> io::Result<()> {
        if outcome.state != TaskLifecycle::Cancelled {
            self.release_cursors(outcome.task);
        } else if self.mode.is_json() && outcome.reason.is_some() {
            self.cursors.mark_cancellation_printed(outcome.task)?;
        }
        Ok(())
    }

    /// Releases the print cursors of a task.
    pub(super) fn release_cursors(&mut self, task: TaskId) {
        self.cursors.release(task);
    }

    /// Starts following a running attempt, so that its output is printed as it arrives. This is idempotent, because the
    /// new leader of a detached batch reports the attempt again.
    pub(super) fn follow(&mut self, attempt: AttemptId, task: TaskId, values: &[Vec<u8>]) -> io::Result<()> {
        if !self.followed_attempts.contains_key(&attempt) {
            let source = self.new_source(Some((task, Some(attempt))), self.create_tagger(task, values), STDOUT, 0)?;
            self.followed_attempts.insert(attempt, source);
        }
        Ok(())
    }

    /// Starts printing the lines that running attempts have written so far.
    pub(super) fn start_new_lines(&mut self) -> io::Result<()> {
        for (attempt, mut source) in std::mem::take(&mut self.followed_attempts) {
            source.update(self.spool.open_attempt_result(attempt)?)?;
            self.print_queue.push_back(source);
        }
        Ok(())
    }

    /// Starts printing the remaining output of a discarded attempt, and deletes the attempt from the spool.
    pub(super) fn start_discarded(&mut self, attempt: AttemptId) -> io::Result<()> {
        if let Some(mut source) = self.followed_attempts.remove(&attempt) {
            source.update(self.spool.open_attempt_result(attempt)?)?;
            source.is_complete = true;
            self.print_queue.push_back(source);
        }
        self.spool.discard(attempt);
        Ok(())
    }

    /// Returns the number of bytes that followed attempts have written, but that are not printed yet.
    pub(super) fn unprinted_live_bytes(&self) -> u64 {
        let unread_bytes =
            |source: &PrintSource| Some(source.unread_bytes(self.spool.attempt_result_bytes(source.result_id?.1?)));
        self.print_queue.iter().chain(self.followed_attempts.values()).filter_map(unread_bytes).sum()
    }

    fn new_source(
        &mut self,
        result_id: Option<ResultId>,
        tagger: Option<LineTagger>,
        first_stream: usize,
        finished_at_ms: u64,
    ) -> io::Result<PrintSource> {
        let cursor = result_id.map(|id| self.cursors.reserve(id, finished_at_ms)).transpose()?.unwrap_or_default();
        let layout = match self.mode {
            TaskOutputMode::LiveJson => PrintLayout::Json,
            TaskOutputMode::Lines { .. } => PrintLayout::Lines { incomplete_lines: Default::default() },
            TaskOutputMode::Grouped { .. } | TaskOutputMode::Json { .. } => {
                PrintLayout::Grouped { stream: first_stream, has_stderr: false }
            }
        };
        Ok(PrintSource::new(result_id, layout, tagger, cursor.printed_bytes))
    }

    fn create_tagger(&self, task: TaskId, values: &[Vec<u8>]) -> Option<LineTagger> {
        match self.mode.tag() {
            LineTag::None => None,
            LineTag::Values => Some(LineTagger::new(values)),
            LineTag::Template(pattern) => {
                Some(LineTagger::new(&[pattern.expand_text(values, u64::from(task.index) + 1)]))
            }
        }
    }

    /// Performs at most one read or one write. New output may be started only after this has returned
    /// [`PrintStep::Idle`].
    pub(super) fn step(&mut self) -> io::Result<PrintStep> {
        let Some(source) = self.print_queue.front_mut() else { return Ok(PrintStep::Idle) };
        let Some(segment @ &PrintSegment { stream, .. }) = source.segments.front() else {
            if !source.advance()? {
                self.finish_source()?;
            }
            return Ok(PrintStep::Progressed);
        };
        self.cursors.file.set_writing(true)?;
        let written_bytes = match write_segment(&mut *self.console, segment, source.file()) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written_bytes) => written_bytes,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(PrintStep::Blocked(STREAMS[stream])),
            Err(error) => return Err(error),
        };
        source.segments[0].range.start += written_bytes as u64;
        source.segments.pop_front_if(|segment| segment.range.is_empty());
        source.result_id.map_or(Ok(()), |id| self.cursors.advance(id, stream, written_bytes))?;
        if source.segments.is_empty() && self.is_completing_partial_line {
            self.is_completing_partial_line = false;
            fs_err::remove_file(&self.partial_line_path)?;
        }
        Ok(PrintStep::Progressed)
    }

    /// Removes the first source from the queue. If its attempt may write more, the source is followed again.
    fn finish_source(&mut self) -> io::Result<()> {
        let source = self.print_queue.pop_front().expect("the print queue is not empty");
        if let (false, Some((_, Some(attempt)))) = (source.is_complete, source.result_id) {
            self.followed_attempts.insert(attempt, source);
        }
        if self.is_live() { Ok(()) } else { self.console.end_task_output() }
    }

    /// Stops printing. Returns false if some output was left unfinished.
    pub(super) fn close(mut self) -> bool {
        // If this fails, the cursors stay marked as being written, so the next process warns about duplicate output.
        let _ = self.save_partial_line().and_then(|()| self.cursors.file.set_writing(false));
        self.print_queue.is_empty()
    }

    /// Saves the rest of a partly printed line.
    ///
    /// The next process must complete that line before it prints any other. It cannot take the rest from the running
    /// attempt's output, because that output may arrive late or never.
    fn save_partial_line(&mut self) -> io::Result<()> {
        let Some(source) = self.print_queue.front().filter(|source| self.mode.is_live() || source.result_id.is_none())
        else {
            return Ok(());
        };
        let Some(PrintSegment { stream, bytes: Some(bytes), range }) = source.segments.front() else { return Ok(()) };
        let (written, rest) = bytes.split_at(range.start as usize);
        if written.last().is_none_or(|byte| *byte == b'\n') {
            return Ok(());
        }
        let rest = memchr::memchr(b'\n', rest).map_or(rest, |newline| &rest[..=newline]);
        replace_shared_file(&self.partial_line_path, &[&[*stream as u8], rest].concat())?;
        source.result_id.map_or(Ok(()), |id| self.cursors.advance(id, *stream, rest.len()))
    }
}

fn write_segment(
    console: &mut dyn Console,
    PrintSegment { stream, bytes, range }: &PrintSegment,
    file: Option<&File>,
) -> io::Result<usize> {
    let channel = STREAMS[*stream];
    let length_bytes = (range.end - range.start) as usize;
    if let Some(bytes) = bytes {
        return console.write(channel, &bytes[range.start as usize..]);
    }
    let file = file.expect("a segment without bytes refers to the result's file");
    console.send_file(channel, file, range.start, length_bytes).unwrap_or_else(|| {
        let mut bytes = vec![0; length_bytes];
        file.read_exact_at(&mut bytes, range.start)?;
        console.write(channel, &bytes)
    })
}
