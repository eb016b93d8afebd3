//! Splits a byte stream into chunks of whole records. A chunk is a byte range: its data is not held.

use std::io;
use std::ops::Range;

use regex_lite::Regex;
use serde::{Deserialize, Serialize};

use super::records::{Records, Scanner, Skip};

/// Maximum length of a header that a regular expression describes.
const MAX_MATCHED_HEADER_BYTES: usize = 1 << 20;

/// Rules for splitting a stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Splitting {
    pub records: Records,
    pub header: HeaderRule,
    /// A chunk ends at the first allowed boundary after this many bytes.
    pub min_bytes: u64,
    /// The number of records in each chunk but the last is a multiple of this.
    pub multiple: u64,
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
pub struct Chunk {
    pub header_bytes: u64,
    pub body: Range<u64>,
}

/// The chunks of a stream. It ends after an error.
pub struct Chunks<R> {
    scanner: Scanner<R>,
    rules: Splitting,
    state: State,
}

enum State {
    AtStart,
    After(Chunk),
    Done,
}

impl HeaderRule {
    /// Parses `:` (one line), a number of lines, or a regular expression.
    pub fn parse(text: &str) -> io::Result<Self> {
        match text.parse() {
            _ if text == ":" => Ok(Self::Lines(1)),
            Ok(lines) => Ok(Self::Lines(lines)),
            Err(_) => anchored(text).map(|_| Self::Matching(text.to_owned())),
        }
    }
}

fn anchored(pattern: &str) -> io::Result<Regex> {
    Regex::new(&format!("^(?:{pattern})")).map_err(io::Error::other)
}

impl Splitting {
    /// Returns the chunks of a stream that is positioned at its start, leaving out those up to `after`.
    pub fn chunks<R: Skip>(&self, input: R, after: Option<Chunk>) -> Chunks<R> {
        Chunks { scanner: Scanner::new(input), rules: self.clone(), state: after.map_or(State::AtStart, State::After) }
    }

    /// Divides a stream of known length into exactly `count` chunks of similar size, some of which may be empty.
    pub fn divide<R: Skip>(&self, input: R, stream_bytes: u64, count: u64) -> io::Result<Vec<Chunk>> {
        let mut chunks = self.chunks(input, None);
        let header_bytes = chunks.read_header()?;
        let body_bytes = u128::from(stream_bytes.saturating_sub(header_bytes));
        let chunk = |number: u64| {
            let start = chunks.scanner.offset();
            let min_end = header_bytes + (body_bytes * u128::from(number) / u128::from(count)) as u64;
            let end = if min_end > start { chunks.find_end(min_end)? } else { start };
            Ok(Chunk { header_bytes, body: start..end })
        };
        (1..=count).map(chunk).collect()
    }

    /// Returns the last byte of a stream that certainly does not end within a chunk's last record, if there is one.
    pub fn final_byte(&self) -> Option<u8> {
        match &self.records {
            Records::Delimited { end, start } if start.is_empty() && end.len() == 1 && self.multiple == 1 => {
                Some(end[0])
            }
            _ => None,
        }
    }
}

impl Chunk {
    /// Returns the task's only value, which lists the bytes that it gets: `bytes 1-20,501-900`.
    pub fn to_values(&self) -> Vec<Vec<u8>> {
        let header = if self.header_bytes > 0 { shown_range(&(0..self.header_bytes)) + "," } else { String::new() };
        vec![format!("bytes {header}{}", shown_range(&self.body)).into_bytes()]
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

/// Formats a byte range as `cut -b` does: counted from 1, and including its end.
pub fn shown_range(range: &Range<u64>) -> String {
    format!("{}-{}", range.start + 1, range.end)
}

impl<R: Skip> Chunks<R> {
    /// Completes the rules. The stream must be at its start.
    fn detect_separator(&mut self) -> io::Result<()> {
        if let Records::Csv { separator: separator @ None } = &mut self.rules.records {
            *separator = Some(self.scanner.detect_separator()?);
        }
        Ok(())
    }

    fn read_header(&mut self) -> io::Result<u64> {
        let is_text = self.rules.records == Records::lines() || self.rules.records.context_bytes().is_none();
        let may_be_marked = is_text && matches!(self.scanner.peek(1)?, [0xfe | 0xff]);
        if may_be_marked && matches!(self.scanner.peek(2)?, [0xff, 0xfe] | [0xfe, 0xff]) {
            return Err(io::Error::other("UTF-16 text cannot be split; convert it with: iconv -f UTF-16 -t UTF-8"));
        }
        self.detect_separator()?;
        match &self.rules.header {
            HeaderRule::Lines(count) => {
                let lines = match &self.rules.records {
                    // These records are not what ends a line.
                    Records::Delimited { end, start }
                        if !start.is_empty() || end.is_empty() || end.contains(&b'\n') =>
                    {
                        Records::lines()
                    }
                    records => records.clone(),
                };
                for _ in 0..*count {
                    if !self.scanner.next_boundary(&lines, self.scanner.offset() + 1)? {
                        break;
                    }
                }
            }
            HeaderRule::Matching(pattern) => {
                let start = self.scanner.peek(MAX_MATCHED_HEADER_BYTES)?;
                let text = start.utf8_chunks().next().map_or("", |chunk| chunk.valid());
                let header_bytes = match anchored(pattern)?.find(text) {
                    Some(header) if header.end() < MAX_MATCHED_HEADER_BYTES => header.end(),
                    Some(_) => return Err(io::Error::other("the header exceeds the limit of 1 MiB")),
                    None if start.is_empty() => 0,
                    None => return Err(io::Error::other(format!("the input does not start with '{pattern}'"))),
                };
                self.scanner.skip_to(header_bytes as u64)?;
            }
        }
        Ok(self.scanner.offset())
    }

    /// Moves to the first allowed boundary at or after `min_end`, or to the end of the stream. Returns that offset.
    fn find_end(&mut self, min_end: u64) -> io::Result<u64> {
        let Splitting { records, multiple, .. } = &self.rules;
        // Unless records are counted or depend on what precedes them, the bytes in between need not be read.
        if let Some(context_bytes) = records.context_bytes().filter(|_| *multiple == 1) {
            self.scanner.skip_to(min_end.saturating_sub(context_bytes))?;
            self.scanner.next_boundary(records, min_end)?;
            return Ok(self.scanner.offset());
        }
        let mut count = 0_u64;
        while self.scanner.next_boundary(records, self.scanner.offset() + 1)? {
            count += 1;
            if self.scanner.offset() >= min_end && count.is_multiple_of(*multiple) {
                break;
            }
        }
        Ok(self.scanner.offset())
    }

    fn next_chunk(&mut self) -> io::Result<Option<Chunk>> {
        let (header_bytes, start, is_first) = match std::mem::replace(&mut self.state, State::Done) {
            State::AtStart => self.read_header().map(|header_bytes| (header_bytes, header_bytes, true))?,
            State::After(Chunk { header_bytes, body }) => (header_bytes, body.end, false),
            State::Done => return Ok(None),
        };
        self.detect_separator()?;
        self.scanner.skip_to(start)?;
        let end = self.find_end(start.saturating_add(self.rules.min_bytes.max(1)))?;
        // A stream with only a header has one chunk, so that the command sees the header, as it would without splitting.
        if end <= start && !(is_first && header_bytes > 0) {
            return Ok(None);
        }
        let chunk = Chunk { header_bytes, body: start..end };
        self.state = State::After(chunk.clone());
        Ok(Some(chunk))
    }
}

impl<R: Skip> Iterator for Chunks<R> {
    type Item = io::Result<Chunk>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_chunk().transpose()
    }
}

#[cfg(test)]
mod tests;
