//! The options that selected a batch's hosts.
//!
//! They are stored so that a resumed batch can select its hosts again, since the user may have fixed the cluster file
//! in the meantime.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use titan_config::as_text;
use titan_config::cluster::slots::Jobs;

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
    pub hosts: Vec<String>,
    /// The number of local agents (`--local`). Zero means a single agent that uses all cores.
    pub local: Option<u32>,
    /// The number of concurrent tasks per host (`--jobs`).
    pub jobs: Option<Jobs>,
    /// The `srun` options of `--slurm`. An empty string selects the nodes of the current Slurm allocation.
    #[serde(default)]
    pub slurm: Option<String>,
    /// The value of `--kubernetes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kubernetes: Option<String>,
}

/// How a cluster file was found.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClusterFileOrigin {
    Argument,
    Environment,
    CurrentDirectory,
    UserConfig,
}
