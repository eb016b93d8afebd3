//! Reads delimited values from a file or pipe. Only the current value is held in memory.

use std::io::{self, BufRead, Read};

use memchr::{memchr, memchr2};
use serde::{Deserialize, Serialize};

use super::error::MAX_VALUE_BYTES;
use super::preamble::MAX_PREAMBLE_ROWS;
use super::{RowError, ValuesError, WarningHandler};
use crate::as_text;

/// The delimiter that terminates each value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ValueDelimiter {
    /// LF. A CR inside a line is part of the value.
    #[default]
    Newline,
    /// LF, CRLF or a lone CR.
    #[serde(rename = "line")]
    AnyLineEnding,
    /// An arbitrary byte sequence.
    Text(#[serde(with = "as_text")] Vec<u8>),
}

impl ValueDelimiter {
    /// Returns the last byte of the delimiter. If a pipe was interrupted, this byte alone decides whether the data
    /// received so far ends with a complete value.
    pub fn last_byte(&self) -> u8 {
        match self {
            Self::Newline | Self::AnyLineEnding => b'\n',
            Self::Text(text) => text.last().copied().unwrap_or(b'\n'),
        }
    }

    /// Parses a user-supplied delimiter, which may contain C-style backslash escapes.
    ///
    /// Returns `None` if it is empty or contains an invalid escape.
    pub fn parse(text: &str) -> Option<Self> {
        Self::unescape(text).filter(|bytes| !bytes.is_empty()).map(Self::Text)
    }

    /// Replaces the escapes in a delimiter. Returns `None` if one is invalid.
    pub fn unescape(text: &str) -> Option<Vec<u8>> {
        let bytes = text.as_bytes();
        // A single character is always literal, even a backslash.
        if bytes.len() == 1 {
            return Some(bytes.to_vec());
        }
        let mut unescaped = Vec::new();
        let mut rest = bytes;
        while let Some((byte, tail)) = rest.split_first() {
            rest = tail;
            unescaped.push(if *byte == b'\\' { parse_escape(&mut rest)? } else { *byte });
        }
        Some(unescaped)
    }
}

/// Parses the escape sequence that follows a backslash, and advances `rest` past it. Supports `\n`, `\r`, `\t`, `\\`,
/// hexadecimal `\xHH` and octal `\OOO`.
fn parse_escape(rest: &mut &[u8]) -> Option<u8> {
    let (escape_char, tail) = rest.split_first()?;
    let (byte, length) = match escape_char {
        b'n' => (b'\n', 1),
        b'r' => (b'\r', 1),
        b't' => (b'\t', 1),
        b'\\' => (b'\\', 1),
        b'x' => parse_byte_digits(tail, 16, 2).map(|(byte, digit_count)| (byte, digit_count + 1))?,
        _ => parse_byte_digits(rest, 8, 3)?,
    };
    *rest = &rest[length..];
    Some(byte)
}

/// Parses up to `max_digits` leading digits as a byte. Returns the byte and the number of digits consumed.
fn parse_byte_digits(text: &[u8], radix: u32, max_digits: usize) -> Option<(u8, usize)> {
    let digit_count = text.iter().take(max_digits).take_while(|byte| char::from(**byte).is_digit(radix)).count();
    let digits = std::str::from_utf8(&text[..digit_count]).ok()?;
    Some((u8::from_str_radix(digits, radix).ok()?, digit_count))
}

/// Reads and validates delimited values from a file or pipe. Each value counts as one line, whatever the delimiter.
pub(super) struct LineReader {
    warn: WarningHandler,
    /// The name of the file or pipe, for use in messages.
    pub(super) source_name: String,
    reader: Box<dyn BufRead + Send>,
    delimiter: ValueDelimiter,
    /// One-based number of the most recently read value.
    pub(super) line_number: u64,
    /// Whether the previous line ended in CR. If so, a following LF is part of the same line ending.
    is_after_cr: bool,
    /// Whether CRLF ends a value too, if the delimiter is [`ValueDelimiter::Newline`].
    pub(super) accepts_crlf: bool,
    /// Whether another of a table's first lines has arrived, so that reading it does not block.
    pub(super) has_buffered_line: bool,
}

impl LineReader {
    pub(super) fn new(
        source_name: String,
        reader: Box<dyn BufRead + Send>,
        delimiter: ValueDelimiter,
        warn: WarningHandler,
    ) -> Self {
        Self {
            warn,
            source_name,
            reader,
            delimiter,
            line_number: 0,
            is_after_cr: false,
            accepts_crlf: false,
            has_buffered_line: false,
        }
    }

    pub(super) fn error_at(&self, line_number: u64, source: RowError) -> ValuesError {
        ValuesError::Line { name: self.source_name.clone(), number: line_number, source }
    }

    pub(super) fn warn_at(&self, line_number: u64, warning: &str) {
        (self.warn)(&format!("{}, line {line_number}: {warning}", self.source_name));
    }

    /// Returns the next value without its delimiter, or `None` at the end of the input.
    pub(super) fn next_value(&mut self) -> Result<Option<Vec<u8>>, ValuesError> {
        self.line_number += 1;
        let next_value = match &self.delimiter {
            ValueDelimiter::AnyLineEnding => self.read_line(),
            ValueDelimiter::Newline => read_until(&mut self.reader, b"\n"),
            ValueDelimiter::Text(delimiter) => read_until(&mut self.reader, delimiter),
        };
        let next_value = next_value.map_err(|source| ValuesError::Read { name: self.source_name.clone(), source })?;
        let Some((mut value, is_terminated)) = next_value else { return Ok(None) };
        self.validate(&value, is_terminated)?;
        if self.accepts_crlf && self.delimiter == ValueDelimiter::Newline {
            value.pop_if(|byte| *byte == b'\r');
        }
        Ok(Some(value))
    }

    /// Reads up to the next LF, CRLF or CR. Returns the line, and whether a line ending terminated it.
    fn read_line(&mut self) -> io::Result<Option<(Vec<u8>, bool)>> {
        let mut line = Vec::new();
        loop {
            let buffer = match self.reader.fill_buf() {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                buffer => buffer?,
            };
            let was_after_cr = std::mem::take(&mut self.is_after_cr);
            if was_after_cr && buffer.first() == Some(&b'\n') {
                self.reader.consume(1);
                continue;
            }
            if buffer.is_empty() || line.len() > MAX_VALUE_BYTES {
                return Ok((!line.is_empty()).then_some((line, false)));
            }
            let line_end = memchr2(b'\n', b'\r', buffer);
            line.extend_from_slice(&buffer[..line_end.unwrap_or(buffer.len())]);
            self.is_after_cr = line_end.is_some_and(|line_end| buffer[line_end] == b'\r');
            let consumed_bytes = line_end.map_or(buffer.len(), |line_end| line_end + 1);
            // Empty rows do not count, because the table's reader would wait for the row after them.
            let mut later_text = buffer[consumed_bytes..].iter().skip_while(|byte| !byte.is_ascii_alphanumeric());
            self.has_buffered_line =
                self.line_number <= MAX_PREAMBLE_ROWS as u64 && later_text.any(|byte| b"\r\n".contains(byte));
            self.reader.consume(consumed_bytes);
            if line_end.is_some() {
                return Ok(Some((line, true)));
            }
        }
    }

    /// Rejects a value that cannot be passed to a task, or that indicates an unsupported input format.
    fn validate(&self, value: &[u8], is_terminated: bool) -> Result<(), ValuesError> {
        let starts_with = |signature: &[u8]| self.line_number == 1 && value.starts_with(signature);
        if let Some((_, decompressor)) = COMPRESSION_SIGNATURES.iter().find(|(signature, _)| starts_with(signature)) {
            return Err(ValuesError::Compressed { name: self.source_name.clone(), decompressor });
        }
        if starts_with(b"PK\x03\x04") {
            return Err(ValuesError::Zip { name: self.source_name.clone() });
        }
        if memchr(0, value).is_some() {
            return Err(self.diagnose_nul(value, is_terminated));
        }
        let is_newline_delimited = self.delimiter == ValueDelimiter::Newline;
        // Input that has no LF, but has a CR before its last byte, probably uses CR line endings.
        let is_only_line = self.line_number == 1 && !is_terminated;
        let has_inner_cr = || memchr(b'\r', value).is_some_and(|index| index + 1 < value.len());
        if is_newline_delimited && is_only_line && has_inner_cr() {
            return Err(ValuesError::CrLineEndings { name: self.source_name.clone() });
        }
        if value.len() > MAX_VALUE_BYTES {
            return Err(self.error_at(self.line_number, RowError::TooLong));
        }
        Ok(())
    }

    /// Returns the error for a value that contains NUL, which no argument can hold.
    ///
    /// Either the input is NUL-delimited, or it is UTF-16, in which every other byte of ASCII text is NUL.
    fn diagnose_nul(&self, value: &[u8], is_terminated: bool) -> ValuesError {
        let nul_count = value.iter().filter(|byte| **byte == 0).count();
        // Report UTF-16 only if about half of the bytes are NUL and a delimiter ended the value. The second condition
        // rules out NUL-delimited one-letter values, which have the same byte pattern but no line ending. A UTF-16 file
        // would already have failed in its first line.
        let is_half_nul = value.len() >= 2 && nul_count * 2 + 1 >= value.len();
        let looks_like_utf16 = self.line_number <= 1 && is_terminated && is_half_nul;
        if !looks_like_utf16 {
            return self.error_at(self.line_number, RowError::Nul);
        }
        ValuesError::Utf16 {
            name: self.source_name.clone(),
            encoding: if value[0] == 0 { "UTF-16BE" } else { "UTF-16LE" },
        }
    }
}

/// Magic bytes of compressed files, and the programs that decompress them.
const COMPRESSION_SIGNATURES: [(&[u8], &str); 3] =
    [(b"\x1f\x8b", "zcat"), (b"\x28\xb5\x2f\xfd", "zstdcat"), (b"\xfd7zXZ", "xzcat")];

/// Reads up to the next `delimiter`. Returns the value, and whether the delimiter terminated it.
fn read_until(reader: &mut impl BufRead, delimiter: &[u8]) -> io::Result<Option<(Vec<u8>, bool)>> {
    let mut value = Vec::new();
    let last_byte = *delimiter.last().expect("delimiter is not empty");
    loop {
        let remaining_bytes = (MAX_VALUE_BYTES + delimiter.len()).saturating_sub(value.len());
        let bytes_read = Read::take(&mut *reader, remaining_bytes as u64).read_until(last_byte, &mut value)?;
        if value.ends_with(delimiter) {
            value.truncate(value.len() - delimiter.len());
            return Ok(Some((value, true)));
        }
        if bytes_read == 0 {
            return Ok((!value.is_empty()).then_some((value, false)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reader(text: &[u8], delimiter: ValueDelimiter) -> LineReader {
        LineReader::new(
            "f".to_owned(),
            Box::new(io::Cursor::new(text.to_vec())),
            delimiter,
            crate::values::ignore_warnings(),
        )
    }

    fn read_all(text: &str, delimiter: ValueDelimiter) -> Vec<String> {
        let mut reader = reader(text.as_bytes(), delimiter);
        std::iter::from_fn(|| reader.next_value().unwrap()).map(|value| String::from_utf8(value).unwrap()).collect()
    }

    #[test]
    fn accepts_lf_crlf_and_cr_line_endings() {
        for text in ["a\nb\n\nc", "a\r\nb\r\n\r\nc\r\n", "a\rb\r\rc\r", "a\rb\r\n\nc"] {
            assert_eq!(read_all(text, ValueDelimiter::AnyLineEnding), ["a", "b", "", "c"], "{text:?}");
        }
    }

    #[test]
    fn delimiter_supports_multiple_characters_and_escapes() {
        let delimiter = |text| ValueDelimiter::parse(text).unwrap();
        assert_eq!(read_all("a\r\nb\nc\r\n", delimiter("\\r\\n")), ["a", "b\nc"]);
        assert_eq!(read_all("a--b-c--", delimiter("--")), ["a", "b-c"]);
        assert_eq!(read_all("a,b\n", delimiter(",")), ["a", "b\n"]);
        assert_eq!(read_all("aébéc", delimiter("é")), ["a", "b", "c"]);
        for (input, bytes) in [("\\0", &b"\0"[..]), ("\\", b"\\"), ("\\x1e", b"\x1e"), ("\\011\\\\", b"\t\\")] {
            assert_eq!(delimiter(input), ValueDelimiter::Text(bytes.to_vec()), "{input}");
        }
        for input in ["", "\\q", "\\x", "a\\", "\\777"] {
            assert_eq!(ValueDelimiter::parse(input), None, "{input}");
        }
    }

    #[test]
    fn diagnoses_utf16_nul_and_cr_input() {
        let first_error = |text: &[u8]| reader(text, ValueDelimiter::Newline).next_value().unwrap_err().to_string();
        let encode_utf16 =
            |text: &str, to_bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(to_bytes).collect::<Vec<u8>>();
        assert!(first_error(&encode_utf16("ab\r\n", u16::to_le_bytes)).contains("UTF-16LE"));
        assert!(first_error(&encode_utf16("ab\n", u16::to_be_bytes)).contains("UTF-16BE"));
        assert!(first_error(b"one\0two\0").contains("use -0") && first_error(b"a\0b\0").contains("use -0"));
        let mut lines = reader(b"1\na\0b\n", ValueDelimiter::Newline);
        lines.next_value().unwrap();
        assert!(lines.next_value().unwrap_err().to_string().contains("line 2"));
        assert!(first_error(b"a\rb\rc\r").contains("-d '\\r'"));
        assert!(first_error("a\r".repeat(MAX_VALUE_BYTES).as_bytes()).contains("-d '\\r'"));
        // In a newline-delimited list, a CR is part of the value.
        assert_eq!(read_all("a\rb\nc", ValueDelimiter::Newline), ["a\rb", "c"]);
        assert_eq!(read_all("a\0b", ValueDelimiter::Text(vec![0])), ["a", "b"]);
    }

    #[test]
    fn value_length_is_limited_to_max_argument_length() {
        for delimiter in
            [ValueDelimiter::Newline, ValueDelimiter::AnyLineEnding, ValueDelimiter::Text(b"\r\n".to_vec())]
        {
            let longest_value = "x".repeat(MAX_VALUE_BYTES);
            let line = format!("{longest_value}{}", if delimiter == ValueDelimiter::Newline { "\n" } else { "\r\n" });
            assert_eq!(read_all(&line, delimiter.clone()), [&longest_value[..]]);
            assert!(
                reader(format!("{longest_value}x").as_bytes(), delimiter)
                    .next_value()
                    .unwrap_err()
                    .to_string()
                    .contains("exceeds the maximum argument length")
            );
        }
    }
}
