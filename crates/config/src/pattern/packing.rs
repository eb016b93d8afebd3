//! Passes as many values to each task as fit on its command line (`-X`, `-m`, `--xargs`).

use std::collections::VecDeque;
use std::iter::Peekable;

use serde::{Deserialize, Serialize};

use super::shell::{ShellPlace, quote};
use crate::values::ValuesError;
use crate::values::combine::{Rows, Values};

/// Limits for the values of one task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Packing {
    /// Room on the command line for the values and what surrounds them.
    pub max_bytes: usize,
    pub max_rows: Option<usize>,
    /// Number of times that each value appears on the command line.
    pub copies: usize,
    /// Length of the text that is repeated for each value.
    pub context_bytes: usize,
    /// Number of tasks among which the last values are divided, so that all slots have work.
    pub spread: usize,
}

struct Packed {
    rows: Peekable<Rows>,
    rules: Packing,
    ready: VecDeque<Values>,
}

impl Packing {
    pub fn pack(&self, rows: Rows) -> Rows {
        Box::new(Packed { rows: rows.peekable(), rules: self.clone(), ready: VecDeque::new() })
    }

    fn cost_bytes(&self, row: &Values) -> usize {
        let quoted_bytes = quote(row, ShellPlace::Word).len() + 1;
        quoted_bytes * self.copies + self.context_bytes * row.len()
    }
}

impl Iterator for Packed {
    type Item = Result<Values, ValuesError>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(values) = self.ready.pop_front() {
            return Some(Ok(values));
        }
        let first = match self.rows.next()? {
            Ok(row) => row,
            Err(problem) => return Some(Err(problem)),
        };
        let mut bytes = self.rules.cost_bytes(&first);
        let mut group = vec![first];
        let max_rows = self.rules.max_rows.unwrap_or(usize::MAX);
        while group.len() < max_rows
            && let Some(Ok(row)) = self.rows.peek()
        {
            bytes += self.rules.cost_bytes(row);
            if bytes > self.rules.max_bytes {
                break;
            }
            group.extend(self.rows.next().and_then(Result::ok));
        }
        let is_last = group.len() < max_rows && self.rows.peek().is_none();
        let tasks = if is_last { self.rules.spread.max(1) } else { 1 };
        self.ready.extend(group.chunks(group.len().div_ceil(tasks)).map(<[Values]>::concat));
        self.ready.pop_front().map(Ok)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULES: Packing = Packing { max_bytes: 6, max_rows: None, copies: 1, context_bytes: 0, spread: 1 };

    fn packed(values: &'static str, rules: &Packing) -> Vec<String> {
        let row = |value: &str| if value == "!" { Err(ValuesError::TooManyValues) } else { Ok(vec![value.into()]) };
        let shown = |values: Values| String::from_utf8(values.join(&b' ')).unwrap();
        rules
            .pack(Box::new(values.split(' ').map(row)))
            .map(|task| task.map_or_else(|_| "error".to_owned(), shown))
            .collect()
    }

    #[test]
    fn a_task_gets_the_values_that_fit_and_at_least_one() {
        assert_eq!(packed("a b c d too-long e", &RULES), ["a b c", "d", "too-long", "e"]);
        assert_eq!(packed("a b c", &Packing { context_bytes: 1, ..RULES }), ["a b", "c"]);
        assert_eq!(packed("a b", &Packing { copies: 2, ..RULES }), ["a", "b"]);
        assert_eq!(packed("a b c", &Packing { max_rows: Some(2), ..RULES }), ["a b", "c"]);
        assert_eq!(packed("$ b c", &RULES), ["$ b", "c"]);
    }

    #[test]
    fn only_the_last_values_are_spread_over_the_slots() {
        assert_eq!(packed("a b c d e f", &Packing { spread: 2, ..RULES }), ["a b c", "d e", "f"]);
    }

    #[test]
    fn the_values_before_an_error_are_run() {
        assert_eq!(packed("a !", &RULES), ["a", "error"]);
    }
}
