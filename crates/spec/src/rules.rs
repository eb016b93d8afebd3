//! Parsers of short rules: when to halt, how busy a host may be, which resources a task needs, and where it may run.

use std::time::Duration;

use titan_config::ValueError;
use titan_config::text::shorten;
use titan_config::toml_file::is_resource_name;
use titan_config::units::parse_duration;
use titan_manager::{Condition, Halt, HaltWhy, LoadLimit};

use crate::batch::job::{Checkpoint, CheckpointError};

/// Conditions of `--where A,!B,k=v`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wanted(pub Vec<Condition>);

const HALT_SYNTAX: &str = "expected WHEN,IF (such as now,fail=1), where WHEN is 'now' or 'soon', and IF is one of \
     fail=N, fail=N%, success=N or done=N";

pub type RuleError = ValueError<RuleProblem>;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RuleProblem {
    #[error("{HALT_SYNTAX}")]
    HaltSyntax,
    #[error("invalid {what} '{text}'")]
    Invalid { what: &'static str, text: String },
}

fn invalid(what: &'static str, text: &str, hint: &'static str) -> RuleError {
    RuleError::new(RuleProblem::Invalid { what, text: shorten(text) }, hint)
}

/// Reads `now|soon,fail=N|fail=N%|success=N|done=N`.
pub fn parse_halt(text: &str) -> Result<Halt, RuleError> {
    if text == "never" {
        return Ok(Halt { now: false, why: HaltWhy::Ended(u64::MAX) });
    }
    let (when, why) = text.split_once(',').ok_or(RuleProblem::HaltSyntax)?;
    let now = match when {
        "now" => true,
        "soon" => false,
        _ => return Err(invalid("halt mode", when, HALT_SYNTAX)),
    };
    let (what, number) = why.split_once('=').ok_or(RuleProblem::HaltSyntax)?;
    let percent = number.strip_suffix('%');
    let count =
        || number.parse().ok().filter(|count: &u64| *count > 0).ok_or(invalid("task count", number, HALT_SYNTAX));
    let why = match (what, percent) {
        ("fail", Some(percent)) => {
            let percent = percent.parse().ok().filter(|percent: &u32| (1..=100).contains(percent));
            HaltWhy::FailedPercent(percent.ok_or(invalid("percentage", number, HALT_SYNTAX))?)
        }
        ("fail", None) => HaltWhy::Failed(count()?),
        ("success", None) => HaltWhy::Completed(count()?),
        ("done", None) => HaltWhy::Ended(count()?),
        _ => return Err(invalid("halt condition", why, HALT_SYNTAX)),
    };
    Ok(Halt { now, why })
}

/// Reads a load average, or a percentage of the cores.
pub fn parse_load(text: &str) -> Result<LoadLimit, RuleError> {
    let error = || invalid("load", text, "expected a load average or a percentage, such as 3.5 or 80%");
    let (number, is_percent) = match text.strip_suffix('%') {
        Some(number) => (number, true),
        None => (text, false),
    };
    let value: f64 = number.parse().map_err(|_| error())?;
    if !(value > 0.0 && value <= 1e6) {
        return Err(error());
    }
    Ok(if is_percent { LoadLimit::PercentOfCores(value as u32) } else { LoadLimit::Absolute((value * 100.0) as u32) })
}

/// Reads `NAME=N`.
pub fn parse_resource(text: &str) -> Result<(String, u32), RuleError> {
    let error = || invalid("resource", text, "expected a name and a count, such as gpu=1");
    let (name, number) = text.split_once('=').ok_or_else(error)?;
    match number.parse().ok().filter(|number: &u32| *number > 0) {
        Some(number) if is_resource_name(name) => Ok((name.to_owned(), number)),
        _ => Err(error()),
    }
}

/// Reads `A,!B,k=v`.
pub fn parse_where(text: &str) -> Result<Wanted, RuleError> {
    text.split(',').map(condition).collect::<Result<_, _>>().map(Wanted)
}

fn condition(text: &str) -> Result<Condition, RuleError> {
    let (negated, label) = match text.strip_prefix('!') {
        Some(label) => (true, label),
        None => (false, text),
    };
    let (label, value) = match label.split_once('=') {
        Some((label, value)) => (label, Some(value.to_owned())),
        None => (label, None),
    };
    if label.is_empty() || label.starts_with('!') {
        return Err(invalid("label", text, "expected labels such as audio,!slow,os=linux"));
    }
    Ok(Condition { label: label.to_owned(), value, negated })
}

pub fn parse_checkpoint_interval(text: &str) -> Result<Duration, CheckpointError> {
    Checkpoint::check_interval(parse_duration(text)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_halt_is_a_time_and_a_reason() {
        assert_eq!(parse_halt("now,fail=1"), Ok(Halt { now: true, why: HaltWhy::Failed(1) }));
        assert_eq!(parse_halt("soon,fail=10%"), Ok(Halt { now: false, why: HaltWhy::FailedPercent(10) }));
        assert_eq!(parse_halt("soon,done=3"), Ok(Halt { now: false, why: HaltWhy::Ended(3) }));
        for wrong in ["", "now", "now,", "later,fail=1", "now,fail", "now,fail=0", "now,fail=101%", "now,success=5%"] {
            assert!(parse_halt(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_load_is_an_average_or_a_percentage() {
        assert_eq!(parse_load("3.5"), Ok(LoadLimit::Absolute(350)));
        assert_eq!(parse_load("80%"), Ok(LoadLimit::PercentOfCores(80)));
        for wrong in ["", "0", "-1", "x", "NaN", "%"] {
            assert!(parse_load(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn conditions_name_labels_values_and_their_absence() {
        let condition = |label: &str, value: Option<&str>, negated| Condition {
            label: label.to_owned(),
            value: value.map(str::to_owned),
            negated,
        };
        let wanted = vec![condition("a", None, false), condition("b", None, true), condition("k", Some("v"), false)];
        assert_eq!(parse_where("a,!b,k=v"), Ok(Wanted(wanted)));
        for wrong in ["", "a,", "!", "!!a", "=v"] {
            assert!(parse_where(wrong).is_err(), "{wrong}");
        }
    }
}
