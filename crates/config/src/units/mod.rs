//! Parses and formats durations and sizes, for both command-line arguments and TOML files.
//!
//! A quantity is a decimal number followed by an optional unit. The parsers for timeouts and memory sizes also reject
//! values that are certainly mistakes: a zero timeout, or too little memory to run any program.

use crate::ValueError;
use crate::suggest::closest_match;
use crate::text::{pluralize, shorten};

mod duration;
mod size;

pub use duration::{exact_duration, human_duration, parse_duration, parse_timeout};
pub use size::{human_size, parse_memory, parse_size};

/// Numbers are stored in fixed point with nine decimal digits, so that values such as `1.5h` are exact.
const FIXED_POINT_SCALE: u128 = 1_000_000_000;

pub type UnitError = ValueError<UnitErrorKind>;

/// The reason why a duration or size is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnitErrorKind {
    #[error("the value is empty")]
    Empty,
    #[error("the number is negative")]
    Negative,
    #[error("invalid number")]
    InvalidNumber,
    #[error("the value does not start with a number")]
    MissingNumber,
    #[error("the value contains more than one number")]
    MultipleNumbers,
    #[error("the decimal separator must be a period, as in 1.5")]
    DecimalComma,
    #[error("HH:MM:SS format is not supported (for 01:30:00, use 1h30m)")]
    ClockFormat,
    #[error("missing unit after a number")]
    MissingUnit,
    #[error("unknown unit '{unit}' (did you mean '{suggestion}'?)")]
    MisspelledUnit { unit: String, suggestion: &'static str },
    #[error("unknown unit '{unit}' (valid units are {})", valid_units.join(", "))]
    UnknownUnit { unit: String, valid_units: Vec<&'static str> },
    #[error("the number is too large")]
    TooLarge,
    #[error("the maximum is {}", exact_duration(duration::MAX_DURATION))]
    DurationTooLong,
    #[error("a zero timeout would expire immediately")]
    ZeroTimeout,
    #[error("{} is too little memory to run a program", pluralize(*bytes, "byte"))]
    TooLittleMemory { bytes: u64 },
}

/// A decimal number and the unit that follows it, such as `1.5` and `GiB`.
#[derive(Debug, PartialEq, Eq)]
struct Quantity<'t> {
    /// The number in billionths. Additional decimal digits are truncated.
    billionths: u128,
    /// The text after the number, or an empty string if there is no unit.
    unit: &'t str,
}

impl<'t> Quantity<'t> {
    /// Parses the number and unit at the start of `text`, and advances `text` past them. The unit extends to the next
    /// digit. Unicode whitespace is allowed before and after both the number and the unit.
    fn parse_next(text: &mut &'t str) -> Result<Self, UnitErrorKind> {
        let rest = text.trim_start();
        if rest.is_empty() {
            return Err(UnitErrorKind::Empty);
        }
        if rest.starts_with('-') {
            return Err(UnitErrorKind::Negative);
        }
        let number_len = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (number, rest) = rest.split_at(number_len);
        let (integer, fraction) = match number.split_once('.') {
            Some((integer, fraction)) if !fraction.is_empty() && !fraction.contains('.') => (integer, fraction),
            Some(_) => return Err(UnitErrorKind::InvalidNumber),
            None => (number, ""),
        };
        if integer.is_empty() {
            return Err(UnitErrorKind::MissingNumber);
        }
        let integer: u64 = integer.parse().map_err(|_| UnitErrorKind::TooLarge)?;
        let billionths = u128::from(integer) * FIXED_POINT_SCALE + parse_billionths(fraction);
        let rest = rest.trim_start();
        if rest.starts_with(',') {
            return Err(UnitErrorKind::DecimalComma);
        }
        let (unit, rest) = rest.split_at(rest.find(|c: char| c.is_ascii_digit()).unwrap_or(rest.len()));
        *text = rest;
        Ok(Self { billionths, unit: unit.trim_end() })
    }

    /// Multiplies the number by `factor`, rounding down. Returns `None` on overflow.
    fn multiply(&self, factor: u128) -> Option<u128> {
        self.billionths.checked_mul(factor).map(|product| product / FIXED_POINT_SCALE)
    }
}

/// Converts the digits after a decimal point to billionths.
fn parse_billionths(fraction: &str) -> u128 {
    let digits = fraction.bytes().chain(std::iter::repeat(b'0')).take(9);
    digits.fold(0, |sum, digit| sum * 10 + u128::from(digit - b'0'))
}

fn unknown_unit_error(unit: &str, valid_units: &[&'static str]) -> UnitErrorKind {
    match closest_match(unit, valid_units.iter().copied()) {
        Some(suggestion) => UnitErrorKind::MisspelledUnit { unit: shorten(unit), suggestion },
        None => UnitErrorKind::UnknownUnit { unit: shorten(unit), valid_units: valid_units.to_vec() },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses every quantity in `text` into its number, in billionths, and its unit.
    fn parse_all(mut text: &str) -> Result<Vec<(u128, &str)>, UnitErrorKind> {
        let mut quantities = Vec::new();
        while quantities.is_empty() || !text.is_empty() {
            let Quantity { billionths, unit } = Quantity::parse_next(&mut text)?;
            quantities.push((billionths, unit));
        }
        Ok(quantities)
    }

    #[test]
    fn parses_number_and_unit() {
        assert_eq!(parse_all("90"), Ok(vec![(90 * FIXED_POINT_SCALE, "")]));
        assert_eq!(parse_all(" 1.5 GiB "), Ok(vec![(1_500_000_000, "GiB")]));
        assert_eq!(parse_all("0.0000000019s"), Ok(vec![(1, "s")]));
        assert_eq!(
            parse_all("4 min\u{a0}5\u{202f}s"),
            Ok(vec![(4 * FIXED_POINT_SCALE, "min"), (5 * FIXED_POINT_SCALE, "s")])
        );
    }

    #[test]
    fn rejects_malformed_numbers() {
        for text in ["", "  ", "s", ".5", "1.", "1..2", "1.2.3", "-1", "+1", "99999999999999999999", "１", "1,5h"] {
            assert!(parse_all(text).is_err(), "{text:?}");
        }
    }
}
