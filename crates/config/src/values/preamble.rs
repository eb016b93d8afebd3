//! Recognizes the text that may stand above a table's header: a title, or the sections of a sample sheet.

use std::collections::BTreeSet;

use super::combine::ValueRow;
use crate::text::shorten;

/// Number of rows in which the real header is searched.
pub(super) const MAX_PREAMBLE_ROWS: usize = 64;
/// Words that stand in for a number.
const MISSING_VALUES: [&str; 8] = ["-", ".", "?", "na", "n/a", "nan", "none", "null"];

/// The number and text of a row's first line, and its cells.
pub(super) type NumberedRow = (u64, Vec<u8>, ValueRow);

/// Text above a table's header.
#[derive(Debug, thiserror::Error)]
#[error("'{title}' looks like a title, and line {header_number} ('{header_line}') like the header")]
pub struct Preamble {
    title: String,
    /// The one-based line number of the real header.
    header_number: u64,
    /// The number of rows up to and including the real header. A row may be empty, or have several lines.
    pub(super) row_count: u64,
    /// `false` if an ordinary table could look the same, so that it must not be refused.
    pub(super) is_certain: bool,
    header_line: String,
    /// Whether the real header has more columns than the title.
    pub(super) is_header_wider: bool,
    /// Whether the real header has a name above a column of numbers, which ragged data rarely has.
    pub(super) has_numeric_column: bool,
}

impl Preamble {
    /// Returns the preamble if one of `later_rows` is the header, and not `first_row`.
    pub(super) fn find(first_row: &NumberedRow, later_rows: &[&NumberedRow]) -> Option<Self> {
        let (first_number, title, first_cells) = first_row;
        let cells: Vec<&ValueRow> = later_rows.iter().map(|(_, _, cells)| cells).collect();
        let wider_header = find_wider_header(first_cells, &cells);
        let sheet_header = cells
            .iter()
            .position(|row| starts_data_section(row))
            .map(|index| index + 1)
            .filter(|index| starts_sample_sheet(first_cells) && *index < cells.len());
        let index = sheet_header
            .or(wider_header)
            .or_else(|| (0..cells.len()).find(|index| names_numeric_column(&cells, *index)))?;
        let bytes_above = cells[..index].iter().copied().chain([first_cells]).flatten().flatten();
        let row_count = later_rows[index].0.saturating_sub(bytes_above.filter(|byte| **byte == b'\n').count() as u64);
        // A row such as `baseline,auto` also passes for names, so the text above it must stand out too.
        let has_empty_row = row_count > first_number + index as u64 + 1;
        let has_number = first_cells.iter().any(|cell| is_numeric(cell));
        let has_distinct_header = sheet_header.or(wider_header).is_some();
        let starts_with_remark = is_remark(first_row) && !is_remark(later_rows[index]);
        let is_certain = has_distinct_header || starts_with_remark || (has_empty_row && has_number);
        if !(is_certain || has_empty_row || has_number) {
            return None;
        }
        let (header_number, header_line, _) = later_rows[index];
        let [title, header_line] = [title, header_line].map(|line| shorten(&String::from_utf8_lossy(line)));
        Some(Self {
            title,
            header_number: *header_number,
            row_count,
            is_certain,
            header_line,
            is_header_wider: wider_header.is_some(),
            has_numeric_column: names_numeric_column(&cells, index),
        })
    }

    /// Explains how `titan map` can skip the preamble, and what to do if it is none.
    pub(super) fn hint(&self) -> String {
        let skip = match self.header_number {
            2 => "add --skip-first-line".to_owned(),
            number => format!("skip it with: tail -n +{number} FILE | titan map …"),
        };
        self.hint_with(&skip)
    }

    /// Like [`Self::hint`], with another way to `skip` the preamble.
    pub(super) fn hint_with(&self, skip: &str) -> String {
        let keep = if self.is_header_wider { "give every column a name" } else { "put a row with numbers first" };
        format!("{skip}; if it is no title, {keep}")
    }
}

/// Returns `NAME` if the row is a section heading, `[NAME]`.
pub(super) fn section_name(row: &ValueRow) -> Option<&[u8]> {
    if width(row) != 1 {
        return None;
    }
    row.first()?.trim_ascii().strip_circumfix(b"[", b"]")
}

/// Returns `true` if the row is the first one of an Illumina sample sheet.
pub(super) fn starts_sample_sheet(row: &ValueRow) -> bool {
    section_name(row).is_some_and(|name| [&b"Header"[..], b"Reads", b"Settings", b"Data"].contains(&name))
}

/// Returns `true` if the row is the heading above a sample sheet's table, such as `[Data]` or `[BCLConvert_Data]`.
pub(super) fn starts_data_section(row: &ValueRow) -> bool {
    section_name(row).is_some_and(|name| name.ends_with(b"Data"))
}

/// Returns `true` if a first row is suspicious enough to wait for more rows from a pipe.
pub(super) fn may_be_title(row: &ValueRow) -> bool {
    width(row) < row.len() || matches!(&row[..], [cell] if cell.contains(&b' ') || cell.starts_with(b"#"))
}

/// Returns the index of a header among `later_rows` that is wider than `first_row`.
///
/// The real header is the first of the widest rows. A row below it must be wider than `first_row` too, because a
/// single wide row is more likely a remark in an unnamed column.
fn find_wider_header(first_row: &ValueRow, later_rows: &[&ValueRow]) -> Option<usize> {
    let max_width = later_rows.iter().map(|row| width(row)).max()?;
    let index = later_rows.iter().position(|row| width(row) == max_width)?;
    let data_row = later_rows[index + 1..].iter().find(|row| width(row) > width(first_row))?;
    let is_one_cell = first_row.iter().filter(|cell| is_filled(cell)).count() == 1;
    let has_digit = |row: &ValueRow| row.iter().flatten().any(u8::is_ascii_digit);
    // A single unnamed column is common, so it takes more evidence.
    let has_several_unnamed_columns = max_width > width(first_row) + 1;
    let has_names_above_numbers = !has_digit(later_rows[index]) && has_digit(data_row);
    let is_header = is_one_cell || has_several_unnamed_columns || has_names_above_numbers;
    is_header.then_some(index)
}

/// Returns `true` if the row at `index` has distinct names, and a column has numbers in exactly the rows below it.
fn names_numeric_column(rows: &[&ValueRow], index: usize) -> bool {
    let names = &rows[index][..width(rows[index])];
    let distinct_names: BTreeSet<&Vec<u8>> = names.iter().filter(|name| is_filled(name) && !is_numeric(name)).collect();
    let is_numeric_column = |column: usize| {
        let has_number = |row: &ValueRow| row.get(column).is_some_and(|cell| is_numeric(cell));
        let is_missing_value =
            MISSING_VALUES.iter().any(|word| names[column].trim_ascii().eq_ignore_ascii_case(word.as_bytes()));
        !is_missing_value && rows.iter().enumerate().all(|(position, row)| has_number(row) == (position > index))
    };
    index + 1 < rows.len() && distinct_names.len() == names.len() && (0..names.len()).any(is_numeric_column)
}

/// Returns `true` if the row looks like a comment, a labeled value or a sentence.
fn is_remark((_, line, row): &NumberedRow) -> bool {
    row.first().is_some_and(|cell| cell.starts_with(b"# ") || cell.starts_with(b"##") || cell.ends_with(b":"))
        || memchr::memmem::find(line, b", ").is_some()
}

/// Returns `true` if the cell is a number, a date or a time.
fn is_numeric(cell: &[u8]) -> bool {
    cell.iter().any(u8::is_ascii_digit) && cell.iter().all(|byte| b"0123456789+-.,:/e ".contains(byte))
}

/// Returns the number of cells, without the empty ones with which spreadsheets pad a row.
fn width(row: &ValueRow) -> usize {
    row.iter().rposition(|cell| is_filled(cell)).map_or(0, |last| last + 1)
}

fn is_filled(cell: &[u8]) -> bool {
    !cell.trim_ascii().is_empty()
}
