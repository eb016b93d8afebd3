//! Reads an entire table with a header, whose columns become the placeholders of a batch file.

use std::io::Cursor;
use std::sync::Arc;

use super::columns::ColumnFormat;
use super::combine::ValueRow;
use super::lines::{LineReader, ValueDelimiter};
use super::table::TableReader;
use super::{RowError, ValuesError, ignore_warnings};
use crate::encoding::BomReader;

/// The separators that are detected. The last one wins a tie.
const SEPARATORS: [u8; 3] = *b";,\t";

#[derive(Debug, PartialEq, Eq)]
pub struct NamedTable {
    /// The placeholder name of each column. It is empty for a column without a name.
    pub names: Vec<String>,
    /// Quotes the header with its location, for error messages.
    pub header: String,
    pub rows: Vec<ValueRow>,
}

#[derive(Debug, thiserror::Error)]
pub enum TableError {
    #[error("{0} is empty, but a table needs a header")]
    NoHeader(String),
    #[error("{}", describe(.0))]
    Invalid(#[from] ValuesError),
}

/// Formats an error without the hints that only apply to `titan map`.
fn describe(error: &ValuesError) -> String {
    match error {
        ValuesError::Compressed { name, .. } => format!("{name} is compressed: decompress it first"),
        ValuesError::Line { name, number, source } => {
            let problem = match source {
                RowError::Preamble(preamble) => format!("{preamble}: {}", preamble.hint_with("remove the title")),
                RowError::UnbalancedQuotes { .. } => "unbalanced double quotes; write a literal one as \"\"".to_owned(),
                RowError::InComment(error) => {
                    format!("{error}; to skip rows with a leading '#', add comment = \"#\" to the axis")
                }
                RowError::Nul => "the row contains a NUL byte".to_owned(),
                other => other.to_string(),
            };
            format!("{name}, line {number}: {problem}")
        }
        other => other.to_string(),
    }
}

/// Converts the heading of a column to the name of its placeholder: `Sample ID` becomes `sample_id`.
pub fn placeholder_name(heading: &str) -> String {
    let words = heading.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty());
    words.collect::<Vec<_>>().join("_").to_lowercase()
}

impl NamedTable {
    /// Parses the `contents` of a file. Without a `separator`, uses the one that gives the header the most columns.
    /// Rows that start with the `comment` mark are skipped.
    ///
    /// Without a `comment` mark, the first line is the header if that gives a valid table, even if it starts with `#`.
    /// Otherwise, the leading comments are skipped, but the first or the last may be the header.
    pub fn parse(
        file_name: &str,
        contents: &Arc<[u8]>,
        separator: Option<u8>,
        comment: Option<&[u8]>,
    ) -> Result<Self, TableError> {
        let source = TableSource { file_name, contents, separator, comment };
        let mark = comment.unwrap_or(b"#");
        let comments = source.leading_comments(mark);
        let (Some(first), Some(last)) = (comments.first(), comments.last()) else {
            return source.read(HeaderPosition::FirstRow);
        };
        if comment.is_none()
            && let Ok(table) = source.read(HeaderPosition::FirstRow)
        {
            return Ok(table);
        }
        // As in QIIME's `#SampleID` and VCF's `#CHROM`.
        let starts_with_name = |line: &[u8]| line.get(mark.len()).is_some_and(u8::is_ascii_alphabetic);
        let is_sentence = |line: &[u8]| !starts_with_name(line) && memchr::memmem::find(line, b", ").is_some();
        let below_comments = HeaderPosition::BelowComments { mark };
        let first_index = starts_with_name(first).then_some(0);
        let last_index = (comment.is_none() || !is_sentence(last)).then_some(comments.len() - 1);
        for index in first_index.into_iter().chain(last_index) {
            let position = HeaderPosition::InComment { mark, index };
            let separator = source.find_separator(position);
            let [width, row_width] =
                [position, below_comments].map(|position| source.first_row_width(separator, position));
            // Any comment is as wide as a single column.
            let may_be_header = width > 1 || (comments.len() == 1 && starts_with_name(first));
            if may_be_header && (row_width == 0 || row_width == width) {
                match source.read(position) {
                    Err(TableError::Invalid(ValuesError::Line { source: RowError::Preamble(_), .. })) => {}
                    result => return result,
                }
            }
        }
        source.read(below_comments)
    }
}

/// Where a table's header is, given the comments at its start.
#[derive(Clone, Copy)]
enum HeaderPosition<'a> {
    FirstRow,
    InComment { mark: &'a [u8], index: usize },
    BelowComments { mark: &'a [u8] },
}

struct TableSource<'a> {
    file_name: &'a str,
    contents: &'a Arc<[u8]>,
    separator: Option<u8>,
    comment: Option<&'a [u8]>,
}

impl TableSource<'_> {
    fn open(&self, separator: u8, position: HeaderPosition<'_>) -> Result<TableReader, ValuesError> {
        let delimiter = ValueDelimiter::AnyLineEnding;
        let text = Box::new(BomReader::new(Box::new(Cursor::new(Arc::clone(self.contents)))));
        let lines = LineReader::new(self.file_name.to_owned(), text, delimiter.clone(), ignore_warnings());
        let mut reader = TableReader::new(lines, &delimiter, ColumnFormat::for_spreadsheet(separator));
        reader.detect_preamble();
        reader.make_strict();
        match position {
            HeaderPosition::FirstRow => {}
            HeaderPosition::InComment { mark, index } => {
                reader.skip_comments(mark, Some(index))?;
            }
            HeaderPosition::BelowComments { mark } => {
                reader.skip_comments(mark, None)?;
            }
        }
        reader.ignore_later_rows_with(self.comment);
        Ok(reader)
    }

    fn leading_comments(&self, mark: &[u8]) -> Vec<Vec<u8>> {
        // Reading the table reports any error.
        let reader = self.open(b'\t', HeaderPosition::FirstRow);
        reader.and_then(|mut reader| reader.skip_comments(mark, None)).unwrap_or_default()
    }

    /// Returns the number of columns in the header, and whether it is a title.
    fn score(&self, separator: u8, position: HeaderPosition<'_>) -> (usize, bool) {
        // A title reveals nothing about the separator, but the one under which it is recognized is better than none.
        match self.open(separator, position).and_then(|mut reader| reader.read_header(/* is_file */ true)) {
            Ok(header) => (header.map_or(0, |header| header.names().len()), false),
            Err(ValuesError::Line { source: RowError::Preamble(_), .. }) => (1, true),
            Err(_) => (0, false),
        }
    }

    fn find_separator(&self, position: HeaderPosition<'_>) -> u8 {
        // With a single column, only a tab leaves the punctuation in its values alone.
        let best = || SEPARATORS.into_iter().max_by_key(|separator| self.score(*separator, position));
        self.separator.or_else(best).unwrap_or(b',')
    }

    /// Returns the number of cells in the first row that is not skipped.
    fn first_row_width(&self, separator: u8, position: HeaderPosition<'_>) -> usize {
        let first_row = self.open(separator, position).ok().and_then(|mut reader| reader.next()?.ok());
        first_row.map_or(0, |cells| cells.len())
    }

    fn read(&self, position: HeaderPosition<'_>) -> Result<NamedTable, TableError> {
        let mut reader = self.open(self.find_separator(position), position)?;
        let header =
            reader.read_header(/* is_file */ true)?.ok_or_else(|| TableError::NoHeader(self.file_name.to_owned()))?;
        Ok(NamedTable {
            names: header.names().iter().map(|name| placeholder_name(&decode(name))).collect(),
            header: header.describe(),
            rows: reader.collect::<Result<_, _>>()?,
        })
    }
}

/// Decodes UTF-8, or else Latin-1.
fn decode(text: &[u8]) -> String {
    str::from_utf8(text).map_or_else(|_| text.iter().copied().map(char::from).collect(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(contents: impl AsRef<[u8]>) -> Result<NamedTable, TableError> {
        NamedTable::parse("s.csv", &contents.as_ref().into(), None, None)
    }

    #[test]
    fn every_export_gives_the_clean_table() {
        let utf16 = "\u{feff}Sample ID\tLane\r\na,b\t1\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        let exports = [
            "sample_id,lane\n\"a,b\",1",
            "\u{feff}Sample ID;Lane\r\na,b;1\r\n;\r\n",
            "\n;\n\"Sample-ID\";\"lane\"\n\na,b;1\n",
            "sep=;\r#sample_id;lane\ra,b;1\r",
            "[Header]\nDate,today\n[Data]\nSample_ID,Lane\n\"a,b\",1\n",
        ];
        for contents in exports.map(Vec::from).into_iter().chain([utf16]) {
            let table = parse(&contents).unwrap();
            assert_eq!(table.names, ["sample_id", "lane"], "{}", contents.escape_ascii());
            assert_eq!(table.rows, [[&b"a,b"[..], b"1"]]);
        }
    }

    #[test]
    fn leading_comments_are_skipped_unless_the_first_line_is_a_valid_header() {
        for (contents, comment, names, first_cells) in [
            ("#SampleID\tlane\n#q2:types\tnumeric\na\t1\n", None, "sampleid lane", "#q2:types a"),
            ("#SampleID\tlane\na\t1\n#b\t2\n# a \"note\nc\t3\n", Some("#"), "sampleid lane", "a c"),
            ("##format=VCFv4.2\n##INFO=<ID=A,Note=\"b\">\n#CHROM\tPOS\n1\t5\nX\t7\n", None, "chrom pos", "1 X"),
            ("# June run\n\n# by \"Ann\nname,dose\na,1\n", None, "name dose", "a"),
            ("# June run, repeated\nname\tdose\na\t1\n", None, "name dose", "a"),
            ("# June run\nname\na\n#b\n", Some("#"), "name", "a"),
            ("#SampleID\tlane\n#q2:types\tnumeric\na\t1\n", Some("#"), "sampleid lane", "a"),
            ("#SampleID\tlane\n#a note\na\tx\nb\ty\n", None, "sampleid lane", "a b"),
            ("#SampleID\tlane\n#a note\na\tx\nb\ty\n", Some("#"), "sampleid lane", "a b"),
            ("#SampleID\na\n#b\n", Some("#"), "sampleid", "a"),
            ("# note\n# x,y\n1,2\n", Some("#"), "x y", "1"),
            ("# by Ann, 2024\nname,dose\na,1\n", None, "name dose", "a"),
            ("# by Ann, core facility\nname,file\na,x\n", Some("#"), "name file", "a"),
            ("%% note\nname,dose\n%a,1\n#b,2\n", Some("%"), "name dose", "#b"),
        ] {
            let table = NamedTable::parse("s", &contents.as_bytes().into(), None, comment.map(str::as_bytes)).unwrap();
            let cells: Vec<_> = table.rows.iter().map(|row| decode(&row[0])).collect();
            assert_eq!((table.names.join(" "), cells.join(" ")), (names.into(), first_cells.into()), "{contents}");
        }
    }

    #[test]
    fn errors_name_their_line() {
        for (contents, expected) in [
            ("a,b\n1,2\n\n3\n", "s.csv, line 4: the row has 1 column, but the header has 2"),
            ("a,b\n1,2,3\n", "s.csv, line 2: the row has 3 columns"),
            ("a,b\n\"1,2\n", "s.csv, line 2: unbalanced double quotes"),
            ("June run\na;b\n1;2\n", "s.csv, line 1: 'June run' looks like a title"),
            ("# note\na,b,c\n1,2,3\n3\n", "s.csv, line 4: the row has 1 column, but the header has 3"),
            (
                "a,b\n1,2\n# note\n",
                "s.csv, line 3: the row has 1 column, but the header has 2: add a separator for each empty cell; to skip rows with",
            ),
            ("\n", "s.csv is empty"),
        ] {
            let error = parse(contents).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
