//! Parses rows with double-quoted cells, as spreadsheets export them.
//!
//! A quoted cell may contain line breaks, so the parser accepts a row one line at a time.

use csv_core::{ReadFieldResult, Reader, ReaderBuilder, Terminator};

use super::columns::trim_in_place;

/// The result of adding a line to a row.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RowParseResult {
    /// The row is complete and consists of these cells.
    Complete(Vec<Vec<u8>>),
    /// A quoted cell continues on the next line.
    Incomplete,
    /// The row has quotes that do not enclose an entire cell.
    MisplacedQuotes,
}

/// An incremental parser for a row that may span multiple lines.
pub(super) struct QuotedRowParser {
    csv_reader: Reader,
    /// Whether whitespace around unquoted cells is removed.
    trims_cells: bool,
    cells: Vec<Vec<u8>>,
    /// Output buffer for the current cell. Only the first `cell_len` bytes are valid.
    cell_buffer: Vec<u8>,
    cell_len: usize,
    /// The cell that is being parsed, or `None` between cells.
    current_cell: Option<PartialCell>,
}

struct PartialCell {
    is_quoted: bool,
    /// Number of input bytes consumed for the cell so far, including quotes.
    raw_len: usize,
}

impl QuotedRowParser {
    pub(super) fn new(separator: u8, trims_cells: bool) -> Self {
        let csv_reader = ReaderBuilder::new().delimiter(separator).terminator(Terminator::Any(b'\n')).build();
        Self { csv_reader, trims_cells, cells: Vec::new(), cell_buffer: Vec::new(), cell_len: 0, current_cell: None }
    }

    /// Adds a line, which must not include its line ending. Unless the result is [`RowParseResult::Incomplete`], the
    /// next line starts a new row.
    pub(super) fn push_line(&mut self, mut line: Vec<u8>) -> RowParseResult {
        line.push(b'\n');
        let result = self.parse_line(&line);
        if result != RowParseResult::Incomplete {
            self.reset();
        }
        result
    }

    /// Discards the partially parsed row.
    pub(super) fn reset(&mut self) {
        self.csv_reader.reset();
        self.cells.clear();
        self.cell_len = 0;
        self.current_cell = None;
    }

    fn parse_line(&mut self, line: &[u8]) -> RowParseResult {
        // Allocate one byte more than the line can produce. If the buffer were filled exactly, `csv_core` would report
        // it as too small.
        self.cell_buffer.resize(self.cell_len + line.len() + 1, 0);
        let mut offset = 0;
        while offset < line.len() {
            let current_cell = self.current_cell.get_or_insert_with(|| {
                let leading_space_count = line[offset..].iter().take_while(|byte| **byte == b' ').count();
                let is_quoted = line.get(offset + leading_space_count) == Some(&b'"');
                // `csv_core` recognizes an opening quote only as the first byte of a cell, so skip any spaces before
                // the quote.
                offset += if is_quoted { leading_space_count } else { 0 };
                PartialCell { is_quoted, raw_len: 0 }
            });
            let (result, bytes_read, bytes_written) =
                self.csv_reader.read_field(&line[offset..], &mut self.cell_buffer[self.cell_len..]);
            offset += bytes_read;
            current_cell.raw_len += bytes_read;
            self.cell_len += bytes_written;
            let ReadFieldResult::Field { record_end } = result else { continue };
            if !self.finish_cell(&line[..offset - 1]) || (record_end && offset < line.len()) {
                return RowParseResult::MisplacedQuotes;
            }
            if record_end {
                return RowParseResult::Complete(std::mem::take(&mut self.cells));
            }
        }
        RowParseResult::Incomplete
    }

    /// Completes the current cell. `text_before_separator` is the current line up to the separator or newline that ends
    /// the cell.
    ///
    /// Returns `false` if a quoted cell has text outside its quotes.
    fn finish_cell(&mut self, text_before_separator: &[u8]) -> bool {
        let Some(PartialCell { is_quoted, raw_len }) = self.current_cell.take() else { return false };
        let mut cell = self.cell_buffer[..std::mem::take(&mut self.cell_len)].to_vec();
        if is_quoted {
            // Whitespace between the closing quote and the separator is not part of the cell.
            let trimmed_text = text_before_separator.trim_ascii_end();
            let trailing_whitespace_len = text_before_separator.len() - trimmed_text.len();
            cell.truncate(cell.len().saturating_sub(trailing_whitespace_len));
            let quote_count = cell.iter().filter(|byte| **byte == b'"').count();
            // The input for a well-formed cell consists of the two enclosing quotes, the content, an escaping quote for
            // each quote in the content, the separator, and the trailing whitespace.
            if trimmed_text.last() != Some(&b'"')
                || raw_len != 1 + 1 + cell.len() + quote_count + 1 + trailing_whitespace_len
            {
                return false;
            }
        } else if self.trims_cells {
            trim_in_place(&mut cell);
        }
        self.cells.push(cell);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRIM_CELLS: bool = true;

    fn parse_lines(lines: &[&str]) -> RowParseResult {
        let mut parser = QuotedRowParser::new(b',', TRIM_CELLS);
        let (last_line, earlier_lines) = lines.split_last().unwrap();
        for line in earlier_lines {
            assert_eq!(parser.push_line(line.as_bytes().to_vec()), RowParseResult::Incomplete, "{line}");
        }
        parser.push_line(last_line.as_bytes().to_vec())
    }

    fn complete_row(cells: &[&str]) -> RowParseResult {
        RowParseResult::Complete(cells.iter().map(|cell| cell.as_bytes().to_vec()).collect())
    }

    #[test]
    fn quoted_cells_may_contain_separators_and_newlines() {
        assert_eq!(parse_lines(&[r#""Smith, John",a.dat"#]), complete_row(&["Smith, John", "a.dat"]));
        assert_eq!(parse_lines(&[r#"1, "2 ""x4"" plank" , 3 ,"""#]), complete_row(&["1", r#"2 "x4" plank"#, "3", ""]));
        assert_eq!(parse_lines(&[r#""first"#, "", r#"last", " b ""#]), complete_row(&["first\n\nlast", " b "]));
        assert_eq!(parse_lines(&[r#"12" pipe,3"#]), complete_row(&[r#"12" pipe"#, "3"]));
    }

    #[test]
    fn detects_unbalanced_and_unclosed_quotes() {
        assert_eq!(parse_lines(&[r#""a" or "b",c"#]), RowParseResult::MisplacedQuotes);
        assert_eq!(parse_lines(&[r#""a"b,c"#]), RowParseResult::MisplacedQuotes);
        assert_eq!(parse_lines(&[r#""a,b"#]), RowParseResult::Incomplete);
        // After a reset, the discarded row does not affect the next one.
        let mut parser = QuotedRowParser::new(b',', TRIM_CELLS);
        assert_eq!(parser.push_line(b"x,\"a,b".to_vec()), RowParseResult::Incomplete);
        parser.reset();
        assert_eq!(parser.push_line(b"1,2".to_vec()), complete_row(&["1", "2"]));
    }
}
