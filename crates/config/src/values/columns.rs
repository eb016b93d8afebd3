//! Splits a table row into cells, one for each column (`--colsep` and `--csv`).
//!
//! As in GNU parallel, the separator is a regular expression. Punctuation that would be useless as a regex, such as
//! `|`, is matched literally.

use serde::{Deserialize, Serialize};

use crate::as_text;
use crate::value_regex::ValueRegex;

/// Separators that spreadsheets use when exporting. With these, a cell may be enclosed in double quotes.
const SPREADSHEET_SEPARATORS: &[u8] = b",;\t|";
const REGEX_METACHARACTERS: &str = r"\.+*?()|[]{}^$";

/// How a row is split into cells.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ColumnFormat {
    separator: ColumnSeparator,
    #[serde(rename = "quotes")]
    pub(super) quote_mode: QuoteMode,
    /// Whether whitespace around cells is removed.
    #[serde(rename = "trims")]
    pub(super) trims_cells: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum ColumnSeparator {
    Text(#[serde(with = "as_text")] Vec<u8>),
    Pattern(ValueRegex),
}

/// How double quotes around cells are interpreted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum QuoteMode {
    /// Quotes are ordinary characters.
    Plain,
    /// Balanced quotes enclose a cell, and unbalanced quotes are ordinary characters. Holds the column separator.
    Balanced(u8),
    /// Balanced quotes enclose a cell, and unbalanced quotes are an error. Holds the column separator.
    Strict(u8),
}

/// An invalid column separator, with a hint on how to fix it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeparatorError {
    pub message: String,
    pub hint: String,
}

impl ColumnFormat {
    /// Creates the format that `--colsep` and `--csv` specify. The separator defaults to a comma.
    pub fn from_options(separator: Option<&[u8]>, is_csv: bool) -> Result<Self, SeparatorError> {
        let separator = ColumnSeparator::parse(separator.unwrap_or(b","))?;
        let quote_mode = match &separator {
            ColumnSeparator::Text(text) => match text[..] {
                [b'"' | b'\n' | b'\r'] if is_csv => return Err(csv_separator_error()),
                [byte] if is_csv => QuoteMode::Strict(byte),
                [byte] if SPREADSHEET_SEPARATORS.contains(&byte) => QuoteMode::Balanced(byte),
                _ if is_csv => return Err(csv_separator_error()),
                _ => QuoteMode::Plain,
            },
            ColumnSeparator::Pattern(_) if is_csv => return Err(csv_separator_error()),
            ColumnSeparator::Pattern(_) => QuoteMode::Plain,
        };
        Ok(Self { separator, quote_mode, trims_cells: true })
    }

    /// Creates the format that spreadsheets export. Tab-separated files often have literal quotes.
    pub(super) fn for_spreadsheet(separator: u8) -> Self {
        let quote_mode = if separator == b'\t' { QuoteMode::Balanced(separator) } else { QuoteMode::Strict(separator) };
        Self { separator: ColumnSeparator::Text(vec![separator]), quote_mode, trims_cells: true }
    }

    /// Creates the tab-separated format, which applies if the user specified `--header` but no separator.
    pub fn tab_separated() -> Self {
        Self {
            separator: ColumnSeparator::Text(b"\t".to_vec()),
            quote_mode: QuoteMode::Balanced(b'\t'),
            trims_cells: false,
        }
    }

    /// Adapts the format to rows that were passed as command-line arguments, after `:::`.
    ///
    /// The shell has already removed its own quotes, so any remaining quotes are literal. Quote handling stays enabled
    /// only if the user chose the format with `--colsep` or `--csv`. Only those formats set `trims_cells`, so that
    /// field identifies them.
    pub(super) fn for_command_line_values(self) -> Self {
        if self.trims_cells { self } else { Self { quote_mode: QuoteMode::Plain, ..self } }
    }

    /// Creates a format that splits at a literal separator, with no quote handling or trimming.
    pub fn literal(separator: Vec<u8>) -> Self {
        Self { separator: ColumnSeparator::Text(separator), quote_mode: QuoteMode::Plain, trims_cells: false }
    }

    /// Splits a row into cells, treating quotes as ordinary characters.
    pub fn split(&self, row: &[u8]) -> Vec<Vec<u8>> {
        let mut cells = match &self.separator {
            ColumnSeparator::Text(text) => split_at_text(row, text),
            ColumnSeparator::Pattern(regex) => regex.for_value(row).split(row).map(<[u8]>::to_vec).collect(),
        };
        if self.trims_cells {
            for cell in &mut cells {
                trim_in_place(cell);
            }
        }
        cells
    }
}

fn csv_separator_error() -> SeparatorError {
    let message = "--csv requires a single-character column separator".to_owned();
    SeparatorError { message, hint: "use one character, as in --csv --colsep ';', or omit --csv".to_owned() }
}

/// Removes leading and trailing ASCII whitespace.
pub(super) fn trim_in_place(cell: &mut Vec<u8>) {
    cell.truncate(cell.trim_ascii_end().len());
    cell.drain(..cell.len() - cell.trim_ascii_start().len());
}

fn split_at_text(row: &[u8], separator: &[u8]) -> Vec<Vec<u8>> {
    let mut cells = Vec::new();
    let mut rest = row;
    while let Some(index) = memchr::memmem::find(rest, separator) {
        cells.push(rest[..index].to_vec());
        rest = &rest[index + separator.len()..];
    }
    cells.push(rest.to_vec());
    cells
}

impl ColumnSeparator {
    fn parse(input: &[u8]) -> Result<Self, SeparatorError> {
        let Ok(text) = std::str::from_utf8(input) else { return Ok(Self::Text(input.to_vec())) };
        if text == "\\t" {
            return Ok(Self::Text(b"\t".to_vec()));
        }
        if is_literal_separator(text) {
            return Ok(Self::Text(input.to_vec()));
        }
        if let [b'\\', punctuation] = input
            && punctuation.is_ascii_punctuation()
        {
            return Ok(Self::Text(vec![*punctuation]));
        }
        let separator_error = |reason: &str, hint: String| {
            let message = format!("--colsep '{}' {reason}", crate::text::shorten(text));
            Err(SeparatorError { message, hint })
        };
        let literal_hint = format!("to match the text literally, use --colsep '{}'", regex::escape(text));
        match ValueRegex::new(text) {
            Err(error) => separator_error(&format!("is not a valid regular expression: {error}"), literal_hint),
            Ok(regex) if regex.for_value(b"").is_match(b"") => {
                separator_error("matches the empty string", format!("use + instead of *; {literal_hint}"))
            }
            Ok(regex) if regex.for_value(b"").captures_len() > 1 => separator_error(
                "contains a capture group, which would turn separators into columns",
                format!("use (?:…) instead of (…); {literal_hint}"),
            ),
            Ok(regex) => Ok(Self::Pattern(regex)),
        }
    }
}

/// Returns `true` if a separator should be matched literally rather than as a regex.
///
/// This includes `|`, `.`, `||` and ` | `. As regexes, they would split between all characters or make every cell
/// empty.
fn is_literal_separator(text: &str) -> bool {
    if !text.contains(|character| REGEX_METACHARACTERS.contains(character)) {
        return true;
    }
    let trimmed = text.trim_matches(' ');
    let has_symmetric_padding = text.starts_with(' ') == text.ends_with(' ');
    let is_one_repeated_char = trimmed.chars().all(|character| trimmed.starts_with(character)) && trimmed != r"\\";
    if is_one_repeated_char && has_symmetric_padding {
        return true;
    }
    // Text such as `~|~` or `|#|` is not meant as a regex alternation, because it has a duplicate or empty alternative.
    let mut alternatives: Vec<&str> = text.split('|').collect();
    let alternative_count = alternatives.len();
    alternatives.sort();
    alternatives.dedup();
    let has_empty_or_duplicate_alternative = alternatives.len() < alternative_count || alternatives.contains(&"");
    has_empty_or_duplicate_alternative && !text.contains(|character| r"\([{*+?".contains(character))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CSV: bool = true;
    const NOT_CSV: bool = false;

    /// Splits `row` at `separator`, and joins the cells with `_`.
    fn split(separator: &str, row: &str) -> String {
        let column_format = ColumnFormat::from_options(Some(separator.as_bytes()), NOT_CSV).unwrap();
        let cells = column_format.split(row.as_bytes()).into_iter().map(|cell| String::from_utf8(cell).unwrap());
        cells.collect::<Vec<_>>().join("_")
    }

    #[test]
    fn regex_separators_match_gnu_parallel() {
        for (separator, row, expected) in [
            (r"\s+", "a   b\tc", "a_b_c"),
            (r"\s+", " a b", "_a_b"),
            (" +", "a   b", "a_b"),
            ("  +", "a b   c", "a b_c"),
            ("[,;]", "a,b;c", "a_b_c"),
            (",|;", "a,b;c", "a_b_c"),
            ("(?:,|;) ?", "a, b;c", "a_b_c"),
            (r"\t", "a\tb c", "a_b c"),
            (r"\|", "a|b", "a_b"),
            (r"\.", "a.b", "a_b"),
            (r"\\", r"a\b", "a_b"),
            (r" \| ", "a | b", "a_b"),
            ("-{2,}", "a-b---c", "a-b_c"),
            ("[[:space:]]", "a b", "a_b"),
            (",", " a , b ", "a_b"),
        ] {
            assert_eq!(split(separator, row), expected, "{separator} {row:?}");
        }
    }

    #[test]
    fn degenerate_regex_is_treated_as_literal() {
        for separator in
            ["|", "||", ".", "*", "+", "?", "^", "$", "(", "[", "\\", "::", "->", " | ", "~|~", "|#|", "**", " . "]
        {
            assert_eq!(split(separator, &format!("a{separator}b c")), "a_b c", "{separator}");
        }
    }

    #[test]
    fn unusable_separator_is_rejected_with_hint() {
        let parse_error =
            |separator: &str, is_csv| ColumnFormat::from_options(Some(separator.as_bytes()), is_csv).unwrap_err();
        for (separator, hint) in [
            (r"\s*", "use + instead of *"),
            (" *", "use + instead of *"),
            ("[,;", r"--colsep '\[,;'"),
            ("(,|;)", "(?:…)"),
        ] {
            assert!(parse_error(separator, NOT_CSV).hint.contains(hint), "{:?}", parse_error(separator, NOT_CSV));
        }
        assert!(parse_error(r"\s+", CSV).hint.contains("--csv") && parse_error("::", CSV).hint.contains("--csv"));
    }

    #[test]
    fn non_utf8_rows_are_split_losslessly() {
        let column_format = ColumnFormat::from_options(Some(b"[ ,]+"), NOT_CSV).unwrap();
        assert_eq!(column_format.split(b"\xe4, \xff b"), [&b"\xe4"[..], b"\xff", b"b"]);
        assert_eq!(ColumnFormat::from_options(Some(b"\xff"), NOT_CSV).unwrap().split(b"a\xffb"), [b"a", b"b"]);
    }
}
