//! Reads values from a file or a pipe, one after the other. Each ends with a delimiter, and only the one that is read is in memory.

use std::io::{self, BufRead, Read};

use memchr::{memchr, memchr2};
use serde::{Deserialize, Serialize};

use super::error::MAX_VALUE_BYTES;
use super::{RowError, ValuesError, Warn};
use crate::as_text;

/// Delimiter that ends a value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum End {
    /// A newline. A CR before it belongs to the value: values are bytes.
    Newline,
    /// The end of a line on any system: LF, CR LF, or CR alone.
    Line,
    /// The given text.
    Text(#[serde(with = "as_text")] Vec<u8>),
}

impl End {
    /// Returns the byte after which a value may have ended. A list that was cut is checked by it alone.
    pub fn last_byte(&self) -> u8 {
        match self {
            Self::Newline | Self::Line => b'\n',
            Self::Text(text) => text.last().copied().unwrap_or(b'\n'),
        }
    }

    /// Reads a delimiter as it was typed: characters, and escapes with a backslash as in C and printf. None: the text is neither.
    pub fn typed(text: &str) -> Option<Self> {
        Self::unescaped(text).filter(|end| !end.is_empty()).map(Self::Text)
    }

    /// Replaces the escapes in a delimiter. Returns `None` if one is invalid.
    pub fn unescaped(text: &str) -> Option<Vec<u8>> {
        let bytes = text.as_bytes();
        if bytes.len() == 1 {
            return Some(bytes.to_vec());
        }
        let mut end = Vec::new();
        let mut rest = bytes;
        while let Some((first, after)) = rest.split_first() {
            rest = after;
            end.push(if *first == b'\\' { escaped(&mut rest)? } else { *first });
        }
        Some(end)
    }
}

/// Reads an escape, takes it off the text, and returns its byte.
fn escaped(rest: &mut &[u8]) -> Option<u8> {
    let (first, after) = rest.split_first()?;
    let (byte, length) = match first {
        b'n' => (b'\n', 1),
        b'r' => (b'\r', 1),
        b't' => (b'\t', 1),
        b'\\' => (b'\\', 1),
        b'x' => numbered(after, 16, 2).map(|(byte, digits)| (byte, digits + 1))?,
        _ => numbered(rest, 8, 3)?,
    };
    *rest = &rest[length..];
    Some(byte)
}

/// Reads the digits at the beginning, and returns the byte that they name and their number.
fn numbered(text: &[u8], radix: u32, most: usize) -> Option<(u8, usize)> {
    let digits = text.iter().take(most).take_while(|byte| char::from(**byte).is_digit(radix)).count();
    let number = std::str::from_utf8(&text[..digits]).ok()?;
    Some((u8::from_str_radix(number, radix).ok()?, digits))
}

/// Values that are read from a file or a pipe.
pub(super) struct Lines {
    warn: Warn,
    pub(super) name: String,
    reader: Box<dyn BufRead + Send>,
    end: End,
    /// Number of the last value, from 1.
    pub(super) number: u64,
    /// The last line has ended with CR: an LF that follows belongs to that end.
    is_after_cr: bool,
    has_warned: bool,
}

impl Lines {
    pub(super) fn new(name: String, reader: Box<dyn BufRead + Send>, end: End, warn: Warn) -> Self {
        Self { warn, name, reader, end, number: 0, is_after_cr: false, has_warned: false }
    }

    pub(super) fn error(&self, number: u64, source: RowError) -> ValuesError {
        ValuesError::Line { name: self.name.clone(), number, source }
    }

    pub(super) fn warn(&self, number: u64, warning: &str) {
        (self.warn)(&format!("{}, line {number}: {warning}", self.name));
    }

    /// The next value without its end; None at the end of the source.
    pub(super) fn read(&mut self) -> Result<Option<Vec<u8>>, ValuesError> {
        self.number += 1;
        let read = match &self.end {
            End::Line => self.read_line(),
            End::Newline => read_until(&mut self.reader, b"\n"),
            End::Text(end) => read_until(&mut self.reader, end),
        };
        let read = read.map_err(|source| ValuesError::Read { name: self.name.clone(), source })?;
        let Some((value, has_ended)) = read else { return Ok(None) };
        self.check(&value, has_ended)?;
        Ok(Some(value))
    }

    /// A line, and whether it has ended there.
    fn read_line(&mut self) -> io::Result<Option<(Vec<u8>, bool)>> {
        let mut line = Vec::new();
        loop {
            let buffer = match self.reader.fill_buf() {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                buffer => buffer?,
            };
            if std::mem::take(&mut self.is_after_cr) && buffer.first() == Some(&b'\n') {
                self.reader.consume(1);
                continue;
            }
            if buffer.is_empty() || line.len() > MAX_VALUE_BYTES {
                return Ok((!line.is_empty()).then_some((line, false)));
            }
            let end = memchr2(b'\n', b'\r', buffer);
            line.extend_from_slice(&buffer[..end.unwrap_or(buffer.len())]);
            self.is_after_cr = end.is_some_and(|end| buffer[end] == b'\r');
            let taken = end.map_or(buffer.len(), |end| end + 1);
            self.reader.consume(taken);
            if end.is_some() {
                return Ok(Some((line, true)));
            }
        }
    }

    /// Refuses values that no task could be given, before the task runs.
    fn check(&mut self, value: &[u8], has_ended: bool) -> Result<(), ValuesError> {
        let starts_with = |signature: &[u8]| self.number == 1 && value.starts_with(signature);
        if let Some((_, decompressor)) = COMPRESSED.iter().find(|(signature, _)| starts_with(signature)) {
            return Err(ValuesError::Compressed { name: self.name.clone(), decompressor });
        }
        if starts_with(b"PK\x03\x04") {
            return Err(ValuesError::Zip { name: self.name.clone() });
        }
        if memchr(0, value).is_some() {
            return Err(self.zeros(value, has_ended));
        }
        let is_list = self.end == End::Newline;
        if is_list && !has_ended && self.number == 1 && memchr(b'\r', value).is_some_and(|at| at + 1 < value.len()) {
            return Err(ValuesError::CrLineEndings { name: self.name.clone() });
        }
        if value.len() > MAX_VALUE_BYTES {
            return Err(self.error(self.number, RowError::TooLong));
        }
        if is_list && value.last() == Some(&b'\r') && !self.has_warned {
            self.has_warned = true;
            let what = "the line ends in CRLF, so the value ends in a carriage return; to remove it, use -d '\\r\\n'";
            self.warn(self.number, what);
        }
        Ok(())
    }

    /// Explains a NUL, which no argument can hold: either NUL ends the values, or half of the bytes are NUL since a character has
    /// two.
    fn zeros(&self, value: &[u8], has_ended: bool) -> ValuesError {
        let zeros = value.iter().filter(|byte| **byte == 0).count();
        // Values of one letter that end with NUL look the same, but have no line that ends.
        if !has_ended || value.len() < 2 || zeros * 2 + 1 < value.len() {
            return self.error(self.number, RowError::Nul);
        }
        ValuesError::Utf16 { name: self.name.clone(), encoding: if value[0] == 0 { "UTF-16BE" } else { "UTF-16LE" } }
    }
}

/// Signatures of compressed files, and the programs that decompress them.
const COMPRESSED: [(&[u8], &str); 3] =
    [(b"\x1f\x8b", "zcat"), (b"\x28\xb5\x2f\xfd", "zstdcat"), (b"\xfd7zXZ", "xzcat")];

/// Reads a value, and says if its end was there.
fn read_until(reader: &mut impl BufRead, end: &[u8]) -> io::Result<Option<(Vec<u8>, bool)>> {
    let mut value = Vec::new();
    let last = *end.last().expect("an end has a character");
    loop {
        let room = (MAX_VALUE_BYTES + end.len()).saturating_sub(value.len());
        let length = Read::take(&mut *reader, room as u64).read_until(last, &mut value)?;
        if value.ends_with(end) {
            value.truncate(value.len() - end.len());
            return Ok(Some((value, true)));
        }
        if length == 0 {
            return Ok((!value.is_empty()).then_some((value, false)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: &[u8], end: End) -> Lines {
        Lines::new("f".to_owned(), Box::new(io::Cursor::new(text.to_vec())), end, crate::values::silent())
    }

    fn all(text: &str, end: End) -> Vec<String> {
        let mut lines = lines(text.as_bytes(), end);
        std::iter::from_fn(|| lines.read().unwrap()).map(|value| String::from_utf8(value).unwrap()).collect()
    }

    #[test]
    fn lines_end_as_on_any_system() {
        for text in ["a\nb\n\nc", "a\r\nb\r\n\r\nc\r\n", "a\rb\r\rc\r", "a\rb\r\n\nc"] {
            assert_eq!(all(text, End::Line), ["a", "b", "", "c"], "{text:?}");
        }
    }

    #[test]
    fn an_end_has_any_number_of_characters() {
        let end = |text| End::typed(text).unwrap();
        assert_eq!(all("a\r\nb\nc\r\n", end("\\r\\n")), ["a", "b\nc"]);
        assert_eq!(all("a--b-c--", end("--")), ["a", "b-c"]);
        assert_eq!(all("a,b\n", end(",")), ["a", "b\n"]);
        assert_eq!(all("aébéc", end("é")), ["a", "b", "c"]);
        for (typed, bytes) in [("\\0", &b"\0"[..]), ("\\", b"\\"), ("\\x1e", b"\x1e"), ("\\011\\\\", b"\t\\")] {
            assert_eq!(end(typed), End::Text(bytes.to_vec()), "{typed}");
        }
        for typed in ["", "\\q", "\\x", "a\\", "\\777"] {
            assert_eq!(End::typed(typed), None, "{typed}");
        }
    }

    #[test]
    fn what_isnt_text_of_lines_is_called_by_its_name() {
        let first = |text: &[u8]| lines(text, End::Newline).read().unwrap_err().to_string();
        let wide = |text: &str, unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
        assert!(first(&wide("ab\r\n", u16::to_le_bytes)).contains("UTF-16LE"));
        assert!(first(&wide("ab\n", u16::to_be_bytes)).contains("UTF-16BE"));
        assert!(first(b"one\0two\0").contains("use -0") && first(b"a\0b\0").contains("use -0"));
        assert!(first(b"a\rb\rc\r").contains("-d '\\r'"));
        assert!(first("a\r".repeat(MAX_VALUE_BYTES).as_bytes()).contains("-d '\\r'"));
        // A CR in a value of a list is part of it.
        assert_eq!(all("a\rb\nc", End::Newline), ["a\rb", "c"]);
        assert_eq!(all("a\0b", End::Text(vec![0])), ["a", "b"]);
    }

    #[test]
    fn a_value_may_be_as_long_as_an_argument() {
        for end in [End::Newline, End::Line, End::Text(b"\r\n".to_vec())] {
            let longest = "x".repeat(MAX_VALUE_BYTES);
            let ended = format!("{longest}{}", if end == End::Newline { "\n" } else { "\r\n" });
            assert_eq!(all(&ended, end.clone()), [&longest[..]]);
            assert!(
                lines(format!("{longest}x").as_bytes(), end)
                    .read()
                    .unwrap_err()
                    .to_string()
                    .contains("exceeds the maximum argument length")
            );
        }
    }
}
