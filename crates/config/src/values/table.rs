//! Reads tables row by row, so that the first row of a pipe is there as soon as it is written. Empty rows are skipped.

use std::collections::VecDeque;

use super::columns::{Columns, Quotes};
use super::combine::Values;
use super::error::{MAX_VALUE_BYTES, RowError, SEMICOLONS, ValuesError};
use super::header::Header;
use super::lines::{End, Lines};
use super::quoted::{QuotedRow, Step};

/// Beginning of the first line of some tables; the separator follows it.
const MARK: &[u8] = b"sep=";

/// A line, and its number.
type Line = (u64, Vec<u8>);

/// Rows that are read from a file or a pipe.
pub(super) struct Table {
    lines: Lines,
    /// True if a cell may go on in the next line.
    has_lines: bool,
    /// Lines that were read ahead for a quote that nothing closed, and have to be read again.
    again: VecDeque<Line>,
    cutter: Cutter,
    header: Option<Header>,
    has_warned: bool,
    has_failed: bool,
}

impl Table {
    pub(super) fn new(lines: Lines, end: &End, columns: Columns) -> Self {
        Self {
            lines,
            has_lines: *end == End::Line,
            again: VecDeque::new(),
            cutter: Cutter::new(columns),
            header: None,
            has_warned: false,
            has_failed: false,
        }
    }

    /// Reads the first row as the names of the columns; None if there is no row.
    pub(super) fn header(&mut self) -> Result<Option<Header>, ValuesError> {
        let Some((number, line, cells)) = self.row()? else { return Ok(None) };
        self.header = Some(Header::new(&self.lines.name, number, &line, &cells));
        Ok(self.header.clone())
    }

    /// Reads the next row that isn't empty. Returns the number of its first line, that line, and its cells.
    fn row(&mut self) -> Result<Option<(u64, Vec<u8>, Values)>, ValuesError> {
        while let Some((number, line)) = self.line()? {
            let cells = self.cells(number, &line)?;
            // The line that tells a spreadsheet the separator is no row either.
            let is_mark = number == 1 && line.len() == MARK.len() + 1 && line.starts_with(MARK);
            if !is_mark && cells.iter().any(|cell| !cell.trim_ascii().is_empty()) {
                return Ok(Some((number, line, cells)));
            }
        }
        Ok(None)
    }

    fn line(&mut self) -> Result<Option<Line>, ValuesError> {
        if let Some(line) = self.again.pop_front() {
            return Ok(Some(line));
        }
        Ok(self.lines.read()?.map(|line| (self.lines.number, line)))
    }

    /// Returns the cells of the row that begins with this line, which may go on in the next ones.
    fn cells(&mut self, number: u64, line: &[u8]) -> Result<Values, ValuesError> {
        let mut step = self.cutter.begin(line);
        let mut ahead = Vec::new();
        let mut bytes = line.len();
        while step == Step::Open && self.has_lines && bytes <= MAX_VALUE_BYTES {
            let Some(next) = self.line()? else { break };
            bytes += next.1.len();
            step = self.cutter.go_on(&next.1);
            ahead.push(next);
        }
        if let Step::Whole(cells) = step {
            return Ok(cells);
        }
        for line in ahead.into_iter().rev() {
            self.again.push_front(line);
        }
        self.cutter.give_up(line).map_err(|error| self.lines.error(number, error))
    }

    /// Reads the next row, and makes it as wide as the header.
    fn fitted(&mut self) -> Result<Option<Values>, ValuesError> {
        let Some((number, line, mut cells)) = self.row()? else { return Ok(None) };
        let Some(header) = &self.header else {
            let is_csv = matches!(self.cutter.columns.quotes, Quotes::Strict(separator) if separator != b';');
            if is_csv && cells.len() == 1 && line.contains(&b';') && !std::mem::replace(&mut self.has_warned, true) {
                self.lines.warn(number, &format!("the row has only one field{SEMICOLONS}"));
            }
            return Ok(Some(cells));
        };
        let problem = header.fit(&mut cells).map_err(|error| self.lines.error(number, error))?;
        if let Some(problem) = problem.filter(|_| !std::mem::replace(&mut self.has_warned, true)) {
            self.lines.warn(number, &problem);
        }
        Ok(Some(cells))
    }
}

impl Iterator for Table {
    type Item = Result<Values, ValuesError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_failed {
            return None;
        }
        let row = self.fitted().transpose();
        self.has_failed = matches!(row, Some(Err(_)));
        row
    }
}

/// Cuts lines and values into cells.
pub(super) struct Cutter {
    columns: Columns,
    quoted: Option<QuotedRow>,
}

impl Cutter {
    pub(super) fn new(columns: Columns) -> Self {
        let quoted = match columns.quotes {
            Quotes::Plain => None,
            Quotes::Balanced(separator) | Quotes::Strict(separator) => Some(QuotedRow::new(separator, columns.trims)),
        };
        Self { columns, quoted }
    }

    /// Cuts a value that is a row of its own into cells.
    pub(super) fn cut(&mut self, value: &[u8]) -> Result<Values, RowError> {
        match self.begin(value) {
            Step::Whole(cells) => Ok(cells),
            Step::Open | Step::Unbalanced => self.give_up(value),
        }
    }

    fn begin(&mut self, line: &[u8]) -> Step {
        match &mut self.quoted {
            Some(quoted) if memchr::memchr(b'"', line).is_some() => quoted.add(line.to_vec()),
            _ => Step::Whole(self.columns.split(line)),
        }
    }

    fn go_on(&mut self, line: &[u8]) -> Step {
        self.quoted.as_mut().map_or(Step::Unbalanced, |quoted| quoted.add(line.to_vec()))
    }

    /// Cuts a line whose quotes don't balance into cells, or refuses it if they have to.
    fn give_up(&mut self, line: &[u8]) -> Result<Values, RowError> {
        self.quoted.iter_mut().for_each(QuotedRow::forget);
        match self.columns.quotes {
            Quotes::Strict(separator) => {
                Err(RowError::UnbalancedQuotes { has_semicolons: separator != b';' && line.contains(&b';') })
            }
            Quotes::Plain | Quotes::Balanced(_) => Ok(self.columns.split(line)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Cursor, Read};

    use proptest::prelude::*;

    use super::*;

    fn table(text: &[u8], columns: Columns) -> Table {
        reading(Cursor::new(text.to_vec()), columns)
    }

    fn reading(reader: impl Read + Send + 'static, columns: Columns) -> Table {
        let reader = Box::new(std::io::BufReader::new(reader));
        Table::new(Lines::new("t".to_owned(), reader, End::Line, crate::values::silent()), &End::Line, columns)
    }

    fn commas() -> Columns {
        Columns::typed(None, false).unwrap()
    }

    fn rows(text: &str) -> Vec<String> {
        let shown = |row: Result<Values, ValuesError>| String::from_utf8(row.unwrap().join(&b'_')).unwrap();
        table(text.as_bytes(), commas()).map(shown).collect()
    }

    #[test]
    fn a_table_is_read_as_it_was_meant_however_it_was_saved() {
        for text in [
            "a,b\n1,2\n",
            "a,b\r\n1,2\r\n",
            "a,b\r1,2",
            "\n\na,b\n,\n1,2\n,\n\n",
            "sep=,\r\na,b\r\n1,2",
            "\"a\",b\r\n\"1\",\"2\"\r\n",
        ] {
            assert_eq!(rows(text), ["a_b", "1_2"], "{text:?}");
        }
        assert_eq!(rows("1,\"first\r\nsecond\"\r\n2,b\r\n"), ["1_first\nsecond", "2_b"]);
    }

    #[test]
    fn a_quote_that_nothing_closes_is_a_character_and_costs_no_row() {
        assert_eq!(rows("\"a,1\nb,2\n\nc,3\n"), ["\"a_1", "b_2", "c_3"]);
        assert_eq!(rows("\"a,1\nb,\"2\nc,\"3\"\n"), ["\"a_1", "b_\"2", "c_3"]);
        let strict = Columns::typed(None, true).unwrap();
        let mut strict = table(b"a,b\n\"c,1\nd,2\n", strict);
        assert!(strict.next().unwrap().is_ok());
        assert!(strict.next().unwrap().unwrap_err().to_string().starts_with("t, line 2: unbalanced double quotes"));
        assert!(strict.next().is_none());
    }

    #[test]
    fn rows_are_as_wide_as_their_header() {
        let mut table = table(b"x,y\n1\n1,2,,\n1,2,3\n", commas());
        assert_eq!(table.header().unwrap().unwrap().names(), [b"x", b"y"]);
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

    /// A pipe whose writer never writes again.
    struct Stuck(&'static [u8]);

    impl Read for Stuck {
        fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
            assert!(!self.0.is_empty(), "it waits for more than was needed");
            self.0.read(buffer)
        }
    }

    #[test]
    fn a_row_is_there_as_soon_as_it_is_written() {
        for text in [&b"x,\"y\"\n"[..], b"x,y\r", b"x,y\r\n"] {
            assert_eq!(reading(Stuck(text), commas()).next().unwrap().unwrap(), [b"x", b"y"]);
        }
    }

    proptest! {
        #[test]
        fn what_a_writer_of_csv_writes_is_read_back(
            rows in proptest::collection::vec(proptest::collection::vec("[ab \",;\t\n|\u{e4}]{0,6}", 2..5), 1..6),
            separator in prop_oneof![Just(b','), Just(b';'), Just(b'\t'), Just(b'|')],
            is_dos in any::<bool>(),
            is_strict in any::<bool>(),
        ) {
            let end = if is_dos { csv::Terminator::CRLF } else { csv::Terminator::Any(b'\n') };
            let mut writer = csv::WriterBuilder::new().delimiter(separator).terminator(end)
                .quote_style(csv::QuoteStyle::Always).flexible(true).from_writer(Vec::new());
            rows.iter().for_each(|row| writer.write_record(row).unwrap());
            let columns = Columns::typed(Some(&[separator]), is_strict).unwrap();
            let read: Vec<Values> = table(&writer.into_inner().unwrap(), columns).map(Result::unwrap).collect();
            let written: Vec<Values> = rows.iter().map(|row| row.iter().map(|cell| cell.clone().into_bytes()).collect())
                .filter(|row: &Values| row.iter().any(|cell| !cell.trim_ascii().is_empty())).collect();
            prop_assert_eq!(read, written);
        }

        #[test]
        fn any_text_is_read_to_its_end(text in proptest::collection::vec(prop_oneof![
            Just(b'"'), Just(b','), Just(b'\n'), Just(b'\r'), Just(b' '), 1..=255_u8], 0..80)) {
            let cells: Vec<Values> = table(&text, commas()).map(Result::unwrap).collect();
            let kept = |byte: &&u8| !b"\",\r\n ".contains(byte) && !byte.is_ascii_whitespace();
            let read: Vec<u8> = cells.concat().concat();
            prop_assert_eq!(read.iter().filter(kept).collect::<Vec<_>>(), text.iter().filter(kept).collect::<Vec<_>>());
        }
    }
}
