//! Finds where the records of a byte stream end. It holds one buffer, however long the records are.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};

use memchr::{memchr, memchr3, memmem};
use serde::{Deserialize, Serialize};

use crate::as_text;
use crate::units::human_size;

/// Maximum distance that is searched for the end of a record.
pub const MAX_RECORD_BYTES: u64 = 256 << 20;
const READ_BYTES: usize = 256 << 10;
/// Size of the first read after a skip, where the next boundary is usually near.
const FIRST_READ_BYTES: usize = 4 << 10;
const MIN_READ_BYTES: usize = 64;
/// Number of bytes at the start of a stream that are needed again when splitting resumes.
pub const MAX_DETECTED_BYTES: usize = 64 << 10;
const UTF8_MARK: &[u8] = b"\xef\xbb\xbf";

/// How records are delimited.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Records {
    /// A record ends between `end` and `start`. If both are empty, each byte is a record.
    Delimited {
        #[serde(with = "as_text")]
        end: Vec<u8>,
        #[serde(with = "as_text")]
        start: Vec<u8>,
    },
    /// A record ends at a line ending outside double quotes. A quote is special only at the start of a field.
    Csv {
        /// `None`: detected from the first row.
        separator: Option<u8>,
    },
}

/// A stream that can skip bytes without copying them.
pub trait Skip: Read {
    /// Skips `bytes`, or the rest of the stream if that is less. Returns the number skipped.
    fn skip(&mut self, bytes: u64) -> io::Result<u64>;
}

/// Reads a stream from one record boundary to the next.
pub(super) struct Scanner<R> {
    input: R,
    buffer: Vec<u8>,
    /// Offset of the buffer in the stream.
    buffer_offset: u64,
    /// Position in the buffer up to which it has been scanned.
    scanned: usize,
    read_bytes: usize,
}

impl Records {
    pub fn lines() -> Self {
        Self::Delimited { end: b"\n".to_vec(), start: Vec::new() }
    }

    pub fn csv(separator: Option<u8>) -> Self {
        Self::Csv { separator }
    }

    /// Returns how many bytes before a boundary identify it. `None` if that depends on the whole stream.
    pub(super) fn context_bytes(&self) -> Option<u64> {
        match self {
            Self::Delimited { end, .. } => Some(end.len() as u64),
            Self::Csv { .. } => None,
        }
    }
}

impl Skip for File {
    fn skip(&mut self, bytes: u64) -> io::Result<u64> {
        let position = self.stream_position()?;
        let bytes = bytes.min(self.metadata()?.len().saturating_sub(position));
        self.seek(SeekFrom::Start(position + bytes)).map(|_| bytes)
    }
}

impl<S: Skip + ?Sized> Skip for Box<S> {
    fn skip(&mut self, bytes: u64) -> io::Result<u64> {
        (**self).skip(bytes)
    }
}

impl<R: Skip> Scanner<R> {
    pub(super) fn new(input: R) -> Self {
        Self { input, buffer: Vec::new(), buffer_offset: 0, scanned: 0, read_bytes: MIN_READ_BYTES }
    }

    pub(super) fn offset(&self) -> u64 {
        self.buffer_offset + self.scanned as u64
    }

    /// Returns the next `bytes` bytes without consuming them, or fewer at the end of the stream.
    pub(super) fn peek(&mut self, bytes: usize) -> io::Result<&[u8]> {
        while self.unscanned().len() < bytes && self.fill()? {}
        Ok(&self.unscanned()[..bytes.min(self.unscanned().len())])
    }

    /// Returns the usual CSV separator that the next row has most often outside quotes. A comma wins a tie.
    pub(super) fn detect_separator(&mut self) -> io::Result<u8> {
        let mut counts = [(b'|', 0), (b'\t', 0), (b';', 0), (b',', 0)];
        let mut is_quoted = false;
        for at in 0..MAX_DETECTED_BYTES {
            match self.peek(at + 1)?.get(at) {
                Some(b'"') => is_quoted = !is_quoted,
                Some(_) if is_quoted => {}
                None | Some(b'\n' | b'\r') => break,
                Some(byte) => counts.iter_mut().filter(|(separator, _)| separator == byte).for_each(|it| it.1 += 1),
            }
        }
        Ok(counts.into_iter().max_by_key(|(_, count)| *count).map_or(b',', |(separator, _)| separator))
    }

    /// Moves forward to an offset, or to the end of the stream.
    pub(super) fn skip_to(&mut self, offset: u64) -> io::Result<()> {
        let buffer_end = self.buffer_offset + self.buffer.len() as u64;
        if offset <= buffer_end {
            self.scanned = (offset.max(self.offset()) - self.buffer_offset) as usize;
            return Ok(());
        }
        self.buffer_offset = buffer_end + self.input.skip(offset - buffer_end)?;
        self.buffer.clear();
        self.scanned = 0;
        self.read_bytes = FIRST_READ_BYTES;
        Ok(())
    }

    /// Moves to the first boundary at or after `min_offset`. Returns false at the end of the stream.
    pub(super) fn next_boundary(&mut self, records: &Records, min_offset: u64) -> io::Result<bool> {
        match records {
            Records::Delimited { end, start } => self.next_delimiter(end, start, min_offset),
            Records::Csv { separator } => self.next_row(separator.unwrap_or(b',')),
        }
    }

    fn next_delimiter(&mut self, end: &[u8], start: &[u8], min_offset: u64) -> io::Result<bool> {
        let from = self.offset();
        self.skip_to(min_offset.saturating_sub(end.len() as u64))?;
        if end.is_empty() && start.is_empty() {
            return Ok(self.offset() >= min_offset);
        }
        let joined;
        let delimiter = if start.is_empty() {
            end
        } else {
            joined = [end, start].concat();
            &joined
        };
        loop {
            let found = match delimiter {
                [byte] => memchr(*byte, self.unscanned()),
                _ => memmem::find(self.unscanned(), delimiter),
            };
            if let Some(at) = found {
                self.scanned += at + end.len();
                return Ok(true);
            }
            // A delimiter may straddle two reads.
            self.scanned = self.scanned.max(self.buffer.len().saturating_sub(delimiter.len() - 1));
            if self.offset() - from > MAX_RECORD_BYTES {
                return Err(too_long(from, "check --recend and --recstart"));
            }
            if !self.fill()? {
                self.scanned = self.buffer.len();
                return Ok(false);
            }
        }
    }

    fn next_row(&mut self, separator: u8) -> io::Result<bool> {
        let from = self.offset();
        if from == 0 && self.peek(1)? == &UTF8_MARK[..1] && self.peek(UTF8_MARK.len())? == UTF8_MARK {
            self.scanned += UTF8_MARK.len();
        }
        let mut is_field_start = true;
        loop {
            let text = self.unscanned();
            let found = memchr3(b'"', b'\n', b'\r', text);
            let before = &text[..found.unwrap_or(text.len())];
            if let Some(last) = before.iter().rfind(|byte| **byte != b' ' || separator == b' ') {
                is_field_start = *last == separator;
            }
            let Some(at) = found else {
                self.scanned = self.buffer.len();
                self.check_row_length(from)?;
                if self.fill()? {
                    continue;
                }
                return Ok(false);
            };
            let byte = text[at];
            self.scanned += at + 1;
            match byte {
                b'"' if is_field_start => {
                    self.close_quote(from)?;
                    // A doubled quote continues the field.
                    is_field_start = self.peek(1)? == b"\"";
                }
                b'"' => self.check_row_length(from)?,
                b'\r' if self.peek(1)? == b"\n" => {}
                _ => return Ok(true),
            }
        }
    }

    /// Moves past the next double quote.
    fn close_quote(&mut self, row_offset: u64) -> io::Result<()> {
        loop {
            self.check_row_length(row_offset)?;
            if let Some(at) = memchr(b'"', self.unscanned()) {
                self.scanned += at + 1;
                return Ok(());
            }
            self.scanned = self.buffer.len();
            if !self.fill()? {
                return Err(io::Error::other(format!("the CSV row at byte {row_offset} has an unclosed quote")));
            }
        }
    }

    fn check_row_length(&self, row_offset: u64) -> io::Result<()> {
        match self.offset() - row_offset {
            ..=MAX_RECORD_BYTES => Ok(()),
            _ => Err(too_long(row_offset, "check for an unclosed quote")),
        }
    }

    fn unscanned(&self) -> &[u8] {
        &self.buffer[self.scanned..]
    }

    /// Drops the scanned bytes and reads more. Returns false at the end of the stream.
    fn fill(&mut self) -> io::Result<bool> {
        self.buffer.drain(..self.scanned);
        self.buffer_offset += std::mem::take(&mut self.scanned) as u64;
        let kept = self.buffer.len();
        self.buffer.resize(kept + self.read_bytes, 0);
        let read = loop {
            match self.input.read(&mut self.buffer[kept..]) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                read => break read,
            }
        };
        self.buffer.truncate(kept + read.as_ref().map_or(0, |length| *length));
        // The room is zeroed before each read, so it grows only as long as the reads fill it.
        self.read_bytes = (2 * (self.buffer.len() - kept)).clamp(MIN_READ_BYTES, READ_BYTES);
        Ok(read? > 0)
    }
}

fn too_long(offset: u64, remedy: &str) -> io::Error {
    let limit = human_size(MAX_RECORD_BYTES);
    io::Error::other(format!("the record near byte {offset} exceeds the limit of {limit}; {remedy}"))
}
