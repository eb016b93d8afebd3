//! Durations and sizes as users write them, in arguments and in TOML alike, and as titan shows them.
//!
//! Defines the grammar "a number, then perhaps a unit". Refuses limits that can't be meant: no time at all, or less memory than any
//! program takes.

use crate::ValueError;
use crate::suggest::nearest;
use crate::text::{counted, shorten};

mod duration;
mod size;

pub use duration::{exact_duration, human_duration, parse_duration, parse_timeout};
pub use size::{human_size, parse_memory, parse_size};

/// Number of parts that a unit is cut in, so that `1.5h` is exact without floating point: nine decimal digits.
const PARTS_PER_ONE: u128 = 1_000_000_000;

pub type UnitError = ValueError<UnitProblem>;

/// What is wrong with a duration or a size.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnitProblem {
    #[error("the value is empty")]
    Empty,
    #[error("the number is negative")]
    Negative,
    #[error("invalid number")]
    InvalidNumber,
    #[error("the value does not start with a number")]
    NoNumber,
    #[error("the value contains more than one number")]
    SeveralNumbers,
    #[error("the decimal separator must be a period, as in 1.5")]
    DecimalComma,
    #[error("HH:MM:SS format is not supported (for 01:30:00, use 1h30m)")]
    ClockFormat,
    #[error("missing unit after a number")]
    NoUnit,
    #[error("unknown unit '{unit}' (did you mean '{near}'?)")]
    MisspelledUnit { unit: String, near: &'static str },
    #[error("unknown unit '{unit}' (valid units are {})", known.join(", "))]
    UnknownUnit { unit: String, known: Vec<&'static str> },
    #[error("the number is too large")]
    TooLarge,
    #[error("the maximum is {}", exact_duration(duration::LONGEST))]
    TooLong,
    #[error("a zero timeout would expire immediately")]
    ZeroTimeout,
    #[error("{} is too little memory to run a program", counted(*bytes, "byte"))]
    TooLittleMemory { bytes: u64 },
}

/// A decimal number and the unit that follows it, such as `1.5` and `GiB`.
#[derive(Debug, PartialEq, Eq)]
struct Quantity<'t> {
    /// The number, in billionths; further digits are cut off.
    parts: u128,
    /// The text behind the number; empty when there is none.
    unit: &'t str,
}

impl<'t> Quantity<'t> {
    /// Takes the first number and the unit behind it off a text, or says what is wrong with the number. Blanks of any kind may stand
    /// anywhere but within the number.
    fn take(text: &mut &'t str) -> Result<Self, UnitProblem> {
        let rest = text.trim_start();
        if rest.is_empty() {
            return Err(UnitProblem::Empty);
        }
        if rest.starts_with('-') {
            return Err(UnitProblem::Negative);
        }
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (number, rest) = rest.split_at(end);
        let (whole, fraction) = match number.split_once('.') {
            Some((whole, fraction)) if !fraction.is_empty() && !fraction.contains('.') => (whole, fraction),
            Some(_) => return Err(UnitProblem::InvalidNumber),
            None => (number, ""),
        };
        if whole.is_empty() {
            return Err(UnitProblem::NoNumber);
        }
        let whole: u64 = whole.parse().map_err(|_| UnitProblem::TooLarge)?;
        let parts = u128::from(whole) * PARTS_PER_ONE + billionths(fraction);
        let rest = rest.trim_start();
        if rest.starts_with(',') {
            return Err(UnitProblem::DecimalComma);
        }
        let (unit, rest) = rest.split_at(rest.find(|c: char| c.is_ascii_digit()).unwrap_or(rest.len()));
        *text = rest;
        Ok(Self { parts, unit: unit.trim_end() })
    }

    /// The number times `factor`, rounded down; none when it overflows.
    fn times(&self, factor: u128) -> Option<u128> {
        self.parts.checked_mul(factor).map(|product| product / PARTS_PER_ONE)
    }
}

/// The digits after a decimal point as billionths.
fn billionths(fraction: &str) -> u128 {
    let digits = fraction.bytes().chain(std::iter::repeat(b'0')).take(9);
    digits.fold(0, |sum, digit| sum * 10 + u128::from(digit - b'0'))
}

fn unknown_unit(unit: &str, known: &[&'static str]) -> UnitProblem {
    match nearest(unit, known.iter().copied()) {
        Some(near) => UnitProblem::MisspelledUnit { unit: shorten(unit), near },
        None => UnitProblem::UnknownUnit { unit: shorten(unit), known: known.to_vec() },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(mut text: &str) -> Result<Vec<(u128, &str)>, UnitProblem> {
        let mut quantities = Vec::new();
        while quantities.is_empty() || !text.is_empty() {
            let Quantity { parts, unit } = Quantity::take(&mut text)?;
            quantities.push((parts, unit));
        }
        Ok(quantities)
    }

    #[test]
    fn a_quantity_is_a_number_and_a_unit() {
        assert_eq!(all("90"), Ok(vec![(90 * PARTS_PER_ONE, "")]));
        assert_eq!(all(" 1.5 GiB "), Ok(vec![(1_500_000_000, "GiB")]));
        assert_eq!(all("0.0000000019s"), Ok(vec![(1, "s")]));
        assert_eq!(all("4 min\u{a0}5\u{202f}s"), Ok(vec![(4 * PARTS_PER_ONE, "min"), (5 * PARTS_PER_ONE, "s")]));
    }

    #[test]
    fn a_broken_number_is_refused() {
        for text in ["", "  ", "s", ".5", "1.", "1..2", "1.2.3", "-1", "+1", "99999999999999999999", "１", "1,5h"] {
            assert!(all(text).is_err(), "{text:?}");
        }
    }
}
