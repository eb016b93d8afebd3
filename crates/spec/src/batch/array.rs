//! Arrays: tasks for the elements of some sets, combined or in step. Values are computed from a task's index, and never listed.

use serde::{Deserialize, Serialize};

use titan_config::as_text;

/// Digits that a rounding error adds to a short number, at least.
const MIN_NOISE_DIGITS: usize = 6;

/// The values of a job's tasks, one for each axis. Without an axis there is one task.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Array {
    /// The values of each axis.
    pub axes: Vec<Set>,
    /// True if the axes go in step, instead of being combined.
    pub is_linked: bool,
    /// Position of the only element to run.
    pub only: Option<u32>,
}

/// The values of an axis.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Set {
    /// These values.
    List(#[serde(with = "as_text")] Vec<Vec<u8>>),
    /// Whole numbers.
    Range {
        /// The first number.
        first: i64,
        /// Difference between two numbers.
        step: i64,
        /// Number of values.
        count: u64,
    },
    /// Numbers between two ends.
    Span(Span),
}

/// Numbers between two ends, at equal distances or in equal ratios.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Span {
    /// The first number.
    pub first: f64,
    /// The last number.
    pub last: f64,
    /// Number of values, both ends included.
    pub count: u64,
    /// True if the numbers are in equal ratios.
    pub is_geometric: bool,
    /// True if rounding errors are left out of the texts. Batches that titan 0.1.0 began have them.
    pub is_tidy: bool,
}

impl Array {
    /// Returns the position in the array of the task with this index.
    pub fn position(&self, index: u32) -> u32 {
        self.only.unwrap_or(index)
    }

    /// Returns the number of tasks.
    pub fn count(&self) -> u64 {
        if self.only.is_some() { 1 } else { self.whole_count() }
    }

    /// Returns the number of elements of the whole array, even if only one of them runs.
    pub fn whole_count(&self) -> u64 {
        if self.is_linked {
            return self.axes.first().map_or(1, Set::count);
        }
        self.axes.iter().map(Set::count).fold(1, u64::saturating_mul)
    }

    /// Returns the values of the task with this index, one for each axis.
    pub fn values(&self, index: u32) -> Vec<Vec<u8>> {
        let mut rest = u64::from(self.position(index));
        let mut values: Vec<Vec<u8>> = Vec::with_capacity(self.axes.len());
        for set in self.axes.iter().rev() {
            let count = set.count();
            values.push(set.value(if self.is_linked { rest } else { rest % count }));
            rest = if self.is_linked { rest } else { rest / count };
        }
        values.reverse();
        values
    }
}

impl Set {
    /// Returns the number of values.
    pub fn count(&self) -> u64 {
        match self {
            Self::List(values) => values.len() as u64,
            Self::Range { count, .. } | Self::Span(Span { count, .. }) => *count,
        }
    }

    /// Returns the value at a position below the count.
    pub fn value(&self, place: u64) -> Vec<u8> {
        match *self {
            Self::List(ref values) => values[place as usize].clone(),
            Self::Range { first, step, .. } => (first + step * place as i64).to_string().into_bytes(),
            Self::Span(span) => span.value(place),
        }
    }
}

impl Span {
    /// Returns the value at a position below the count. Both ends are exact.
    fn value(self, place: u64) -> Vec<u8> {
        let Self { first, last, count, .. } = self;
        if place == 0 {
            return number(first);
        }
        if place == count - 1 {
            return number(last);
        }
        let part = place as f64 / (count - 1) as f64;
        let value = if self.is_geometric { first * (last / first).powf(part) } else { first + (last - first) * part };
        if self.is_tidy { without_noise(value) } else { number(value) }
    }
}

/// Formats a number as the shortest text that is read as the same number.
fn number(value: f64) -> Vec<u8> {
    format!("{value}").into_bytes()
}

/// Formats a computed number. If it is a short number but for a rounding error, returns the short one: 0.3 for 0.30000000000000004.
fn without_noise(value: f64) -> Vec<u8> {
    let exact = number(value);
    let rounded = format!("{value:.13e}").parse().map_or_else(|_| exact.clone(), number);
    if rounded.len() + MIN_NOISE_DIGITS <= exact.len() { rounded } else { exact }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(set: &Set) -> Vec<String> {
        (0..set.count()).map(|place| String::from_utf8(set.value(place)).unwrap()).collect()
    }

    fn span(first: f64, last: f64, count: u64, is_geometric: bool, is_tidy: bool) -> Vec<String> {
        texts(&Set::Span(Span { first, last, count, is_geometric, is_tidy }))
    }

    #[test]
    fn both_ends_of_a_span_are_exact() {
        assert_eq!(span(0.0, 1.0, 5, false, true), ["0", "0.25", "0.5", "0.75", "1"]);
        let zoom = span(3.0, 0.004, 120, true, true);
        assert_eq!((zoom.len(), zoom[0].as_str(), zoom[119].as_str()), (120, "3", "0.004"));
        assert_eq!(span(2.0, 3.0, 1, false, true), ["2"]);
    }

    #[test]
    fn rounding_errors_are_no_part_of_a_value_but_in_batches_that_have_them() {
        assert_eq!(span(1.0, 1000.0, 4, true, true), ["1", "10", "100", "1000"]);
        assert_eq!(span(1.0, 1000.0, 4, true, false)[1], "9.999999999999998");
        assert_eq!(span(0.0, 1.0, 11, false, true)[3], "0.3");
        assert_eq!(span(1.0, 2.0, 3, true, true)[1], 2f64.sqrt().to_string());
        assert_eq!(span(1e-9, 1e-7, 3, true, true)[1], "0.00000001");
    }

    #[test]
    fn ranges_include_their_ends_and_may_go_down() {
        assert_eq!(texts(&Set::Range { first: 1, step: 2, count: 3 }), ["1", "3", "5"]);
        assert_eq!(texts(&Set::Range { first: 1, step: -1, count: 3 }), ["1", "0", "-1"]);
    }
}
