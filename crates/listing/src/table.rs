//! Formats tasks as a text table, one row at a time.

use titan_config::text::{display_width, truncate_to_width};
use titan_proto::id::TaskId;
use titan_store::history::{BatchHistory, TaskView};

use crate::RowFormat;
use crate::columns::TaskColumn;

/// Maximum number of rows that determine the widths of the columns. A wider cell in another row shifts the rest of it.
const MAX_MEASURED_ROWS: usize = 10_000;
/// The values are padded to at most this width, so that one long value does not widen every row.
const MAX_PADDED_WIDTH: usize = 60;
/// A terminal is too narrow for a column if that leaves the values or the reason less than this.
const MIN_TEXT_WIDTH: usize = 12;
const SEPARATOR: &str = "  ";

/// Returns true if a column's cells can have any length, and may be shortened.
fn is_text(column: TaskColumn) -> bool {
    matches!(column, TaskColumn::Values | TaskColumn::Reason)
}

/// Returns the width of each column.
fn measure(history: &BatchHistory, tasks: &[TaskId]) -> Vec<(TaskColumn, usize)> {
    // The last id is usually the longest.
    let measured_tasks = tasks.iter().rev().step_by(tasks.len().div_ceil(MAX_MEASURED_ROWS).max(1));
    let width = |column: TaskColumn| {
        let cell_widths = measured_tasks.clone().map(|task| display_width(&column.text(&history.task(*task))));
        cell_widths.fold(column.title().len(), usize::max)
    };
    TaskColumn::ALL.into_iter().map(|column| (column, width(column))).collect()
}

pub struct TextTable {
    /// The columns with their widths.
    columns: Vec<(TaskColumn, usize)>,
    terminal_width: Option<usize>,
    /// As many spaces as the widest column needs.
    padding: String,
}

impl TextTable {
    /// With `terminal_width`, cells are shortened and columns are omitted so that each row fits.
    pub fn new(history: &BatchHistory, tasks: &[TaskId], terminal_width: Option<usize>) -> Self {
        let columns = measure(history, tasks);
        let padding = " ".repeat(columns.iter().map(|(_, width)| *width).max().unwrap_or(0));
        let mut table = Self { columns, terminal_width, padding };
        table.fit_terminal();
        table
    }

    fn fit_terminal(&mut self) {
        let Some(terminal_width) = self.terminal_width else { return };
        // Returns the width of a row in which the values and the reason are at most `limit` wide.
        let row_width = |columns: &[(TaskColumn, usize)], limit: usize| {
            let widths = columns.iter().map(|&(column, width)| if is_text(column) { width.min(limit) } else { width });
            widths.sum::<usize>() + SEPARATOR.len() * (columns.len() - 1)
        };
        for optional_column in [TaskColumn::Memory, TaskColumn::Attempts, TaskColumn::Duration, TaskColumn::Host] {
            if row_width(&self.columns, MIN_TEXT_WIDTH) > terminal_width {
                self.columns.retain(|(column, _)| *column != optional_column);
            }
        }
        let limit = (1..terminal_width).rfind(|limit| row_width(&self.columns, *limit) <= terminal_width).unwrap_or(1);
        for (_, width) in self.columns.iter_mut().filter(|(column, _)| is_text(*column)) {
            *width = limit.min(*width);
        }
    }

    fn push_cells(&self, write_cell: &dyn Fn(TaskColumn, &mut String), text: &mut String) {
        let row_start = text.len();
        for &(column, width) in &self.columns {
            let cell_start = text.len();
            write_cell(column, text);
            // A placeholder keeps the columns apart for programs such as awk.
            if text.len() == cell_start && column != TaskColumn::Reason {
                text.push('-');
            }
            if self.terminal_width.is_some() && column == TaskColumn::Values {
                shorten_end(text, cell_start, width);
            }
            let padded_width = if is_text(column) { width.min(MAX_PADDED_WIDTH) } else { width };
            let padding = &self.padding[..padded_width.saturating_sub(display_width(&text[cell_start..]))];
            if column.is_numeric() {
                text.insert_str(cell_start, padding);
            } else {
                text.push_str(padding);
            }
            text.push_str(SEPARATOR);
        }
        text.truncate(text.trim_ascii_end().len());
        if let Some(terminal_width) = self.terminal_width {
            shorten_end(text, row_start, terminal_width);
        }
        text.push('\n');
    }
}

impl RowFormat for TextTable {
    fn header(&self) -> Vec<u8> {
        let mut text = String::new();
        self.push_cells(&|column, text| text.push_str(&column.title().to_uppercase()), &mut text);
        text.into_bytes()
    }

    fn rows(&self, tasks: &mut dyn Iterator<Item = TaskView<'_>>) -> Vec<u8> {
        let mut text = String::new();
        for task in tasks {
            self.push_cells(&|column, text| column.write(&task, text), &mut text);
        }
        text.into_bytes()
    }
}

/// Shortens the part of `text` from `start` on to at most `width`.
fn shorten_end(text: &mut String, start: usize, width: usize) {
    let shortened = truncate_to_width(&text[start..], width);
    text.replace_range(start.., &shortened);
}
