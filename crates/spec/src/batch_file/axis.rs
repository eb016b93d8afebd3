//! Reads one axis of a job's `array` key. An axis is a named sequence of values, and each task takes one value from
//! each axis.
//!
//! Numeric ranges are stored by their endpoints, and are never expanded into lists. The paths in `lines` and `glob`
//! axes are resolved against the base and home directories in an [`Anchor`].

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::os::unix::ffi::OsStringExt;

use titan_config::ValueError;
use titan_config::toml_file::anchor::Anchor;
use titan_config::toml_file::{
    ErrorCollector, SectionReader, SectionSchema, canonical_scalar_text, check_no_nul, scalar_text,
};
use titan_proto::files::LocalPath;
use titan_proto::id::JobId;
use toml::Spanned;
use toml::de::DeValue;

use super::BatchFileContext;
use super::names::JobNameIndex;
use crate::batch::deferred::{Axis, AxisSource};
use crate::batch::file_query::{FileQuery, FileQueryError, FileQueryKind, PathSyntax};
use crate::batch::{AxisValues, InterpolatedRange};
use crate::glob::{LocalFiles, VisibleFiles};

/// The number of decimal digits that an `f64` holds exactly.
const MAX_RANGE_DIGITS: u32 = 15;

/// The keys that determine the kind of an axis, each with the other keys that it allows.
const AXIS_KINDS: [(&str, &[&str]); 7] = [
    ("range", &["step"]),
    ("linear", &["count"]),
    ("geometric", &["count"]),
    ("lines", &["from", "optional", "comment"]),
    ("glob", &["from", "optional"]),
    ("table", &["from", "optional", "separator", "comment"]),
    ("job", &[]),
];

pub(super) enum DeclaredAxis {
    /// An axis, and the query that provides its values, if any.
    Own(Axis, Option<FileQuery>),
    /// The values of the column with the same name in another job.
    OfJob(JobId),
}

impl DeclaredAxis {
    pub(super) fn known(name: &str, values: AxisValues) -> Self {
        Self::Own(Axis::new(name, AxisSource::Known(values)), None)
    }
}

/// The keys of a table that defines an axis, such as `{ range = [1, 9] }`.
const AXIS_SCHEMA: SectionSchema = SectionSchema {
    name: "an array axis",
    keys: &[
        "range",
        "step",
        "linear",
        "geometric",
        "count",
        "lines",
        "glob",
        "table",
        "separator",
        "comment",
        "from",
        "optional",
        "job",
    ],
    suggestions: &[
        ("file", "lines"),
        ("files", "glob"),
        ("log", "geometric"),
        ("num", "count"),
        ("csv", "table"),
        ("sep", "separator"),
        ("delimiter", "separator"),
        ("colsep", "separator"),
        ("comments", "comment"),
    ],
};

/// Marks a saved batch file whose numbers are passed to tasks verbatim. If present, the marker is the only value in the
/// last entry of [`super::LegacyBatchFile::external_axes`].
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
pub(super) struct AxisLoader<'a> {
    anchor: Anchor<'a>,
    job_names: &'a JobNameIndex,
    hidden_paths: &'a BTreeSet<LocalPath>,
    /// The saved values of the remaining `lines` and `glob` axes of a legacy batch. `None` for a new batch.
    legacy_axes: Option<VecDeque<Vec<Vec<u8>>>>,
    /// Whether numbers are passed to tasks exactly as they were written, instead of being normalized.
    keeps_numbers_verbatim: bool,
    /// About the values that were read from files. Several axes may read the same file.
    pub(super) warnings: BTreeSet<String>,
}

impl<'a> AxisLoader<'a> {
    pub(super) fn new(anchor: Anchor<'a>, job_names: &'a JobNameIndex, context: &'a BatchFileContext) -> Self {
        let legacy_file = context.legacy_file.as_ref();
        let keeps_numbers_verbatim = legacy_file.is_none_or(|file| {
            file.external_axes.back().is_some_and(|last_axis| *last_axis == [VERBATIM_NUMBERS_MARKER])
        });
        Self {
            anchor,
            job_names,
            hidden_paths: &context.hidden_paths,
            legacy_axes: legacy_file.map(|file| file.external_axes.clone()),
            keeps_numbers_verbatim,
            warnings: BTreeSet::new(),
        }
    }

    pub(super) fn read(
        &mut self,
        name: &str,
        value: &Spanned<DeValue<'_>>,
        errors: &mut ErrorCollector,
    ) -> Option<DeclaredAxis> {
        match value.get_ref() {
            DeValue::Array(items) => Some(DeclaredAxis::known(name, self.read_list(items, errors)?)),
            DeValue::Table(_) => self.read_table(name, &mut SectionReader::open_value(&AXIS_SCHEMA, value, errors)?),
            _ => {
                let hint = "use [1, 2, 3], { range = [1, 9] }, { lines = \"FILE\" } or { glob = \"*.txt\" }";
                errors.add(value.span(), "an axis must be an array or a table", hint);
                None
            }
        }
    }

    fn read_list(&self, items: &[Spanned<DeValue<'_>>], errors: &mut ErrorCollector) -> Option<AxisValues> {
        let to_text = if self.keeps_numbers_verbatim { scalar_text } else { canonical_scalar_text };
        let mut values = Vec::new();
        for item in items {
            match to_text(item.get_ref()) {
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

    /// Reads an axis that is defined by a TOML table instead of a literal list.
    fn read_table(&mut self, name: &str, section: &mut SectionReader<'_, '_>) -> Option<DeclaredAxis> {
        let present_kinds: Vec<_> = AXIS_KINDS.into_iter().filter(|(key, _)| section.has_key(key)).collect();
        let [(kind, allowed_keys)] = present_kinds[..] else {
            let span = section.span();
            let message =
                "an axis must have exactly one of these keys: range, linear, geometric, lines, glob, table or job";
            section.errors().add(span, message, "");
            return None;
        };
        for key in AXIS_SCHEMA.keys {
            if *key != kind && !allowed_keys.contains(key) && section.has_key(key) {
                section.reject_value(key, format!("{key} cannot be used with {kind}"), "remove this key");
            }
        }
        let query_kind = match kind {
            "glob" => FileQueryKind::Glob,
            "lines" => FileQueryKind::Lines,
            "table" => FileQueryKind::Table { separator: section.parse_with("separator", parse_separator) },
            "job" => return self.read_job(section, "job").map(DeclaredAxis::OfJob),
            "range" => return Some(DeclaredAxis::known(name, read_range(section)?)),
            // The version that normalized numbers also left rounding errors in computed values.
            _ => {
                return Some(DeclaredAxis::known(name, read_interpolated(section, kind, self.keeps_numbers_verbatim)?));
            }
        };
        let path = section.path(kind)?;
        let path = self.anchor.expand_tilde(&path).unwrap_or(path);
        let query = FileQuery {
            kind: query_kind,
            path: path.into_os_string().into_vec(),
            is_optional: section.boolean("optional") == Some(true),
            comment: section.string("comment"),
        };
        if query.is_optional && !section.has_key("from") {
            section.reject_value("optional", "optional has no effect without from", "remove this key");
        }
        if let Some(legacy_axes) = &mut self.legacy_axes {
            return Some(DeclaredAxis::known(name, AxisValues::List(legacy_axes.pop_front()?)));
        }
        let mut axis = Axis::new(name, AxisSource::Known(AxisValues::List(Vec::new())));
        if section.has_key("from") {
            axis = Axis::new(name, AxisSource::Outputs { job: self.read_job(section, "from")?, query: query.clone() });
        } else {
            match query.run(&VisibleFiles(LocalFiles(self.anchor.base_dir), self.hidden_paths), PathSyntax::Exact) {
                Ok((values, warnings)) => {
                    axis.set_values(values);
                    self.warnings.extend(warnings);
                }
                Err(error) => section.reject_value(kind, error.to_string(), self.query_hint(&error)),
            }
        }
        Some(DeclaredAxis::Own(axis, Some(query)))
    }

    fn read_job(&self, section: &mut SectionReader<'_, '_>, key: &str) -> Option<JobId> {
        let name = section.string(key)?;
        if self.job_names.service_ports.contains_key(&name) {
            section.reject_value(key, format!("service '{name}' cannot provide an axis"), "");
            return None;
        }
        self.job_names.resolve(&name, section.value_span(key), section.errors())
    }

    fn query_hint(&self, error: &FileQueryError) -> &'static str {
        match error {
            FileQueryError::TooLarge(_) => "check that this is the right file",
            FileQueryError::NotText(_) => "save the file as UTF-8",
            FileQueryError::Unreadable(_, error) if error.kind() != io::ErrorKind::NotFound => "",
            FileQueryError::NoMatch(_) | FileQueryError::Unreadable(..) if self.job_names.indices.len() > 1 => {
                "to use the outputs of another job, add from = \"JOB\""
            }
            _ => "",
        }
    }
}

fn parse_separator(text: &str) -> Result<u8, ValueError> {
    match text.as_bytes() {
        b"\\t" => Ok(b'\t'),
        [byte] if !b"\"\r\n\0".contains(byte) => Ok(*byte),
        _ => Err(ValueError::new("not a separator", "use one character, such as \";\" or \"\\t\"")),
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
    let direction = if last < first { -1.0 } else { 1.0 };
    let step = match section.value("step") {
        Some(value) => canonical_scalar_text(value.get_ref()).and_then(|text| text.parse::<f64>().ok()),
        None if first.fract() == 0.0 && last.fract() == 0.0 => Some(direction),
        None => {
            section.reject_value("range", "a range of decimals needs a step", "add a key such as step = 0.1");
            return None;
        }
    };
    let Some(step) = step.filter(|step| step * direction > 0.0) else {
        let hint = "use a positive number to count up, or a negative number to count down";
        section.reject_value("step", format!("invalid step for a range from {first} to {last}"), hint);
        return None;
    };
    let Some((scale, [first, last, step])) = scale_to_integers([first, last, step]) else {
        let message = format!("the numbers of a range can have at most {MAX_RANGE_DIGITS} digits");
        section.reject_value("range", message, "for other numbers, use 'linear' instead of 'range'");
        return None;
    };
    let count = ((last - first) / step) as u64 + 1;
    Some(if scale == 1 {
        AxisValues::Range { first, step, count }
    } else {
        AxisValues::DecimalRange { first, step, count, scale }
    })
}

/// Returns the lowest power of ten that turns all `numbers` into integers, and those integers.
fn scale_to_integers(numbers: [f64; 3]) -> Option<(i64, [i64; 3])> {
    let max_integer = 10_f64.powi(MAX_RANGE_DIGITS as i32);
    (0..=MAX_RANGE_DIGITS).map(|decimals| 10_i64.pow(decimals)).find_map(|scale| {
        let scaled = numbers.map(|number| (number * scale as f64).round());
        let is_exact = scaled.map(|integer| integer / scale as f64) == numbers;
        (is_exact && scaled.iter().all(|integer| integer.abs() <= max_integer))
            .then(|| (scale, scaled.map(|integer| integer as i64)))
    })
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
