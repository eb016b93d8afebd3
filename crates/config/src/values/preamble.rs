//! Recognizes the text that may stand above a table's header: a title, or the sections of a sample sheet.

use super::combine::ValueRow;

/// Number of rows in which the real header is searched.
pub(super) const MAX_PREAMBLE_ROWS: usize = 64;

/// Returns `NAME` if the row is a section heading, `[NAME]`.
pub(super) fn section_name(row: &ValueRow) -> Option<&[u8]> {
    row.first().filter(|_| width(row) == 1)?.trim_ascii().strip_prefix(b"[")?.strip_suffix(b"]")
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

/// Returns the index of the real header among `later_rows`, if `first_row` is not the header.
///
/// The real header is the first of the widest rows. A row below it must be wider than `first_row` too, because a
/// single wide row is more likely a remark in an unnamed column.
pub(super) fn find_header(first_row: &ValueRow, later_rows: &[&ValueRow]) -> Option<usize> {
    let max_width = later_rows.iter().map(|row| width(row)).max()?;
    let index = later_rows.iter().position(|row| width(row) == max_width)?;
    let data_row = later_rows[index + 1..].iter().find(|row| width(row) > width(first_row))?;
    let is_one_cell = first_row.iter().filter(|cell| is_filled(cell)).count() == 1;
    let has_digit = |row: &ValueRow| row.iter().flatten().any(u8::is_ascii_digit);
    // A single unnamed column is common, so it takes more evidence.
    let is_header =
        is_one_cell || max_width > width(first_row) + 1 || !has_digit(later_rows[index]) && has_digit(data_row);
    is_header.then_some(index)
}

/// Returns the number of cells, without the empty ones with which spreadsheets pad a row.
fn width(row: &ValueRow) -> usize {
    row.iter().rposition(|cell| is_filled(cell)).map_or(0, |last| last + 1)
}

fn is_filled(cell: &[u8]) -> bool {
    !cell.trim_ascii().is_empty()
}
