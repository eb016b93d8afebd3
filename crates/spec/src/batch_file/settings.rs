//! Reads the keys that `[defaults]` and a job have in common.

use std::collections::BTreeMap;
use std::error::Error;

use titan_config::toml_file::{Problems, Rules, Section, no_nul, whole, written};
use titan_proto::files::has_glob;
use toml::Spanned;
use toml::de::DeValue;

use crate::batch::builder::MAX_CPUS;
use crate::batch::{Checkpoint, Gpus, JobBuilder};
use crate::glob::Exclude;
use crate::paths::Input;
use crate::rules::parse_where;

const DEFAULTS: Rules = Rules {
    name: "[defaults]",
    keys: &[
        "env",
        "cpus",
        "memory",
        "resources",
        "where",
        "timeout",
        "retries",
        "retry_wait",
        "priority",
        "workdir",
        "setup",
        "sync",
        "exclude",
        "shared_inputs",
        "venv",
        "gpus",
        "checkpoint",
        "checkpoint_interval",
    ],
    aliases: &[],
    instead_of: &[
        ("cores", "cpus"),
        ("gpu", "gpus"),
        ("base", "shared_inputs"),
        ("resource", "resources"),
        ("dir", "workdir"),
    ],
};

/// Keys that `[defaults]` and a job have in common. Texts with placeholders are parsed for each job, with its axes.
#[derive(Debug, Default, Clone)]
pub(super) struct Settings {
    pub(super) builder: JobBuilder,
    pub(super) env: BTreeMap<String, String>,
    pub(super) workdir: Option<String>,
    pub(super) checkpoint: Option<String>,
}

impl Settings {
    pub(super) fn of_defaults<'t>(value: &'t Spanned<DeValue<'t>>, problems: &mut Problems) -> Option<Self> {
        Section::open_value(&DEFAULTS, value, problems).map(|mut section| Self::default().read(&mut section))
    }

    /// Overrides these settings with the keys of a section. Environment variables of both are combined.
    pub(super) fn read(mut self, section: &mut Section<'_, '_>) -> Self {
        self.env.extend(section.variables("env").unwrap_or_default());
        self.workdir = section.string("workdir").or(self.workdir);
        self.checkpoint = section.string("checkpoint").or(self.checkpoint);

        let job = &mut self.builder.job;
        set(&mut job.request.cpus, section.integer("cpus", 1..=MAX_CPUS));
        set(&mut job.request.memory_bytes, section.memory("memory"));
        set(&mut job.request.resources, section.counts("resources", 1..=1_000_000));
        set(&mut job.request.wanted, section.parsed("where", parse_where).map(|wanted| wanted.0));
        set(&mut job.timeout, section.timeout("timeout"));
        set(&mut job.retries, section.integer("retries", 0..=1_000_000));
        set(&mut job.retry_wait, section.duration("retry_wait"));
        set(&mut job.priority, priority(section));
        set(&mut job.setup, section.parsed("setup", |text| no_nul(text).map(|()| text.as_bytes().to_vec())));

        let shared_input = |text: String| Input::shared(text.as_bytes(), has_glob(text.as_bytes()));
        let gpus = section.value("gpus").map(|value| written(value.get_ref()).unwrap_or_default().parse::<Gpus>());
        let interval = section.duration("checkpoint_interval").map(Checkpoint::check_interval);
        let builder = &mut self.builder;
        set(&mut builder.sync, section.boolean("sync"));
        set(&mut builder.exclude, each(section, "exclude", Exclude::new));
        set(&mut builder.shared_inputs, each(section, "shared_inputs", shared_input));
        set(&mut builder.venv, section.boolean("venv"));
        set(&mut builder.gpus, valid(section, "gpus", gpus));
        set(&mut builder.checkpoint_interval, valid(section, "checkpoint_interval", interval));
        self
    }
}

/// Overrides an option if its key has a valid value.
fn set<T>(option: &mut T, value: Option<impl Into<T>>) {
    if let Some(value) = value {
        *option = value.into();
    }
}

fn valid<T>(section: &mut Section<'_, '_>, key: &str, value: Option<Result<T, impl Error>>) -> Option<T> {
    value?.map_err(|error| section.refuse(key, error.to_string(), "")).ok()
}

fn each<T, E: Error>(section: &mut Section<'_, '_>, key: &str, parse: fn(String) -> Result<T, E>) -> Option<Vec<T>> {
    let texts = section.strings(key)?;
    let item = |text: Spanned<String>| {
        let span = text.span();
        parse(text.into_inner()).map_err(|error| section.problems().add(span, error.to_string(), "")).ok()
    };
    Some(texts.into_iter().filter_map(item).collect())
}

fn priority(section: &mut Section<'_, '_>) -> Option<i32> {
    let value = section.value("priority")?.get_ref();
    let number = whole(value).and_then(|number| i32::try_from(number).ok());
    if number.is_none() {
        section.refuse("priority", "priority must be an integer", "higher priorities run first; the default is 0");
    }
    number
}
