//! Turns a stored result into the pieces that are printed. The same result always gives the same bytes on each stream, so
//! a later process can skip what an earlier one has printed.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::ops::Range;

use titan_proto::capture::{Channel, HEADER_BYTES, MAX_RECORD_BYTES, NoRecord, parse_header};
use titan_store::cursors::ResultId;
use titan_store::spool::StoredResult;

use super::tagged::Tagged;

/// The printed channels. Arrays of two are indexed like this one.
pub(super) const STREAMS: [Channel; 2] = [Channel::Stdout, Channel::Stderr];
pub(super) const STDOUT: usize = 0;
pub(super) const STDERR: usize = 1;
/// Length from which a record is worth sending without a copy.
const MIN_RANGE_BYTES: u64 = 4 << 10;
/// Maximum length of an incomplete line that is held back. A longer line is printed in parts.
const MAX_LINE_BYTES: usize = 1 << 20;

/// Bytes that are to be written to one stream.
pub(super) struct Piece {
    pub(super) stream: usize,
    /// `None` if the range refers to the result's file.
    pub(super) bytes: Option<Vec<u8>>,
    /// The part that has not been written.
    pub(super) range: Range<u64>,
}

pub(super) enum Layout {
    /// All of stdout, then all of stderr. Most tasks have no stderr, and need no second pass.
    Grouped { stream: usize, has_stderr: bool },
    /// Complete lines as they arrive.
    Lines { incomplete: [Vec<u8>; 2] },
}

/// The output of one attempt.
pub(super) struct Source {
    /// `None` if no later process prints this again.
    pub(super) id: Option<ResultId>,
    /// False while the attempt may write more.
    pub(super) is_complete: bool,
    pub(super) pieces: VecDeque<Piece>,
    result: Option<StoredResult>,
    /// The part of the result that has not been read. It starts at a record.
    unread: Range<u64>,
    /// True once the output files, which follow the printed output, have been reached.
    is_at_files: bool,
    layout: Layout,
    tags: Option<[Tagged; 2]>,
    /// Bytes that an earlier process has printed, and that have not been skipped yet.
    skip_bytes: [u64; 2],
}

impl Source {
    pub(super) fn new(id: Option<ResultId>, layout: Layout, tag: Option<Tagged>, skip_bytes: [u64; 2]) -> Self {
        let tags = tag.map(|tag| [tag.clone(), tag]);
        let pieces = VecDeque::new();
        Self {
            id,
            is_complete: false,
            pieces,
            result: None,
            unread: 0..0,
            is_at_files: false,
            layout,
            tags,
            skip_bytes,
        }
    }

    /// Extends the source to what has arrived by now. The spool may have moved the result, or deleted it (`None`).
    pub(super) fn update(&mut self, result: Option<StoredResult>) -> io::Result<()> {
        self.result = result.or(self.result.take());
        self.unread.end = self.result.as_ref().map_or(Ok(0), StoredResult::stored_bytes)?;
        Ok(())
    }

    pub(super) fn file(&self) -> Option<&File> {
        if let Some(StoredResult::Long(file)) = &self.result { Some(file) } else { None }
    }

    /// Returns how much of a result of this length has not been read.
    pub(super) fn unread_bytes(&self, stored_bytes: u64) -> u64 {
        if self.is_at_files { 0 } else { stored_bytes.saturating_sub(self.unread.start) }
    }

    pub(super) fn push(&mut self, stream: usize, mut bytes: Vec<u8>) {
        if let Some(tags) = &mut self.tags {
            bytes = tags[stream].apply(&bytes);
        }
        self.push_piece(Piece { stream, range: 0..bytes.len() as u64, bytes: Some(bytes) });
    }

    fn push_piece(&mut self, mut piece: Piece) {
        let skipped = self.skip_bytes[piece.stream].min(piece.range.end - piece.range.start);
        self.skip_bytes[piece.stream] -= skipped;
        piece.range.start += skipped;
        if !piece.range.is_empty() {
            self.pieces.push_back(piece);
        }
    }

    /// Reads on, which may add pieces. Returns false if there is nothing more for now.
    pub(super) fn advance(&mut self) -> io::Result<bool> {
        if !self.is_at_files && (self.read_long_record()? || self.read_records()?) {
            return Ok(true);
        }
        match &mut self.layout {
            Layout::Grouped { stream: stream @ STDOUT, has_stderr: true } => {
                *stream = STDERR;
                self.unread.start = 0;
                self.is_at_files = false;
                return Ok(true);
            }
            Layout::Lines { incomplete } if self.is_complete => {
                std::mem::take(incomplete).into_iter().enumerate().for_each(|(stream, rest)| self.push(stream, rest));
            }
            _ => {}
        }
        Ok(!self.pieces.is_empty())
    }

    /// Adds the next record as a range of the file, if it is long and printed unchanged.
    fn read_long_record(&mut self) -> io::Result<bool> {
        let (&Layout::Grouped { stream, .. }, None, Some(_)) = (&self.layout, &self.tags, self.file()) else {
            return Ok(false);
        };
        let Some((channel, length)) = header_of(&self.read(HEADER_BYTES)?)? else { return Ok(false) };
        let start = self.unread.start + HEADER_BYTES as u64;
        let end = self.unread.end.min(start + length as u64);
        let is_long = channel == STREAMS[stream] && end - start >= MIN_RANGE_BYTES;
        if is_long {
            self.unread.start = end;
            self.push_piece(Piece { stream, bytes: None, range: start..end });
        }
        Ok(is_long)
    }

    /// Adds the records in the next block. Returns false if it has none.
    fn read_records(&mut self) -> io::Result<bool> {
        let block = self.read(HEADER_BYTES + MAX_RECORD_BYTES)?;
        // The output of a lost attempt may end within a record.
        let is_last = self.is_complete && self.unread.start + block.len() as u64 == self.unread.end;
        let mut rest = &block[..];
        let mut output = [Vec::new(), Vec::new()];
        while let Some((channel, length)) = header_of(rest)? {
            let Some(stream) = STREAMS.iter().position(|printed| *printed == channel) else {
                self.is_at_files = true;
                break;
            };
            let body = &rest[HEADER_BYTES..];
            let Some(record) = body.get(..length).or(is_last.then_some(body)) else { break };
            output[stream].extend_from_slice(record);
            rest = &body[record.len()..];
        }
        self.unread.start += (block.len() - rest.len()) as u64;
        for (of, bytes) in output.into_iter().enumerate().filter(|(_, bytes)| !bytes.is_empty()) {
            match &mut self.layout {
                Layout::Grouped { stream, .. } if *stream == of => self.push(of, bytes),
                Layout::Grouped { has_stderr, .. } => *has_stderr = true,
                Layout::Lines { incomplete } => {
                    let lines = complete_lines(&mut incomplete[of], &bytes);
                    self.push(of, lines);
                }
            }
        }
        Ok(rest.len() < block.len())
    }

    fn read(&self, max_bytes: usize) -> io::Result<Vec<u8>> {
        let mut block = vec![0; self.unread.end.saturating_sub(self.unread.start).min(max_bytes as u64) as usize];
        if let Some(result) = self.result.as_ref().filter(|_| !block.is_empty()) {
            result.read_exact_at(&mut block, self.unread.start)?;
        }
        Ok(block)
    }
}

fn header_of(bytes: &[u8]) -> io::Result<Option<(Channel, usize)>> {
    let Some(header) = bytes.first_chunk() else { return Ok(None) };
    let (channel, length) = parse_header(*header).ok_or_else(|| io::Error::other(NoRecord))?;
    Ok(Some((channel, length as usize)))
}

/// Appends bytes to an incomplete line, and takes the lines that are then complete.
fn complete_lines(incomplete: &mut Vec<u8>, bytes: &[u8]) -> Vec<u8> {
    let end = memchr::memrchr(b'\n', bytes).map_or(0, |newline| incomplete.len() + newline + 1);
    incomplete.extend_from_slice(bytes);
    let end = if incomplete.len() - end > MAX_LINE_BYTES { incomplete.len() } else { end };
    incomplete.drain(..end).collect()
}
