//! Prints the output of tasks. It goes to stdout and stderr when a task is reported, whole and never mixed with another's. If asked for, it is
//! printed as JSON, and written to a folder or a log.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use kernels::Piece;
use titan_config::paths::named;
use titan_engine::batch::{Batch, Printing};
use titan_engine::sinks::Reporter;
use titan_engine::sinks::record::TaskRecord;
use titan_engine::state::spool::each_written;
use titan_engine::state::spool::{Spool, StoredResult};
use titan_manager::Lifecycle;
use titan_proto::capture::Channel;
use titan_proto::id::{AttemptId, BatchId, TaskId};

use super::joblog::JobLog;
use super::line_buffer::LineBuffer;
use super::record::json_line;
use super::results::ResultsFolder;
use super::streams::Streams;
use super::tagged::Tagged;
use crate::progress::examples::Examples;
use crate::progress::{Progress, Room, Stage};

/// Prints and logs the tasks of a batch.
pub(crate) struct Printer {
    printing: Printing,
    /// Id of the batch.
    batch: String,
    results: Option<ResultsFolder>,
    joblog: Option<JobLog>,
    streams: Streams,
    examples: Examples,
    lines: LineBuffer,
    /// Place for a small picture of what a kernel makes.
    canvas: Option<(Stage, Room)>,
}

impl Printer {
    /// Makes a printer that writes beside the progress, and notes examples of failures for its summary.
    pub(crate) fn new(
        batch: &Batch,
        id: &BatchId,
        (results, joblog): (Option<ResultsFolder>, Option<JobLog>),
        progress: &Progress,
    ) -> Result<Self, titan_config::Error> {
        let (streams, examples) = (Streams::new(progress.stage.clone())?, progress.examples.clone());
        let (printing, batch) = (batch.printing.clone(), id.to_string());
        let canvas = progress.room.map(|room| (progress.stage.clone(), room));
        Ok(Self { printing, batch, results, joblog, streams, examples, lines: LineBuffer::default(), canvas })
    }

    fn tag(&self, task: TaskId, values: &[Vec<u8>]) -> Option<Tagged> {
        self.printing.tags.then(|| match &self.printing.tag_pattern {
            Some(pattern) => Tagged::new(&[pattern.text(values, u64::from(task.index) + 1)]),
            None => Tagged::new(values),
        })
    }

    fn print(&mut self, record: &TaskRecord, spool: &Spool) -> io::Result<()> {
        if let Some(directory) = &self.printing.stdout_directory {
            let path = directory.join(format!("titan-{}-{}.out", self.batch, u64::from(record.end.task.index) + 1));
            if record.end.state != Lifecycle::Cancelled {
                save_stdout(record, spool, &path).map_err(|error| named(&path, &error))?;
                let line = [path.as_os_str().as_bytes(), b"\n"].concat();
                let line = self
                    .tag(record.end.task, &record.asked.values)
                    .map_or_else(|| line.clone(), |mut tag| tag.apply(&line));
                self.streams.write(Channel::Stdout, &line)?;
            }
            self.print_channel(record, spool, Channel::Stderr)?;
            return self.streams.end_line();
        }
        // Most tasks write nothing to stderr, so that their output is read only once.
        if self.print_channel(record, spool, Channel::Stdout)? {
            self.print_channel(record, spool, Channel::Stderr)?;
        }
        self.streams.end_line()
    }

    /// Prints what a task wrote to one of its streams. Returns true if it wrote to the other one too.
    fn print_channel(&mut self, record: &TaskRecord, spool: &Spool, channel: Channel) -> io::Result<bool> {
        let mut tag = self.tag(record.end.task, &record.asked.values);
        let result = match record.open(spool)? {
            None => return Ok(false),
            Some(StoredResult::Long(file)) if tag.is_none() && self.streams.is_pipe(channel) => {
                return self.streams.copy(file, channel);
            }
            Some(result) => result,
        };
        let mut has_others = false;
        each_written(result, |of, bytes| {
            match (of == channel, &mut tag) {
                (false, _) => has_others = true,
                (true, None) => self.streams.write(channel, bytes)?,
                (true, Some(tag)) => self.streams.write(channel, &tag.apply(bytes))?,
            }
            Ok(true)
        })?;
        Ok(has_others)
    }
}

impl Reporter for Printer {
    fn ended(&mut self, record: &TaskRecord, spool: &Spool) -> io::Result<()> {
        if self.printing.is_live {
            let tag = self.tag(record.end.task, &record.asked.values);
            let Self { lines, streams, .. } = self;
            lines.conclude(&record.end, tag, spool, &mut |channel, bytes| streams.write(channel, bytes))?;
        }
        self.examples.look_at(record, spool)?;
        if record.end.state != Lifecycle::Cancelled {
            if let Some(results) = &mut self.results {
                results.put(&self.batch, record, spool)?;
            }
            if let Some(joblog) = &mut self.joblog {
                joblog.put(record, written_bytes(record, spool)?)?;
            }
        }
        if self.printing.json_tasks {
            let object = json_line(record, &self.batch, spool)?;
            return self.streams.write(Channel::Stdout, format!("{object}\n").as_bytes());
        }
        if self.printing.is_mute || self.printing.is_live { Ok(()) } else { self.print(record, spool) }
    }

    fn stdout(&self) -> io::Result<Box<dyn Write + Send>> {
        Ok(Box::new(io::stdout()))
    }

    fn room_for_picture(&self) -> Option<(u32, u32)> {
        self.canvas.as_ref().map(|(_, room)| room.pixels())
    }

    fn show(&mut self, piece: Piece) {
        if let Some((stage, _)) = &self.canvas {
            stage.show(piece);
        }
    }

    fn follows(&self) -> bool {
        self.printing.is_live
    }

    fn begun(&mut self, attempt: AttemptId, task: TaskId, values: &[Vec<u8>]) {
        self.lines.begin(attempt, task, self.tag(task, values));
    }

    fn discarded(&mut self, attempt: AttemptId, spool: &Spool) -> io::Result<()> {
        let Self { lines, streams, .. } = self;
        lines.end(attempt, spool, &mut |channel, bytes| streams.write(channel, bytes))
    }

    fn look(&mut self, spool: &Spool) -> io::Result<()> {
        let Self { lines, streams, .. } = self;
        lines.look(spool, &mut |channel, bytes| streams.write(channel, bytes))
    }
}

/// Writes a task's stdout to a new private file. An existing file is from an earlier attempt of the same task.
fn save_stdout(record: &TaskRecord, spool: &Spool, path: &Path) -> io::Result<()> {
    let _ = fs::remove_file(path);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    record.each_piece(spool, |channel, bytes| if channel == Channel::Stdout { file.write_all(bytes) } else { Ok(()) })
}

/// Counts the bytes that a task wrote to stdout and stderr.
fn written_bytes(record: &TaskRecord, spool: &Spool) -> io::Result<u64> {
    let mut total = 0;
    record.each_piece(spool, |_, bytes| {
        total += bytes.len() as u64;
        Ok(())
    })?;
    Ok(total)
}
