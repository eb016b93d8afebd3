//! The number of slots of a host, and the `-j N|N%|+N|-N` option that sets it. Each slot runs one task at a time.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Maximum number of slots per host.
pub const MAX_SLOTS: u32 = titan_proto::message::MAX_SLOTS;

/// A value of the `-j` option: the number of slots, either absolute or relative to the host's core count.
///
/// As in `make -j`, "jobs" means concurrent tasks. This type is unrelated to the jobs of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Jobs {
    /// `N`: exactly N slots, regardless of the core count.
    Count(u32),
    /// `N%` of the cores.
    Percent(u32),
    /// `+N`: the core count plus N.
    More(u32),
    /// `-N`: the core count minus N.
    Fewer(u32),
}

impl Jobs {
    /// Returns the number of slots for a host with `cores` usable cores. The result is at least 1.
    pub fn resolve(self, cores: u32) -> u32 {
        let slots = match self {
            Self::Count(count) => count,
            Self::Percent(percent) => (u64::from(cores) * u64::from(percent) / 100).min(u64::from(MAX_SLOTS)) as u32,
            Self::More(delta) => cores.saturating_add(delta),
            Self::Fewer(delta) => cores.saturating_sub(delta),
        };
        slots.clamp(1, MAX_SLOTS)
    }
}

/// Parses a `-j` value. The error describes why the value is invalid.
pub fn parse_jobs(text: &str) -> Result<Jobs, String> {
    let (digits, make_variant): (&str, fn(u32) -> Jobs) = if let Some(digits) = text.strip_suffix('%') {
        (digits, Jobs::Percent)
    } else if let Some(digits) = text.strip_prefix('+') {
        (digits, Jobs::More)
    } else if let Some(digits) = text.strip_prefix('-') {
        (digits, Jobs::Fewer)
    } else {
        (text, Jobs::Count)
    };
    // `str::parse` alone would accept a second sign, as in `-+1`.
    if digits.is_empty() || !digits.bytes().all(|digit| digit.is_ascii_digit()) {
        return Err("expected N, N%, +N or -N (for example, 4 means four tasks and 50% means half of the cores)".into());
    }
    match make_variant(digits.parse().map_err(|_| "the number is too large")?) {
        Jobs::Count(0) | Jobs::Percent(0) => {
            Err("the number of concurrent tasks must be at least 1 (-j0 does not mean unlimited in Titan)".to_owned())
        }
        Jobs::Count(count) if count > MAX_SLOTS => Err(format!("the maximum is {MAX_SLOTS} concurrent tasks")),
        jobs => Ok(jobs),
    }
}

impl fmt::Display for Jobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Count(count) => write!(f, "{count}"),
            Self::Percent(percent) => write!(f, "{percent}%"),
            Self::More(delta) => write!(f, "+{delta}"),
            Self::Fewer(delta) => write!(f, "-{delta}"),
        }
    }
}

/// The configured slots of a host, before its agent has reported the core count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Slots {
    /// One slot per usable core.
    #[default]
    Cores,
    /// A fixed number of slots.
    Exactly(u32),
    /// A `-j` value, applied to the host's core count.
    Jobs(Jobs),
}

impl Slots {
    /// Returns the number of slots for a host with `cores` usable cores. The result is at least 1.
    pub fn resolve(self, cores: u32) -> u32 {
        match self {
            Self::Cores => cores.clamp(1, MAX_SLOTS),
            Self::Exactly(slots) => slots.clamp(1, MAX_SLOTS),
            Self::Jobs(jobs) => jobs.resolve(cores),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn each_form_resolves_against_core_count() {
        const CORES: u32 = 8;
        for (text, expected_slots) in
            [("3", 3), ("50%", 4), ("150%", 12), ("1%", 1), ("+2", 10), ("-2", 6), ("-99", 1), ("+0", 8)]
        {
            assert_eq!(parse_jobs(text).map(|jobs| jobs.resolve(CORES)), Ok(expected_slots), "{text}");
        }
    }

    #[test]
    fn zero_and_malformed_values_are_rejected() {
        insta::assert_snapshot!(parse_jobs("0").unwrap_err(), @"the number of concurrent tasks must be at least 1 (-j0 does not mean unlimited in Titan)");
        insta::assert_snapshot!(parse_jobs("many").unwrap_err(), @"expected N, N%, +N or -N (for example, 4 means four tasks and 50% means half of the cores)");
        for text in ["", "0%", "%", "+", "-", "--1", "+-1", "1.5", "4 ", "99999999999", "65537", "-50%"] {
            assert!(parse_jobs(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn slots_are_at_least_one() {
        assert_eq!(Slots::Cores.resolve(0), 1);
        assert_eq!(Slots::Exactly(4).resolve(1), 4);
        assert_eq!(Slots::Jobs(Jobs::Percent(10)).resolve(4), 1);
    }

    proptest! {
        #[test]
        fn parsed_values_are_in_range_and_round_trip(text in "[-+]?[0-9]{1,12}%?|.*", cores: u32) {
            if let Ok(jobs) = parse_jobs(&text) {
                prop_assert!((1..=MAX_SLOTS).contains(&jobs.resolve(cores)));
                prop_assert_eq!(parse_jobs(&jobs.to_string()), Ok(jobs));
            }
        }
    }
}
