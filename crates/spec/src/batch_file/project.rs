//! The keys that run a project on the hosts: its files, its Python environment, GPUs and checkpoints.

use std::path::Path;
use std::time::Duration;

use titan_config::pattern::Pattern;
use titan_config::toml_file::{Section, written};
use titan_proto::files::has_glob;

use crate::batch::{Checkpoint, Job, ProjectSync};
use crate::glob::compile_excludes;
use crate::paths::Input;
use crate::rules::parse_gpus;

/// The keys of a job, or of `[defaults]`.
#[derive(Debug, Default, Clone)]
pub(super) struct ProjectSettings {
    sync: Option<bool>,
    exclude: Option<Vec<String>>,
    base: Option<Vec<Input>>,
    venv: Option<bool>,
    gpu_thousandths: Option<u32>,
    pub(super) checkpoint: Option<String>,
    checkpoint_interval: Option<Duration>,
}

impl ProjectSettings {
    /// Reads the keys of a section, and takes those that it lacks from `defaults`.
    pub(super) fn of(section: &mut Section<'_, '_>, defaults: &Self) -> Self {
        let exclude = |text: String| compile_excludes(Path::new(""), std::slice::from_ref(&text)).map(|_| text);
        let base = |text: String| Input::shared(text.as_bytes(), has_glob(text.as_bytes()));
        let gpus = section.value("gpus").map(|value| parse_gpus(&written(value.get_ref()).unwrap_or_default()));
        let interval = section.duration("checkpoint_interval").map(Checkpoint::check_interval);
        Self {
            sync: section.boolean("sync").or(defaults.sync),
            exclude: each(section, "exclude", exclude).or_else(|| defaults.exclude.clone()),
            base: each(section, "shared_inputs", base).or_else(|| defaults.base.clone()),
            venv: section.boolean("venv").or(defaults.venv),
            gpu_thousandths: valid(section, "gpus", gpus).or(defaults.gpu_thousandths),
            checkpoint: section.string("checkpoint").or_else(|| defaults.checkpoint.clone()),
            checkpoint_interval: valid(section, "checkpoint_interval", interval).or(defaults.checkpoint_interval),
        }
    }

    /// Applies the keys to a job that runs a command. `checkpoint` is the parsed path. The defaults do not apply to kernels.
    pub(super) fn apply(self, checkpoint: Option<Pattern>, job: &mut Job, section: &mut Section<'_, '_>) {
        let is_synced = self.sync == Some(true);
        let unused =
            [("exclude", is_synced, "sync = true"), ("checkpoint_interval", self.checkpoint.is_some(), "checkpoint")];
        for (key, _, needed) in
            unused.into_iter().filter(|(key, is_used, _)| section.has(key) && !is_used).collect::<Vec<_>>()
        {
            section.refuse(key, format!("{key} has no effect without {needed}"), "");
        }
        if !job.is_command() {
            for key in ["sync", "shared_inputs", "venv", "gpus", "checkpoint"] {
                if section.has(key) {
                    section.refuse(key, format!("a kernel job cannot have '{key}'"), "remove the key");
                }
            }
            return;
        }
        job.sync = is_synced.then(|| ProjectSync { exclude: self.exclude.unwrap_or_default() });
        job.base = self.base.unwrap_or_default();
        job.has_venv = self.venv == Some(true);
        job.request.gpu_thousandths = self.gpu_thousandths.unwrap_or(0);
        job.checkpoint =
            valid(section, "checkpoint", checkpoint.map(|path| Checkpoint::new(path, self.checkpoint_interval)));
    }
}

fn valid<T>(section: &mut Section<'_, '_>, key: &str, value: Option<Result<T, String>>) -> Option<T> {
    value?.map_err(|problem| section.refuse(key, problem, "")).ok()
}

fn each<T>(section: &mut Section<'_, '_>, key: &str, parse: impl Fn(String) -> Result<T, String>) -> Option<Vec<T>> {
    let texts = section.strings(key)?.into_iter().map(|text| (text.span(), text.into_inner()));
    Some(
        texts
            .filter_map(|(span, text)| parse(text).map_err(|problem| section.problems().add(span, problem, "")).ok())
            .collect(),
    )
}
