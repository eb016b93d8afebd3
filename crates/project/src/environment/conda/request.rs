//! Reads what a job asks of conda.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::Path;

use serde::{Deserialize, Serialize};
use titan_config::Error;
use titan_config::encoding::normalize_text;
use titan_config::text::{printable, shorten};
use titan_proto::files::BlobId;
use titan_spec::batch::Job;

use super::environment_file;
use crate::environment::resolve_file;

pub(super) const DEFAULT_CHANNEL: &str = "conda-forge";
/// The line that marks a list of package URLs.
pub(super) const EXPLICIT_MARKER: &str = "@EXPLICIT";
/// The variable with which conda's users state the CUDA version of another machine.
pub(super) const CUDA_VARIABLE: &str = "CONDA_OVERRIDE_CUDA";
const MAX_FILE_BYTES: u64 = 1 << 20;

/// The packages that a job asks for. Equal requests share their solutions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CondaRequest {
    /// In order of priority.
    pub(super) channels: Vec<String>,
    /// Match specifications, such as `python=3.12`.
    pub(super) specs: BTreeSet<String>,
    /// The lines of an `@EXPLICIT` file, which replaces `channels` and `specs`.
    pub(super) explicit_urls: Vec<String>,
    /// Environment variables that the activation sets.
    pub(super) variables: BTreeMap<String, String>,
    /// The CUDA version of the hosts. If it is empty, builds for GPUs are ruled out.
    pub(super) cuda_version: String,
}

impl CondaRequest {
    /// Returns `None` if the job has no conda environment, and no host can need one for the job's Python version.
    pub fn for_job(project_root: &Path, job: &Job) -> Result<Option<Self>, Error> {
        if job.environment.conda.is_empty() && job.environment.python_version.is_none() {
            return Ok(None);
        }
        let mut request = Self { cuda_version: std::env::var(CUDA_VARIABLE).unwrap_or_default(), ..Self::default() };
        for value in &job.environment.conda {
            if is_file(project_root, value) {
                request.add_file(&resolve_file(project_root, value)).map_err(|error| {
                    error.map_message(|message| format!("cannot use the conda file '{}': {message}", printable(value)))
                })?;
            } else {
                request.add_spec(value)?;
            }
        }
        if !request.explicit_urls.is_empty() && job.environment.conda.len() > 1 {
            return Err(Error::usage(format!(
                "an {EXPLICIT_MARKER} file cannot be combined with other conda packages"
            )));
        }
        if request.explicit_urls.is_empty() {
            request.specs.extend(python_spec(job));
        }
        if request.channels.is_empty() {
            request.channels.push(DEFAULT_CHANNEL.to_owned());
        }
        // Projects share solutions, so a channel's name must mean the same in each.
        for channel in request.channels.iter_mut().filter(|channel| channel.starts_with('.')) {
            *channel = titan_fs::normalize(&std::path::absolute(project_root.join(&channel))?).display().to_string();
        }
        Ok(Some(request))
    }

    pub(in crate::environment) fn key(&self) -> BlobId {
        BlobId::of(serde_json::to_vec(self).expect("all keys are strings"))
    }

    pub(super) fn add_spec(&mut self, spec: &str) -> Result<(), Error> {
        let spec = spec.trim();
        if spec.is_empty() || spec.starts_with('-') || spec.contains(char::is_control) {
            return Err(Error::usage(format!("'{}' is not a conda package", printable(&shorten(spec)))));
        }
        self.specs.insert(spec.to_owned());
        Ok(())
    }

    fn add_file(&mut self, path: &Path) -> Result<(), Error> {
        let text = read_text(path)?;
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        let mut file = Self::default();
        if lines.clone().any(|line| line == EXPLICIT_MARKER) {
            file.explicit_urls = lines.filter(|line| *line != EXPLICIT_MARKER).map(str::to_owned).collect();
        } else if is_conda_environment_file(&path.to_string_lossy()) {
            file = environment_file::parse(&text)?;
        } else {
            for line in lines {
                file.add_spec(line.split_once(" #").map_or(line, |(spec, _comment)| spec))?;
            }
        }
        if file.specs.is_empty() && file.explicit_urls.is_empty() {
            return Err(Error::usage("it lists no dependencies"));
        }
        file.channels.retain(|channel| !self.channels.contains(channel));
        self.channels.append(&mut file.channels);
        self.specs.append(&mut file.specs);
        self.explicit_urls.append(&mut file.explicit_urls);
        self.variables.append(&mut file.variables);
        Ok(())
    }
}

/// Returns the package of the interpreter that the job requires, if any.
pub(super) fn python_spec(job: &Job) -> Option<String> {
    job.environment.python_version.map(|[major, minor]| format!("python={major}.{minor}"))
}

fn read_text(path: &Path) -> Result<String, Error> {
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path);
    file.and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)).map_err(Error::usage)?;
    let hint = format!("if you mean the package of that name, write {DEFAULT_CHANNEL}::NAME");
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(Error::usage("it is larger than 1 MiB").with_hint(hint));
    }
    if bytes.starts_with(b"#!") || bytes.starts_with(b"\x7fELF") {
        return Err(Error::usage("it is a program").with_hint(hint));
    }
    // Names of packages are ASCII, so the encoding of a comment does not matter.
    Ok(String::from_utf8_lossy(&normalize_text(bytes)).into_owned())
}

/// Returns those of the job's `conda` values that are files.
pub(in crate::environment) fn files<'j>(project_root: &Path, job: &'j Job) -> impl Iterator<Item = &'j str> {
    job.environment.conda.iter().map(String::as_str).filter(|value| is_file(project_root, value))
}

/// The extension does not decide, because `ruamel.yaml` is a package. A channel before `::` may contain a slash too.
fn is_file(project_root: &Path, value: &str) -> bool {
    project_root.join(value).is_file() || (value.contains('/') && !value.contains("::"))
}

pub(in crate::environment) fn is_conda_environment_file(name: &str) -> bool {
    Path::new(name).extension().is_some_and(|extension| extension == "yml" || extension == "yaml")
}
