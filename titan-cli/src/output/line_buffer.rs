//! `--line-buffer`: reads the output of attempts from the spool while it grows, and passes it on line by line. Only incomplete lines are
//! held in memory; all other output waits in the spool.

use std::io::{self, Read};

use titan_collections::SortedMap;
use titan_manager::TaskEnd;
use titan_proto::capture::{Channel, Splitter};
use titan_proto::id::{AttemptId, TaskId};

use super::tagged::Tagged;
use titan_engine::state::spool::{Spool, StoredResult};

const READ_BYTES: usize = 64 << 10;
/// Longest incomplete line that is held, in bytes. A longer line is passed on in parts.
const MAX_LINE_BYTES: usize = 1 << 20;

/// The attempts whose output is followed.
#[derive(Debug, Default)]
pub(crate) struct LineBuffer {
    tails: SortedMap<AttemptId, Tail>,
}

#[derive(Debug)]
struct Tail {
    task: TaskId,
    /// Tags that are put before each line, of stdout and of stderr.
    tags: Option<[Tagged; 2]>,
    /// The output that was found in the spool; `None` until there is some.
    source: Option<StoredResult>,
    read_bytes: u64,
    splitter: Splitter,
    /// Incomplete last lines of stdout and of stderr.
    begun: [Vec<u8>; 2],
}

impl LineBuffer {
    pub(crate) fn begin(&mut self, attempt: AttemptId, task: TaskId, tag: Option<Tagged>) {
        self.tails.insert(attempt, Tail::new(task, tag));
    }

    /// Passes on all lines that are complete.
    pub(crate) fn look(&mut self, spool: &Spool, write: &mut Write<'_>) -> io::Result<()> {
        self.tails.iter_mut().try_for_each(|(attempt, tail)| {
            if tail.source.is_none() {
                tail.source = spool.open_part(*attempt)?;
            }
            tail.read(write)
        })
    }

    /// Ends an attempt that doesn't count. What it wrote is still passed on.
    pub(crate) fn end(&mut self, attempt: AttemptId, spool: &Spool, write: &mut Write<'_>) -> io::Result<()> {
        let Some(mut tail) = self.tails.remove(&attempt) else { return Ok(()) };
        tail.go_on_with(spool.open_part(attempt)?)?;
        tail.finish(write)
    }

    /// Ends a task. The output of the attempt that ended it is the task's result.
    pub(crate) fn conclude(
        &mut self,
        end: &TaskEnd,
        tag: Option<Tagged>,
        spool: &Spool,
        write: &mut Write<'_>,
    ) -> io::Result<()> {
        // The output of an attempt that began under an earlier titan process is passed on whole, even if that process has passed on some of
        // it.
        let begun = end.attempt.map(|attempt| self.tails.remove(&attempt).unwrap_or_else(|| Tail::new(end.task, tag)));
        if let Some(mut tail) = begun {
            if end.has_result {
                tail.go_on_with(spool.open(end.task)?)?;
            }
            tail.finish(write)?;
        }
        self.tails.retain(|_, tail| tail.task != end.task);
        Ok(())
    }
}

/// Callback that receives the lines.
pub(crate) type Write<'a> = dyn FnMut(Channel, &[u8]) -> io::Result<()> + 'a;

impl Tail {
    fn new(task: TaskId, tag: Option<Tagged>) -> Self {
        let tags = tag.map(|tag| [tag.clone(), tag]);
        let (splitter, begun) = (Splitter::default(), [Vec::new(), Vec::new()]);
        Self { task, tags, source: None, read_bytes: 0, splitter, begun }
    }

    /// Continues in another source at the same position, since the output of an attempt may be moved when the attempt ends.
    fn go_on_with(&mut self, source: Option<StoredResult>) -> io::Result<()> {
        if let Some(mut source) = source {
            source.skip_to(self.read_bytes)?;
            self.source = Some(source);
        }
        Ok(())
    }

    /// Passes on all that is left, including incomplete last lines.
    fn finish(mut self, write: &mut Write<'_>) -> io::Result<()> {
        self.read(write)?;
        for (number, rest) in std::mem::take(&mut self.begun).into_iter().enumerate() {
            if !rest.is_empty() {
                self.write(number, rest, write)?;
            }
        }
        Ok(())
    }

    fn write(&mut self, number: usize, lines: Vec<u8>, write: &mut Write<'_>) -> io::Result<()> {
        let lines = match &mut self.tags {
            Some(tags) => tags[number].apply(&lines),
            None => lines,
        };
        write([Channel::Stdout, Channel::Stderr][number], &lines)
    }

    fn read(&mut self, write: &mut Write<'_>) -> io::Result<()> {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let Some(source) = &mut self.source else { return Ok(()) };
            let length = source.read(&mut buffer)?;
            if length == 0 {
                return Ok(());
            }
            self.read_bytes += length as u64;
            let begun = &mut self.begun;
            // Bytes from earlier reads have no newline, so they aren't searched again.
            let searched = [begun[0].len(), begun[1].len()];
            let split = self.splitter.push(&buffer[..length], |channel, bytes| match channel {
                Channel::Stdout => begun[0].extend_from_slice(bytes),
                Channel::Stderr => begun[1].extend_from_slice(bytes),
                Channel::Entry | Channel::Content => {}
            });
            split.map_err(io::Error::other)?;
            for number in [0, 1] {
                let begun = &mut self.begun[number];
                let newline = memchr::memrchr(b'\n', &begun[searched[number]..]);
                let end = newline.map_or(0, |at| searched[number] + at + 1);
                let end = if begun.len() - end > MAX_LINE_BYTES { begun.len() } else { end };
                if end > 0 {
                    let lines: Vec<u8> = begun.drain(..end).collect();
                    self.write(number, lines, write)?;
                }
            }
        }
    }
}
