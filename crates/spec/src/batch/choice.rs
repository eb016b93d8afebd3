//! The way in which the hosts of a batch were chosen. A batch that is gone on with has them chosen again, since its cluster file may have been
//! mended.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use titan_config::as_text;
use titan_config::cluster::slots::Jobs;

/// Where the command line was told to run a batch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Choice {
    /// Path of the cluster file, as the user wrote it. It is relative to the batch's folder.
    #[serde(with = "as_text")]
    pub file: Option<PathBuf>,
    /// Reason why that file was taken.
    pub origin: Option<Origin>,
    /// Lists of hosts.
    pub hosts: Vec<String>,
    /// Number of agents on this machine. 0 is one agent that has all cores.
    pub local: Option<u32>,
    /// Tasks at once on each host.
    pub jobs: Option<Jobs>,
    /// What Slurm is asked for; empty: the nodes of the job that titan runs in.
    #[serde(default)]
    pub slurm: Option<String>,
    /// The value of `--kubernetes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kubernetes: Option<String>,
}

/// Reason why a cluster file was taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    Argument,
    Environment,
    CurrentDirectory,
    UserConfig,
}
