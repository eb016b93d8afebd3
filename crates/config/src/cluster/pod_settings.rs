//! Parses the settings of a Kubernetes pool, from a string or a TOML table.

use std::path::PathBuf;

use super::kubernetes::{Pod, millicpus};
use super::slurm::MOST_NODES;
use crate::ValueError;
use crate::suggest::nearest;
use crate::text::shorten;
use crate::toml_file::{Rules, Section, written};
use crate::units::{UnitError, UnitProblem, parse_memory};

const MAX_GPUS: u32 = 1_000;

pub(super) const RULES: Rules = Rules {
    name: "'kubernetes'",
    keys: &["image", "namespace", "context", "cpus", "memory", "gpus", "pods", "template"],
    aliases: &[],
    instead_of: &[
        ("cpu", "cpus"),
        ("cores", "cpus"),
        ("gpu", "gpus"),
        ("mem", "memory"),
        ("nodes", "pods"),
        ("replicas", "pods"),
    ],
};

pub type PodError = ValueError<PodProblem>;

#[derive(Debug, thiserror::Error)]
pub enum PodProblem {
    #[error("'{item}' is not a setting")]
    NotASetting { item: String },
    /// The hint says what is wrong with the setting.
    #[error("{setting}")]
    Invalid { setting: String },
    #[error("{setting}: {source}")]
    Memory { setting: String, source: UnitProblem },
    #[error("Kubernetes pods need an 'image' or a 'template'")]
    NoImage,
}

#[derive(Debug, thiserror::Error)]
enum SettingError {
    #[error("expected {0}")]
    Expected(&'static str),
    #[error("expected an integer from {min} to {max}")]
    Count { min: u32, max: u32 },
    #[error("an image name has no spaces; separate the settings with commas")]
    SpaceInImage,
    #[error(transparent)]
    Memory(#[from] UnitError),
    #[error("unknown setting; did you mean '{0}'?")]
    Misspelled(&'static str),
    #[error("unknown setting; the settings are {}", RULES.keys.join(", "))]
    Unknown,
}

/// Parses `[IMAGE,]KEY=VALUE,…`.
pub fn parse_pod(text: &str) -> Result<Pod, PodError> {
    Ok(complete(parse_partial_pod(text)?)?)
}

/// Like [`parse_pod`], but accepts settings that are enough to find pods and not to create one.
pub fn parse_partial_pod(text: &str) -> Result<Pod, PodError> {
    let mut pod = Pod::new();
    for (index, item) in text.split(',').map(str::trim).enumerate() {
        let (key, value) = match item.split_once('=') {
            Some(pair) => pair,
            None if index == 0 => ("image", item),
            None => return Err(PodError::new(PodProblem::NotASetting { item: shorten(item) }, "expected KEY=VALUE")),
        };
        set(&mut pod, key, value).map_err(|error| {
            let setting = format!("{}={}", shorten(key), shorten(value));
            match error {
                SettingError::Memory(it) => PodError::new(PodProblem::Memory { setting, source: it.problem }, it.hint),
                error => PodError::new(PodProblem::Invalid { setting }, error.to_string()),
            }
        })?;
    }
    Ok(pod)
}

/// Reads the host key `kubernetes`: a table, or a string as for [`parse_pod`].
pub(super) fn read(host: &mut Section<'_, '_>) -> Option<Pod> {
    let value = host.value("kubernetes")?;
    if value.get_ref().is_str() {
        return host.parsed("kubernetes", parse_pod);
    }
    let mut section = Section::open_value(&RULES, value, host.problems())?;
    let mut pod = Pod::new();
    let mut is_valid = true;
    for key in RULES.keys {
        let Some(value) = section.value(key) else { continue };
        let text = written(value.get_ref()).ok_or(SettingError::Expected("a string or a number"));
        if let Err(error) = text.and_then(|text| set(&mut pod, key, &text)) {
            section.refuse(key, format!("invalid value for {key}"), error.to_string());
            is_valid = false;
        }
    }
    complete(is_valid.then_some(pod)?).map_err(|problem| host.refuse("kubernetes", problem.to_string(), "")).ok()
}

fn set(pod: &mut Pod, key: &str, value: &str) -> Result<(), SettingError> {
    let count = |min: u32, max: u32| {
        value.parse().ok().filter(|count| (min..=max).contains(count)).ok_or(SettingError::Count { min, max })
    };
    let name = || match value.is_empty() || value.starts_with('-') || value.contains(char::is_control) {
        true => Err(SettingError::Expected("a name")),
        false => Ok(Some(value.to_owned())),
    };
    let cpus = || millicpus(value).ok_or(SettingError::Expected("a number of CPUs, such as 4 or 500m"));
    match key {
        "image" if value.contains(char::is_whitespace) => return Err(SettingError::SpaceInImage),
        "image" => pod.image = name()?,
        "namespace" => pod.namespace = name()?,
        "context" => pod.context = name()?,
        "template" => pod.template = name()?.map(PathBuf::from),
        "cpus" => pod.millicpus = Some(cpus()?),
        // `4Gi` is how Kubernetes writes `4GiB`.
        "memory" if value.ends_with('i') => pod.memory_bytes = Some(parse_memory(&format!("{value}B"))?),
        "memory" => pod.memory_bytes = Some(parse_memory(value)?),
        "gpus" => pod.gpus = Some(count(0, MAX_GPUS)?),
        "pods" => pod.pods = count(1, MOST_NODES)?,
        _ => {
            let meant = RULES.instead_of.iter().find(|(other, _)| *other == key).map(|(_, meant)| *meant);
            let meant = meant.or_else(|| nearest(key, RULES.keys.iter().copied()));
            return Err(meant.map_or(SettingError::Unknown, SettingError::Misspelled));
        }
    }
    Ok(())
}

fn complete(pod: Pod) -> Result<Pod, PodProblem> {
    if pod.image.is_some() || pod.template.is_some() { Ok(pod) } else { Err(PodProblem::NoImage) }
}
