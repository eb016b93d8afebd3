//! Finds the boundaries between records, such as lines or CSV rows, in a byte stream. Memory use does not depend on the
//! length of the records.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};

use memchr::{memchr, memchr3, memmem};
use serde::{Deserialize, Serialize};

use crate::as_text;
use crate::units::human_size;

/// Maximum number of bytes to search for the end of a record.
pub const MAX_RECORD_BYTES: u64 = 256 << 20;
const MAX_READ_BYTES: usize = 256 << 10;
/// Size of the first read after skipping ahead in the stream. It is small because the next boundary is usually close.
const POST_SKIP_READ_BYTES: usize = 4 << 10;
const MIN_READ_BYTES: usize = 64;
/// Maximum number of leading bytes that are scanned to detect the CSV separator. The detection runs again when
/// splitting resumes in the middle of a stream, so a saved stream must retain these bytes.
pub const SEPARATOR_DETECTION_BYTES: usize = 64 << 10;
/// Prefix of an optional first line, such as `sep=;`, that declares the separator for spreadsheet applications.
pub(super) const SEPARATOR_DIRECTIVE_PREFIX: &[u8] = b"sep=";
const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";

/// How records are delimited.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecordFormat {
    /// A boundary lies between an `end_marker` and a directly following `start_marker`, which together form the
    /// delimiter. If both are empty, each byte is a record.
    Delimited {
        #[serde(with = "as_text")]
        #[serde(rename = "end")]
        end_marker: Vec<u8>,
        #[serde(with = "as_text")]
        #[serde(rename = "start")]
        start_marker: Vec<u8>,
    },
    /// A record ends at a line ending outside double quotes. A quote is special only at the start of a field.
    Csv {
        /// The field separator, or `None` to detect it from the first row.
        separator: Option<u8>,
    },
}

/// A stream that can skip bytes without copying them.
pub trait SkipRead: Read {
    /// Skips `len` bytes, or to the end of the stream if that comes first. Returns the number of bytes skipped.
    fn skip(&mut self, len: u64) -> io::Result<u64>;
}

/// Reads a stream from one record boundary to the next.
pub(super) struct RecordScanner<R> {
    input: R,
    buffer: Vec<u8>,
    /// Offset of the buffer in the stream.
    buffer_offset: u64,
    /// Index of the first unscanned byte in the buffer.
    scan_index: usize,
    /// Number of bytes to request in the next read.
    next_read_bytes: usize,
}

impl RecordFormat {
    pub fn lines() -> Self {
        Self::Delimited { end_marker: b"\n".to_vec(), start_marker: Vec::new() }
    }

    pub fn csv(separator: Option<u8>) -> Self {
        Self::Csv { separator }
    }

    /// Returns the number of bytes before a boundary that are needed to recognize it, or `None` if the stream must be
    /// scanned from its start.
    pub(super) fn lookbehind_bytes(&self) -> Option<u64> {
        match self {
            Self::Delimited { end_marker, .. } => Some(end_marker.len() as u64),
            Self::Csv { .. } => None,
        }
    }
}

impl SkipRead for File {
    fn skip(&mut self, len: u64) -> io::Result<u64> {
        let position = self.stream_position()?;
        let len = len.min(self.metadata()?.len().saturating_sub(position));
        self.seek(SeekFrom::Start(position + len)).map(|_| len)
    }
}

impl<S: SkipRead + ?Sized> SkipRead for Box<S> {
    fn skip(&mut self, len: u64) -> io::Result<u64> {
        (**self).skip(len)
    }
}

impl<R: SkipRead> RecordScanner<R> {
    pub(super) fn new(input: R) -> Self {
        Self { input, buffer: Vec::new(), buffer_offset: 0, scan_index: 0, next_read_bytes: MIN_READ_BYTES }
    }

    pub(super) fn offset(&self) -> u64 {
        self.buffer_offset + self.scan_index as u64
    }

    /// Returns the next `len` bytes without consuming them, or fewer at the end of the stream.
    pub(super) fn peek(&mut self, len: usize) -> io::Result<&[u8]> {
        while self.unscanned().len() < len && self.fill()? {}
        Ok(&self.unscanned()[..len.min(self.unscanned().len())])
    }

    /// Returns the start of the stream without consuming it. Waits for at most `awaited_bytes`, or for the first byte.
    pub(super) fn peek_start(&mut self, awaited_bytes: u64) -> io::Result<&[u8]> {
        self.next_read_bytes = SEPARATOR_DETECTION_BYTES;
        self.peek(awaited_bytes.clamp(1, SEPARATOR_DETECTION_BYTES as u64) as usize)?;
        Ok(self.unscanned())
    }

    /// Returns `true` if the next line is a directive such as `sep=;`.
    pub(super) fn peek_separator_directive(&mut self) -> io::Result<bool> {
        let bom = if self.starts_with(UTF8_BOM)? { UTF8_BOM } else { &[] };
        let prefix = [bom, SEPARATOR_DIRECTIVE_PREFIX].concat();
        Ok(self.starts_with(&prefix)? && matches!(self.peek(prefix.len() + 2)?[prefix.len()..], [_, b'\r' | b'\n']))
    }

    /// Compares byte by byte, so that it waits for more input only while the input matches.
    fn starts_with(&mut self, prefix: &[u8]) -> io::Result<bool> {
        for len in 1..=prefix.len() {
            if self.peek(len)? != &prefix[..len] {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whichever of `,`, `;`, tab and `|` occurs most often outside quotes in the next row. A comma wins a tie.
    pub(super) fn detect_separator(&mut self) -> io::Result<u8> {
        // The comma is last because `max_by_key` returns the last of several equal elements.
        let mut separator_counts = [(b'|', 0), (b'\t', 0), (b';', 0), (b',', 0)];
        let mut is_quoted = false;
        for index in 0..SEPARATOR_DETECTION_BYTES {
            match self.peek(index + 1)?.get(index) {
                Some(b'"') => is_quoted = !is_quoted,
                Some(_) if is_quoted => {}
                None | Some(b'\n' | b'\r') => break,
                Some(byte) => {
                    for (_, count) in separator_counts.iter_mut().filter(|(separator, _)| separator == byte) {
                        *count += 1;
                    }
                }
            }
        }
        Ok(separator_counts.into_iter().max_by_key(|(_, count)| *count).map_or(b',', |(separator, _)| separator))
    }

    /// Moves forward to an offset, or to the end of the stream.
    pub(super) fn skip_to(&mut self, offset: u64) -> io::Result<()> {
        let buffer_end = self.buffer_offset + self.buffer.len() as u64;
        if offset <= buffer_end {
            self.scan_index = (offset.max(self.offset()) - self.buffer_offset) as usize;
            return Ok(());
        }
        self.buffer_offset = buffer_end + self.input.skip(offset - buffer_end)?;
        self.buffer.clear();
        self.scan_index = 0;
        self.next_read_bytes = POST_SKIP_READ_BYTES;
        Ok(())
    }

    /// Moves to the first boundary at or after `min_offset`. Returns `false` if the stream ends first.
    ///
    /// CSV rows cannot be skipped without parsing them, so for CSV this ignores `min_offset` and moves to the end of
    /// the current row.
    pub(super) fn advance_to_boundary(&mut self, format: &RecordFormat, min_offset: u64) -> io::Result<bool> {
        match format {
            RecordFormat::Delimited { end_marker, start_marker } => {
                self.advance_to_delimiter(end_marker, start_marker, min_offset)
            }
            RecordFormat::Csv { separator } => self.advance_past_csv_row(separator.unwrap_or(b',')),
        }
    }

    fn advance_to_delimiter(&mut self, end_marker: &[u8], start_marker: &[u8], min_offset: u64) -> io::Result<bool> {
        let record_offset = self.offset();
        self.skip_to(min_offset.saturating_sub(end_marker.len() as u64))?;
        if end_marker.is_empty() && start_marker.is_empty() {
            return Ok(self.offset() >= min_offset);
        }
        let concatenated;
        let delimiter = if start_marker.is_empty() {
            end_marker
        } else {
            concatenated = [end_marker, start_marker].concat();
            &concatenated
        };
        loop {
            let match_index = match delimiter {
                [byte] => memchr(*byte, self.unscanned()),
                _ => memmem::find(self.unscanned(), delimiter),
            };
            if let Some(index) = match_index {
                self.scan_index += index + end_marker.len();
                return Ok(true);
            }
            // A delimiter may straddle two reads, so leave the last bytes of the buffer unscanned.
            self.scan_index = self.scan_index.max(self.buffer.len().saturating_sub(delimiter.len() - 1));
            if self.offset() - record_offset > MAX_RECORD_BYTES {
                return Err(record_too_long_error(record_offset, "check --recend and --recstart"));
            }
            if !self.fill()? {
                self.scan_index = self.buffer.len();
                return Ok(false);
            }
        }
    }

    fn advance_past_csv_row(&mut self, separator: u8) -> io::Result<bool> {
        let row_offset = self.offset();
        if row_offset == 0 && self.starts_with(UTF8_BOM)? {
            self.scan_index += UTF8_BOM.len();
        }
        let mut is_field_start = true;
        loop {
            let text = self.unscanned();
            let match_index = memchr3(b'"', b'\n', b'\r', text);
            let preceding_text = &text[..match_index.unwrap_or(text.len())];
            // A field may have spaces before its opening quote, unless the separator is a space.
            if let Some(last_byte) = preceding_text.iter().rfind(|byte| **byte != b' ' || separator == b' ') {
                is_field_start = *last_byte == separator;
            }
            let Some(index) = match_index else {
                self.scan_index = self.buffer.len();
                self.check_row_length(row_offset)?;
                if self.fill()? {
                    continue;
                }
                return Ok(false);
            };
            let byte = text[index];
            self.scan_index += index + 1;
            match byte {
                b'"' if is_field_start => {
                    self.skip_past_quote(row_offset)?;
                    // A doubled quote is an escaped quote. Treat its second half as an opening quote, so that the
                    // quoted field continues.
                    is_field_start = self.peek(1)? == b"\"";
                }
                b'"' => self.check_row_length(row_offset)?,
                // In a CRLF, the row ends at the LF.
                b'\r' if self.peek(1)? == b"\n" => {}
                _ => return Ok(true),
            }
        }
    }

    /// Moves past the next double quote.
    fn skip_past_quote(&mut self, row_offset: u64) -> io::Result<()> {
        loop {
            self.check_row_length(row_offset)?;
            if let Some(index) = memchr(b'"', self.unscanned()) {
                self.scan_index += index + 1;
                return Ok(());
            }
            self.scan_index = self.buffer.len();
            if !self.fill()? {
                return Err(io::Error::other(format!("the CSV row at byte {row_offset} has an unclosed quote")));
            }
        }
    }

    fn check_row_length(&self, row_offset: u64) -> io::Result<()> {
        match self.offset() - row_offset {
            ..=MAX_RECORD_BYTES => Ok(()),
            _ => Err(record_too_long_error(row_offset, "check for an unclosed quote")),
        }
    }

    fn unscanned(&self) -> &[u8] {
        &self.buffer[self.scan_index..]
    }

    /// Drops the scanned bytes and reads more. Returns `false` at the end of the stream.
    fn fill(&mut self) -> io::Result<bool> {
        self.buffer.drain(..self.scan_index);
        self.buffer_offset += std::mem::take(&mut self.scan_index) as u64;
        let buffered_bytes = self.buffer.len();
        self.buffer.resize(buffered_bytes + self.next_read_bytes, 0);
        let read_result = loop {
            match self.input.read(&mut self.buffer[buffered_bytes..]) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => break result,
            }
        };
        self.buffer.truncate(buffered_bytes + read_result.as_ref().map_or(0, |length| *length));
        // The space for each read must be zeroed first, so increase the read size only while the reads keep filling
        // that space.
        self.next_read_bytes = (2 * (self.buffer.len() - buffered_bytes)).clamp(MIN_READ_BYTES, MAX_READ_BYTES);
        Ok(read_result? > 0)
    }
}

fn record_too_long_error(offset: u64, hint: &str) -> io::Error {
    let limit = human_size(MAX_RECORD_BYTES);
    io::Error::other(format!("the record near byte {offset} exceeds the limit of {limit}; {hint}"))
}
