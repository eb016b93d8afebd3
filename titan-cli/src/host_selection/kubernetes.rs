//! `--kubernetes`: pods that Titan creates on demand.

use std::path::Path;

use titan_config::cluster::kubernetes::{NAME, Pod};
use titan_config::cluster::slots::Jobs;
use titan_config::cluster::{Host, Reach};
use titan_config::text::printable;
use titan_config::toml_file::anchor::Anchor;

use super::with_slots;
use crate::exit::{self, Failure};

/// Checks the value of `--kubernetes`. The error is a clause that follows the value after a colon.
pub(super) fn parse(text: &str) -> Result<String, String> {
    Pod::parse(text).map(|_| text.to_owned())
}

/// Returns the hosts for `--kubernetes`. A relative path to a template starts at `directory`.
pub(super) fn pods(
    settings: &str,
    jobs: Option<Jobs>,
    directory: &Path,
    home: Option<&Path>,
) -> Result<Vec<Host>, Failure> {
    let mut pod =
        Pod::parse(settings).map_err(|problem| Failure::plain(exit::USAGE, format!("--kubernetes: {problem}")))?;
    pod.template = pod.template.map(|template| Anchor { folder: directory, home }.path(&template));
    if let Some(template) = pod.template.as_ref().filter(|template| !template.is_file()) {
        let problem = format!("--kubernetes: the template {} does not exist", printable(&template.to_string_lossy()));
        return Err(Failure::plain(exit::USAGE, problem));
    }
    Ok(pod.hosts(&with_slots(Host::new(NAME, Reach::Local), None, jobs)))
}
