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
    /// A first line such as `#SampleID` is the header if that gives a valid table. Otherwise the leading `#` lines are
    /// comments, of which the last is the header if it is as wide as the next row.
    pub fn parse(
        file_name: &str,
        contents: &Arc<[u8]>,
        separator: Option<u8>,
        comment: Option<&[u8]>,
    ) -> Result<Self, TableError> {
        let source = TableSource { file_name, contents, separator, comment };
        // With a `comment` mark, the user has said that a first line with it need not be the header.
        let as_released = comment.is_none().then(|| source.read(LeadingComments::None));
        let mark = comment.unwrap_or(b"#");
        let comment_count = source.count_leading_comments(mark);
        match as_released {
            Some(result) if result.is_ok() || comment_count == 0 => return result,
            None if comment_count == 0 => return source.read(LeadingComments::None),
            _ => {}
        }
        let [with_last_comment, without_comments] =
            [comment_count - 1, comment_count].map(|count| LeadingComments::Skip { mark, count });
        let separator = source.find_separator(with_last_comment);
        let [comment_width, row_width] =
            [with_last_comment, without_comments].map(|leading| source.first_row_width(separator, leading));
        // Any comment is as wide as a single column.
        let is_header = comment_width > 1 && (row_width == 0 || row_width == comment_width);
        source.read(if is_header { with_last_comment } else { without_comments })
    }
}

/// The lines to skip above the header.
#[derive(Clone, Copy)]
enum LeadingComments<'a> {
    None,
    Skip { mark: &'a [u8], count: usize },
}

struct TableSource<'a> {
    file_name: &'a str,
    contents: &'a Arc<[u8]>,
    separator: Option<u8>,
    comment: Option<&'a [u8]>,
}

impl TableSource<'_> {
    fn open(&self, separator: u8, leading: LeadingComments<'_>) -> Result<TableReader, ValuesError> {
        let delimiter = ValueDelimiter::AnyLineEnding;
        let text = Box::new(BomReader::new(Box::new(Cursor::new(Arc::clone(self.contents)))));
        let lines = LineReader::new(self.file_name.to_owned(), text, delimiter.clone(), ignore_warnings());
        let mut reader = TableReader::new(lines, &delimiter, ColumnFormat::for_spreadsheet(separator));
        reader.detect_preamble();
        reader.make_strict();
        if let LeadingComments::Skip { mark, count } = leading {
            reader.skip_comments(mark, count)?;
        }
        reader.ignore_later_rows_with(self.comment);
        Ok(reader)
    }

    fn count_leading_comments(&self, mark: &[u8]) -> usize {
        // Reading the table reports any error.
        self.open(b'\t', LeadingComments::None)
            .and_then(|mut reader| reader.skip_comments(mark, usize::MAX))
            .unwrap_or(0)
    }

    /// Returns the number of columns in the header, and whether it is a title.
    fn score(&self, separator: u8, leading: LeadingComments<'_>) -> (usize, bool) {
        // A title reveals nothing about the separator, but the one under which it is recognized is better than none.
        match self.open(separator, leading).and_then(|mut reader| reader.read_header(/* is_file */ true)) {
            Ok(header) => (header.map_or(0, |header| header.names().len()), false),
            Err(ValuesError::Line { source: RowError::Preamble(_), .. }) => (1, true),
            Err(_) => (0, false),
        }
    }

    fn find_separator(&self, leading: LeadingComments<'_>) -> u8 {
        // With a single column, only a tab leaves the punctuation in its values alone.
        let best = || SEPARATORS.into_iter().max_by_key(|separator| self.score(*separator, leading));
        self.separator.or_else(best).unwrap_or(b',')
    }

    /// Returns the number of cells in the first row that is not skipped.
    fn first_row_width(&self, separator: u8, leading: LeadingComments<'_>) -> usize {
        let first_row = self.open(separator, leading).ok().and_then(|mut reader| reader.next()?.ok());
        first_row.map_or(0, |cells| cells.len())
    }

    fn read(&self, leading: LeadingComments<'_>) -> Result<NamedTable, TableError> {
        let mut reader = self.open(self.find_separator(leading), leading)?;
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
            ("a,b\n1,2\n# note\n", "s.csv, line 3: the row has 1 column, but the header has 2; to skip rows with"),
            ("\n", "s.csv is empty"),
        ] {
            let error = parse(contents).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
