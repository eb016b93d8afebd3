//! Durations: `90`, `90s`, `10 min`, `1h30m`, `2 hours`, `4 min 5 s`; a bare number is seconds. A duration that titan shows can be typed
//! again.

use std::time::Duration;

use super::{Quantity, UnitError, UnitProblem, unknown_unit};

/// The longest duration that can be written. Beyond it adding to a point in time could overflow on some system.
pub(super) const LONGEST: Duration = Duration::from_secs(36_500 * 86_400);

/// The units, longest last, with their nanoseconds.
const UNITS: [(&str, u128); 6] = [
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
    ("d", 86_400_000_000_000),
    ("w", 604_800_000_000_000),
];

/// Longer names of the units. Capitals and the plural are accepted too.
const LONG_NAMES: [(&str, &str); 10] = [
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
    parse(text)
        .map_err(|problem| UnitError::new(problem, r#"expected a duration such as "90s", "10m", "1h30m" or "1d""#))
}

/// Reads the time that something may take, which can't be zero.
pub fn parse_timeout(text: &str) -> Result<Duration, UnitError> {
    match parse_duration(text)? {
        Duration::ZERO => {
            Err(UnitError::new(UnitProblem::ZeroTimeout, "omit the timeout, or use a long one such as \"365d\""))
        }
        timeout => Ok(timeout),
    }
}

fn parse(text: &str) -> Result<Duration, UnitProblem> {
    let mut rest = text;
    let first = Quantity::take(&mut rest)?;
    let is_alone = rest.is_empty();
    let mut total_ns = in_ns(&first, is_alone)?;
    while !rest.is_empty() {
        total_ns = total_ns.saturating_add(in_ns(&Quantity::take(&mut rest)?, false)?);
    }
    match u64::try_from(total_ns).map(Duration::from_nanos) {
        Ok(duration) if duration <= LONGEST => Ok(duration),
        _ => Err(UnitProblem::TooLong),
    }
}

/// Converts a quantity to nanoseconds. Only a number that is alone needs no unit: the 30 of `1h30` may be minutes or seconds.
fn in_ns(quantity: &Quantity<'_>, is_alone: bool) -> Result<u128, UnitProblem> {
    let unit_ns = match quantity.unit {
        "" if is_alone => 1_000_000_000,
        "" => return Err(UnitProblem::NoUnit),
        unit => unit_ns(unit)?,
    };
    Ok(quantity.times(unit_ns).unwrap_or(u128::MAX))
}

fn unit_ns(unit: &str) -> Result<u128, UnitProblem> {
    let of_short = |short: &str| UNITS.iter().find(|(name, _)| *name == short).map(|(_, unit_ns)| *unit_ns);
    // Short units have to be in small letters: a capital M would be months elsewhere.
    if let Some(unit_ns) = of_short(unit) {
        return Ok(unit_ns);
    }
    let folded = unit.to_ascii_lowercase();
    let singular = folded.strip_suffix('s').unwrap_or(&folded);
    let short = LONG_NAMES.iter().find(|(name, _)| *name == singular).and_then(|(_, short)| of_short(short));
    short.ok_or_else(|| match unit.starts_with(':') {
        true => UnitProblem::ClockFormat,
        false => unknown_unit(unit, &UNITS.map(|(name, _)| name)),
    })
}

/// The shortest text that [`parse_duration`] reads as exactly this duration: `500ms`, `90s`, `10m`.
pub fn exact_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let ns = duration.subsec_nanos();
    if ns == 0 {
        let in_whole = |unit: u64| seconds >= 2 * unit && seconds.is_multiple_of(unit);
        return match seconds {
            _ if in_whole(86_400) => format!("{}d", seconds / 86_400),
            _ if in_whole(3_600) => format!("{}h", seconds / 3_600),
            _ if in_whole(60) => format!("{}m", seconds / 60),
            _ => format!("{seconds}s"),
        };
    }
    if seconds == 0 && ns.is_multiple_of(1_000_000) {
        return format!("{}ms", ns / 1_000_000);
    }
    format!("{}s", format!("{seconds}.{ns:09}").trim_end_matches('0'))
}

/// A duration for people, in two figures or so: `340 ms`, `12.3 s`, `4 min 5 s`, `3 h 20 min`, `2 d 4 h`.
pub fn human_duration(duration: Duration) -> String {
    let ms = duration.as_millis();
    let tenths = (ms + 50) / 100;
    let seconds = (ms + 500) / 1_000;
    if ms < 1_000 {
        return format!("{ms} ms");
    }
    if tenths < 600 {
        return format!("{}.{} s", tenths / 10, tenths % 10);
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
    fn each_unit_means_what_it_says() {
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
    fn a_refusal_says_what_to_write() {
        let say = |text| parse_duration(text).expect_err("refused");
        insta::assert_snapshot!(say("5M"), @r#"unknown unit 'M' (did you mean 'm'?): expected a duration such as "90s", "10m", "1h30m" or "1d""#);
        insta::assert_snapshot!(say("1h30"), @r#"missing unit after a number: expected a duration such as "90s", "10m", "1h30m" or "1d""#);
        insta::assert_snapshot!(say("3 months"), @r#"unknown unit 'months' (valid units are ms, s, m, h, d, w): expected a duration such as "90s", "10m", "1h30m" or "1d""#);
        insta::assert_snapshot!(say("01:30:00"), @r#"HH:MM:SS format is not supported (for 01:30:00, use 1h30m): expected a duration such as "90s", "10m", "1h30m" or "1d""#);
        insta::assert_snapshot!(say("1,5h"), @r#"the decimal separator must be a period, as in 1.5: expected a duration such as "90s", "10m", "1h30m" or "1d""#);
        insta::assert_snapshot!(say("soon"), @r#"the value does not start with a number: expected a duration such as "90s", "10m", "1h30m" or "1d""#);
        insta::assert_snapshot!(say("-5"), @r#"the number is negative: expected a duration such as "90s", "10m", "1h30m" or "1d""#);
        insta::assert_snapshot!(say("99999999d"), @r#"the maximum is 36500d: expected a duration such as "90s", "10m", "1h30m" or "1d""#);
        insta::assert_snapshot!(say("5 fortnights"), @r#"unknown unit 'fortnights' (valid units are ms, s, m, h, d, w): expected a duration such as "90s", "10m", "1h30m" or "1d""#);
    }

    #[test]
    fn people_read_two_figures() {
        let cases = [(0, "0 ms"), (999, "999 ms"), (12_345, "12.3 s"), (59_960, "1 min 0 s"), (245_000, "4 min 5 s")];
        for (ms, text) in
            cases.into_iter().chain([(3_599_700, "1 h 0 min"), (12_000_000, "3 h 20 min"), (187_200_000, "2 d 4 h")])
        {
            assert_eq!(human_duration(Duration::from_millis(ms)), text);
        }
    }

    proptest! {
        #[test]
        fn any_text_gets_an_answer(text in "([0-9]{1,40}(\\.[0-9]{1,20})? ?(ms|s|m|h|d|min|hours)? ?){1,4}|.*") {
            let _ = parse_duration(&text);
        }

        #[test]
        fn an_exact_text_is_read_as_the_same_duration(ns in 0..=LONGEST.as_nanos() as u64, unit in 0..4u32) {
            let step = [1, 1_000_000, 1_000_000_000, 60_000_000_000][unit as usize];
            let duration = Duration::from_nanos(ns / step * step);
            prop_assert_eq!(parse_duration(&exact_duration(duration)), Ok(duration));
        }

        #[test]
        fn what_people_are_shown_is_read_as_nearly_the_same(ms in 0..LONGEST.as_millis() as u64) {
            let duration = Duration::from_millis(ms);
            let read = parse_duration(&human_duration(duration)).expect("what is shown can be typed");
            prop_assert!(read.abs_diff(duration) <= duration / 20, "{duration:?} became {read:?}");
        }

        #[test]
        fn any_duration_has_a_text_for_people(seconds: u64, ns in 0..1_000_000_000u32) {
            prop_assert!(human_duration(Duration::new(seconds, ns)).len() < 40);
        }
    }
}
