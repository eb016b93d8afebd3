//! Parses and formats durations such as `90s`, `10 min`, `1h30m`, `2 hours` and `4 min 5 s`.
//!
//! A number without a unit is in seconds. The parser accepts the formats that Titan prints.

use std::time::Duration;

use super::{Quantity, UnitError, UnitErrorKind, unknown_unit_error};

/// The longest accepted duration. Adding a longer one to a timestamp could overflow on some platforms.
pub(super) const MAX_DURATION: Duration = Duration::from_secs(36_500 * 86_400);

/// Unit symbols and their lengths in nanoseconds, in ascending order.
const UNITS: [(&str, u128); 6] = [
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
    ("d", 86_400_000_000_000),
    ("w", 604_800_000_000_000),
];

/// Long unit names and their symbols. The names are case-insensitive and may be plural.
const UNIT_ALIASES: [(&str, &str); 10] = [
    ("msec", "ms"),
    ("millisecond", "ms"),
    ("sec", "s"),
    ("second", "s"),
    ("min", "m"),
    ("minute", "m"),
    ("hr", "h"),
    ("hour", "h"),
    ("day", "d"),
    ("week", "w"),
];

pub fn parse_duration(text: &str) -> Result<Duration, UnitError> {
    parse(text).map_err(|kind| UnitError::new(kind, r#"expected a duration such as "90s", "10m", "1h30m" or "1d""#))
}

/// Parses a timeout, which must not be zero.
pub fn parse_timeout(text: &str) -> Result<Duration, UnitError> {
    match parse_duration(text)? {
        Duration::ZERO => {
            Err(UnitError::new(UnitErrorKind::ZeroTimeout, "omit the timeout, or use a long one such as \"365d\""))
        }
        timeout => Ok(timeout),
    }
}

fn parse(text: &str) -> Result<Duration, UnitErrorKind> {
    let mut rest = text;
    let first_quantity = Quantity::parse_next(&mut rest)?;
    let is_only_quantity = rest.is_empty();
    let mut total_ns = to_nanos(&first_quantity, is_only_quantity)?;
    while !rest.is_empty() {
        total_ns = total_ns.saturating_add(to_nanos(&Quantity::parse_next(&mut rest)?, false)?);
    }
    match u64::try_from(total_ns).map(Duration::from_nanos) {
        Ok(duration) if duration <= MAX_DURATION => Ok(duration),
        _ => Err(UnitErrorKind::DurationTooLong),
    }
}

/// Converts a quantity to nanoseconds. The unit is optional only if there is no other quantity, because the 30 in
/// `1h30` could mean minutes or seconds.
fn to_nanos(quantity: &Quantity<'_>, is_only_quantity: bool) -> Result<u128, UnitErrorKind> {
    let unit_ns = match quantity.unit {
        "" if is_only_quantity => 1_000_000_000,
        "" => return Err(UnitErrorKind::MissingUnit),
        unit => unit_length_ns(unit)?,
    };
    Ok(quantity.multiply(unit_ns).unwrap_or(u128::MAX))
}

/// Returns the length of a unit in nanoseconds, given its symbol or long name.
fn unit_length_ns(unit: &str) -> Result<u128, UnitErrorKind> {
    let symbol_length_ns = |symbol: &str| UNITS.iter().find(|(name, _)| *name == symbol).map(|(_, unit_ns)| *unit_ns);
    // Symbols are case-sensitive, so that `M`, which other tools use for months, is not read as minutes.
    if let Some(unit_ns) = symbol_length_ns(unit) {
        return Ok(unit_ns);
    }
    let lowercase = unit.to_ascii_lowercase();
    let singular = lowercase.trim_suffix('s');
    let alias_ns =
        UNIT_ALIASES.iter().find(|(name, _)| *name == singular).and_then(|(_, symbol)| symbol_length_ns(symbol));
    alias_ns.ok_or_else(|| {
        if unit.starts_with(':') {
            UnitErrorKind::ClockFormat
        } else {
            unknown_unit_error(unit, &UNITS.map(|(name, _)| name))
        }
    })
}

/// Formats a duration compactly and without loss, so that [`parse_duration`] returns the same value: `500ms`, `90s`,
/// `10m`.
pub fn exact_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let subsec_ns = duration.subsec_nanos();
    if subsec_ns == 0 {
        // Use the largest unit that divides the duration exactly and gives a number of at least 2.
        let should_use_unit = |unit_seconds: u64| seconds >= 2 * unit_seconds && seconds.is_multiple_of(unit_seconds);
        return match seconds {
            _ if should_use_unit(86_400) => format!("{}d", seconds / 86_400),
            _ if should_use_unit(3_600) => format!("{}h", seconds / 3_600),
            _ if should_use_unit(60) => format!("{}m", seconds / 60),
            _ => format!("{seconds}s"),
        };
    }
    if seconds == 0 && subsec_ns.is_multiple_of(1_000_000) {
        return format!("{}ms", subsec_ns / 1_000_000);
    }
    format!("{}s", format!("{seconds}.{subsec_ns:09}").trim_end_matches('0'))
}

/// Formats a rounded duration for display: `340 ms`, `12.3 s`, `4 min 5 s`, `3 h 20 min`, `2 d 4 h`.
pub fn human_duration(duration: Duration) -> String {
    // Dividing 128-bit numbers is slow, and tables have millions of durations.
    let ms = duration.as_millis().min(u128::from(u64::MAX / 2)) as u64;
    let tenths_of_second = (ms + 50) / 100;
    let seconds = (ms + 500) / 1_000;
    if ms < 1_000 {
        return format!("{ms} ms");
    }
    if tenths_of_second < 600 {
        return format!("{}.{} s", tenths_of_second / 10, tenths_of_second % 10);
    }
    let minutes = seconds / 60;
    let hours = seconds / 3_600;
    match seconds {
        ..3_600 => format!("{minutes} min {} s", seconds % 60),
        3_600..86_400 => format!("{hours} h {} min", minutes % 60),
        _ => format!("{} d {} h", hours / 24, hours % 24),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn parses_all_units() {
        for (text, ms) in [
            ("90", 90_000),
            ("90s", 90_000),
            ("10m", 600_000),
            ("2h", 7_200_000),
            ("1d", 86_400_000),
            ("500ms", 500),
            ("1.5h", 5_400_000),
            ("0", 0),
            ("12.3 s", 12_300),
            ("10 min", 600_000),
            ("10\u{a0}min", 600_000),
            ("1h30m", 5_400_000),
            ("4 min 5 s", 245_000),
            ("2 Hours", 7_200_000),
            ("1 day 1 second", 86_401_000),
            ("2 weeks", 1_209_600_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
    }

    #[test]
    fn errors_include_hints() {
        let parse_error = |text| parse_duration(text).expect_err("input should be invalid");
        insta::assert_snapshot!(parse_error("5M"), @r#"unknown unit 'M' (did you mean 'm'?): expected a duration such as "90s", "10m", "1h30m" or "1d""#);
        insta::assert_snapshot!(parse_error("1h30"), @r#"missing unit after a number: expected a duration such as "90s", "10m", "1h30m" or "1d""#);
        insta::assert_snapshot!(parse_error("3 months"), @r#"unknown unit 'months' (valid units are ms, s, m, h, d, w): expected a duration such as "90s", "10m", "1h30m" or "1d""#);
        insta::assert_snapshot!(parse_error("01:30:00"), @r#"HH:MM:SS format is not supported (for 01:30:00, use 1h30m): expected a duration such as "90s", "10m", "1h30m" or "1d""#);
        insta::assert_snapshot!(parse_error("1,5h"), @r#"the decimal separator must be a period, as in 1.5: expected a duration such as "90s", "10m", "1h30m" or "1d""#);
        insta::assert_snapshot!(parse_error("soon"), @r#"the value does not start with a number: expected a duration such as "90s", "10m", "1h30m" or "1d""#);
        insta::assert_snapshot!(parse_error("-5"), @r#"the number is negative: expected a duration such as "90s", "10m", "1h30m" or "1d""#);
        insta::assert_snapshot!(parse_error("99999999d"), @r#"the maximum is 36500d: expected a duration such as "90s", "10m", "1h30m" or "1d""#);
        insta::assert_snapshot!(parse_error("5 fortnights"), @r#"unknown unit 'fortnights' (valid units are ms, s, m, h, d, w): expected a duration such as "90s", "10m", "1h30m" or "1d""#);
    }

    #[test]
    fn human_duration_rounds_to_at_most_two_units() {
        let cases = [(0, "0 ms"), (999, "999 ms"), (12_345, "12.3 s"), (59_960, "1 min 0 s"), (245_000, "4 min 5 s")];
        for (ms, text) in
            cases.into_iter().chain([(3_599_700, "1 h 0 min"), (12_000_000, "3 h 20 min"), (187_200_000, "2 d 4 h")])
        {
            assert_eq!(human_duration(Duration::from_millis(ms)), text);
        }
    }

    proptest! {
        #[test]
        fn parse_never_panics(text in "([0-9]{1,40}(\\.[0-9]{1,20})? ?(ms|s|m|h|d|min|hours)? ?){1,4}|.*") {
            let _ = parse_duration(&text);
        }

        #[test]
        fn exact_duration_round_trips(ns in 0..=MAX_DURATION.as_nanos() as u64, resolution_index in 0..4u32) {
            let resolution_ns = [1, 1_000_000, 1_000_000_000, 60_000_000_000][resolution_index as usize];
            let duration = Duration::from_nanos(ns / resolution_ns * resolution_ns);
            prop_assert_eq!(parse_duration(&exact_duration(duration)), Ok(duration));
        }

        #[test]
        fn human_duration_round_trips_approximately(ms in 0..MAX_DURATION.as_millis() as u64) {
            let duration = Duration::from_millis(ms);
            let parsed = parse_duration(&human_duration(duration)).expect("formatted duration should parse");
            prop_assert!(parsed.abs_diff(duration) <= duration / 20, "{duration:?} became {parsed:?}");
        }

        #[test]
        fn human_duration_is_always_short(seconds: u64, ns in 0..1_000_000_000u32) {
            prop_assert!(human_duration(Duration::new(seconds, ns)).len() < 40);
        }
    }
}
