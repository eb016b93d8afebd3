//! `--slurm`: nodes that Titan requests from Slurm, or the nodes of the allocation that Titan is running in.

use std::env;
use std::process::{Command, Stdio};

use titan_config::cluster::slots::Jobs;
use titan_config::cluster::slurm::{AllocationRequest, NAME};
use titan_config::cluster::{ConnectionMethod, Host};
use titan_config::parse_srun_options;
use titan_config::text::printable;

use super::{HostError, with_slots};

/// Returns the hosts for `--slurm`: the nodes to request with `srun_args`, or the nodes of the current allocation if
/// `srun_args` is `None`.
pub(super) fn node_hosts(srun_args: Option<&str>, jobs: Option<Jobs>) -> Result<Vec<Host>, HostError> {
    let options = parse_srun_options(srun_args.unwrap_or_default())?;
    // Each node's host is a copy of this one, with the Slurm node instead of `ConnectionMethod::Local`.
    let base_host = with_slots(Host::new(NAME, ConnectionMethod::Local), None, jobs);
    match (srun_args, env::var("SLURM_JOB_NODELIST")) {
        (None, Ok(node_list)) => Ok(expand_node_list(&node_list)?
            .into_iter()
            .map(|node_name| host_for_allocated_node(&options, &base_host, node_name))
            .collect()),
        (None, Err(_)) => Err(HostError::NoAllocation),
        (Some(_), _) => Ok(options.hosts(&base_host, options.max_nodes())),
    }
}

/// Returns the host for one node of the current allocation.
fn host_for_allocated_node(options: &AllocationRequest, base_host: &Host, node_name: String) -> Host {
    let mut host = options.hosts(&base_host.clone().with_name(&node_name), 1).remove(0);
    if let ConnectionMethod::Slurm(slurm_node) = &mut host.reach {
        slurm_node.node = Some(node_name);
    }
    host
}

/// Expands a Slurm node list such as `n[1-4]` by running `scontrol`.
fn expand_node_list(node_list: &str) -> Result<Vec<String>, HostError> {
    let mut scontrol = Command::new("scontrol");
    let output =
        scontrol.args(["show", "hostnames", node_list]).stdin(Stdio::null()).output().map_err(HostError::Scontrol)?;
    let nodes: Vec<String> = String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect();
    if nodes.is_empty() {
        Err(HostError::NoNodes { stderr: printable(String::from_utf8_lossy(&output.stderr).trim()) })
    } else {
        Ok(nodes)
    }
}
