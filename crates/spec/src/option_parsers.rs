//! Parsers for option values: halt and rerun policies, load limits, resource requests, label constraints and checkpoint
//! intervals.

use std::time::Duration;

use titan_config::ValueError;
use titan_config::text::shorten;
use titan_config::toml_file::is_resource_name;
use titan_config::units::parse_duration;
use titan_manager::{HaltCondition, HaltPolicy, LabelConstraint, LoadLimit, RerunPolicy};

use crate::batch::job::{Checkpoint, CheckpointError};

/// The label constraints of a `--where` option, such as `audio,!slow,os=linux`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LabelConstraints(pub Vec<LabelConstraint>);

const HALT_SYNTAX: &str = "expected WHEN,IF (such as now,fail=1), where WHEN is 'now' or 'soon', and IF is one of \
     fail=N, fail=N%, success=N or done=N";

pub type OptionParseError = ValueError<OptionParseErrorKind>;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionParseErrorKind {
    #[error("{HALT_SYNTAX}")]
    HaltSyntax,
    #[error("invalid {subject} '{text}'")]
    Invalid { subject: &'static str, text: String },
}

fn invalid_value(subject: &'static str, text: &str, hint: &'static str) -> OptionParseError {
    OptionParseError::new(OptionParseErrorKind::Invalid { subject, text: shorten(text) }, hint)
}

pub fn parse_rerun(text: &str) -> Result<RerunPolicy, ValueError> {
    match text {
        "anytime" => Ok(RerunPolicy::Anytime),
        "lost" => Ok(RerunPolicy::Lost),
        _ => Err(ValueError::new("unknown mode", "expected \"anytime\" or \"lost\"")),
    }
}

/// Parses a halt policy: `never`, or a mode and a condition such as `now,fail=1`. Also accepts GNU parallel's short
/// forms.
pub fn parse_halt(text: &str) -> Result<HaltPolicy, OptionParseError> {
    let text = match text {
        "1" => "soon,fail=1",
        "2" => "now,fail=1",
        "-1" => "soon,success=1",
        "-2" => "now,success=1",
        _ if text.ends_with('%') && !text.contains([',', '=']) => &format!("soon,fail={text}"),
        _ => text,
    };
    if text == "never" || text == "0" {
        // No batch has this many tasks, so the condition is never met.
        return Ok(HaltPolicy { is_immediate: false, condition: HaltCondition::CompletedOrFailed(u64::MAX) });
    }
    let (mode, condition_text) = text.split_once(',').ok_or(OptionParseErrorKind::HaltSyntax)?;
    let is_immediate = match mode {
        "now" => true,
        "soon" => false,
        _ => return Err(invalid_value("halt mode", mode, HALT_SYNTAX)),
    };
    let (metric, number) = condition_text.split_once('=').ok_or(OptionParseErrorKind::HaltSyntax)?;
    let percent_text = number.strip_suffix('%');
    let parse_count =
        || number.parse().ok().filter(|count: &u64| *count > 0).ok_or(invalid_value("task count", number, HALT_SYNTAX));
    let condition = match (metric, percent_text) {
        ("fail", Some(percent)) => {
            let percent = percent.parse().ok().filter(|percent: &u32| (1..=100).contains(percent));
            HaltCondition::FailedPercent(percent.ok_or(invalid_value("percentage", number, HALT_SYNTAX))?)
        }
        ("fail", None) => HaltCondition::Failed(parse_count()?),
        ("success", None) => HaltCondition::Completed(parse_count()?),
        ("done", None) => HaltCondition::CompletedOrFailed(parse_count()?),
        _ => return Err(invalid_value("halt condition", condition_text, HALT_SYNTAX)),
    };
    Ok(HaltPolicy { is_immediate, condition })
}

/// Parses a load limit: a load average such as `3.5`, or a percentage of the cores such as `80%`.
pub fn parse_load(text: &str) -> Result<LoadLimit, OptionParseError> {
    let error = || invalid_value("load", text, "expected a load average or a percentage, such as 3.5 or 80%");
    let (number, is_percent) = match text.strip_suffix('%') {
        Some(number) => (number, true),
        None => (text, false),
    };
    let value: f64 = number.parse().map_err(|_| error())?;
    if !(value > 0.0 && value <= 1e6) {
        return Err(error());
    }
    // `LoadLimit::Absolute` stores the load average in hundredths.
    Ok(if is_percent { LoadLimit::PercentOfCores(value as u32) } else { LoadLimit::Absolute((value * 100.0) as u32) })
}

/// Parses a resource request of the form `NAME=COUNT`.
pub fn parse_resource(text: &str) -> Result<(String, u32), OptionParseError> {
    let error = || invalid_value("resource", text, "expected a name and a count, such as gpu=1");
    let (name, count) = text.split_once('=').ok_or_else(error)?;
    match count.parse().ok().filter(|count: &u32| *count > 0) {
        Some(count) if is_resource_name(name) => Ok((name.to_owned(), count)),
        _ => Err(error()),
    }
}

/// Parses a comma-separated list of label constraints, each of the form `LABEL` or `LABEL=VALUE`. A leading `!` negates
/// a constraint.
pub fn parse_where(text: &str) -> Result<LabelConstraints, OptionParseError> {
    text.split(',').map(parse_label_constraint).collect::<Result<_, _>>().map(LabelConstraints)
}

fn parse_label_constraint(text: &str) -> Result<LabelConstraint, OptionParseError> {
    let (negated, label) = match text.strip_prefix('!') {
        Some(label) => (true, label),
        None => (false, text),
    };
    let (label, value) = match label.split_once('=') {
        Some((label, value)) => (label, Some(value.to_owned())),
        None => (label, None),
    };
    if label.is_empty() || label.starts_with('!') {
        return Err(invalid_value("label", text, "expected labels such as audio,!slow,os=linux"));
    }
    Ok(LabelConstraint { label: label.to_owned(), value, negated })
}

pub fn parse_checkpoint_interval(text: &str) -> Result<Duration, CheckpointError> {
    Checkpoint::validate_interval(parse_duration(text)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_halt_mode_and_condition() {
        assert_eq!(
            parse_halt("now,fail=1"),
            Ok(HaltPolicy { is_immediate: true, condition: HaltCondition::Failed(1) })
        );
        assert_eq!(
            parse_halt("soon,fail=10%"),
            Ok(HaltPolicy { is_immediate: false, condition: HaltCondition::FailedPercent(10) })
        );
        assert_eq!(
            parse_halt("soon,done=3"),
            Ok(HaltPolicy { is_immediate: false, condition: HaltCondition::CompletedOrFailed(3) })
        );
        for input in ["", "now", "now,", "later,fail=1", "now,fail", "now,fail=0", "now,fail=101%", "now,success=5%"] {
            assert!(parse_halt(input).is_err(), "{input}");
        }
    }

    #[test]
    fn short_halt_policies_equal_their_long_forms() {
        for (short, long) in [("0", "never"), ("1", "soon,fail=1"), ("-2", "now,success=1"), ("5%", "soon,fail=5%")] {
            assert_eq!(parse_halt(short).unwrap(), parse_halt(long).unwrap());
        }
    }

    #[test]
    fn parses_load_average_or_percentage() {
        assert_eq!(parse_load("3.5"), Ok(LoadLimit::Absolute(350)));
        assert_eq!(parse_load("80%"), Ok(LoadLimit::PercentOfCores(80)));
        for input in ["", "0", "-1", "x", "NaN", "%"] {
            assert!(parse_load(input).is_err(), "{input}");
        }
    }

    #[test]
    fn parses_plain_negated_and_valued_labels() {
        let plain = |label: &str| LabelConstraint { label: label.to_owned(), value: None, negated: false };
        let expected = vec![
            plain("a"),
            LabelConstraint { negated: true, ..plain("b") },
            LabelConstraint { value: Some("v".to_owned()), ..plain("k") },
        ];
        assert_eq!(parse_where("a,!b,k=v"), Ok(LabelConstraints(expected)));
        for input in ["", "a,", "!", "!!a", "=v"] {
            assert!(parse_where(input).is_err(), "{input}");
        }
    }
}
