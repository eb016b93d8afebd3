//! Splits a byte stream into chunks of complete records. A chunk is only a byte range, so its data is not held in
//! memory.

use std::io;
use std::ops::Range;

use regex_lite::Regex;
use serde::{Deserialize, Serialize};

use super::records::{RecordFormat, RecordScanner, SkipRead};

/// Maximum length of a header that is matched by a regular expression.
const MAX_MATCHED_HEADER_BYTES: usize = 1 << 20;

/// Rules for splitting a stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SplitRules {
    pub records: RecordFormat,
    pub header: HeaderRule,
    /// A chunk ends at the first allowed boundary after this many bytes.
    pub min_bytes: u64,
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
    /// The text that this regular expression matches.
    Matching(String),
}

/// One task's part of a stream: the header, followed by `body`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InputChunk {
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
    After(InputChunk),
    Done,
}

impl HeaderRule {
    /// Parses `:` (one line), a number of lines, or a regular expression.
    pub fn parse(text: &str) -> io::Result<Self> {
        match text.parse() {
            _ if text == ":" => Ok(Self::Lines(1)),
            Ok(lines) => Ok(Self::Lines(lines)),
            Err(_) => compile_anchored(text).map(|_| Self::Matching(text.to_owned())),
        }
    }
}

fn compile_anchored(pattern: &str) -> io::Result<Regex> {
    Regex::new(&format!("^(?:{pattern})")).map_err(io::Error::other)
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

    /// Divides a stream of known length into exactly `count` chunks of similar size, some of which may be empty.
    pub fn divide<R: SkipRead>(&self, input: R, stream_bytes: u64, count: u64) -> io::Result<Vec<InputChunk>> {
        let mut chunks = self.chunks(input, None);
        let header_bytes = chunks.read_header()?;
        let body_bytes = u128::from(stream_bytes.saturating_sub(header_bytes));
        let nth_chunk = |number: u64| {
            let start = chunks.scanner.offset();
            let min_end = header_bytes + (body_bytes * u128::from(number) / u128::from(count)) as u64;
            let end = if min_end > start { chunks.find_end(min_end)? } else { start };
            Ok(InputChunk { header_bytes, body: start..end })
        };
        (1..=count).map(nth_chunk).collect()
    }

    /// Returns the byte that always ends a chunk, if there is one. A truncated stream that ends in this byte has no
    /// partial record.
    pub fn terminator_byte(&self) -> Option<u8> {
        match &self.records {
            RecordFormat::Delimited { end, start }
                if start.is_empty() && end.len() == 1 && self.record_multiple == 1 =>
            {
                Some(end[0])
            }
            _ => None,
        }
    }
}

impl InputChunk {
    /// Encodes the chunk as a single task value that lists its byte ranges, such as `bytes 1-20,501-900`.
    pub fn to_values(&self) -> Vec<Vec<u8>> {
        let header = if self.header_bytes > 0 { format_range(&(0..self.header_bytes)) + "," } else { String::new() };
        vec![format!("bytes {header}{}", format_range(&self.body)).into_bytes()]
    }

    pub fn from_values(values: &[Vec<u8>]) -> Option<Self> {
        let parse = |range: &str| {
            let (first, last) = range.split_once('-')?;
            Some(first.parse::<u64>().ok()?.checked_sub(1)?..last.parse().ok()?)
        };
        let ranges = std::str::from_utf8(values.first()?).ok()?.strip_prefix("bytes ")?;
        let (header, body) = ranges.split_once(',').unwrap_or(("1-0", ranges));
        Some(Self { header_bytes: parse(header)?.end, body: parse(body)? })
    }
}

/// Formats a byte range like `cut -b`: one-based and inclusive.
pub fn format_range(range: &Range<u64>) -> String {
    format!("{}-{}", range.start + 1, range.end)
}

impl<R: SkipRead> InputChunks<R> {
    /// Detects the CSV separator if the rules do not specify one. In that case, the stream must be at its start.
    fn detect_separator(&mut self) -> io::Result<()> {
        if let RecordFormat::Csv { separator: separator @ None } = &mut self.rules.records {
            *separator = Some(self.scanner.detect_separator()?);
        }
        Ok(())
    }

    fn read_header(&mut self) -> io::Result<u64> {
        let is_text = self.rules.records == RecordFormat::lines() || self.rules.records.context_bytes().is_none();
        let may_have_bom = is_text && matches!(self.scanner.peek(1)?, [0xfe | 0xff]);
        if may_have_bom && matches!(self.scanner.peek(2)?, [0xff, 0xfe] | [0xfe, 0xff]) {
            return Err(io::Error::other("UTF-16 text cannot be split; convert it with: iconv -f UTF-16 -t UTF-8"));
        }
        self.detect_separator()?;
        match &self.rules.header {
            HeaderRule::Lines(count) => {
                let line_format = match &self.rules.records {
                    // Header lines normally end in a newline, whatever the record format. The exception is a plain
                    // terminator without a newline, such as CR, which takes over as the line ending.
                    RecordFormat::Delimited { end, start }
                        if !start.is_empty() || end.is_empty() || end.contains(&b'\n') =>
                    {
                        RecordFormat::lines()
                    }
                    records => records.clone(),
                };
                for _ in 0..*count {
                    if !self.scanner.next_boundary(&line_format, self.scanner.offset() + 1)? {
                        break;
                    }
                }
            }
            HeaderRule::Matching(pattern) => {
                let prefix = self.scanner.peek(MAX_MATCHED_HEADER_BYTES)?;
                let text = prefix.utf8_chunks().next().map_or("", |chunk| chunk.valid());
                let header_bytes = match compile_anchored(pattern)?.find(text) {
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

    /// Moves to the first allowed boundary at or after `min_end`, or to the end of the stream. Returns that offset.
    fn find_end(&mut self, min_end: u64) -> io::Result<u64> {
        let SplitRules { records, record_multiple, .. } = &self.rules;
        // Skip straight to `min_end` if records need not be counted and a boundary can be recognized without the
        // earlier data.
        if let Some(context_bytes) = records.context_bytes().filter(|_| *record_multiple == 1) {
            self.scanner.skip_to(min_end.saturating_sub(context_bytes))?;
            self.scanner.next_boundary(records, min_end)?;
            return Ok(self.scanner.offset());
        }
        let mut record_count = 0_u64;
        while self.scanner.next_boundary(records, self.scanner.offset() + 1)? {
            record_count += 1;
            if self.scanner.offset() >= min_end && record_count.is_multiple_of(*record_multiple) {
                break;
            }
        }
        Ok(self.scanner.offset())
    }

    fn next_chunk(&mut self) -> io::Result<Option<InputChunk>> {
        let (header_bytes, start, is_first) = match std::mem::replace(&mut self.state, SplitState::Done) {
            SplitState::AtStart => self.read_header().map(|header_bytes| (header_bytes, header_bytes, true))?,
            SplitState::After(InputChunk { header_bytes, body }) => (header_bytes, body.end, false),
            SplitState::Done => return Ok(None),
        };
        self.detect_separator()?;
        self.scanner.skip_to(start)?;
        let end = self.find_end(start.saturating_add(self.rules.min_bytes.max(1)))?;
        // A stream with only a header has one chunk, so that the command sees the header, as it would without splitting.
        if end <= start && !(is_first && header_bytes > 0) {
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
