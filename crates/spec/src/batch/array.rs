//! Task arrays: one task per combination of values from one or more axes.
//!
//! A task's values are computed from its index, so the combinations are never materialized.

use serde::{Deserialize, Serialize};

use titan_config::as_text;

/// A formatted number is assumed to contain a floating-point rounding error, like 0.30000000000000004, if rounding it
/// to 14 significant digits shortens it by at least this many digits.
const MIN_ROUNDING_ERROR_DIGITS: usize = 6;

/// The parameter space of a job. Each element of the array has one value from each axis, and becomes one task. An array
/// without axes has a single element.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskArray {
    pub axes: Vec<AxisValues>,
    /// Whether the axes are linked, so that element `i` takes value `i` of every axis. Otherwise, the array is the
    /// Cartesian product of the axes.
    pub is_linked: bool,
    /// Unless empty, only the elements at these zero-based positions run (`--only JOB:N`). Sorted.
    #[serde(rename = "only", with = "positions")]
    pub selected_positions: Vec<u32>,
}

/// Stores no position as `null`, and a single one as a number. Only batch format 6 has lists.
mod positions {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Positions {
        One(u32),
        Several(Vec<u32>),
    }

    pub(super) fn serialize<S: Serializer>(positions: &[u32], serializer: S) -> Result<S::Ok, S::Error> {
        match positions {
            [] => serializer.serialize_none(),
            [position] => serializer.serialize_some(&Positions::One(*position)),
            _ => serializer.serialize_some(&Positions::Several(positions.to_vec())),
        }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u32>, D::Error> {
        Ok(match Option::deserialize(deserializer)? {
            None => Vec::new(),
            Some(Positions::One(position)) => vec![position],
            Some(Positions::Several(positions)) => positions,
        })
    }
}

/// The values of an axis.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AxisValues {
    /// An explicit list.
    List(#[serde(with = "as_text")] Vec<Vec<u8>>),
    /// An arithmetic sequence of integers.
    Range { first: i64, step: i64, count: u64 },
    /// Floating-point numbers between two endpoints.
    #[serde(rename = "span")]
    Interpolated(InterpolatedRange),
    /// Rows that each give a task several values.
    Table(#[serde(with = "as_text")] Vec<Vec<Vec<u8>>>),
    /// An arithmetic sequence of decimal numbers. `first` and `step` are multiplied by `scale`, a power of ten, so that
    /// no rounding error accumulates. Since batch format 7.
    DecimalRange { first: i64, step: i64, count: u64, scale: i64 },
}

/// Numbers that are evenly spaced between two endpoints, on a linear or logarithmic scale.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct InterpolatedRange {
    pub first: f64,
    pub last: f64,
    /// Number of values, including both endpoints.
    pub count: u64,
    /// Whether consecutive values have a constant ratio instead of a constant difference.
    pub is_geometric: bool,
    /// Whether values are formatted without floating-point rounding errors. False for legacy batches, which were
    /// started by Titan 0.1.0.
    #[serde(rename = "is_tidy")]
    pub trims_rounding_error: bool,
}

impl TaskArray {
    /// Creates an array with one element for each row.
    pub fn from_rows(rows: Vec<Vec<Vec<u8>>>) -> Self {
        Self { axes: vec![AxisValues::Table(rows)], ..Self::default() }
    }

    /// Returns the values at `positions` of each task, in order.
    pub(crate) fn project(&self, positions: Vec<usize>) -> impl Iterator<Item = Vec<Vec<u8>>> {
        (0..self.count() as u32).map(move |index| {
            let values = self.values(index);
            positions.iter().map(|position| values[*position].clone()).collect()
        })
    }

    /// Maps a task index to the position of its element in the array. The two differ only if some are selected.
    pub fn position(&self, index: u32) -> u32 {
        self.selected_positions.get(index as usize).copied().unwrap_or(index)
    }

    /// Returns the number of tasks.
    pub fn count(&self) -> u64 {
        if self.selected_positions.is_empty() { self.total_count() } else { self.selected_positions.len() as u64 }
    }

    /// Returns the number of elements in the full array, ignoring `selected_positions`.
    pub fn total_count(&self) -> u64 {
        if self.is_linked {
            return self.axes.first().map_or(1, AxisValues::count);
        }
        self.axes.iter().map(AxisValues::count).fold(1, u64::saturating_mul)
    }

    /// Returns the values of the task with this index, one for each column of each axis.
    pub fn values(&self, index: u32) -> Vec<Vec<u8>> {
        // In a Cartesian product, the position is a mixed-radix number with one digit per axis. The last axis varies
        // fastest.
        let mut remaining_position = u64::from(self.position(index));
        let mut values: Vec<Vec<u8>> = Vec::with_capacity(self.axes.len());
        for axis in self.axes.iter().rev() {
            let count = axis.count();
            axis.push_reversed(
                if self.is_linked { remaining_position } else { remaining_position % count },
                &mut values,
            );
            remaining_position = if self.is_linked { remaining_position } else { remaining_position / count };
        }
        values.reverse();
        values
    }
}

impl AxisValues {
    /// Returns the number of values.
    pub fn count(&self) -> u64 {
        match self {
            Self::List(values) => values.len() as u64,
            Self::Table(rows) => rows.len() as u64,
            Self::Range { count, .. }
            | Self::DecimalRange { count, .. }
            | Self::Interpolated(InterpolatedRange { count, .. }) => *count,
        }
    }

    /// Appends the values at `position`, last column first. The position must be less than [`Self::count`].
    fn push_reversed(&self, position: u64, values: &mut Vec<Vec<u8>>) {
        match self {
            Self::List(list) => values.push(list[position as usize].clone()),
            Self::Range { first, step, .. } => values.push((first + step * position as i64).to_string().into_bytes()),
            Self::DecimalRange { first, step, scale, .. } => {
                values.push(format_number((first + step * position as i64) as f64 / *scale as f64));
            }
            Self::Interpolated(range) => values.push(range.value(position)),
            Self::Table(rows) => values.extend(rows[position as usize].iter().rev().cloned()),
        }
    }
}

impl InterpolatedRange {
    /// Returns the value at `position`, which must be less than `count`. Both endpoints are exact.
    fn value(self, position: u64) -> Vec<u8> {
        let Self { first, last, count, .. } = self;
        if position == 0 {
            return format_number(first);
        }
        if position == count - 1 {
            return format_number(last);
        }
        let fraction = position as f64 / (count - 1) as f64;
        let value =
            if self.is_geometric { first * (last / first).powf(fraction) } else { first + (last - first) * fraction };
        if self.trims_rounding_error { format_trimmed(value) } else { format_number(value) }
    }
}

/// Formats a number as the shortest string that round-trips.
fn format_number(value: f64) -> Vec<u8> {
    format!("{value}").into_bytes()
}

/// Formats a computed number without its rounding error: 0.30000000000000004 becomes 0.3.
fn format_trimmed(value: f64) -> Vec<u8> {
    let full_text = format_number(value);
    let rounded_text = format!("{value:.13e}").parse().map_or_else(|_| full_text.clone(), format_number);
    if rounded_text.len() + MIN_ROUNDING_ERROR_DIGITS <= full_text.len() { rounded_text } else { full_text }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn formatted_values(axis: &AxisValues) -> Vec<String> {
        let array = TaskArray { axes: vec![axis.clone()], ..TaskArray::default() };
        (0..axis.count() as u32).map(|index| String::from_utf8(array.values(index).concat()).unwrap()).collect()
    }

    fn linear(first: f64, last: f64, count: u64) -> InterpolatedRange {
        InterpolatedRange { first, last, count, is_geometric: false, trims_rounding_error: true }
    }

    fn geometric(first: f64, last: f64, count: u64) -> InterpolatedRange {
        InterpolatedRange { is_geometric: true, ..linear(first, last, count) }
    }

    fn interpolate(range: InterpolatedRange) -> Vec<String> {
        formatted_values(&AxisValues::Interpolated(range))
    }

    #[test]
    fn interpolated_endpoints_are_exact() {
        assert_eq!(interpolate(linear(0.0, 1.0, 5)), ["0", "0.25", "0.5", "0.75", "1"]);
        let descending_values = interpolate(geometric(3.0, 0.004, 120));
        assert_eq!(
            (descending_values.len(), descending_values[0].as_str(), descending_values[119].as_str()),
            (120, "3", "0.004")
        );
        assert_eq!(interpolate(linear(2.0, 3.0, 1)), ["2"]);
    }

    #[test]
    fn rounding_errors_are_trimmed_except_in_legacy_batches() {
        assert_eq!(interpolate(geometric(1.0, 1000.0, 4)), ["1", "10", "100", "1000"]);
        let legacy_range = InterpolatedRange { trims_rounding_error: false, ..geometric(1.0, 1000.0, 4) };
        assert_eq!(interpolate(legacy_range)[1], "9.999999999999998");
        assert_eq!(interpolate(linear(0.0, 1.0, 11))[3], "0.3");
        assert_eq!(interpolate(geometric(1.0, 2.0, 3))[1], 2f64.sqrt().to_string());
        assert_eq!(interpolate(geometric(1e-9, 1e-7, 3))[1], "0.00000001");
    }

    #[test]
    fn ranges_are_inclusive_and_may_descend() {
        assert_eq!(formatted_values(&AxisValues::Range { first: 1, step: 2, count: 3 }), ["1", "3", "5"]);
        assert_eq!(formatted_values(&AxisValues::Range { first: 1, step: -1, count: 3 }), ["1", "0", "-1"]);
    }
}
