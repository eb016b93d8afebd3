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
    pub fn parse(file_name: &str, contents: &Arc<[u8]>, separator: Option<u8>) -> Result<Self, TableError> {
        let open = |separator: u8| {
            let delimiter = ValueDelimiter::AnyLineEnding;
            let text = Box::new(BomReader::new(Box::new(Cursor::new(Arc::clone(contents)))));
            let lines = LineReader::new(file_name.to_owned(), text, delimiter.clone(), ignore_warnings());
            let mut reader = TableReader::new(lines, &delimiter, ColumnFormat::for_spreadsheet(separator));
            reader.detect_preamble();
            reader.make_strict();
            reader
        };
        // A title reveals nothing about the separator, but the one under which it is recognized is better than none.
        let score = |separator: &u8| match open(*separator).read_header(/* is_file */ true) {
            Ok(header) => (header.map_or(0, |header| header.names().len()), false),
            Err(ValuesError::Line { source: RowError::Preamble(_), .. }) => (1, true),
            Err(_) => (0, false),
        };
        // With a single column, only a tab leaves the punctuation in its values alone.
        let mut reader = open(separator.or_else(|| SEPARATORS.into_iter().max_by_key(score)).unwrap_or(b','));
        let header =
            reader.read_header(/* is_file */ true)?.ok_or_else(|| TableError::NoHeader(file_name.to_owned()))?;
        Ok(Self {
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
        NamedTable::parse("s.csv", &contents.as_ref().into(), None)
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
    fn errors_name_their_line() {
        for (contents, expected) in [
            ("a,b\n1,2\n\n3\n", "s.csv, line 4: the row has 1 column, but the header has 2"),
            ("a,b\n1,2,3\n", "s.csv, line 2: the row has 3 columns"),
            ("a,b\n\"1,2\n", "s.csv, line 2: unbalanced double quotes"),
            ("June run\na;b\n1;2\n", "s.csv, line 1: 'June run' looks like a title"),
            ("\n", "s.csv is empty"),
        ] {
            let error = parse(contents).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
