//! Reads the axes of a job's `array` key. An axis is a named sequence of values, and each task takes one value from
//! each axis.
//!
//! Numeric ranges are stored by their endpoints, and are never expanded into lists. The paths in `lines` and `glob`
//! axes are resolved against the base and home directories in an [`Anchor`].

use std::collections::VecDeque;
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use titan_config::text::is_confusable_space;
use titan_config::toml_file::anchor::Anchor;
use titan_config::toml_file::{
    ErrorCollector, SectionReader, SectionSchema, canonical_scalar_text, check_no_nul, scalar_text,
};
use titan_config::units::human_size;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::{InlinedFile, LegacyBatchFile};
use crate::batch::{AxisValues, InterpolatedRange};
use crate::glob;

/// Maximum size of the file that a `lines` axis reads.
const MAX_LINES_FILE_BYTES: u64 = 512 << 20;

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Axis {
    pub(super) name: String,
    pub(super) values: AxisValues,
}

/// The keys of a table that defines an axis, such as `{ range = [1, 9] }`.
const AXIS_SCHEMA: SectionSchema = SectionSchema {
    name: "an array axis",
    keys: &["range", "step", "linear", "geometric", "count", "lines", "glob"],
    aliases: &[],
    suggestions: &[("file", "lines"), ("files", "glob"), ("log", "geometric"), ("num", "count")],
};

/// Marks a saved batch file whose numbers are passed to tasks verbatim. If present, the marker is the only value in the
/// last entry of [`LegacyBatchFile::external_axes`].
///
/// Without the marker, numbers are normalized as in Titan 0.1.0, which turned `3.10` into `3.1`. A resumed batch must
/// keep normalizing them, because its earlier tasks have already used the normalized form in file names that downstream
/// jobs expect.
///
/// The marker cannot collide with a real value, because values cannot contain NUL.
const VERBATIM_NUMBERS_MARKER: &[u8] = b"\0numbers as written";

/// Provides axis values.
///
/// Older versions of Titan saved the batch file instead of the parsed jobs, so resuming such a *legacy* batch parses
/// the file again. The loader then reproduces the values that the batch started with.
#[derive(Debug)]
pub(super) struct AxisLoader {
    /// The saved values of the remaining `lines` and `glob` axes of a legacy batch. `None` for a new batch.
    legacy_axes: Option<VecDeque<Vec<Vec<u8>>>>,
    /// Whether numbers are passed to tasks exactly as they were written, instead of being normalized.
    keeps_numbers_verbatim: bool,
    /// The files of the `lines` axes of the current job.
    pub(super) inlined_files: Vec<InlinedFile>,
}

impl AxisLoader {
    pub(super) fn new(legacy_file: Option<&LegacyBatchFile>) -> Self {
        let keeps_numbers_verbatim = legacy_file.is_none_or(|file| {
            file.external_axes.back().is_some_and(|last_axis| *last_axis == [VERBATIM_NUMBERS_MARKER])
        });
        Self {
            legacy_axes: legacy_file.map(|file| file.external_axes.clone()),
            keeps_numbers_verbatim,
            inlined_files: Vec::new(),
        }
    }

    /// Converts a TOML scalar to the text that tasks receive.
    fn value_text(&self, value: &DeValue<'_>) -> Option<String> {
        if self.keeps_numbers_verbatim { scalar_text(value) } else { canonical_scalar_text(value) }
    }

    /// Returns the values of the next axis that comes from the file system (`lines` or `glob`). A legacy batch uses its
    /// saved values instead of calling `read`.
    fn load_external_axis(&mut self, read: impl FnOnce() -> Option<Vec<Vec<u8>>>) -> Option<AxisValues> {
        let values = match &mut self.legacy_axes {
            Some(legacy_axes) => legacy_axes.pop_front(),
            None => read(),
        };
        values.map(AxisValues::List)
    }
}

/// Reads the axes of an array, in source order.
pub(super) fn read_axes(
    table: &DeTable<'_>,
    anchor: Anchor<'_>,
    loader: &mut AxisLoader,
    errors: &mut ErrorCollector,
) -> Vec<Axis> {
    let mut entries: Vec<_> = table.iter().collect();
    entries.sort_by_key(|(name, _)| name.span().start);
    let mut axes = Vec::new();
    for (name, value) in entries {
        let axis_name = name.get_ref();
        let is_valid_name = axis_name.starts_with(|c: char| c.is_ascii_lowercase())
            && axis_name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_');
        if !is_valid_name {
            let message = format!("'{axis_name}' is not a valid axis name");
            errors.add(name.span(), message, "use lowercase letters, digits and '_', starting with a letter");
        }
        // Keep an invalid axis as an empty one, so that placeholders that refer to it do not cause follow-up errors.
        let values = read_axis_values(value, anchor, loader, errors).unwrap_or(AxisValues::List(Vec::new()));
        axes.push(Axis { name: axis_name.to_string(), values });
    }
    axes
}

fn read_axis_values(
    value: &Spanned<DeValue<'_>>,
    anchor: Anchor<'_>,
    loader: &mut AxisLoader,
    errors: &mut ErrorCollector,
) -> Option<AxisValues> {
    match value.get_ref() {
        DeValue::Array(items) => {
            let mut values = Vec::new();
            for item in items.iter() {
                match loader.value_text(item.get_ref()) {
                    Some(text) if check_no_nul(&text).is_err() => {
                        errors.add(item.span(), "a value cannot contain a NUL byte", "");
                    }
                    Some(text) => values.push(text.into_bytes()),
                    None => {
                        let is_scalar = !matches!(item.get_ref(), DeValue::Array(_) | DeValue::Table(_));
                        let hint = if is_scalar { "put the value in quotes" } else { "" };
                        errors.add(item.span(), "an axis value must be a string or a number", hint);
                    }
                }
            }
            (values.len() == items.len()).then_some(AxisValues::List(values))
        }
        DeValue::Table(_) => read_axis_table(value, anchor, loader, errors),
        _ => {
            let hint = "use [1, 2, 3], { range = [1, 9] }, { lines = \"FILE\" } or { glob = \"*.txt\" }";
            errors.add(value.span(), "an axis must be an array or a table", hint);
            None
        }
    }
}

/// Reads an axis that is defined by a table instead of a literal list.
fn read_axis_table(
    value: &Spanned<DeValue<'_>>,
    anchor: Anchor<'_>,
    loader: &mut AxisLoader,
    errors: &mut ErrorCollector,
) -> Option<AxisValues> {
    let mut section = SectionReader::open_value(&AXIS_SCHEMA, value, errors)?;
    let present_kinds: Vec<&str> =
        ["range", "linear", "geometric", "lines", "glob"].into_iter().filter(|key| section.has_key(key)).collect();
    let [kind] = present_kinds[..] else {
        let span = section.span();
        section.errors().add(
            span,
            "an axis must have exactly one of these keys: range, linear, geometric, lines or glob",
            "",
        );
        return None;
    };
    let allowed_extra_keys: &[&str] = match kind {
        "range" => &["step"],
        "linear" | "geometric" => &["count"],
        _ => &[],
    };
    let is_disallowed = |key: &&str| !allowed_extra_keys.contains(key) && section.has_key(key);
    for key in ["step", "count"].into_iter().filter(is_disallowed).collect::<Vec<_>>() {
        section.reject_value(key, format!("{key} cannot be used with {kind}"), "remove this key");
    }
    match kind {
        "range" => read_range(&mut section),
        "lines" => {
            let path = section.path("lines")?;
            let values = loader.load_external_axis(|| read_lines(&mut section, &path, anchor));
            loader.inlined_files.push(InlinedFile { path, key: "array" });
            values
        }
        "glob" => loader.load_external_axis(|| read_glob(&mut section, anchor)),
        // The version that normalized numbers also left rounding errors in computed values, so one flag controls both.
        _ => read_interpolated(&mut section, kind, loader.keeps_numbers_verbatim),
    }
}

fn read_endpoints(section: &mut SectionReader<'_, '_>, key: &str) -> Option<[f64; 2]> {
    let parsed_items = section.value(key)?.get_ref().as_array().map(|items| {
        items.iter().map(|item| match item.get_ref() {
            DeValue::Integer(_) | DeValue::Float(_) => {
                canonical_scalar_text(item.get_ref()).and_then(|text| text.parse().ok())
            }
            _ => None,
        })
    });
    let numbers: Option<Vec<f64>> = parsed_items.and_then(Iterator::collect);
    match numbers.as_deref() {
        Some(&[first, last]) if first.is_finite() && last.is_finite() => Some([first, last]),
        _ => {
            section.reject_value(
                key,
                format!("{key} must be an array of two numbers"),
                format!("use {key} = [FIRST, LAST]"),
            );
            None
        }
    }
}

fn read_range(section: &mut SectionReader<'_, '_>) -> Option<AxisValues> {
    let [first, last] = read_endpoints(section, "range")?;
    if first.fract() != 0.0 || last.fract() != 0.0 || first.abs() > 1e15 || last.abs() > 1e15 {
        section.reject_value(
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
        Some(value) => match canonical_scalar_text(value).and_then(|text| text.parse::<i64>().ok()) {
            Some(step) if step != 0 && step.signum() == direction && step.abs() <= 1_000_000_000_000 => step,
            _ => {
                let message = format!("invalid step for a range from {first} to {last}");
                section.reject_value(
                    "step",
                    message,
                    "use a positive integer to count up, or a negative integer to count down",
                );
                return None;
            }
        },
    };
    let count = ((last - first) / step) as u64 + 1;
    Some(AxisValues::Range { first, step, count })
}

fn read_interpolated(
    section: &mut SectionReader<'_, '_>,
    kind: &str,
    trims_rounding_error: bool,
) -> Option<AxisValues> {
    let endpoints = read_endpoints(section, kind);
    if !section.has_key("count") {
        let span = section.span();
        section.errors().add(
            span,
            format!("{kind} requires a count"),
            "add count = N, where N is the number of values, including both endpoints",
        );
        return None;
    }
    let count = u64::from(section.integer("count", 1..=10_000_000)?);
    let [first, last] = endpoints?;
    let is_geometric = kind == "geometric";
    if is_geometric && (first == 0.0 || last == 0.0 || (first < 0.0) != (last < 0.0)) {
        section.reject_value(
            "geometric",
            "the endpoints of a geometric axis must be nonzero and have the same sign",
            "",
        );
        return None;
    }
    Some(AxisValues::Interpolated(InterpolatedRange { first, last, count, is_geometric, trims_rounding_error }))
}

fn read_lines(section: &mut SectionReader<'_, '_>, path: &Path, anchor: Anchor<'_>) -> Option<Vec<Vec<u8>>> {
    let mut text = Vec::new();
    let read_result =
        File::open(anchor.resolve(path)).and_then(|file| file.take(MAX_LINES_FILE_BYTES + 1).read_to_end(&mut text));
    match read_result {
        Ok(_) if text.len() as u64 > MAX_LINES_FILE_BYTES => {
            let message = format!("{} is larger than {}", path.display(), human_size(MAX_LINES_FILE_BYTES));
            section.reject_value("lines", message, "check that this is the right file");
            return None;
        }
        Ok(_) => {}
        Err(error) => {
            section.reject_value("lines", format!("cannot read {}: {error}", path.display()), "");
            return None;
        }
    };
    let text = titan_config::encoding::normalize_text(text);
    if text.contains(&0) {
        section.reject_value(
            "lines",
            format!("{} contains a NUL byte, so it is not a text file", path.display()),
            "save the file as UTF-8",
        );
        return None;
    }
    let lines = text.split(|byte| *byte == b'\n').map(trim_confusable_spaces).filter(|line| !line.is_empty());
    Some(lines.map(<[u8]>::to_vec).collect())
}

/// Trims invisible and lookalike whitespace, such as no-break spaces.
///
/// These characters come from text that was copied from web pages, and are never an intended part of a value.
fn trim_confusable_spaces(line: &[u8]) -> &[u8] {
    str::from_utf8(line).map_or(line, |text| text.trim_matches(is_confusable_space).as_bytes())
}

fn read_glob(section: &mut SectionReader<'_, '_>, anchor: Anchor<'_>) -> Option<Vec<Vec<u8>>> {
    let pattern = section.path("glob")?;
    let expanded_pattern = anchor.expand_tilde(&pattern);
    let matches = glob::expand(anchor.base_dir, expanded_pattern.as_deref().unwrap_or(&pattern).as_os_str().as_bytes());
    if matches.is_empty() {
        section.reject_value("glob", format!("no file matches {}", pattern.display()), "");
        return None;
    }
    Some(matches)
}
