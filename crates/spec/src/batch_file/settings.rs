//! Reads the keys that can appear both in `[defaults]` and in a job.

use std::collections::BTreeMap;
use std::error::Error;

use titan_config::templates::shell::Interpreter;
use titan_config::toml_file::{ErrorCollector, SectionReader, check_no_nul, integer_value, scalar_text};
use titan_proto::files::has_glob;
use toml::Spanned;
use toml::de::DeValue;

use super::keys::DEFAULTS_SCHEMA;
use crate::batch::builder::MAX_CPUS;
use crate::batch::{Checkpoint, GpuAmount, JobBuilder, ReusePolicy, VenvSource};
use crate::glob::ExcludePattern;
use crate::option_parsers::parse_where;
use crate::paths::DeclaredInput;

/// The settings that a job can inherit from `[defaults]`.
///
/// `env`, `workdir`, `checkpoint` and `limits` are stored unparsed, because their placeholders refer to array axes,
/// which differ from job to job.
#[derive(Debug, Default, Clone)]
pub(super) struct InheritableSettings {
    /// The settings that contain no placeholders, already parsed.
    pub(super) builder: JobBuilder,
    pub(super) env: BTreeMap<String, String>,
    pub(super) workdir: Option<String>,
    pub(super) checkpoint: Option<String>,
    /// The values of `cpus`, `memory` and `timeout` that have placeholders or are lists, by key.
    pub(super) limits: BTreeMap<&'static str, Spanned<Vec<String>>>,
    pub(super) allows_plus: bool,
}

impl InheritableSettings {
    pub(super) fn read_defaults<'t>(value: &'t Spanned<DeValue<'t>>, errors: &mut ErrorCollector) -> Option<Self> {
        let mut section = SectionReader::open_value(&DEFAULTS_SCHEMA, value, errors)?;
        let mut defaults = Self::default().with_overrides(&mut section);
        // Whether a command names all that it reads is a fact about one job.
        if defaults.builder.job.reuse == ReusePolicy::Requested {
            defaults.builder.job.reuse = ReusePolicy::Allowed;
        }
        Some(defaults)
    }

    /// Overrides these settings with the keys in `section`. Environment variables are merged.
    pub(super) fn with_overrides(mut self, section: &mut SectionReader<'_, '_>) -> Self {
        self.env.extend(section.env_vars("env").unwrap_or_default());
        self.workdir = section.string("workdir").or(self.workdir);
        self.checkpoint = section.string("checkpoint").or(self.checkpoint);
        set_if_some(&mut self.allows_plus, section.boolean("plus"));

        let job = &mut self.builder.job;
        set_if_some(&mut job.accumulates, section.boolean("accumulate"));
        let policy = |is_allowed| if is_allowed { ReusePolicy::Requested } else { ReusePolicy::Never };
        set_if_some(&mut job.reuse, section.boolean("reuse").map(policy));
        let limits = &mut self.limits;
        set_if_some(
            &mut job.limits.request.cpus,
            read_limit(section, "cpus", limits, |section, key| section.integer(key, 1..=MAX_CPUS)),
        );
        set_if_some(&mut job.limits.request.memory_bytes, read_limit(section, "memory", limits, SectionReader::memory));
        set_if_some(&mut job.limits.request.resources, section.resource_counts("resources", 1..=1_000_000));
        set_if_some(
            &mut job.limits.request.constraints,
            section.parse_with("where", parse_where).map(|constraints| constraints.0),
        );
        set_if_some(&mut job.interpreter, section.parse_with("interpreter", Interpreter::parse));
        set_if_some(
            &mut job.limits.timeout,
            read_limit(section, "timeout", limits, |section, key| section.timeout(key).map(Some)),
        );
        set_if_some(&mut job.retries, section.integer("retries", 0..=1_000_000));
        set_if_some(&mut job.retry_wait, section.duration("retry_wait"));
        set_if_some(&mut job.priority, read_priority(section));
        set_if_some(
            &mut job.setup,
            section.parse_with("setup", |text| check_no_nul(text).map(|()| text.as_bytes().to_vec())),
        );

        let parse_shared_input = |text: String| DeclaredInput::new_shared(text.as_bytes(), has_glob(text.as_bytes()));
        let gpus =
            section.value("gpus").map(|value| scalar_text(value.get_ref()).unwrap_or_default().parse::<GpuAmount>());
        let checkpoint_interval = section.duration("checkpoint_interval").map(Checkpoint::validate_interval);
        let builder = &mut self.builder;
        set_if_some(&mut builder.sync, section.boolean("sync"));
        set_if_some(&mut builder.exclude, parse_list(section, "exclude", ExcludePattern::new));
        set_if_some(&mut builder.shared_inputs, parse_list(section, "shared_inputs", parse_shared_input));
        set_if_some(&mut builder.venv, read_venv(section));
        set_if_some(&mut builder.conda, read_conda(section));
        set_if_some(&mut builder.gpus, ok_or_report(section, "gpus", gpus));
        set_if_some(
            &mut builder.checkpoint_interval,
            ok_or_report(section, "checkpoint_interval", checkpoint_interval),
        );
        self
    }
}

/// Reads `venv`, which is a boolean or a path.
fn read_venv(section: &mut SectionReader<'_, '_>) -> Option<VenvSource> {
    match section.value("venv")?.get_ref() {
        // A quoted boolean is a mistake, for which `boolean` has a hint.
        DeValue::String(path) if path.parse::<bool>().is_err() => Some(VenvSource::RequirementsFile(path.to_string())),
        _ => Some(if section.boolean("venv")? { VenvSource::Project } else { VenvSource::None }),
    }
}

/// Reads `conda`, which is one string or an array of them.
fn read_conda(section: &mut SectionReader<'_, '_>) -> Option<Vec<String>> {
    match section.value("conda")?.get_ref() {
        DeValue::String(value) => Some(vec![value.to_string()]),
        _ => Some(section.strings("conda")?.into_iter().map(Spanned::into_inner).collect()),
    }
}

/// Reads a limit with `read_fixed`, unless it has placeholders or is a list of sizes. It is then stored in `unparsed`,
/// and the result is the value for no limit, which replaces an inherited one.
fn read_limit<'t, 'p, T: Default>(
    section: &mut SectionReader<'t, 'p>,
    key: &'static str,
    unparsed: &mut BTreeMap<&'static str, Spanned<Vec<String>>>,
    read_fixed: impl Fn(&mut SectionReader<'t, 'p>, &str) -> Option<T>,
) -> Option<T> {
    let value = section.value(key)?;
    unparsed.remove(key);
    let texts = match value.get_ref() {
        DeValue::String(text) if text.contains('{') => Some(vec![text.to_string()]),
        DeValue::Array(sizes) if key == "memory" => sizes.iter().map(|size| scalar_text(size.get_ref())).collect(),
        _ => return read_fixed(section, key),
    };
    let Some(texts) = texts.filter(|texts| !texts.is_empty()) else {
        section.reject_value(key, "the list must have one or more sizes", "for example: [\"4GiB\", \"16GiB\"]");
        return None;
    };
    unparsed.insert(key, Spanned::new(value.span(), texts));
    Some(T::default())
}

/// Overwrites `setting` with `value`, unless `value` is `None`.
fn set_if_some<T>(setting: &mut T, value: Option<impl Into<T>>) {
    if let Some(value) = value {
        *setting = value.into();
    }
}

/// Returns the parsed value of `key`, or reports the parse error and returns `None`.
fn ok_or_report<T>(section: &mut SectionReader<'_, '_>, key: &str, value: Option<Result<T, impl Error>>) -> Option<T> {
    value?.map_err(|error| section.reject_value(key, error.to_string(), "")).ok()
}

/// Parses each string in the array at `key`. Invalid items are reported and skipped.
fn parse_list<T, E: Error>(
    section: &mut SectionReader<'_, '_>,
    key: &str,
    parse: fn(String) -> Result<T, E>,
) -> Option<Vec<T>> {
    let texts = section.strings(key)?;
    let parse_item = |text: Spanned<String>| {
        let span = text.span();
        parse(text.into_inner()).map_err(|error| section.errors().add(span, error.to_string(), "")).ok()
    };
    Some(texts.into_iter().filter_map(parse_item).collect())
}

fn read_priority(section: &mut SectionReader<'_, '_>) -> Option<i32> {
    let value = section.value("priority")?.get_ref();
    let number = integer_value(value).and_then(|number| i32::try_from(number).ok());
    if number.is_none() {
        section.reject_value(
            "priority",
            "priority must be an integer",
            "higher priorities run first; the default is 0",
        );
    }
    number
}
