//! Reads tables incrementally, so that a row from a pipe is available as soon as it is written. Empty rows are skipped.

use std::collections::VecDeque;
use std::io::Cursor;

use super::columns::{ColumnFormat, QuoteMode};
use super::combine::ValueRow;
use super::error::{MAX_VALUE_BYTES, RowError, SEMICOLON_HINT, ValuesError};
use super::header::TableHeader;
use super::lines::{LineReader, ValueDelimiter};
use super::preamble::{self, NumberedRow, Preamble};
use super::quoted::{QuotedRowParser, RowParseResult};
use super::records::SEPARATOR_DIRECTIVE_PREFIX;
use crate::encoding::BomReader;

/// A one-based line number and the text of that line.
type NumberedLine = (u64, Vec<u8>);

/// What a reader knows about the text around its table.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TableLayout {
    /// The first row is still to be checked.
    Unknown,
    /// All remaining rows belong to the table.
    Plain,
    /// The table is a section of a sample sheet, and ends at the next heading.
    Section,
}

/// An iterator over the rows of a file or pipe.
pub(super) struct TableReader {
    line_reader: LineReader,
    /// Whether a quoted cell may continue on the next line.
    allows_multiline_cells: bool,
    /// Lines that were read in search of a closing quote, for a row that turned out to be malformed. They must be
    /// parsed again as rows of their own.
    pushed_back_lines: VecDeque<NumberedLine>,
    /// Rows that were read in search of the header.
    rows_read_ahead: VecDeque<Result<NumberedRow, ValuesError>>,
    layout: TableLayout,
    splitter: CellSplitter,
    header: Option<TableHeader>,
    /// Whether a warning about the separator has been issued. Each table gets at most one.
    has_warned: bool,
    has_failed: bool,
    /// Whether a doubtful title is an error instead of a warning.
    is_strict: bool,
    pub(super) rejects_short_rows: bool,
    /// What the rows to skip start with. It does not apply to the first row, which may be a header such as `#CHROM`.
    comment_mark: Option<Vec<u8>>,
    has_read_row: bool,
}

impl TableReader {
    pub(super) fn new(line_reader: LineReader, delimiter: &ValueDelimiter, column_format: ColumnFormat) -> Self {
        Self {
            line_reader,
            allows_multiline_cells: *delimiter == ValueDelimiter::AnyLineEnding,
            pushed_back_lines: VecDeque::new(),
            rows_read_ahead: VecDeque::new(),
            layout: TableLayout::Plain,
            splitter: CellSplitter::new(column_format),
            header: None,
            has_warned: false,
            has_failed: false,
            is_strict: false,
            rejects_short_rows: true,
            comment_mark: None,
            has_read_row: false,
        }
    }

    /// Makes the reader skip or refuse any text above the header.
    pub(super) fn detect_preamble(&mut self) {
        self.layout = TableLayout::Unknown;
    }

    /// Makes the reader refuse what it would otherwise warn about.
    pub(super) fn make_strict(&mut self) {
        self.is_strict = true;
    }

    /// Makes the reader skip the rows after the first that start with `mark`.
    pub(super) fn ignore_later_rows_with(&mut self, mark: Option<&[u8]>) {
        self.comment_mark = mark.map(<[u8]>::to_vec);
    }

    /// Skips and returns the leading lines that start with `mark`. The one at `kept_index` is read again as a row.
    pub(super) fn skip_comments(
        &mut self,
        mark: &[u8],
        kept_index: Option<usize>,
    ) -> Result<Vec<Vec<u8>>, ValuesError> {
        let mut comments = Vec::new();
        while let Some((line_number, line)) = self.next_line()? {
            if is_comment(&line, mark) {
                comments.push((line_number, line));
            } else if !line.iter().all(|byte| b" \t,;".contains(byte)) {
                self.pushed_back_lines.push_front((line_number, line));
                break;
            }
        }
        if let Some(kept) = kept_index.and_then(|index| comments.get(index)) {
            self.pushed_back_lines.push_front(kept.clone());
        }
        Ok(comments.into_iter().map(|(_, line)| line).collect())
    }

    /// Skips the first line, unless it is needed to recognize a sample sheet.
    pub(super) fn skip_first_line(&mut self) -> Result<(), ValuesError> {
        let first_line = self.next_line()?;
        self.pushed_back_lines.extend(
            first_line.filter(|(_, line)| preamble::starts_sample_sheet(&self.splitter.column_format.split(line))),
        );
        Ok(())
    }

    /// Reads the header. Returns `None` if the table is empty. Only a file can be read ahead without blocking.
    pub(super) fn read_header(&mut self, is_file: bool) -> Result<Option<TableHeader>, ValuesError> {
        let Some(row) = self.next_row()? else { return Ok(None) };
        if self.layout == TableLayout::Unknown {
            self.layout = TableLayout::Plain;
            if preamble::starts_sample_sheet(&row.2) {
                self.skip_to_data_section(row)?;
                return self.read_header(is_file);
            }
            // A title is not skipped, because a wrong guess would silently drop rows.
            if let Some(preamble) = self.find_preamble(&row, is_file || preamble::may_be_title(&row.2)) {
                if preamble.is_certain || self.is_strict {
                    return Err(self.line_reader.error_at(row.0, RowError::Preamble(preamble)));
                }
                self.line_reader.warn_at(row.0, &format!("{preamble}: {}", preamble.hint()));
            }
        }
        let (line_number, line, cells) = row;
        self.header = Some(TableHeader::new(&self.line_reader.source_name, line_number, &line, &cells));
        Ok(self.header.clone())
    }

    fn skip_to_data_section(&mut self, (line_number, _, mut cells): NumberedRow) -> Result<(), ValuesError> {
        while !preamble::starts_data_section(&cells) {
            (_, _, cells) =
                self.next_row()?.ok_or_else(|| self.line_reader.error_at(line_number, RowError::NoDataSection))?;
        }
        self.layout = TableLayout::Section;
        Ok(())
    }

    /// Reads ahead to see whether `first_row` is a title. Unless it `may_wait`, it reads only the rows that have arrived.
    fn find_preamble(&mut self, first_row: &NumberedRow, may_wait: bool) -> Option<Preamble> {
        let mut rows = VecDeque::new();
        while rows.len() < preamble::MAX_PREAMBLE_ROWS
            && (may_wait || self.line_reader.has_buffered_line)
            && rows.back().is_none_or(Result::is_ok)
            && let Some(row) = self.next_row().transpose()
        {
            rows.push_back(row);
        }
        self.rows_read_ahead = rows;
        // An invalid row is reported when its turn comes.
        Preamble::find(first_row, &self.rows_read_ahead.iter().flatten().collect::<Vec<_>>())
    }

    /// Reads the next non-empty row.
    fn next_row(&mut self) -> Result<Option<NumberedRow>, ValuesError> {
        if let Some(row) = self.rows_read_ahead.pop_front() {
            return row.map(Some);
        }
        while let Some((line_number, line)) = self.next_line()? {
            if self.has_read_row && self.comment_mark.as_ref().is_some_and(|mark| is_comment(&line, mark)) {
                continue;
            }
            let cells = self.parse_row(line_number, &line)?;
            // A `sep=` line is not data, so skip it like an empty row.
            let is_separator_directive = line_number == 1
                && line.len() == SEPARATOR_DIRECTIVE_PREFIX.len() + 1
                && line.starts_with(SEPARATOR_DIRECTIVE_PREFIX);
            if !is_separator_directive && cells.iter().any(|cell| !cell.trim_ascii().is_empty()) {
                self.has_read_row = true;
                return Ok(Some((line_number, line, cells)));
            }
        }
        Ok(None)
    }

    fn next_line(&mut self) -> Result<Option<NumberedLine>, ValuesError> {
        if let Some(line) = self.pushed_back_lines.pop_front() {
            return Ok(Some(line));
        }
        Ok(self.line_reader.next_value()?.map(|line| (self.line_reader.line_number, line)))
    }

    /// Parses the row that starts with `line`, reading further lines while a quoted cell is open.
    fn parse_row(&mut self, line_number: u64, line: &[u8]) -> Result<ValueRow, ValuesError> {
        let mut result = self.splitter.start_row(line);
        let mut continuation_lines = Vec::new();
        let mut row_bytes = line.len();
        while result == RowParseResult::Incomplete && self.allows_multiline_cells && row_bytes <= MAX_VALUE_BYTES {
            let Some((next_line_number, next_line)) = self.next_line()? else { break };
            row_bytes += next_line.len();
            result = self.splitter.continue_row(&next_line);
            continuation_lines.push((next_line_number, next_line));
        }
        if let RowParseResult::Complete(cells) = result {
            return Ok(cells);
        }
        for line in continuation_lines.into_iter().rev() {
            self.pushed_back_lines.push_front(line);
        }
        self.splitter.split_with_invalid_quotes(line).map_err(|error| self.line_reader.error_at(line_number, error))
    }

    /// Reads the next row and resizes it to the width of the header, if there is one.
    fn next_fitted_row(&mut self) -> Result<Option<ValueRow>, ValuesError> {
        let Some((line_number, line, mut cells)) = self.next_row()? else { return Ok(None) };
        match self.layout {
            TableLayout::Unknown if preamble::starts_sample_sheet(&cells) => {
                return Err(self.line_reader.error_at(line_number, RowError::SampleSheetWithoutHeader));
            }
            TableLayout::Unknown => {
                self.layout = TableLayout::Plain;
                // Without a header, rows of any width are valid.
                if let Some(preamble) =
                    self.find_preamble(&(line_number, line.clone(), cells.clone()), /* may_wait */ false)
                    && preamble.is_certain
                    && preamble.has_numeric_column
                {
                    self.line_reader
                        .warn_at(line_number, &format!("{preamble}, but without --header, every row is a task"));
                }
            }
            TableLayout::Section if preamble::section_name(&cells).is_some() => {
                // Read to the end, so that a pipe counts as complete.
                while self.next_line()?.is_some() {}
                return Ok(None);
            }
            TableLayout::Plain | TableLayout::Section => {}
        }
        let Some(header) = &self.header else {
            // A single cell that contains a semicolon suggests that the table is semicolon-separated.
            let is_csv_with_other_separator =
                matches!(self.splitter.column_format.quote_mode, QuoteMode::Strict(separator) if separator != b';');
            let may_use_semicolons = is_csv_with_other_separator && cells.len() == 1 && line.contains(&b';');
            if may_use_semicolons && !self.has_warned {
                self.has_warned = true;
                self.line_reader.warn_at(line_number, &format!("the row has only one field{SEMICOLON_HINT}"));
            }
            return Ok(Some(cells));
        };
        let to_error = |error| {
            let error = if line.starts_with(b"#") { RowError::InComment(Box::new(error)) } else { error };
            self.line_reader.error_at(line_number, error)
        };
        header.fit_row(&mut cells, self.rejects_short_rows).map_err(to_error)?;
        Ok(Some(cells))
    }
}

impl Iterator for TableReader {
    type Item = Result<ValueRow, ValuesError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_failed {
            return None;
        }
        let row = self.next_fitted_row().transpose();
        self.has_failed = matches!(row, Some(Err(_)));
        row
    }
}

/// A spreadsheet puts quotes around a comment that contains the separator.
fn is_comment(line: &[u8], mark: &[u8]) -> bool {
    let text = line.trim_ascii_start();
    text.trim_prefix(b"\"").starts_with(mark)
}

/// Returns the preamble of the CSV table that starts with `prefix`, which may end in the middle of a row.
pub(super) fn find_csv_preamble(prefix: &[u8], separator: u8) -> Option<Preamble> {
    let lines = prefix[..memchr::memrchr2(b'\n', b'\r', prefix)?].to_vec();
    let delimiter = ValueDelimiter::AnyLineEnding;
    let line_reader = LineReader::new(
        String::new(),
        Box::new(BomReader::new(Box::new(Cursor::new(lines)))),
        delimiter.clone(),
        super::ignore_warnings(),
    );
    let mut table = TableReader::new(
        line_reader,
        &delimiter,
        ColumnFormat::from_options(Some(&[separator]), /* is_csv */ true).ok()?,
    );
    let first_row = table.next_row().ok()??;
    table.find_preamble(&first_row, /* may_wait */ true).filter(|preamble| preamble.is_certain)
}

/// Splits rows into cells, handling quotes as the column format specifies.
pub(super) struct CellSplitter {
    column_format: ColumnFormat,
    quoted_parser: Option<QuotedRowParser>,
}

impl CellSplitter {
    pub(super) fn new(column_format: ColumnFormat) -> Self {
        let quoted_parser = match column_format.quote_mode {
            QuoteMode::Plain => None,
            QuoteMode::Balanced(separator) | QuoteMode::Strict(separator) => {
                Some(QuotedRowParser::new(separator, column_format.trims_cells))
            }
        };
        Self { column_format, quoted_parser }
    }

    /// Splits text that forms an entire row, so that a quoted cell cannot continue on another line.
    pub(super) fn split(&mut self, row_text: &[u8]) -> Result<ValueRow, RowError> {
        match self.start_row(row_text) {
            RowParseResult::Complete(cells) => Ok(cells),
            RowParseResult::Incomplete | RowParseResult::MisplacedQuotes => self.split_with_invalid_quotes(row_text),
        }
    }

    fn start_row(&mut self, line: &[u8]) -> RowParseResult {
        match &mut self.quoted_parser {
            Some(quoted_parser) if memchr::memchr(b'"', line).is_some() => quoted_parser.push_line(line.to_vec()),
            _ => RowParseResult::Complete(self.column_format.split(line)),
        }
    }

    fn continue_row(&mut self, line: &[u8]) -> RowParseResult {
        self.quoted_parser
            .as_mut()
            .map_or(RowParseResult::MisplacedQuotes, |quoted_parser| quoted_parser.push_line(line.to_vec()))
    }

    /// Splits a line with unclosed or misplaced quotes by treating them as ordinary characters. Fails for
    /// [`QuoteMode::Strict`].
    fn split_with_invalid_quotes(&mut self, line: &[u8]) -> Result<ValueRow, RowError> {
        if let Some(parser) = &mut self.quoted_parser {
            parser.reset();
        }
        match self.column_format.quote_mode {
            QuoteMode::Strict(separator) => {
                Err(RowError::UnbalancedQuotes { has_semicolons: separator != b';' && line.contains(&b';') })
            }
            QuoteMode::Plain | QuoteMode::Balanced(_) => Ok(self.column_format.split(line)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use proptest::prelude::*;

    use super::*;

    const CSV: bool = true;
    const NOT_CSV: bool = false;

    fn table_from_bytes(text: &[u8], column_format: ColumnFormat) -> TableReader {
        table_from_reader(Cursor::new(text.to_vec()), column_format)
    }

    fn table_from_reader(reader: impl Read + Send + 'static, column_format: ColumnFormat) -> TableReader {
        let reader = Box::new(std::io::BufReader::new(reader));
        TableReader::new(
            LineReader::new("t".to_owned(), reader, ValueDelimiter::AnyLineEnding, crate::values::ignore_warnings()),
            &ValueDelimiter::AnyLineEnding,
            column_format,
        )
    }

    fn comma_separated() -> ColumnFormat {
        ColumnFormat::from_options(None, NOT_CSV).unwrap()
    }

    /// Parses a comma-separated table, and returns each row with its cells joined by `_`.
    fn read_rows(text: &str) -> Vec<String> {
        let format_row = |row: Result<ValueRow, ValuesError>| String::from_utf8(row.unwrap().join(&b'_')).unwrap();
        table_from_bytes(text.as_bytes(), comma_separated()).map(format_row).collect()
    }

    #[test]
    fn spreadsheet_export_styles_parse_to_same_rows() {
        for text in [
            "a,b\n1,2\n",
            "a,b\r\n1,2\r\n",
            "a,b\r1,2",
            "\n\na,b\n,\n1,2\n,\n\n",
            "sep=,\r\na,b\r\n1,2",
            "\"a\",b\r\n\"1\",\"2\"\r\n",
        ] {
            assert_eq!(read_rows(text), ["a_b", "1_2"], "{text:?}");
        }
        assert_eq!(read_rows("1,\"first\r\nsecond\"\r\n2,b\r\n"), ["1_first\nsecond", "2_b"]);
    }

    #[test]
    fn unclosed_quote_is_literal_unless_strict() {
        assert_eq!(read_rows("\"a,1\nb,2\n\nc,3\n"), ["\"a_1", "b_2", "c_3"]);
        assert_eq!(read_rows("\"a,1\nb,\"2\nc,\"3\"\n"), ["\"a_1", "b_\"2", "c_3"]);
        let strict_format = ColumnFormat::from_options(None, CSV).unwrap();
        let mut table = table_from_bytes(b"a,b\n\"c,1\nd,2\n", strict_format);
        assert!(table.next().unwrap().is_ok());
        assert!(table.next().unwrap().unwrap_err().to_string().starts_with("t, line 2: unbalanced double quotes"));
        assert!(table.next().is_none());
    }

    #[test]
    fn rows_are_fitted_to_header_width() {
        let mut table = table_from_bytes(b"x,y\n1\n", comma_separated());
        table.read_header(true).unwrap();
        assert!(table.next().unwrap().unwrap_err().to_string().starts_with("t, line 2: the row has 1 column"));

        let mut table = table_from_bytes(b"x,y\n1\n1,2,,\n1,2,3\n", comma_separated());
        // As in a batch that was stored before format 7.
        table.rejects_short_rows = false;
        assert_eq!(table.read_header(true).unwrap().unwrap().names(), [b"x", b"y"]);
        assert_eq!(table.next().unwrap().unwrap(), [&b"1"[..], b""]);
        assert_eq!(table.next().unwrap().unwrap(), [b"1", b"2"]);
        assert!(
            table
                .next()
                .unwrap()
                .unwrap_err()
                .to_string()
                .starts_with("t, line 4: the row has 3 columns, but the header ('x,y') has 2")
        );
    }

    /// Simulates a pipe whose writer has stalled. A read that would block panics instead.
    struct StalledPipe(&'static [u8]);

    impl Read for StalledPipe {
        fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
            assert!(!self.0.is_empty(), "read past the end of the row");
            self.0.read(buffer)
        }
    }

    #[test]
    fn complete_row_is_returned_without_blocking() {
        for text in [&b"x,\"y\"\n"[..], b"x,y\n,\n\npartial", b"x,y\r", b"x,y\r\n"] {
            let mut table = table_from_reader(StalledPipe(text), comma_separated());
            table.detect_preamble();
            assert_eq!(table.next().unwrap().unwrap(), [b"x", b"y"]);
        }
    }

    proptest! {
        #[test]
        fn csv_writer_output_round_trips(
            rows in proptest::collection::vec(proptest::collection::vec("[ab \",;\t\n|\u{e4}]{0,6}", 2..5), 1..6),
            separator in prop_oneof![Just(b','), Just(b';'), Just(b'\t'), Just(b'|')],
            uses_crlf in any::<bool>(),
            is_strict in any::<bool>(),
        ) {
            let terminator = if uses_crlf { csv::Terminator::CRLF } else { csv::Terminator::Any(b'\n') };
            let mut writer = csv::WriterBuilder::new().delimiter(separator).terminator(terminator)
                .quote_style(csv::QuoteStyle::Always).flexible(true).from_writer(Vec::new());
            for row in &rows {
                writer.write_record(row).unwrap();
            }
            let column_format = ColumnFormat::from_options(Some(&[separator]), is_strict).unwrap();
            let actual: Vec<ValueRow> = table_from_bytes(&writer.into_inner().unwrap(), column_format).map(Result::unwrap).collect();
            let expected: Vec<ValueRow> = rows.iter().map(|row| row.iter().map(|cell| cell.clone().into_bytes()).collect())
                .filter(|row: &ValueRow| row.iter().any(|cell| !cell.trim_ascii().is_empty())).collect();
            prop_assert_eq!(actual, expected);
        }

        #[test]
        fn arbitrary_input_loses_no_content(text in proptest::collection::vec(prop_oneof![
            Just(b'"'), Just(b','), Just(b'\n'), Just(b'\r'), Just(b' '), 1..=255_u8], 0..80)) {
            let rows: Vec<ValueRow> = table_from_bytes(&text, comma_separated()).map(Result::unwrap).collect();
            let is_content = |byte: &&u8| !b"\",\r\n ".contains(byte) && !byte.is_ascii_whitespace();
            let cell_bytes: Vec<u8> = rows.concat().concat();
            prop_assert_eq!(cell_bytes.iter().filter(is_content).collect::<Vec<_>>(), text.iter().filter(is_content).collect::<Vec<_>>());
        }
    }
}
