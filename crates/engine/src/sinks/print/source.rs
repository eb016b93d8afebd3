//! Converts a stored result into the segments to print.
//!
//! A result is a sequence of records, each with a header that gives its channel and length. The records of stdout and
//! stderr come first, followed by those of the output files.
//!
//! A result always produces the same bytes on each stream, so a later process can skip the bytes that an earlier one
//! has printed.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::ops::Range;

use titan_proto::capture::{CaptureChannel, HEADER_BYTES, InvalidRecord, MAX_RECORD_BYTES, parse_header};
use titan_store::cursors::ResultId;
use titan_store::spool::StoredResult;

use super::json_output::format_output;
use super::tagger::LineTagger;

/// The channels that are printed. All per-stream arrays in this module use the same indexes.
pub(super) const STREAMS: [CaptureChannel; 2] = [CaptureChannel::Stdout, CaptureChannel::Stderr];
pub(super) const STDOUT: usize = 0;
pub(super) const STDERR: usize = 1;
/// Minimum length of a record that is worth sending without a copy.
const MIN_ZERO_COPY_BYTES: u64 = 4 << 10;
/// Maximum length of an incomplete line that is buffered. A longer line is printed in parts.
const MAX_LINE_BYTES: usize = 1 << 20;

/// Bytes to write to one stream.
pub(super) struct PrintSegment {
    /// Index into [`STREAMS`].
    pub(super) stream: usize,
    /// The data to write, or `None` if the data is in the result's file.
    pub(super) bytes: Option<Vec<u8>>,
    /// The part of `bytes`, or of the file, that has not been written yet.
    pub(super) range: Range<u64>,
}

/// How stdout and stderr are interleaved.
pub(super) enum PrintLayout {
    /// All of stdout in a first pass over the result, then all of stderr in a second. `stream` is the stream of the
    /// current pass. `has_stderr` is set once stderr output is seen: most tasks have none, and need no second pass.
    Grouped { stream: usize, has_stderr: bool },
    /// Complete lines as they arrive. Each stream's last line is buffered until its newline arrives.
    Lines { incomplete_lines: [Vec<u8>; 2] },
    /// Both streams as they arrive, in JSON objects on stdout. The objects depend on timing, so no later process can
    /// continue them.
    Json,
}

/// The printable output of one attempt.
pub(super) struct PrintSource {
    /// `None` if no later process will print this output again.
    pub(super) result_id: Option<ResultId>,
    /// False while the attempt may write more.
    pub(super) is_complete: bool,
    pub(super) segments: VecDeque<PrintSegment>,
    /// What to print on stdout after the attempt's complete output.
    pub(super) last_line: Option<Vec<u8>>,
    result: Option<StoredResult>,
    /// The byte range of the result that has not been read yet. It starts at a record boundary.
    unread_range: Range<u64>,
    /// True once reading has reached the output files, which are stored after stdout and stderr.
    has_reached_files: bool,
    layout: PrintLayout,
    /// With `--tag`, adds a prefix to each line of each stream.
    taggers: Option<[LineTagger; 2]>,
    /// For each stream, the number of bytes that an earlier process has printed and that remain to be skipped.
    bytes_to_skip: [u64; 2],
}

impl PrintSource {
    pub(super) fn new(
        result_id: Option<ResultId>,
        layout: PrintLayout,
        tagger: Option<LineTagger>,
        bytes_to_skip: [u64; 2],
    ) -> Self {
        let taggers = tagger.map(|tagger| [tagger.clone(), tagger]);
        let segments = VecDeque::new();
        Self {
            result_id,
            is_complete: false,
            segments,
            last_line: None,
            result: None,
            unread_range: 0..0,
            has_reached_files: false,
            layout,
            taggers,
            bytes_to_skip,
        }
    }

    /// Extends the source to the bytes that have arrived so far.
    ///
    /// `result` is a newly opened handle, because the stored result may have moved. It is `None` if the result has been
    /// deleted, in which case the previous handle stays in use.
    pub(super) fn update(&mut self, result: Option<StoredResult>) -> io::Result<()> {
        self.result = result.or(self.result.take());
        self.unread_range.end = self.result.as_ref().map_or(Ok(0), StoredResult::stored_bytes)?;
        Ok(())
    }

    /// Returns the result's file, or `None` if the result is small enough to be held in memory.
    pub(super) fn file(&self) -> Option<&File> {
        if let Some(StoredResult::OnDisk(file)) = &self.result { Some(file) } else { None }
    }

    /// Returns the number of unread bytes, given the current size of the result.
    pub(super) fn unread_bytes(&self, stored_bytes: u64) -> u64 {
        if self.has_reached_files { 0 } else { stored_bytes.saturating_sub(self.unread_range.start) }
    }

    /// Tags `bytes` if tagging is enabled, and queues them for `stream`.
    pub(super) fn push(&mut self, stream: usize, mut bytes: Vec<u8>) {
        if let Some(taggers) = &mut self.taggers {
            bytes = taggers[stream].apply(&bytes);
        }
        self.push_segment(PrintSegment { stream, range: 0..bytes.len() as u64, bytes: Some(bytes) });
    }

    /// Queues the part of a segment that no earlier process has printed.
    fn push_segment(&mut self, mut segment: PrintSegment) {
        let skipped_bytes = self.bytes_to_skip[segment.stream].min(segment.range.end - segment.range.start);
        self.bytes_to_skip[segment.stream] -= skipped_bytes;
        segment.range.start += skipped_bytes;
        if !segment.range.is_empty() {
            self.segments.push_back(segment);
        }
    }

    /// Reads more of the result, which may add segments. Returns false if no more output is available for now.
    pub(super) fn advance(&mut self) -> io::Result<bool> {
        if !self.has_reached_files && (self.read_zero_copy_record()? || self.read_records()?) {
            return Ok(true);
        }
        match &mut self.layout {
            PrintLayout::Grouped { stream: stream @ STDOUT, has_stderr: true } => {
                *stream = STDERR;
                self.unread_range.start = 0;
                self.has_reached_files = false;
                return Ok(true);
            }
            PrintLayout::Lines { incomplete_lines } if self.is_complete => {
                for (stream, rest) in std::mem::take(incomplete_lines).into_iter().enumerate() {
                    self.push(stream, rest);
                }
            }
            _ => {}
        }
        if let Some(line) = self.last_line.take() {
            self.push(STDOUT, line);
        }
        Ok(!self.segments.is_empty())
    }

    /// Adds the next record as a range of the file, if it is long and can be printed unchanged. Returns whether it was
    /// added.
    fn read_zero_copy_record(&mut self) -> io::Result<bool> {
        let (&PrintLayout::Grouped { stream, .. }, None, Some(_)) = (&self.layout, &self.taggers, self.file()) else {
            return Ok(false);
        };
        let Some((channel, length)) = read_header(&self.peek(HEADER_BYTES)?)? else { return Ok(false) };
        let start = self.unread_range.start + HEADER_BYTES as u64;
        let end = self.unread_range.end.min(start + length as u64);
        let is_zero_copy = channel == STREAMS[stream] && end - start >= MIN_ZERO_COPY_BYTES;
        if is_zero_copy {
            self.unread_range.start = end;
            self.push_segment(PrintSegment { stream, bytes: None, range: start..end });
        }
        Ok(is_zero_copy)
    }

    /// Adds the records in the next block of the result. Returns false if there are none.
    fn read_records(&mut self) -> io::Result<bool> {
        let block = self.peek(HEADER_BYTES + MAX_RECORD_BYTES)?;
        // The output of a lost attempt may end within a record.
        let is_last_block = self.is_complete && self.unread_range.start + block.len() as u64 == self.unread_range.end;
        let mut rest = &block[..];
        let mut output = [Vec::new(), Vec::new()];
        while let Some((channel, length)) = read_header(rest)? {
            let Some(stream) = STREAMS.iter().position(|candidate| *candidate == channel) else {
                self.has_reached_files = true;
                break;
            };
            let body = &rest[HEADER_BYTES..];
            let Some(record) = body.get(..length).or(is_last_block.then_some(body)) else { break };
            output[stream].extend_from_slice(record);
            rest = &body[record.len()..];
        }
        self.unread_range.start += (block.len() - rest.len()) as u64;
        for (output_stream, bytes) in output.into_iter().enumerate().filter(|(_, bytes)| !bytes.is_empty()) {
            match &mut self.layout {
                PrintLayout::Grouped { stream, .. } if *stream == output_stream => self.push(output_stream, bytes),
                PrintLayout::Grouped { has_stderr, .. } => *has_stderr = true,
                PrintLayout::Lines { incomplete_lines } => {
                    let lines = take_complete_lines(&mut incomplete_lines[output_stream], &bytes);
                    self.push(output_stream, lines);
                }
                PrintLayout::Json => {
                    // Nobody waits for the output of a cancelled task, which has no result ID.
                    if let Some((task, Some(attempt))) = self.result_id {
                        self.push(STDOUT, format_output(task, attempt, STREAMS[output_stream], &bytes));
                    }
                }
            }
        }
        Ok(rest.len() < block.len())
    }

    /// Returns up to `max_bytes` from the start of the unread range, without consuming them.
    fn peek(&self, max_bytes: usize) -> io::Result<Vec<u8>> {
        let mut block =
            vec![0; self.unread_range.end.saturating_sub(self.unread_range.start).min(max_bytes as u64) as usize];
        if !block.is_empty()
            && let Some(result) = self.result.as_ref()
        {
            result.read_exact_at(&mut block, self.unread_range.start)?;
        }
        Ok(block)
    }
}

fn read_header(bytes: &[u8]) -> io::Result<Option<(CaptureChannel, usize)>> {
    let Some(header) = bytes.first_chunk() else { return Ok(None) };
    let (channel, length) = parse_header(*header).ok_or_else(|| io::Error::other(InvalidRecord))?;
    Ok(Some((channel, length as usize)))
}

/// Appends bytes to an incomplete line, then removes and returns all complete lines. If the remainder is longer than
/// [`MAX_LINE_BYTES`], it is returned too.
fn take_complete_lines(incomplete_line: &mut Vec<u8>, bytes: &[u8]) -> Vec<u8> {
    let complete_len = memchr::memrchr(b'\n', bytes).map_or(0, |newline| incomplete_line.len() + newline + 1);
    incomplete_line.extend_from_slice(bytes);
    let take_len =
        if incomplete_line.len() - complete_len > MAX_LINE_BYTES { incomplete_line.len() } else { complete_len };
    incomplete_line.drain(..take_len).collect()
}
