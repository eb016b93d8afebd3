//! `--kubernetes`: pods that Titan creates on demand.

use titan_config::cluster::kubernetes::NAME;
use titan_config::cluster::slots::Jobs;
use titan_config::cluster::{ConnectionMethod, Host};
use titan_config::text::printable;
use titan_config::toml_file::anchor::Anchor;
use titan_config::{parse_partial_pod, parse_pod};

use super::{HostError, HostSelectionEnv, with_slots};

/// Returns one host for each pod that `settings`, the value of `--kubernetes`, asks for.
///
/// The settings must include a container image or a pod template only if `creates_pods` is true.
pub(super) fn pod_hosts(
    settings: &str,
    jobs: Option<Jobs>,
    environment: &HostSelectionEnv,
    creates_pods: bool,
) -> Result<Vec<Host>, HostError> {
    let mut pod_spec = if creates_pods { parse_pod(settings) } else { parse_partial_pod(settings) }?;
    let anchor = Anchor { base_dir: &environment.current_dir, home: environment.home.as_deref() };
    // The template's path is relative to the current directory, and may start with `~/`.
    pod_spec.template = pod_spec.template.map(|template| anchor.resolve(&template));
    // Each pod's host is a copy of this one, with the `ConnectionMethod::Local` placeholder replaced by the pod.
    let base_host = with_slots(Host::new(NAME, ConnectionMethod::Local), None, jobs);
    Ok(pod_spec.hosts(&base_host))
}

/// Fails if the pod template of any host does not exist.
pub(super) fn check_templates(hosts: &[Host]) -> Result<(), HostError> {
    let Some(missing_path) = hosts.iter().filter_map(|host| host.pod()?.template.clone()).find(|path| !path.is_file())
    else {
        return Ok(());
    };
    Err(HostError::MissingTemplate { path: printable(&missing_path.to_string_lossy()) })
}
