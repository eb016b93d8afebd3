//! Column names from the first row of a table, and diagnostics for a placeholder such as `{name}` that matches no
//! column.

use super::RowError;
use crate::encoding::decode_bom;
use crate::suggest::closest_match;
use crate::text::shorten;

/// Characters that mark the following braces as another tool's syntax, as in `${x}`, `%{http_code}` and `@{u}`.
const FOREIGN_SYNTAX_PREFIXES: &[u8] = b"$%@\\";

/// The first row of an input table, which names the columns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableHeader {
    names: Vec<Vec<u8>>,
    /// The original line, shortened for error messages.
    line: String,
    /// A description of where the line is, such as "the first line of runs.csv".
    location: String,
}

impl TableHeader {
    pub(super) fn new(source_name: &str, line_number: u64, line: &[u8], cells: &[Vec<u8>]) -> Self {
        let names = cells.iter().map(|name| trim_name(name)).collect();
        let location = if line_number == 1 {
            format!("the first line of {source_name}")
        } else {
            format!("line {line_number} of {source_name}")
        };
        Self { names, line: shorten(&String::from_utf8_lossy(line)), location }
    }

    /// Creates a header from a comma-separated first line.
    #[cfg(test)]
    pub(crate) fn from_csv_line(source_name: &str, line: &str) -> Self {
        let cells: Vec<_> = line.split(',').map(|name| name.as_bytes().to_vec()).collect();
        Self::new(source_name, 1, line.as_bytes(), &cells)
    }

    /// Quotes the header with its location, such as "'a,b' in line 3 of runs.csv".
    pub(super) fn describe(&self) -> String {
        format!("'{}' in {}", self.line, self.location)
    }

    pub fn names(&self) -> &[Vec<u8>] {
        &self.names
    }

    /// Resizes a row to the width of the header.
    ///
    /// A short row is padded with empty cells, unless it is rejected. The extra cells of a long row are dropped if they
    /// are empty. Otherwise they are an error, because it is unclear which cell belongs to which column.
    pub(super) fn fit_row(&self, cells: &mut Vec<Vec<u8>>, rejects_short_rows: bool) -> Result<(), RowError> {
        let header_column_count = self.names.len();
        let column_count = cells.len();
        if rejects_short_rows && column_count < header_column_count {
            return Err(RowError::TooShort { column_count, header_column_count });
        }
        if cells.iter().skip(header_column_count).any(|cell| !cell.trim_ascii().is_empty()) {
            return Err(RowError::TooWide { column_count, header_line: self.line.clone(), header_column_count });
        }
        cells.resize(header_column_count, Vec::new());
        Ok(())
    }
}

/// Strips surrounding whitespace and quotes from a column name. A name from the command line may have been pasted from
/// the start of a file, so it may have a byte-order mark.
fn trim_name(name: &[u8]) -> Vec<u8> {
    match decode_bom(name.to_vec()).trim_ascii() {
        [b'"', inner @ .., b'"'] | [b'\'', inner @ .., b'\''] => inner.trim_ascii().to_vec(),
        name => name.to_vec(),
    }
}

/// Returns `true` if `text`, which was found in braces and matches no column exactly, was probably meant as a column
/// name.
///
/// Returns `false` for other uses of braces, such as `{print $1}`, `{a..c}`, `${x}` and `{"a": 1}`.
pub(crate) fn looks_like_column_name(previous_byte: Option<u8>, text: &[u8], column_names: &[Vec<u8>]) -> bool {
    let Ok(text) = std::str::from_utf8(text) else { return false };
    if previous_byte.is_some_and(|previous_byte| FOREIGN_SYNTAX_PREFIXES.contains(&previous_byte)) {
        return false;
    }
    let is_name_start = |character: char| character.is_alphabetic() || character == '_';
    let is_name_char = |character: char| character.is_alphanumeric() || "_-.".contains(character);
    let is_identifier = text.starts_with(is_name_start) && text.chars().all(is_name_char) && !text.contains("..");
    let normalize = |name: &str| name.trim().to_lowercase().replace([' ', '-'], "_");
    is_identifier
        || column_names
            .iter()
            .any(|name| !name.is_empty() && normalize(&String::from_utf8_lossy(name)) == normalize(text))
}

/// Returns the name of a column that resembles `name`.
pub(crate) fn closest_column(name: &str, headers: &[TableHeader]) -> Option<String> {
    let names: Vec<_> = headers.iter().flat_map(TableHeader::names).map(|name| String::from_utf8_lossy(name)).collect();
    closest_match(name, names.iter().map(|name| &**name)).map(shorten)
}

/// Formats the hint for an unknown column. It quotes the headers and explains how to write literal braces.
pub(crate) fn unknown_column_hint(braced_text: &[u8], headers: &[TableHeader]) -> String {
    let header_descriptions =
        headers.iter().map(|header| format!("{} is '{}'", header.location, header.line)).collect::<Vec<_>>();
    let braced_text = shorten(&String::from_utf8_lossy(braced_text));
    format!(
        "{}{}; for literal braces, add spaces: {{ {braced_text} }}",
        header_descriptions.join(", "),
        separator_hint(headers)
    )
}

/// Suggests a `--colsep` option if the entire header line was read as a single column. Otherwise returns an empty
/// string.
fn separator_hint(headers: &[TableHeader]) -> String {
    let [TableHeader { names, line, .. }] = headers else { return String::new() };
    let candidates = [(';', "--colsep ';'"), ('\t', "--colsep '\\t'"), (',', "--colsep ,"), ('|', "--colsep '|'")];
    // `line` is escaped for display, so a tab appears in it as `\t`.
    let candidate = candidates
        .into_iter()
        .find(|(separator, _)| names.len() == 1 && line.replace("\\t", "\t").contains(*separator));
    candidate.map(|(_, option)| format!(" (use {option} to split it)")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(line: &str) -> TableHeader {
        TableHeader::from_csv_line("t.csv", line)
    }

    #[test]
    fn names_are_stripped_of_bom_whitespace_and_quotes() {
        assert_eq!(header("\u{feff}id, \"size\" ,'out'\r").names(), [&b"id"[..], b"size", b"out"]);
    }

    #[test]
    fn distinguishes_column_names_from_other_braced_text() {
        let names = [b"Sample ID".to_vec(), b"x".to_vec()];
        for text in ["name", "Name", "out_file", "größe", "sample id", "sample_id", "X"] {
            assert!(looks_like_column_name(None, text.as_bytes(), &names), "{text}");
        }
        for text in ["print $1", "1..3", "a..c", "a,b", "\"a\": 1", " print ", "", "2x", "x:-1"] {
            assert!(!looks_like_column_name(None, text.as_bytes(), &names), "{text}");
        }
        assert!(
            !looks_like_column_name(Some(b'$'), b"name", &names) && looks_like_column_name(Some(b'/'), b"name", &names)
        );
    }

    #[test]
    fn unknown_column_error_suggests_name_and_quotes_header() {
        assert_eq!(closest_column("name", &[header("x,Name")]).unwrap(), "Name");
        assert!(
            unknown_column_hint(b"id", &[header("id;rate")])
                .starts_with("the first line of t.csv is 'id;rate' (use --colsep ';'")
        );
        assert!(!unknown_column_hint(b"id", &[header("Runs of May,,")]).contains("--colsep"));
        assert!(
            unknown_column_hint(b"id", &[header("Runs of May")])
                .starts_with("the first line of t.csv is 'Runs of May'; for literal braces")
        );
    }
}
