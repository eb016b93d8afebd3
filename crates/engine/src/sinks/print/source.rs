//! Converts a stored result into the segments to print.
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
    pub(super) stream: usize,
    /// `None` if the range refers to the result's file.
    pub(super) bytes: Option<Vec<u8>>,
    /// The part that has not been written yet.
    pub(super) range: Range<u64>,
}

/// How stdout and stderr are interleaved.
pub(super) enum PrintLayout {
    /// All of stdout, then all of stderr. Most tasks have no stderr, and need no second pass.
    Grouped { stream: usize, has_stderr: bool },
    /// Complete lines as they arrive.
    Lines { incomplete: [Vec<u8>; 2] },
}

/// The printable output of one attempt.
pub(super) struct PrintSource {
    /// `None` if no later process will print this output again.
    pub(super) id: Option<ResultId>,
    /// False while the attempt may write more.
    pub(super) is_complete: bool,
    pub(super) segments: VecDeque<PrintSegment>,
    result: Option<StoredResult>,
    /// The byte range of the result that has not been read yet. It starts at a record boundary.
    unread: Range<u64>,
    /// True once reading has reached the output files, which are stored after stdout and stderr.
    has_reached_files: bool,
    layout: PrintLayout,
    taggers: Option<[LineTagger; 2]>,
    /// For each stream, the number of bytes that an earlier process has printed and that remain to be skipped.
    skip_bytes: [u64; 2],
}

impl PrintSource {
    pub(super) fn new(
        id: Option<ResultId>,
        layout: PrintLayout,
        tagger: Option<LineTagger>,
        skip_bytes: [u64; 2],
    ) -> Self {
        let taggers = tagger.map(|tagger| [tagger.clone(), tagger]);
        let segments = VecDeque::new();
        Self {
            id,
            is_complete: false,
            segments,
            result: None,
            unread: 0..0,
            has_reached_files: false,
            layout,
            taggers,
            skip_bytes,
        }
    }

    /// Extends the source to the bytes that have arrived so far.
    ///
    /// `result` is a new handle, because the spool may have moved the result. It is `None` if the spool has deleted the
    /// result, in which case the previous handle stays in use.
    pub(super) fn update(&mut self, result: Option<StoredResult>) -> io::Result<()> {
        self.result = result.or(self.result.take());
        self.unread.end = self.result.as_ref().map_or(Ok(0), StoredResult::stored_bytes)?;
        Ok(())
    }

    pub(super) fn file(&self) -> Option<&File> {
        if let Some(StoredResult::Large(file)) = &self.result { Some(file) } else { None }
    }

    /// Returns the number of unread bytes, given the current size of the result.
    pub(super) fn unread_bytes(&self, stored_bytes: u64) -> u64 {
        if self.has_reached_files { 0 } else { stored_bytes.saturating_sub(self.unread.start) }
    }

    pub(super) fn push(&mut self, stream: usize, mut bytes: Vec<u8>) {
        if let Some(taggers) = &mut self.taggers {
            bytes = taggers[stream].apply(&bytes);
        }
        self.push_segment(PrintSegment { stream, range: 0..bytes.len() as u64, bytes: Some(bytes) });
    }

    fn push_segment(&mut self, mut segment: PrintSegment) {
        let skipped_bytes = self.skip_bytes[segment.stream].min(segment.range.end - segment.range.start);
        self.skip_bytes[segment.stream] -= skipped_bytes;
        segment.range.start += skipped_bytes;
        if !segment.range.is_empty() {
            self.segments.push_back(segment);
        }
    }

    /// Reads more of the result, which may add segments. Returns false if no more output is available for now.
    pub(super) fn advance(&mut self) -> io::Result<bool> {
        if !self.has_reached_files && (self.read_long_record()? || self.read_records()?) {
            return Ok(true);
        }
        match &mut self.layout {
            PrintLayout::Grouped { stream: stream @ STDOUT, has_stderr: true } => {
                *stream = STDERR;
                self.unread.start = 0;
                self.has_reached_files = false;
                return Ok(true);
            }
            PrintLayout::Lines { incomplete } if self.is_complete => {
                std::mem::take(incomplete).into_iter().enumerate().for_each(|(stream, rest)| self.push(stream, rest));
            }
            _ => {}
        }
        Ok(!self.segments.is_empty())
    }

    /// Adds the next record as a range of the file, if it is long and can be printed unchanged. Returns whether it was
    /// added.
    fn read_long_record(&mut self) -> io::Result<bool> {
        let (&PrintLayout::Grouped { stream, .. }, None, Some(_)) = (&self.layout, &self.taggers, self.file()) else {
            return Ok(false);
        };
        let Some((channel, length)) = read_header(&self.peek(HEADER_BYTES)?)? else { return Ok(false) };
        let start = self.unread.start + HEADER_BYTES as u64;
        let end = self.unread.end.min(start + length as u64);
        let is_long = channel == STREAMS[stream] && end - start >= MIN_ZERO_COPY_BYTES;
        if is_long {
            self.unread.start = end;
            self.push_segment(PrintSegment { stream, bytes: None, range: start..end });
        }
        Ok(is_long)
    }

    /// Adds the records in the next block of the result. Returns false if there are none.
    fn read_records(&mut self) -> io::Result<bool> {
        let block = self.peek(HEADER_BYTES + MAX_RECORD_BYTES)?;
        // The output of a lost attempt may end within a record.
        let is_last_block = self.is_complete && self.unread.start + block.len() as u64 == self.unread.end;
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
        self.unread.start += (block.len() - rest.len()) as u64;
        for (index, bytes) in output.into_iter().enumerate().filter(|(_, bytes)| !bytes.is_empty()) {
            match &mut self.layout {
                PrintLayout::Grouped { stream, .. } if *stream == index => self.push(index, bytes),
                PrintLayout::Grouped { has_stderr, .. } => *has_stderr = true,
                PrintLayout::Lines { incomplete } => {
                    let lines = take_complete_lines(&mut incomplete[index], &bytes);
                    self.push(index, lines);
                }
            }
        }
        Ok(rest.len() < block.len())
    }

    fn peek(&self, max_bytes: usize) -> io::Result<Vec<u8>> {
        let mut block = vec![0; self.unread.end.saturating_sub(self.unread.start).min(max_bytes as u64) as usize];
        if let Some(result) = self.result.as_ref().filter(|_| !block.is_empty()) {
            result.read_exact_at(&mut block, self.unread.start)?;
        }
        Ok(block)
    }
}

fn read_header(bytes: &[u8]) -> io::Result<Option<(CaptureChannel, usize)>> {
    let Some(header) = bytes.first_chunk() else { return Ok(None) };
    let (channel, length) = parse_header(*header).ok_or_else(|| io::Error::other(InvalidRecord))?;
    Ok(Some((channel, length as usize)))
}

/// Appends bytes to an incomplete line, then removes and returns all complete lines.
fn take_complete_lines(incomplete: &mut Vec<u8>, bytes: &[u8]) -> Vec<u8> {
    let end = memchr::memrchr(b'\n', bytes).map_or(0, |newline| incomplete.len() + newline + 1);
    incomplete.extend_from_slice(bytes);
    let end = if incomplete.len() - end > MAX_LINE_BYTES { incomplete.len() } else { end };
    incomplete.drain(..end).collect()
}
