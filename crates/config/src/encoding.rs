//! Normalizes text saved by editors and spreadsheets to UTF-8 with `\n` line endings and no byte-order mark (BOM).
//!
//! All user-provided text passes through this module, such as cluster files, batch files and lists of parameter values.

use std::io::{self, BufRead, BufReader, Read};

use encoding_rs_io::{DecodeReaderBytes, DecodeReaderBytesBuilder};

/// The first bytes of the UTF-8, UTF-16BE and UTF-16LE byte-order marks.
const BOM_FIRST_BYTES: [u8; 3] = [0xef, 0xfe, 0xff];

/// A reader that strips a leading BOM, and transcodes the input to UTF-8 if the BOM indicates UTF-16.
///
/// Line endings are left unchanged, because they may be part of a parameter value in the input.
pub struct BomReader {
    inner: Box<dyn BufRead + Send>,
    bom_checked: bool,
}

impl BomReader {
    /// Wraps `inner` without reading from it, because reading from a pipe could block.
    pub fn new(inner: Box<dyn BufRead + Send>) -> Self {
        Self { inner, bom_checked: false }
    }

    /// Inserts a decoder if the input may start with a BOM.
    ///
    /// Only the first byte is inspected. Waiting for a complete BOM would delay a short first value that arrives
    /// through a pipe.
    fn detect_bom(&mut self) -> io::Result<()> {
        if self.inner.fill_buf()?.first().is_some_and(|byte| BOM_FIRST_BYTES.contains(byte)) {
            let undecoded_reader = std::mem::replace(&mut self.inner, Box::new(io::empty()));
            self.inner = Box::new(BufReader::new(bom_decoder(undecoded_reader)));
        }
        self.bom_checked = true;
        Ok(())
    }
}

impl BufRead for BomReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if !self.bom_checked {
            self.detect_bom()?;
        }
        self.inner.fill_buf()
    }

    fn consume(&mut self, amount: usize) {
        self.inner.consume(amount);
    }
}

impl Read for BomReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes_read = self.fill_buf()?.read(buffer)?;
        self.consume(bytes_read);
        Ok(bytes_read)
    }
}

fn bom_decoder<R: Read>(reader: R) -> DecodeReaderBytes<R, Vec<u8>> {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(reader)
}

/// Decodes a complete file according to its BOM, and converts its line endings to `\n`.
///
/// A CR in the middle of a line is preserved. If the file contains no LF, every CR is treated as a line ending.
pub fn normalize_text(bytes: Vec<u8>) -> Vec<u8> {
    let bytes = decode_bom(bytes);
    if !bytes.contains(&b'\r') {
        return bytes;
    }
    if !bytes.contains(&b'\n') {
        return bytes.into_iter().map(|byte| if byte == b'\r' { b'\n' } else { byte }).collect();
    }
    let mut normalized = Vec::with_capacity(bytes.len());
    for line in bytes.split_inclusive(|byte| *byte == b'\n') {
        // Strip every CR before the LF, because a file that was converted to CRLF twice has two per line.
        match line.strip_suffix(b"\n") {
            Some(line) => {
                let end = line.iter().rposition(|byte| *byte != b'\r').map_or(0, |last| last + 1);
                normalized.extend_from_slice(&line[..end]);
                normalized.push(b'\n');
            }
            None => normalized.extend_from_slice(line),
        }
    }
    normalized
}

/// Decodes text according to its BOM, for the few places in which a CR is data.
pub fn decode_bom(bytes: Vec<u8>) -> Vec<u8> {
    if !bytes.first().is_some_and(|byte| BOM_FIRST_BYTES.contains(byte)) {
        return bytes;
    }
    let mut decoded = Vec::with_capacity(bytes.len());
    bom_decoder(&bytes[..]).read_to_end(&mut decoded).expect("reading from a slice cannot fail");
    decoded
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        format!("\u{feff}{text}").encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn boms_and_line_endings_are_normalized() {
        let expected = "größe,1\nb,2\n";
        for input in [
            expected.as_bytes().to_vec(),
            format!("\u{feff}{expected}").into_bytes(),
            expected.replace('\n', "\r\n").into_bytes(),
            expected.replace('\n', "\r\r\n").into_bytes(),
            expected.replace('\n', "\r").into_bytes(),
            utf16(expected, u16::to_le_bytes),
            utf16(&expected.replace('\n', "\r\n"), u16::to_be_bytes),
        ] {
            assert_eq!(normalize_text(input), expected.as_bytes());
        }
    }

    #[test]
    fn input_without_bom_or_cr_line_endings_is_unchanged() {
        for bytes in [&b"a\rb\n"[..], b"\xff\n", b"\xe4\n", b"", b"a\0b\0"] {
            assert_eq!(normalize_text(bytes.to_vec()), bytes);
            let mut output = Vec::new();
            BomReader::new(Box::new(io::Cursor::new(bytes.to_vec()))).read_to_end(&mut output).unwrap();
            assert_eq!(output, bytes);
        }
    }

    #[test]
    fn reader_strips_bom_and_keeps_line_endings() {
        let mut output = String::new();
        let input = utf16("a\r\nb", u16::to_le_bytes);
        BomReader::new(Box::new(io::Cursor::new(input))).read_to_string(&mut output).unwrap();
        assert_eq!(output, "a\r\nb");
    }
}
