//! `--slurm`: nodes that Slurm is asked for, or those of the job that titan itself runs in.

use std::env;
use std::process::{Command, Stdio};

use titan_config::cluster::slots::Jobs;
use titan_config::cluster::slurm::{Asked, NAME};
use titan_config::cluster::{Host, Reach};
use titan_config::parse_srun_options;
use titan_config::text::printable;

use super::{HostError, with_slots};

/// Returns the hosts for `--slurm`.
pub(super) fn nodes(words: Option<&str>, jobs: Option<Jobs>) -> Result<Vec<Host>, HostError> {
    let asked = parse_srun_options(words.unwrap_or_default())?;
    // Keys of a host that don't come from the words.
    let like = with_slots(Host::new(NAME, Reach::Local), None, jobs);
    match (words, env::var("SLURM_JOB_NODELIST")) {
        (None, Ok(list)) => Ok(own_nodes(&list)?.into_iter().map(|node| own(&asked, &like, node)).collect()),
        (None, Err(_)) => Err(HostError::NoAllocation),
        (Some(_), _) => Ok(asked.hosts(&like, asked.max_nodes())),
    }
}

/// Returns a node of the job that titan runs in.
fn own(asked: &Asked, like: &Host, node: String) -> Host {
    let mut host = asked.hosts(&Host { name: node.clone(), ..like.clone() }, 1).remove(0);
    if let Reach::Slurm(lent) = &mut host.reach {
        lent.node = Some(node);
    }
    host
}

/// Has Slurm spell out a list such as `n[1-4]`.
fn own_nodes(list: &str) -> Result<Vec<String>, HostError> {
    let mut scontrol = Command::new("scontrol");
    let output =
        scontrol.args(["show", "hostnames", list]).stdin(Stdio::null()).output().map_err(HostError::Scontrol)?;
    let nodes: Vec<String> = String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect();
    match nodes.is_empty() {
        false => Ok(nodes),
        true => Err(HostError::NoNodes { stderr: printable(String::from_utf8_lossy(&output.stderr).trim()) }),
    }
}
