//! Reads rows with cells in double quotes, as spreadsheets write them. They are read line by line, since such a cell may hold the ends of
//! lines.

use csv_core::{ReadFieldResult, Reader, ReaderBuilder, Terminator};

use super::columns::trim;

/// State of a row after a line was added.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The row is complete. Holds its cells.
    Whole(Vec<Vec<u8>>),
    /// A cell goes on in the next line.
    Open,
    /// The quotes don't enclose cells.
    Unbalanced,
}

/// The row that is being read.
pub(super) struct QuotedRow {
    reader: Reader,
    /// True if blanks around cells without quotes are removed.
    trims: bool,
    cells: Vec<Vec<u8>>,
    /// The content of the cell that is being read, and room after it.
    cell: Vec<u8>,
    cell_bytes: usize,
    /// Beginning of the cell that is being read; None if there is none.
    begun: Option<Begun>,
}

struct Begun {
    is_quoted: bool,
    /// Bytes of the text that the cell took so far, the quotes included.
    raw_bytes: usize,
}

impl QuotedRow {
    pub(super) fn new(separator: u8, trims: bool) -> Self {
        let reader = ReaderBuilder::new().delimiter(separator).terminator(Terminator::Any(b'\n')).build();
        Self { reader, trims, cells: Vec::new(), cell: Vec::new(), cell_bytes: 0, begun: None }
    }

    /// Adds a line without its end. After anything but [`Step::Open`] the next line begins a row.
    pub(super) fn add(&mut self, mut line: Vec<u8>) -> Step {
        line.push(b'\n');
        let step = self.read(&line);
        if step != Step::Open {
            self.forget();
        }
        step
    }

    /// Gives up the row.
    pub(super) fn forget(&mut self) {
        self.reader.reset();
        self.cells.clear();
        self.cell_bytes = 0;
        self.begun = None;
    }

    fn read(&mut self, line: &[u8]) -> Step {
        // Room for all that a line holds, and one byte more: after filling a buffer the reader doesn't know that it was enough.
        self.cell.resize(self.cell_bytes + line.len() + 1, 0);
        let mut at = 0;
        while at < line.len() {
            let begun = self.begun.get_or_insert_with(|| {
                let blanks = line[at..].iter().take_while(|byte| **byte == b' ').count();
                let is_quoted = line.get(at + blanks) == Some(&b'"');
                at += if is_quoted { blanks } else { 0 };
                Begun { is_quoted, raw_bytes: 0 }
            });
            let (result, taken, written) = self.reader.read_field(&line[at..], &mut self.cell[self.cell_bytes..]);
            at += taken;
            begun.raw_bytes += taken;
            self.cell_bytes += written;
            let ReadFieldResult::Field { record_end } = result else { continue };
            if !self.end_cell(&line[..at - 1]) || (record_end && at < line.len()) {
                return Step::Unbalanced;
            }
            if record_end {
                return Step::Whole(std::mem::take(&mut self.cells));
            }
        }
        Step::Open
    }

    /// Takes the cell that ends where `line` does. Returns false if there is more in it than quotes and the text between them.
    fn end_cell(&mut self, line: &[u8]) -> bool {
        let Some(Begun { is_quoted, raw_bytes }) = self.begun.take() else { return false };
        let mut cell = self.cell[..std::mem::take(&mut self.cell_bytes)].to_vec();
        if is_quoted {
            // Blanks between the quote and the separator are no part of the cell.
            let closed = line.trim_ascii_end();
            let blanks = line.len() - closed.len();
            cell.truncate(cell.len().saturating_sub(blanks));
            let quotes = cell.iter().filter(|byte| **byte == b'"').count();
            if closed.last() != Some(&b'"') || raw_bytes != 1 + 1 + cell.len() + quotes + 1 + blanks {
                return false;
            }
        } else if self.trims {
            trim(&mut cell);
        }
        self.cells.push(cell);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(lines: &[&str]) -> Step {
        let mut row = QuotedRow::new(b',', true);
        let (last, before) = lines.split_last().unwrap();
        for line in before {
            assert_eq!(row.add(line.as_bytes().to_vec()), Step::Open, "{line}");
        }
        row.add(last.as_bytes().to_vec())
    }

    fn whole(cells: &[&str]) -> Step {
        Step::Whole(cells.iter().map(|cell| cell.as_bytes().to_vec()).collect())
    }

    #[test]
    fn quotes_hold_a_cell_together() {
        assert_eq!(step(&[r#""Smith, John",a.dat"#]), whole(&["Smith, John", "a.dat"]));
        assert_eq!(step(&[r#"1, "2 ""x4"" plank" , 3 ,"""#]), whole(&["1", r#"2 "x4" plank"#, "3", ""]));
        assert_eq!(step(&[r#""first"#, "", r#"last", " b ""#]), whole(&["first\n\nlast", " b "]));
        assert_eq!(step(&[r#"12" pipe,3"#]), whole(&[r#"12" pipe"#, "3"]));
    }

    #[test]
    fn quotes_that_are_characters_are_told_from_those_of_a_cell() {
        assert_eq!(step(&[r#""a" or "b",c"#]), Step::Unbalanced);
        assert_eq!(step(&[r#""a"b,c"#]), Step::Unbalanced);
        assert_eq!(step(&[r#""a,b"#]), Step::Open);
        // After a row that was given up the next one is read as if it were the first.
        let mut row = QuotedRow::new(b',', true);
        assert_eq!(row.add(b"x,\"a,b".to_vec()), Step::Open);
        row.forget();
        assert_eq!(row.add(b"1,2".to_vec()), whole(&["1", "2"]));
    }
}
