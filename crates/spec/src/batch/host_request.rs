//! The options that selected a batch's hosts.
//!
//! They are stored so that a resumed batch can select its hosts again, because the user may have corrected the cluster
//! file in the meantime.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use titan_config::as_text;
use titan_config::cluster::slots::Jobs;
use titan_config::templates::shell::{quote_for_message, quote_path_for_message};

/// The host selection options that a batch was started with.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredHostRequest {
    /// Path of the cluster file as the user wrote it, relative to the batch's working directory.
    #[serde(with = "as_text")]
    #[serde(rename = "file")]
    pub cluster_file: Option<PathBuf>,
    /// How the cluster file was found.
    pub origin: Option<ClusterFileOrigin>,
    /// The host lists from `--hosts` and `--sshloginfile`.
    #[serde(rename = "hosts")]
    pub host_lists: Vec<String>,
    /// The number of agents to run on the local machine (`--local N`). Zero stands for `--local` without a number: a
    /// single agent that uses all cores.
    #[serde(rename = "local")]
    pub local_agent_count: Option<u32>,
    /// The number of concurrent tasks per host (`--jobs`).
    pub jobs: Option<Jobs>,
    /// The `srun` options of `--slurm`. An empty string selects the nodes of the current Slurm allocation.
    #[serde(default)]
    pub slurm: Option<String>,
    /// The value of `--kubernetes`.
    pub kubernetes: Option<String>,
}

impl StoredHostRequest {
    /// Formats the options for a suggested command that runs in the batch's working directory. Each option starts with
    /// a space.
    pub fn format_options(&self) -> String {
        let quote = |value: &str| quote_for_message(value.as_bytes());
        // `TITAN_CLUSTER` may have been set for one command only.
        let is_named = matches!(self.origin, Some(ClusterFileOrigin::Argument | ClusterFileOrigin::Environment));
        let named_file = if is_named { self.cluster_file.as_ref() } else { None };
        let cluster = named_file.map(|path| format!(" --cluster {}", quote_path_for_message(path)));
        let hosts = self.host_lists.iter().map(|list| format!(" --hosts {}", quote(list)));
        let local = self.local_agent_count.map(|count| match count {
            0 => " --local".to_owned(),
            count => format!(" --local={count}"),
        });
        let slurm = self.slurm.as_deref().map(|options| match options {
            "" => " --slurm".to_owned(),
            options => format!(" --slurm={}", quote(options)),
        });
        let kubernetes = self.kubernetes.as_ref().map(|settings| format!(" --kubernetes {}", quote(settings)));
        let jobs = self.jobs.map(|jobs| format!(" --jobs={jobs}"));
        cluster.into_iter().chain(hosts).chain(local).chain(slurm).chain(kubernetes).chain(jobs).collect()
    }
}

/// How a cluster file was found.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClusterFileOrigin {
    /// The `--cluster` option.
    Argument,
    /// The `TITAN_CLUSTER` environment variable.
    Environment,
    /// `cluster.toml` in the current directory.
    CurrentDirectory,
    /// `titan/cluster.toml` in the user's config directory.
    UserConfig,
}
