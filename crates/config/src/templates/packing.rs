//! Passes as many values to each task as fit on its command line (`titan map` with `-X`, `-m` or `--xargs`).
//!
//! The input is a sequence of rows, each with one or more values. Consecutive rows are collected into a group until a
//! limit is reached. Each group becomes one task, except that the final group may be divided among several tasks.

use std::collections::VecDeque;
use std::iter::Peekable;

use serde::{Deserialize, Serialize};

use super::shell::{QuoteContext, quote};
use crate::values::ValuesError;
use crate::values::combine::{ValueRow, ValueRows};

/// Limits on the values that are packed into one task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackingLimits {
    /// Bytes available on the command line for the values and the text that is repeated with them.
    pub max_bytes: usize,
    /// Maximum number of input rows per task, or `None` for no limit.
    pub max_rows: Option<usize>,
    /// Number of placeholders for values. Each value appears this many times on the command line.
    #[serde(rename = "copies")]
    pub placeholder_count: usize,
    /// Length of the literal text around the placeholders that is repeated for each value.
    #[serde(rename = "context_bytes")]
    pub repeated_text_bytes: usize,
    /// Number of tasks to divide the final group of rows among, so that it can run on all slots in parallel.
    #[serde(rename = "spread")]
    pub final_group_tasks: usize,
}

/// An iterator that merges consecutive rows into tasks, within the given limits.
struct PackedRows {
    rows: Peekable<ValueRows>,
    limits: PackingLimits,
    /// The values of the tasks that were formed from the latest group but have not been yielded yet.
    pending_task_rows: VecDeque<ValueRow>,
}

impl PackingLimits {
    /// Merges consecutive `rows` within these limits, and yields one merged row per task.
    pub fn pack(&self, rows: ValueRows) -> ValueRows {
        Box::new(PackedRows { rows: rows.peekable(), limits: self.clone(), pending_task_rows: VecDeque::new() })
    }

    /// Returns the number of bytes that `row` adds to the command line.
    fn command_line_bytes(&self, row: &ValueRow) -> usize {
        // The extra byte is the space that separates the row from the next one.
        let quoted_bytes = quote(row, QuoteContext::Word).len() + 1;
        quoted_bytes * self.placeholder_count + self.repeated_text_bytes * row.len()
    }
}

impl Iterator for PackedRows {
    type Item = Result<ValueRow, ValuesError>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(task_row) = self.pending_task_rows.pop_front() {
            return Some(Ok(task_row));
        }
        let first_row = match self.rows.next()? {
            Ok(row) => row,
            Err(error) => return Some(Err(error)),
        };
        let mut total_bytes = self.limits.command_line_bytes(&first_row);
        let mut group = vec![first_row];
        let max_rows = self.limits.max_rows.unwrap_or(usize::MAX);
        while group.len() < max_rows
            && let Some(Ok(row)) = self.rows.peek()
        {
            total_bytes += self.limits.command_line_bytes(row);
            if total_bytes > self.limits.max_bytes {
                break;
            }
            group.extend(self.rows.next().and_then(Result::ok));
        }
        let is_final_group = group.len() < max_rows && self.rows.peek().is_none();
        let task_count = if is_final_group { self.limits.final_group_tasks.max(1) } else { 1 };
        self.pending_task_rows.extend(group.chunks(group.len().div_ceil(task_count)).map(<[ValueRow]>::concat));
        self.pending_task_rows.pop_front().map(Ok)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: PackingLimits = PackingLimits {
        max_bytes: 6,
        max_rows: None,
        placeholder_count: 1,
        repeated_text_bytes: 0,
        final_group_tasks: 1,
    };

    /// Packs the space-separated `values` and returns the values of each task. The value `!` simulates a read error.
    fn pack(values: &'static str, limits: &PackingLimits) -> Vec<String> {
        let to_row = |value: &str| if value == "!" { Err(ValuesError::TooManyValues) } else { Ok(vec![value.into()]) };
        let format_task = |values: ValueRow| String::from_utf8(values.join(&b' ')).unwrap();
        limits
            .pack(Box::new(values.split(' ').map(to_row)))
            .map(|task| task.map_or_else(|_| "error".to_owned(), format_task))
            .collect()
    }

    #[test]
    fn task_gets_as_many_values_as_fit_but_at_least_one() {
        assert_eq!(pack("a b c d too-long e", &LIMITS), ["a b c", "d", "too-long", "e"]);
        assert_eq!(pack("a b c", &PackingLimits { repeated_text_bytes: 1, ..LIMITS }), ["a b", "c"]);
        assert_eq!(pack("a b", &PackingLimits { placeholder_count: 2, ..LIMITS }), ["a", "b"]);
        assert_eq!(pack("a b c", &PackingLimits { max_rows: Some(2), ..LIMITS }), ["a b", "c"]);
        assert_eq!(pack("$ b c", &LIMITS), ["$ b", "c"]);
    }

    #[test]
    fn only_final_group_is_spread_across_slots() {
        assert_eq!(pack("a b c d e f", &PackingLimits { final_group_tasks: 2, ..LIMITS }), ["a b c", "d e", "f"]);
    }

    #[test]
    fn values_before_error_still_form_task() {
        assert_eq!(pack("a !", &LIMITS), ["a", "error"]);
    }
}
