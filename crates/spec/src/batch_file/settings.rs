//! Reads the keys that `[defaults]` and a job have in common.

use std::collections::BTreeMap;
use std::time::Duration;

use titan_config::toml_file::{Problems, Rules, Section, no_nul, whole};
use titan_manager::Condition;
use toml::Spanned;
use toml::de::DeValue;

use super::project::ProjectSettings;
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

/// Keys that `[defaults]` and a job have in common.
#[derive(Debug, Default, Clone)]
pub(super) struct Settings {
    pub(super) env: BTreeMap<String, String>,
    pub(super) cpus: Option<u32>,
    pub(super) memory: Option<u64>,
    pub(super) resources: Option<BTreeMap<String, u32>>,
    pub(super) wanted: Option<Vec<Condition>>,
    pub(super) timeout: Option<Duration>,
    pub(super) retries: Option<u32>,
    pub(super) retry_wait: Option<Duration>,
    pub(super) priority: Option<i32>,
    pub(super) workdir: Option<String>,
    pub(super) setup: Option<String>,
    pub(super) project: ProjectSettings,
}

impl Settings {
    pub(super) fn of_defaults<'t>(value: &'t Spanned<DeValue<'t>>, problems: &mut Problems) -> Option<Self> {
        Section::open_value(&DEFAULTS, value, problems).map(|mut section| Self::of(&mut section, &Self::default()))
    }

    /// Reads the keys of a section, and takes those that it doesn't have from `defaults`. Environment variables of both are combined.
    pub(super) fn of(section: &mut Section<'_, '_>, defaults: &Self) -> Self {
        let mut env = defaults.env.clone();
        env.extend(section.variables("env").unwrap_or_default());
        let wanted = section.parsed("where", |text| parse_where(text).map(|wanted| wanted.0));
        let setup = section.parsed("setup", |text| no_nul(text).map(|()| text.to_owned()));
        Self {
            env,
            cpus: section.integer("cpus", 1..=4_096).or(defaults.cpus),
            memory: section.memory("memory").or(defaults.memory),
            resources: section.counts("resources", 1..=1_000_000).or_else(|| defaults.resources.clone()),
            wanted: wanted.or_else(|| defaults.wanted.clone()),
            timeout: section.timeout("timeout").or(defaults.timeout),
            retries: section.integer("retries", 0..=1_000_000).or(defaults.retries),
            retry_wait: section.duration("retry_wait").or(defaults.retry_wait),
            priority: priority(section).or(defaults.priority),
            workdir: section.string("workdir").or_else(|| defaults.workdir.clone()),
            project: ProjectSettings::of(section, &defaults.project),
            setup: setup.or_else(|| defaults.setup.clone()),
        }
    }
}

fn priority(section: &mut Section<'_, '_>) -> Option<i32> {
    let value = section.value("priority")?.get_ref();
    let number = whole(value).and_then(|number| i32::try_from(number).ok());
    if number.is_none() {
        section.refuse("priority", "priority must be an integer", "higher priorities run first; the default is 0");
    }
    number
}
