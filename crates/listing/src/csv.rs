//! Writes the CSV tables of `titan export` and `--results`, as specified by RFC 4180 but with LF line endings.

/// How a cell that a spreadsheet would evaluate is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FormulaHandling {
    /// The cell gets a leading apostrophe, which spreadsheets take as a mark of text.
    Neutralize,
    Keep,
}

/// Returns the names of the columns that hold a task's values. There is always at least one.
pub fn value_column_names(value_count: usize) -> impl Iterator<Item = String> {
    std::iter::once("values".to_owned()).chain((2..=value_count).map(|number| format!("values_{number}")))
}

/// Appends a row to `table`.
pub fn write_row<'c>(table: &mut Vec<u8>, cells: impl IntoIterator<Item = &'c [u8]>, formulas: FormulaHandling) {
    for (column, cell) in cells.into_iter().enumerate() {
        if column > 0 {
            table.push(b',');
        }
        let quote: &[u8] = if cell.iter().any(|byte| b",\"\r\n".contains(byte)) { b"\"" } else { b"" };
        table.extend(quote);
        if formulas == FormulaHandling::Neutralize && is_formula(cell) {
            table.push(b'\'');
        }
        for piece in cell.split_inclusive(|byte| *byte == b'"') {
            table.extend(piece);
            table.extend(piece.last().filter(|byte| **byte == b'"'));
        }
        table.extend(quote);
    }
    table.push(b'\n');
}

/// Returns `true` if a spreadsheet would evaluate the cell, and it is neither a number nor a command-line option.
fn is_formula(cell: &[u8]) -> bool {
    // Spreadsheets ignore leading whitespace.
    let cell = cell.trim_ascii_start();
    let is_number = || std::str::from_utf8(cell).is_ok_and(|text| text.parse::<f64>().is_ok());
    match cell.first() {
        Some(b'=' | b'@') => true,
        Some(b'+') => !is_number(),
        Some(b'-') => !is_number() && !is_option(cell),
        _ => false,
    }
}

/// Returns `true` for text such as `-v`, `-O2 -g` or `--std=c++17`.
fn is_option(cell: &[u8]) -> bool {
    let name = cell.split(|byte| b"= ".contains(byte)).next().unwrap_or_default();
    let has_only_name_bytes = name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_./:,".contains(byte));
    let first_byte_after_dashes = name.iter().find(|byte| **byte != b'-');
    let is_name = has_only_name_bytes && first_byte_after_dashes.is_none_or(u8::is_ascii_alphabetic);
    // Without these characters, a formula can call neither a function nor another program.
    is_name && !cell.iter().any(|byte| b"(|!".contains(byte))
}

/// A complete row of a table.
pub struct CsvRow<'a> {
    /// The row's text, without its line ending.
    pub text: &'a [u8],
    pub cell_count: usize,
}

/// Splits a table into its complete rows.
pub fn split_rows(table: &[u8]) -> Vec<CsvRow<'_>> {
    let mut rows = Vec::new();
    let mut row_start = 0;
    let mut cell_count = 1;
    let mut in_quotes = false;
    for (offset, byte) in table.iter().enumerate() {
        match byte {
            b'"' => in_quotes = !in_quotes,
            b',' if !in_quotes => cell_count += 1,
            b'\n' if !in_quotes => {
                rows.push(CsvRow { text: &table[row_start..offset], cell_count });
                row_start = offset + 1;
                cell_count = 1;
            }
            _ => {}
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format_row(cells: &[&str], formulas: FormulaHandling) -> String {
        let mut table = Vec::new();
        write_row(&mut table, cells.iter().map(|cell| cell.as_bytes()), formulas);
        String::from_utf8(table).unwrap()
    }

    #[test]
    fn cells_with_commas_quotes_or_newlines_are_quoted() {
        let row = format_row(&["plain", "", "a,\"b\"\nc"], FormulaHandling::Keep);
        assert_eq!(row, "plain,,\"a,\"\"b\"\"\nc\"\n");
        let table = format!("{row}incomplete");
        assert_eq!(split_rows(table.as_bytes()).iter().map(|row| row.cell_count).collect::<Vec<_>>(), [3]);
    }

    #[test]
    fn formulas_are_neutralized_unless_kept() {
        for cell in ["=1+1", "@SUM(A1)", "+A1", "-2+3", "-A1+B1", "\t=1", " =1", "-SUM(A1)", "--x=cmd|' /C calc'!A0"] {
            assert_eq!(format_row(&[cell], FormulaHandling::Neutralize), format!("'{cell}\n"));
            assert_eq!(format_row(&[cell], FormulaHandling::Keep), format!("{cell}\n"));
        }
        assert_eq!(format_row(&["=A1,B1"], FormulaHandling::Neutralize), "\"'=A1,B1\"\n");
    }

    #[test]
    fn numbers_and_options_stay_exact() {
        for cell in
            ["-1", "+2.5", "-1e-3", "-", "--", "-v", "-O2 -g", "--lr=0.1", "--std=c++17", "-I/usr/include", "a=b"]
        {
            assert_eq!(format_row(&[cell], FormulaHandling::Neutralize), format!("{cell}\n"));
        }
    }
}
