//! Splits a byte stream into chunks of complete records, such as lines or CSV rows. Each chunk is the input of one
//! task.
//!
//! A chunk is described only by byte ranges, so its data is not held in memory.

use std::io;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::records::{RecordFormat, RecordScanner, SkipRead};
use super::table::find_csv_preamble;
use crate::value_regex::ValueRegex;

/// Maximum length of a header that is matched by a regular expression.
const MAX_MATCHED_HEADER_BYTES: usize = 1 << 20;

/// Rules for splitting a stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SplitRules {
    #[serde(rename = "records")]
    pub record_format: RecordFormat,
    pub header: HeaderRule,
    /// A chunk ends at the first record boundary that is at least this many bytes into its body and satisfies
    /// `record_multiple`.
    #[serde(rename = "min_bytes")]
    pub min_chunk_bytes: u64,
    /// Every chunk except the last contains a multiple of this many records.
    #[serde(rename = "multiple")]
    pub record_multiple: u64,
}

/// Which bytes at the start of a stream are repeated before each chunk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HeaderRule {
    /// This many lines, or CSV rows.
    Lines(u64),
    /// One line or CSV row, and the directive that may precede it, such as `sep=;`.
    ColumnNames,
    /// The text that this regular expression matches.
    Matching(String),
    /// Nothing is repeated, and the first line is left out.
    SkippedLine,
    /// Like [`Self::ColumnNames`], but a title above a CSV table is an error. New in format 5.
    CheckedColumnNames,
}

/// One task's part of a stream: the header, followed by `body`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InputChunk {
    /// Length of the header, which is at the start of the stream.
    pub header_bytes: u64,
    pub body: Range<u64>,
}

/// An iterator over the chunks of a stream. It stops after the first error.
pub struct InputChunks<R> {
    scanner: RecordScanner<R>,
    rules: SplitRules,
    state: SplitState,
}

enum SplitState {
    AtStart,
    /// The next chunk starts where this one ends.
    After(InputChunk),
    Done,
}

impl HeaderRule {
    /// Returns the rule for a user's count of header lines. Only a count above 1 is taken to include a directive.
    pub fn from_line_count(line_count: u64) -> Self {
        if line_count == 1 { Self::ColumnNames } else { Self::Lines(line_count) }
    }

    /// Returns the rule for input whose header the user has not described.
    pub fn default_for(is_csv: bool) -> Self {
        if is_csv { Self::CheckedColumnNames } else { Self::Lines(0) }
    }

    /// Parses `:` (one line), a number of lines, or a regular expression.
    pub fn parse(text: &str) -> io::Result<Self> {
        match text.parse() {
            _ if text == ":" => Ok(Self::CheckedColumnNames),
            Ok(line_count) => Ok(Self::from_line_count(line_count)),
            Err(_) => compile_anchored(text).map(|_| Self::Matching(text.to_owned())),
        }
    }
}

fn compile_anchored(pattern: &str) -> io::Result<ValueRegex> {
    ValueRegex::new(&format!("^(?:{pattern})")).map_err(io::Error::other)
}

impl SplitRules {
    /// Returns an iterator over the chunks of `input`, which must be positioned at its start. If `resume_after` is set,
    /// iteration starts with the chunk that follows it.
    pub fn chunks<R: SkipRead>(&self, input: R, resume_after: Option<InputChunk>) -> InputChunks<R> {
        InputChunks {
            scanner: RecordScanner::new(input),
            rules: self.clone(),
            state: resume_after.map_or(SplitState::AtStart, SplitState::After),
        }
    }

    /// Fails if the start of `input` shows that it cannot be split.
    pub fn check_header<R: SkipRead>(&self, input: R) -> io::Result<()> {
        self.chunks(input, None).read_header().map(drop)
    }

    /// Divides a stream of known length into exactly `chunk_count` chunks of similar size, some of which may be empty.
    pub fn divide<R: SkipRead>(&self, input: R, stream_bytes: u64, chunk_count: u64) -> io::Result<Vec<InputChunk>> {
        let mut chunks = self.chunks(input, None);
        let header_bytes = chunks.read_header()?;
        let body_bytes = u128::from(stream_bytes.saturating_sub(header_bytes));
        let nth_chunk = |chunk_number: u64| {
            let start = chunks.scanner.offset();
            let min_end_offset =
                header_bytes + (body_bytes * u128::from(chunk_number) / u128::from(chunk_count)) as u64;
            let end = if min_end_offset > start { chunks.advance_to_chunk_end(min_end_offset)? } else { start };
            Ok(InputChunk { header_bytes, body: start..end })
        };
        (1..=chunk_count).map(nth_chunk).collect()
    }

    /// Returns the byte after which a chunk may always end, if there is one. A truncated stream that ends in this byte
    /// has no partial record.
    pub fn terminator_byte(&self) -> Option<u8> {
        match &self.record_format {
            RecordFormat::Delimited { end_marker, start_marker }
                if start_marker.is_empty() && end_marker.len() == 1 && self.record_multiple == 1 =>
            {
                Some(end_marker[0])
            }
            _ => None,
        }
    }
}

impl InputChunk {
    /// Encodes the chunk as a single task value that lists its byte ranges, such as `bytes 1-20,501-900`.
    pub fn to_values(&self) -> Vec<Vec<u8>> {
        let header_range =
            if self.header_bytes > 0 { format_range(&(0..self.header_bytes)) + "," } else { String::new() };
        vec![format!("bytes {header_range}{}", format_range(&self.body)).into_bytes()]
    }

    /// Decodes the result of [`Self::to_values`]. Returns `None` if it is malformed.
    pub fn from_values(values: &[Vec<u8>]) -> Option<Self> {
        let parse_range = |range: &str| {
            let (first, last) = range.split_once('-')?;
            Some(first.parse::<u64>().ok()?.checked_sub(1)?..last.parse().ok()?)
        };
        let ranges = std::str::from_utf8(values.first()?).ok()?.strip_prefix("bytes ")?;
        // Without a header, use `1-0`, which denotes the empty range.
        let (header_range, body_range) = ranges.split_once(',').unwrap_or(("1-0", ranges));
        Some(Self { header_bytes: parse_range(header_range)?.end, body: parse_range(body_range)? })
    }
}

/// Formats a byte range like `cut -b`: one-based and inclusive.
pub fn format_range(range: &Range<u64>) -> String {
    format!("{}-{}", range.start + 1, range.end)
}

impl<R: SkipRead> InputChunks<R> {
    /// Detects the CSV separator if the rules do not specify one. Detection requires the scanner to be at the start of
    /// the stream.
    fn detect_separator(&mut self) -> io::Result<()> {
        if let RecordFormat::Csv { separator: separator @ None } = &mut self.rules.record_format {
            *separator = Some(self.scanner.detect_separator()?);
        }
        Ok(())
    }

    /// Moves past this many lines of the header, or to the end of the stream.
    fn skip_lines(&mut self, line_count: u64) -> io::Result<()> {
        let line_format = match &self.rules.record_format {
            // Header lines normally end in a newline, whatever the record format. The exception is a format with only
            // an end marker that contains no newline, such as CR. That marker then ends the header lines too.
            RecordFormat::Delimited { end_marker, start_marker }
                if !start_marker.is_empty() || end_marker.is_empty() || end_marker.contains(&b'\n') =>
            {
                RecordFormat::lines()
            }
            record_format => record_format.clone(),
        };
        for _ in 0..line_count {
            if !self.scanner.advance_to_boundary(&line_format, self.scanner.offset() + 1)? {
                break;
            }
        }
        Ok(())
    }

    /// Fails if a CSV table has a title, which each chunk would get in place of the header.
    fn refuse_title(&mut self) -> io::Result<()> {
        let RecordFormat::Csv { separator: given_separator } = self.rules.record_format else { return Ok(()) };
        // No task can start before the first chunk is complete, so waiting for that much of a pipe delays nothing.
        let prefix = self.scanner.peek_start(self.rules.min_chunk_bytes)?.to_vec();
        let separator = given_separator.map_or_else(|| self.scanner.detect_separator(), Ok)?;
        // The separator was detected in the title, so the table may have another one.
        let with_other_separator = |other: &u8| {
            find_csv_preamble(&prefix, *other)
                .filter(|preamble| preamble.is_header_wider && preamble.has_numeric_column)
        };
        let other_separators: &[u8] = if given_separator.is_none() { b",;\t|" } else { b"" };
        match find_csv_preamble(&prefix, separator).or_else(|| other_separators.iter().find_map(with_other_separator)) {
            Some(preamble) => Err(io::Error::other(format!(
                "{preamble}: to give each chunk both, start a new batch with --header {count} (in a batch file, \
                 header = {count}); if it is no title, use 1",
                count = preamble.row_count
            ))),
            None => Ok(()),
        }
    }

    /// Moves past the header and returns its length in bytes. Fails if the stream is UTF-16 text.
    fn read_header(&mut self) -> io::Result<u64> {
        if self.rules.header == HeaderRule::CheckedColumnNames {
            self.refuse_title()?;
        }
        let is_lines_or_csv = self.rules.record_format == RecordFormat::lines()
            || matches!(self.rules.record_format, RecordFormat::Csv { .. });
        let may_have_bom = is_lines_or_csv && matches!(self.scanner.peek(1)?, [0xfe | 0xff]);
        if may_have_bom && matches!(self.scanner.peek(2)?, [0xff, 0xfe] | [0xfe, 0xff]) {
            return Err(io::Error::other("UTF-16 text cannot be split; convert it with: iconv -f UTF-16 -t UTF-8"));
        }
        self.detect_separator()?;
        match &self.rules.header {
            HeaderRule::Lines(line_count) => self.skip_lines(*line_count)?,
            HeaderRule::SkippedLine => return self.skip_lines(1).map(|()| 0),
            HeaderRule::ColumnNames | HeaderRule::CheckedColumnNames => {
                let has_directive = self.scanner.peek_separator_directive()?;
                self.skip_lines(1 + u64::from(has_directive))?;
            }
            HeaderRule::Matching(pattern) => {
                let prefix = self.scanner.peek(MAX_MATCHED_HEADER_BYTES)?;
                let header_bytes = match compile_anchored(pattern)?.for_value(prefix).find(prefix) {
                    Some(header) if header.end() < MAX_MATCHED_HEADER_BYTES => header.end(),
                    Some(_) => return Err(io::Error::other("the header exceeds the limit of 1 MiB")),
                    None if prefix.is_empty() => 0,
                    None => return Err(io::Error::other(format!("the input does not start with '{pattern}'"))),
                };
                self.scanner.skip_to(header_bytes as u64)?;
            }
        }
        Ok(self.scanner.offset())
    }

    /// Moves to the first record boundary at or after `min_end_offset` that satisfies `record_multiple`, or to the end
    /// of the stream. Returns the new offset.
    fn advance_to_chunk_end(&mut self, min_end_offset: u64) -> io::Result<u64> {
        let SplitRules { record_format, record_multiple, .. } = &self.rules;
        // Skip straight to `min_end_offset` if records need not be counted and a boundary can be recognized without the
        // earlier data.
        if *record_multiple == 1
            && let Some(lookbehind_bytes) = record_format.lookbehind_bytes()
        {
            self.scanner.skip_to(min_end_offset.saturating_sub(lookbehind_bytes))?;
            self.scanner.advance_to_boundary(record_format, min_end_offset)?;
            return Ok(self.scanner.offset());
        }
        let mut record_count = 0_u64;
        while self.scanner.advance_to_boundary(record_format, self.scanner.offset() + 1)? {
            record_count += 1;
            if self.scanner.offset() >= min_end_offset && record_count.is_multiple_of(*record_multiple) {
                break;
            }
        }
        Ok(self.scanner.offset())
    }

    fn next_chunk(&mut self) -> io::Result<Option<InputChunk>> {
        let (header_bytes, start, is_first_chunk) = match std::mem::replace(&mut self.state, SplitState::Done) {
            SplitState::AtStart => (self.read_header()?, self.scanner.offset(), true),
            SplitState::After(InputChunk { header_bytes, body }) => (header_bytes, body.end, false),
            SplitState::Done => return Ok(None),
        };
        self.detect_separator()?;
        self.scanner.skip_to(start)?;
        let end = self.advance_to_chunk_end(start.saturating_add(self.rules.min_chunk_bytes.max(1)))?;
        // A stream with only a header has one chunk, so that the command sees the header, as it would without
        // splitting.
        if end <= start && !(is_first_chunk && header_bytes > 0) {
            return Ok(None);
        }
        let chunk = InputChunk { header_bytes, body: start..end };
        self.state = SplitState::After(chunk.clone());
        Ok(Some(chunk))
    }
}

impl<R: SkipRead> Iterator for InputChunks<R> {
    type Item = io::Result<InputChunk>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_chunk().transpose()
    }
}

#[cfg(test)]
mod tests;
