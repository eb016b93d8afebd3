//! Reads text as people save it, and cleans it: UTF-8 without a byte-order mark, lines that end in `\n`. Everything that a person wrote or
//! exported comes through here: cluster files, batch files, sets, lists of values, tables.

use std::io::{self, BufRead, BufReader, Read};

use encoding_rs_io::{DecodeReaderBytes, DecodeReaderBytesBuilder};

/// First bytes of byte-order marks: that of UTF-8, then those of UTF-16.
const MARKS: [u8; 3] = [0xef, 0xfe, 0xff];

/// Reader that removes a byte-order mark, and turns UTF-16 that has one into UTF-8. Line ends stay: in a list of values they may be part of
/// one.
pub struct Reader {
    text: Box<dyn BufRead + Send>,
    is_begun: bool,
}

impl Reader {
    /// Makes a reader, and reads nothing yet: the writer of a pipe may take their time.
    pub fn new(text: Box<dyn BufRead + Send>) -> Self {
        Self { text, is_begun: false }
    }

    /// Looks for a mark. Waits only for the first byte, unless it begins a mark: the first value of a pipe is there as soon as it is
    /// written.
    fn begin(&mut self) -> io::Result<()> {
        if self.text.fill_buf()?.first().is_some_and(|first| MARKS.contains(first)) {
            let text = std::mem::replace(&mut self.text, Box::new(io::empty()));
            self.text = Box::new(BufReader::new(decoder(text)));
        }
        self.is_begun = true;
        Ok(())
    }
}

impl BufRead for Reader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if !self.is_begun {
            self.begin()?;
        }
        self.text.fill_buf()
    }

    fn consume(&mut self, amount: usize) {
        self.text.consume(amount);
    }
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.fill_buf()?.read(buffer)?;
        self.consume(length);
        Ok(length)
    }
}

fn decoder<R: Read>(text: R) -> DecodeReaderBytes<R, Vec<u8>> {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(text)
}

/// Cleans a whole file: its lines end in `\n` alone. A CR elsewhere than at the end of a line stays, unless the file has no other line
/// ends.
pub fn text(bytes: Vec<u8>) -> Vec<u8> {
    let bytes = without_mark(bytes);
    if !bytes.contains(&b'\r') {
        return bytes;
    }
    if !bytes.contains(&b'\n') {
        return bytes.into_iter().map(|byte| if byte == b'\r' { b'\n' } else { byte }).collect();
    }
    let mut clean = Vec::with_capacity(bytes.len());
    for line in bytes.split_inclusive(|byte| *byte == b'\n') {
        // A line that was saved by two programs may end in two CRs.
        match line.strip_suffix(b"\n") {
            Some(line) => {
                let end = line.iter().rposition(|byte| *byte != b'\r').map_or(0, |last| last + 1);
                clean.extend_from_slice(&line[..end]);
                clean.push(b'\n');
            }
            None => clean.extend_from_slice(line),
        }
    }
    clean
}

fn without_mark(bytes: Vec<u8>) -> Vec<u8> {
    if !bytes.first().is_some_and(|first| MARKS.contains(first)) {
        return bytes;
    }
    let mut decoded = Vec::with_capacity(bytes.len());
    decoder(&bytes[..]).read_to_end(&mut decoded).expect("memory can be read");
    decoded
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        format!("\u{feff}{text}").encode_utf16().flat_map(unit).collect()
    }

    #[test]
    fn what_editors_and_spreadsheets_write_is_read_as_the_clean_file() {
        let clean = "größe,1\nb,2\n";
        for saved in [
            clean.as_bytes().to_vec(),
            format!("\u{feff}{clean}").into_bytes(),
            clean.replace('\n', "\r\n").into_bytes(),
            clean.replace('\n', "\r\r\n").into_bytes(),
            clean.replace('\n', "\r").into_bytes(),
            utf16(clean, u16::to_le_bytes),
            utf16(&clean.replace('\n', "\r\n"), u16::to_be_bytes),
        ] {
            assert_eq!(text(saved), clean.as_bytes());
        }
    }

    #[test]
    fn other_bytes_stay_as_they_are() {
        for bytes in [&b"a\rb\n"[..], b"\xff\n", b"\xe4\n", b"", b"a\0b\0"] {
            assert_eq!(text(bytes.to_vec()), bytes);
            let mut read = Vec::new();
            Reader::new(Box::new(io::Cursor::new(bytes.to_vec()))).read_to_end(&mut read).unwrap();
            assert_eq!(read, bytes);
        }
    }

    #[test]
    fn a_reader_keeps_line_ends_and_drops_the_mark() {
        let mut read = String::new();
        let saved = utf16("a\r\nb", u16::to_le_bytes);
        Reader::new(Box::new(io::Cursor::new(saved))).read_to_string(&mut read).unwrap();
        assert_eq!(read, "a\r\nb");
    }
}
