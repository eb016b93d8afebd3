//! `--kubernetes`: pods that Titan creates on demand.

use titan_config::cluster::kubernetes::{NAME, Pod};
use titan_config::cluster::slots::Jobs;
use titan_config::cluster::{Host, Reach};
use titan_config::text::printable;
use titan_config::toml_file::anchor::Anchor;

use super::{Surroundings, with_slots};
use crate::exit::{self, Failure};

/// Checks the value of `--kubernetes`. The error is a clause that follows the value after a colon.
pub(super) fn parse(text: &str) -> Result<String, String> {
    Pod::parse_partial(text).map(|_| text.to_owned())
}

/// Returns the hosts for `--kubernetes`. They need an image or a template only if `creates_pods` is true.
pub(super) fn pods(
    settings: &str,
    jobs: Option<Jobs>,
    surroundings: &Surroundings,
    creates_pods: bool,
) -> Result<Vec<Host>, Failure> {
    let parsed = if creates_pods { Pod::parse(settings) } else { Pod::parse_partial(settings) };
    let mut pod = parsed.map_err(|problem| Failure::plain(exit::USAGE, format!("--kubernetes: {problem}")))?;
    let anchor = Anchor { folder: &surroundings.current_dir, home: surroundings.home.as_deref() };
    pod.template = pod.template.map(|template| anchor.path(&template));
    Ok(pod.hosts(&with_slots(Host::new(NAME, Reach::Local), None, jobs)))
}

/// Refuses a pool whose template does not exist.
pub(super) fn check_templates(hosts: &[Host]) -> Result<(), Failure> {
    let Some(missing) = hosts.iter().filter_map(|host| host.pod()?.template).find(|path| !path.is_file()) else {
        return Ok(());
    };
    let problem = format!("the pod template {} does not exist", printable(&missing.to_string_lossy()));
    Err(Failure::plain(exit::USAGE, problem))
}
