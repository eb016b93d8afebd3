//! An axis of an array: a name and a set of values. The values of a counted set are computed when needed, and never listed.

use std::collections::VecDeque;
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;

use titan_config::text::is_odd_blank;
use titan_config::toml_file::anchor::Anchor;
use titan_config::toml_file::{Problems, Rules, Section, no_nul, rewritten, written};
use titan_config::units::human_size;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::RecordedFile;
use crate::batch::{Set, Span};
use crate::glob::expand;

/// Longest file of values, in bytes.
const MAX_LINES_BYTES: u64 = 512 << 20;

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Axis {
    pub(super) name: String,
    pub(super) set: Set,
}

/// Keys of a table that describes a set.
const SET: Rules = Rules {
    name: "an array axis",
    keys: &["range", "step", "linear", "geometric", "count", "lines", "glob"],
    aliases: &[],
    instead_of: &[("file", "lines"), ("files", "glob"), ("log", "geometric"), ("num", "count")],
};

/// Last recorded set of a batch whose numbers keep the text that was written. A batch of titan 0.1.0 is without it: that turned 3.10 into
/// 3.1. Such a batch keeps doing that, because its other tasks, and what waits for them, know its files by that name. This text can't be a
/// value, since no value can hold a NUL.
const AS_WRITTEN: &[u8] = b"\0numbers as written";

/// Sets that a batch file takes from elsewhere.
#[derive(Debug)]
pub(super) struct Sets {
    /// Sets that titan 0.1.0 has recorded; `None` for a new batch.
    recorded: Option<VecDeque<Vec<Vec<u8>>>>,
    /// True if numbers keep the text that was written.
    is_as_written: bool,
}

impl Sets {
    pub(super) fn of(recorded: Option<&RecordedFile>) -> Self {
        let is_as_written = recorded.is_none_or(|file| file.sets.back().is_some_and(|last| *last == [AS_WRITTEN]));
        Self { recorded: recorded.map(|file| file.sets.clone()), is_as_written }
    }

    /// Returns the text that tasks see of a value in the file.
    fn text(&self, value: &DeValue<'_>) -> Option<String> {
        if self.is_as_written { written(value) } else { rewritten(value) }
    }

    fn next(&mut self, read: impl FnOnce() -> Option<Vec<Vec<u8>>>) -> Option<Set> {
        let values = match &mut self.recorded {
            Some(recorded) => recorded.pop_front(),
            None => read(),
        };
        values.map(Set::List)
    }
}

/// Reads the axes of an array, in the order in which they were written.
pub(super) fn read_axes(
    table: &DeTable<'_>,
    anchor: Anchor<'_>,
    sets: &mut Sets,
    problems: &mut Problems,
) -> Vec<Axis> {
    let mut entries: Vec<_> = table.iter().collect();
    titan_collections::sort_by_key(&mut entries, |(name, _)| name.span().start);
    let mut axes = Vec::new();
    for (name, value) in entries {
        let text = name.get_ref();
        let is_name = text.starts_with(|c: char| c.is_ascii_lowercase())
            && text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_');
        if !is_name {
            let message = format!("'{text}' is not a valid axis name");
            problems.add(name.span(), message, "use lowercase letters, digits and '_', starting with a letter");
        }
        // An axis that can't be read still counts as one, so that the texts that name it aren't refused.
        let set = read_set(value, anchor, sets, problems).unwrap_or(Set::List(Vec::new()));
        axes.push(Axis { name: text.to_string(), set });
    }
    axes
}

fn read_set(value: &Spanned<DeValue<'_>>, anchor: Anchor<'_>, sets: &mut Sets, problems: &mut Problems) -> Option<Set> {
    match value.get_ref() {
        DeValue::Array(items) => {
            let mut values = Vec::new();
            for item in items.iter() {
                match sets.text(item.get_ref()) {
                    Some(text) if no_nul(&text).is_err() => {
                        problems.add(item.span(), "a value cannot contain a NUL byte", "");
                    }
                    Some(text) => values.push(text.into_bytes()),
                    None => {
                        let is_text = !matches!(item.get_ref(), DeValue::Array(_) | DeValue::Table(_));
                        let remedy = if is_text { "put the value in quotes" } else { "" };
                        problems.add(item.span(), "an axis value must be a string or a number", remedy);
                    }
                }
            }
            (values.len() == items.len()).then_some(Set::List(values))
        }
        DeValue::Table(_) => read_made(value, anchor, sets, problems),
        _ => {
            let remedy = "use [1, 2, 3], { range = [1, 9] }, { lines = \"FILE\" } or { glob = \"*.txt\" }";
            problems.add(value.span(), "an axis must be an array or a table", remedy);
            None
        }
    }
}

fn read_made(
    value: &Spanned<DeValue<'_>>,
    anchor: Anchor<'_>,
    sets: &mut Sets,
    problems: &mut Problems,
) -> Option<Set> {
    let mut section = Section::open_value(&SET, value, problems)?;
    let kinds: Vec<&str> =
        ["range", "linear", "geometric", "lines", "glob"].into_iter().filter(|key| section.has(key)).collect();
    let [kind] = kinds[..] else {
        let span = section.span();
        section.problems().add(
            span,
            "an axis must have exactly one of these keys: range, linear, geometric, lines or glob",
            "",
        );
        return None;
    };
    let allowed: &[&str] = match kind {
        "range" => &["step"],
        "linear" | "geometric" => &["count"],
        _ => &[],
    };
    let is_extra = |key: &&str| !allowed.contains(key) && section.has(key);
    for extra in ["step", "count"].into_iter().filter(is_extra).collect::<Vec<_>>() {
        section.refuse(extra, format!("{extra} cannot be used with {kind}"), "remove this key");
    }
    match kind {
        "range" => range(&mut section),
        "lines" => sets.next(|| lines(&mut section, anchor)),
        "glob" => sets.next(|| glob(&mut section, anchor)),
        _ => span(&mut section, kind, sets.is_as_written),
    }
}

fn ends(section: &mut Section<'_, '_>, key: &str) -> Option<[f64; 2]> {
    let items = section.value(key)?.get_ref().as_array().map(|items| {
        items.iter().map(|item| match item.get_ref() {
            DeValue::Integer(_) | DeValue::Float(_) => rewritten(item.get_ref()).and_then(|text| text.parse().ok()),
            _ => None,
        })
    });
    let numbers: Option<Vec<f64>> = items.and_then(Iterator::collect);
    match numbers.as_deref() {
        Some(&[first, last]) if first.is_finite() && last.is_finite() => Some([first, last]),
        _ => {
            section.refuse(key, format!("{key} must be an array of two numbers"), format!("use {key} = [FIRST, LAST]"));
            None
        }
    }
}

fn range(section: &mut Section<'_, '_>) -> Option<Set> {
    let [first, last] = ends(section, "range")?;
    if first.fract() != 0.0 || last.fract() != 0.0 || first.abs() > 1e15 || last.abs() > 1e15 {
        section.refuse(
            "range",
            "range must be two integers, each between -10^15 and 10^15",
            "for other numbers, use 'linear' instead of 'range'",
        );
        return None;
    }
    let first = first as i64;
    let last = last as i64;
    let direction = if last < first { -1 } else { 1 };
    let step = match section.value("step").map(Spanned::get_ref) {
        None => direction,
        Some(value) => match rewritten(value).and_then(|text| text.parse::<i64>().ok()) {
            Some(step) if step != 0 && step.signum() == direction && step.abs() <= 1_000_000_000_000 => step,
            _ => {
                let message = format!("invalid step for a range from {first} to {last}");
                section.refuse(
                    "step",
                    message,
                    "use a positive integer to count up, or a negative integer to count down",
                );
                return None;
            }
        },
    };
    let count = ((last - first) / step) as u64 + 1;
    Some(Set::Range { first, step, count })
}

fn span(section: &mut Section<'_, '_>, kind: &str, is_tidy: bool) -> Option<Set> {
    let ends = ends(section, kind);
    if !section.has("count") {
        let span = section.span();
        section.problems().add(
            span,
            format!("{kind} requires a count"),
            "add count = N, where N is the number of values, including both endpoints",
        );
        return None;
    }
    let count = u64::from(section.integer("count", 1..=10_000_000)?);
    let [first, last] = ends?;
    let is_geometric = kind == "geometric";
    if is_geometric && (first == 0.0 || last == 0.0 || (first < 0.0) != (last < 0.0)) {
        section.refuse("geometric", "the endpoints of a geometric axis must be nonzero and have the same sign", "");
        return None;
    }
    Some(Set::Span(Span { first, last, count, is_geometric, is_tidy }))
}

fn lines(section: &mut Section<'_, '_>, anchor: Anchor<'_>) -> Option<Vec<Vec<u8>>> {
    let path = section.path("lines")?;
    let mut text = Vec::new();
    let read = File::open(anchor.path(&path)).and_then(|file| file.take(MAX_LINES_BYTES + 1).read_to_end(&mut text));
    match read {
        Ok(_) if text.len() as u64 > MAX_LINES_BYTES => {
            let message = format!("{} is larger than {}", path.display(), human_size(MAX_LINES_BYTES));
            section.refuse("lines", message, "check that this is the right file");
            return None;
        }
        Ok(_) => {}
        Err(error) => {
            section.refuse("lines", format!("cannot read {}: {error}", path.display()), "");
            return None;
        }
    };
    let text = titan_config::saved::text(text);
    if text.contains(&0) {
        section.refuse(
            "lines",
            format!("{} contains a NUL byte, so it is not a text file", path.display()),
            "save the file as UTF-8",
        );
        return None;
    }
    let lines = text.split(|byte| *byte == b'\n').map(without_odd_blanks).filter(|line| !line.is_empty());
    Some(lines.map(<[u8]>::to_vec).collect())
}

/// Removes blanks at the ends of a line that come along from web pages: nobody sees them, and no name has them there.
fn without_odd_blanks(line: &[u8]) -> &[u8] {
    str::from_utf8(line).map_or(line, |text| text.trim_matches(is_odd_blank).as_bytes())
}

fn glob(section: &mut Section<'_, '_>, anchor: Anchor<'_>) -> Option<Vec<Vec<u8>>> {
    let pattern = section.path("glob")?;
    let in_full = anchor.below_home(&pattern);
    let found = expand(anchor.folder, in_full.as_deref().unwrap_or(&pattern).as_os_str().as_bytes());
    if found.is_empty() {
        section.refuse("glob", format!("no file matches {}", pattern.display()), "");
        return None;
    }
    Some(found)
}
