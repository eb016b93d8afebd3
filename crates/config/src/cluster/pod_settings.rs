//! Parses the settings of a Kubernetes pool (a group of identical pods) from a string or a TOML table.

use std::path::PathBuf;

use super::kubernetes::{Pod, millicpus};
use super::slurm::MAX_NODES;
use crate::ValueError;
use crate::suggest::closest_match;
use crate::text::shorten;
use crate::toml_file::{SectionReader, SectionSchema, scalar_text};
use crate::units::{UnitError, UnitErrorKind, parse_memory};

const MAX_GPUS_PER_POD: u32 = 1_000;

/// The keys of a host's `kubernetes` table. The string form has the same keys.
pub(super) const SCHEMA: SectionSchema = SectionSchema {
    name: "'kubernetes'",
    keys: &["image", "namespace", "context", "cpus", "memory", "gpus", "pods", "template"],
    suggestions: &[
        ("cpu", "cpus"),
        ("cores", "cpus"),
        ("gpu", "gpus"),
        ("mem", "memory"),
        ("nodes", "pods"),
        ("replicas", "pods"),
    ],
};

pub type PodError = ValueError<PodErrorKind>;

/// The reason why the string or table that configures a pool is invalid.
#[derive(Debug, thiserror::Error)]
pub enum PodErrorKind {
    /// A comma-separated item is not of the form `KEY=VALUE`.
    #[error("'{item}' is not a setting")]
    NotASetting { item: String },
    /// A setting has an invalid key or value. The details are in the error's hint.
    #[error("{setting}")]
    InvalidSetting { setting: String },
    #[error("{setting}: {source}")]
    InvalidMemory { setting: String, source: UnitErrorKind },
    #[error("Kubernetes pods need an 'image' or a 'template'")]
    MissingImageOrTemplate,
}

/// The reason why a single setting is invalid.
#[derive(Debug, thiserror::Error)]
enum PodSettingError {
    /// The value is malformed. Holds a description of a valid value.
    #[error("expected {0}")]
    Expected(&'static str),
    #[error("expected an integer from {min} to {max}")]
    InvalidCount { min: u32, max: u32 },
    #[error("an image name has no spaces; separate the settings with commas")]
    SpaceInImage,
    #[error(transparent)]
    InvalidMemory(#[from] UnitError),
    /// The key is unknown, but resembles a valid key. Holds the valid key.
    #[error("unknown setting; did you mean '{0}'?")]
    MisspelledKey(&'static str),
    #[error("unknown setting; the settings are {}", SCHEMA.keys.join(", "))]
    UnknownKey,
}

/// Parses `[IMAGE,]KEY=VALUE,…`.
pub fn parse_pod(text: &str) -> Result<Pod, PodError> {
    Ok(require_image_or_template(parse_partial_pod(text)?)?)
}

/// Like [`parse_pod`], but does not require an image or a template. The result can be used to find existing pods, but
/// not to create one.
pub fn parse_partial_pod(text: &str) -> Result<Pod, PodError> {
    let mut pod = Pod::new();
    for (index, item) in text.split(',').map(str::trim).enumerate() {
        let (key, value) = match item.split_once('=') {
            Some(pair) => pair,
            None if index == 0 => ("image", item),
            None => return Err(PodError::new(PodErrorKind::NotASetting { item: shorten(item) }, "expected KEY=VALUE")),
        };
        apply_setting(&mut pod, key, value).map_err(|error| {
            let setting = format!("{}={}", shorten(key), shorten(value));
            match error {
                PodSettingError::InvalidMemory(unit_error) => {
                    PodError::new(PodErrorKind::InvalidMemory { setting, source: unit_error.problem }, unit_error.hint)
                }
                error => PodError::new(PodErrorKind::InvalidSetting { setting }, error.to_string()),
            }
        })?;
    }
    Ok(pod)
}

/// Reads the `kubernetes` key of a host, which is a table or a string in the format of [`parse_pod`].
pub(super) fn read(host_section: &mut SectionReader<'_, '_>) -> Option<Pod> {
    let value = host_section.value("kubernetes")?;
    if value.get_ref().is_str() {
        return host_section.parse_with("kubernetes", parse_pod);
    }
    let mut pod_section = SectionReader::open_value(&SCHEMA, value, host_section.errors())?;
    let mut pod = Pod::new();
    let mut is_valid = true;
    for key in SCHEMA.keys {
        let Some(value) = pod_section.value(key) else { continue };
        let text = scalar_text(value.get_ref()).ok_or(PodSettingError::Expected("a string or a number"));
        if let Err(error) = text.and_then(|text| apply_setting(&mut pod, key, &text)) {
            pod_section.reject_value(key, format!("invalid value for {key}"), error.to_string());
            is_valid = false;
        }
    }
    if !is_valid {
        return None;
    }
    require_image_or_template(pod).map_err(|kind| host_section.reject_value("kubernetes", kind.to_string(), "")).ok()
}

fn apply_setting(pod: &mut Pod, key: &str, value: &str) -> Result<(), PodSettingError> {
    let parse_count = |min: u32, max: u32| {
        value.parse().ok().filter(|count| (min..=max).contains(count)).ok_or(PodSettingError::InvalidCount { min, max })
    };
    let parse_name = || {
        if value.is_empty() || value.starts_with('-') || value.contains(char::is_control) {
            Err(PodSettingError::Expected("a name"))
        } else {
            Ok(Some(value.to_owned()))
        }
    };
    let parse_cpus = || millicpus(value).ok_or(PodSettingError::Expected("a number of CPUs, such as 4 or 500m"));
    match key {
        "image" if value.contains(char::is_whitespace) => return Err(PodSettingError::SpaceInImage),
        "image" => pod.image = parse_name()?,
        "namespace" => pod.namespace = parse_name()?,
        "context" => pod.context = parse_name()?,
        "template" => pod.template = parse_name()?.map(PathBuf::from),
        "cpus" => pod.millicpus = Some(parse_cpus()?),
        // Kubernetes spells `4GiB` as `4Gi`.
        "memory" if value.ends_with('i') => pod.memory_bytes = Some(parse_memory(&format!("{value}B"))?),
        "memory" => pod.memory_bytes = Some(parse_memory(value)?),
        "gpus" => pod.gpus = Some(parse_count(0, MAX_GPUS_PER_POD)?),
        "pods" => pod.pods = parse_count(1, MAX_NODES)?,
        _ => {
            let suggestion =
                SCHEMA.suggestions.iter().find(|(wrong_key, _)| *wrong_key == key).map(|(_, suggestion)| *suggestion);
            let suggestion = suggestion.or_else(|| closest_match(key, SCHEMA.keys.iter().copied()));
            return Err(suggestion.map_or(PodSettingError::UnknownKey, PodSettingError::MisspelledKey));
        }
    }
    Ok(())
}

fn require_image_or_template(pod: Pod) -> Result<Pod, PodErrorKind> {
    if pod.image.is_some() || pod.template.is_some() { Ok(pod) } else { Err(PodErrorKind::MissingImageOrTemplate) }
}
