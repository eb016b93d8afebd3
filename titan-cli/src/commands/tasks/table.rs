//! Formats tasks as a text table, one row at a time.

use std::io::{self, Write};

use titan_config::text::{display_width, truncate_to_width};
use titan_proto::id::TaskId;
use titan_store::history::BatchHistory;
use titan_store::history::columns::TaskColumn;

/// Maximum number of rows that determine the widths of the columns. A wider cell in another row shifts the rest of it.
const MAX_MEASURED_ROWS: usize = 10_000;
/// No column is padded to more than this, so that one long value does not widen every row.
const MAX_PADDED_WIDTH: usize = 60;
/// A terminal is too narrow for a column if that leaves the values or the reason less than this.
const MIN_TEXT_WIDTH: usize = 12;
const SEPARATOR: &str = "  ";

/// Writes the table. With `terminal_width`, cells are shortened and columns are omitted so that each row fits.
pub(super) fn write(
    history: &BatchHistory,
    tasks: &[TaskId],
    terminal_width: Option<usize>,
    output: &mut dyn Write,
) -> io::Result<()> {
    let mut layout = TableLayout { columns: measure(history, tasks), terminal_width, line: String::new() };
    layout.fit_terminal();
    layout.write_row(&|column, text| text.push_str(&column.title().to_uppercase()), output)?;
    tasks
        .iter()
        .map(|task| history.task(*task))
        .try_for_each(|task| layout.write_row(&|column, text| column.write(&task, text), output))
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

struct TableLayout {
    /// The columns with their widths.
    columns: Vec<(TaskColumn, usize)>,
    terminal_width: Option<usize>,
    /// A buffer that is reused for each row.
    line: String,
}

impl TableLayout {
    fn fit_terminal(&mut self) {
        let Some(terminal_width) = self.terminal_width else { return };
        let is_text = |column: TaskColumn| matches!(column, TaskColumn::Values | TaskColumn::Reason);
        // Returns the width of a row in which the values and the reason are at most `limit` wide.
        let row_width = |columns: &[(TaskColumn, usize)], limit: usize| {
            let widths = columns.iter().map(|&(column, width)| if is_text(column) { width.min(limit) } else { width });
            widths.sum::<usize>() + SEPARATOR.len() * (columns.len() - 1)
        };
        for least_important in [TaskColumn::Memory, TaskColumn::Attempts, TaskColumn::Duration, TaskColumn::Host] {
            if row_width(&self.columns, MIN_TEXT_WIDTH) > terminal_width {
                self.columns.retain(|(column, _)| *column != least_important);
            }
        }
        let limit = (1..terminal_width).rfind(|limit| row_width(&self.columns, *limit) <= terminal_width).unwrap_or(1);
        self.columns
            .iter_mut()
            .filter(|(column, _)| is_text(*column))
            .for_each(|(_, width)| *width = limit.min(*width));
    }

    fn write_row(&mut self, write_cell: &dyn Fn(TaskColumn, &mut String), output: &mut dyn Write) -> io::Result<()> {
        let line = &mut self.line;
        line.clear();
        for &(column, width) in &self.columns {
            let start = line.len();
            write_cell(column, line);
            // A placeholder keeps the columns apart for programs such as awk.
            if line.len() == start && column != TaskColumn::Reason {
                line.push('-');
            }
            let mut cell_width = display_width(&line[start..]);
            if self.terminal_width.is_some() && column == TaskColumn::Values && cell_width > width {
                let shortened = truncate_to_width(&line[start..], width);
                cell_width = display_width(&shortened);
                line.replace_range(start.., &shortened);
            }
            let padding = &PADDING[..width.min(MAX_PADDED_WIDTH).saturating_sub(cell_width)];
            line.insert_str(if column.is_numeric() { start } else { line.len() }, padding);
            line.push_str(SEPARATOR);
        }
        line.truncate(line.trim_end_matches(' ').len());
        if let Some(terminal_width) = self.terminal_width {
            *line = truncate_to_width(line, terminal_width);
        }
        line.push('\n');
        output.write_all(line.as_bytes())
    }
}

const PADDING: &str = match std::str::from_utf8(&[b' '; MAX_PADDED_WIDTH]) {
    Ok(spaces) => spaces,
    Err(_) => unreachable!(),
};
