//! `--slurm`: nodes that Titan requests from Slurm, or the nodes of the allocation that Titan is running in.

use std::env;
use std::process::{Command, Stdio};

use titan_config::cluster::slots::Jobs;
use titan_config::cluster::slurm::{Asked, NAME};
use titan_config::cluster::{Host, Reach};
use titan_config::parse_srun_options;
use titan_config::text::printable;

use super::{HostError, with_slots};

/// Returns the hosts for `--slurm`.
pub(super) fn node_hosts(srun_args: Option<&str>, jobs: Option<Jobs>) -> Result<Vec<Host>, HostError> {
    let options = parse_srun_options(srun_args.unwrap_or_default())?;
    // Supplies the host settings that the `srun` options do not determine.
    let template = with_slots(Host::new(NAME, Reach::Local), None, jobs);
    match (srun_args, env::var("SLURM_JOB_NODELIST")) {
        (None, Ok(list)) => {
            Ok(expand_node_list(&list)?.into_iter().map(|node| allocated_host(&options, &template, node)).collect())
        }
        (None, Err(_)) => Err(HostError::NoAllocation),
        (Some(_), _) => Ok(options.hosts(&template, options.max_nodes())),
    }
}

/// Returns the host for one node of the current allocation.
fn allocated_host(options: &Asked, template: &Host, node: String) -> Host {
    let mut host = options.hosts(&Host { name: node.clone(), ..template.clone() }, 1).remove(0);
    if let Reach::Slurm(slurm_node) = &mut host.reach {
        slurm_node.node = Some(node);
    }
    host
}

/// Expands a Slurm node list such as `n[1-4]` by running `scontrol`.
fn expand_node_list(list: &str) -> Result<Vec<String>, HostError> {
    let mut scontrol = Command::new("scontrol");
    let output =
        scontrol.args(["show", "hostnames", list]).stdin(Stdio::null()).output().map_err(HostError::Scontrol)?;
    let nodes: Vec<String> = String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect();
    match nodes.is_empty() {
        false => Ok(nodes),
        true => Err(HostError::NoNodes { stderr: printable(String::from_utf8_lossy(&output.stderr).trim()) }),
    }
}
