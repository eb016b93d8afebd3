//! Errors from reading input values.

use std::io;

use super::preamble::Preamble;
use crate::Diagnostic;
use crate::text::pluralize;

/// Maximum length of a value or table line. It matches the limit that Linux imposes on a single command-line argument.
pub(super) const MAX_VALUE_BYTES: usize = 128 << 10;
/// Maximum number of values in an input source that is shuffled or combined with other sources, which requires holding
/// it in memory.
pub(super) const MAX_BUFFERED_VALUES: usize = 10_000_000;
/// Hint for semicolon-separated tables, which spreadsheets export in many European locales.
pub(super) const SEMICOLON_HINT: &str = " (for semicolon-separated fields, use --colsep ';')";

/// An error from reading or combining input sources.
///
/// Each `name` field holds the display name of the input source. Each `source` field holds the underlying error.
#[derive(Debug, thiserror::Error)]
pub enum ValuesError {
    #[error("{name}: {source}")]
    Read { name: String, source: io::Error },
    /// The input could not be split into chunks of complete records.
    #[error("cannot split {name}: {source}")]
    Split { name: String, source: io::Error },
    #[error("{name}: the input is compressed; decompress it first: {decompressor} FILE | titan map …")]
    Compressed { name: String, decompressor: &'static str },
    #[error("{name}: the input is a zip archive or a spreadsheet: export it as CSV or plain text")]
    Zip { name: String },
    #[error("{name}: the input has CR (classic Mac OS) line endings: add -d '\\r'")]
    CrLineEndings { name: String },
    #[error("{name}: the input is {encoding} without a byte-order mark: convert it with iconv -f {encoding} -t UTF-8")]
    Utf16 { name: String, encoding: &'static str },
    #[error("{name}, line {number}: {source}")]
    Line { name: String, number: u64, source: RowError },
    /// A value that was passed on the command line is invalid. `number` is its one-based position in its list.
    #[error("value {number}: {source}")]
    Argument { number: u64, source: RowError },
    #[error("the input sources have too many combinations")]
    TooManyCombinations,
    #[error(
        "an input source has more than {MAX_BUFFERED_VALUES} values, which is too many to shuffle or to combine with other sources"
    )]
    TooManyValues,
    #[error("linked input sources must have the same number of values, but one has {0} and another has {1}")]
    UnequalLengths(usize, usize),
    /// The values are valid, but their task would not run as meant.
    #[error("{0}")]
    Rejected(String),
}

impl Diagnostic for ValuesError {}

/// An error in a single value or row.
#[derive(Debug, thiserror::Error)]
pub enum RowError {
    #[error("the value exceeds the maximum argument length of {MAX_VALUE_BYTES} bytes")]
    TooLong,
    #[error(
        "the value contains a NUL byte; use -0 if the input is NUL-terminated (such as the output of find -print0)"
    )]
    Nul,
    #[error(
        "unbalanced double quotes; with --csv, use \"\" for a literal quote inside a field{}",
        if *has_semicolons { SEMICOLON_HINT } else { "" }
    )]
    UnbalancedQuotes { has_semicolons: bool },
    #[error(
        "the row has {}, but the header ('{header_line}') has {header_column_count}: put double quotes around fields \
         that contain the separator, or remove any title above the header",
        pluralize(*column_count as u64, "column")
    )]
    TooWide { column_count: usize, header_line: String, header_column_count: usize },
    #[error(
        "the row has {}, but the header has {header_column_count}: add a separator for each empty cell",
        pluralize(*column_count as u64, "column")
    )]
    TooShort { column_count: usize, header_column_count: usize },
    /// The row has the wrong number of cells, and starts with `#`.
    #[error(transparent)]
    InComment(Box<RowError>),
    #[error("{0}: {hint}", hint = .0.hint())]
    Preamble(Preamble),
    #[error("the input is a sample sheet with sections: to read the table in its [Data] section, use --csv --header :")]
    SampleSheetWithoutHeader,
    #[error("the sample sheet has no [Data] section")]
    NoDataSection,
}
