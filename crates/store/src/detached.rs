//! The local record of a detached batch. Writing this record commits the handover of the batch to its hosts.

use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use titan_collections::SortedMap;
use titan_config::cluster::{Host, SshOptions};

use super::progress::BatchProgress;
use super::{disk, read_json, replace_file};

// The first two file names and the serialized field names below are part of the on-disk format.
const RECORD_FILE: &str = "deputies.json";
const LEFTOVER_PREFIX: &str = "deputies-left";
const STATUS_FILE: &str = "remote-status.json";

/// The hosts that run a detached batch, and how to reach them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DetachRecord {
    /// Hosts that run a manager replica.
    #[serde(rename = "members")]
    pub replicas: Vec<Host>,
    /// Hosts that only run tasks.
    #[serde(rename = "others")]
    pub workers: Vec<Host>,
    pub ssh: SshOptions,
    /// Random number from which the names of the host daemons are derived.
    pub secret: u64,
    /// The batch ID, if another machine started the batch. In that case the daemons are located by ID.
    #[serde(rename = "adopted")]
    pub adopted_id: Option<String>,
    #[serde(default)]
    pub protocol: DaemonProtocol,
}

/// The protocol that the host daemons speak.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DaemonProtocol {
    /// The protocol of Titan 0.2.0.
    #[default]
    Legacy,
    Raft,
}

impl DetachRecord {
    /// Reads the record. Returns `None` if the batch was never detached or has been downloaded completely.
    pub fn read(batch_dir: &Path) -> Option<Self> {
        read_json(&batch_dir.join(RECORD_FILE))
    }

    /// Checks whether the record exists. Unlike [`Self::read`], this distinguishes an I/O error from a missing file.
    pub fn exists(batch_dir: &Path) -> io::Result<bool> {
        batch_dir.join(RECORD_FILE).try_exists()
    }

    /// Returns one of the records from [`Self::read_leftovers`], if there are any.
    pub fn last_leftover(batch_dir: &Path) -> Option<Self> {
        Self::read_leftovers(batch_dir).pop()
    }

    /// Returns the daemons that may still have a copy of the batch, as one record per committed or abandoned handover.
    pub fn read_leftovers(batch_dir: &Path) -> Vec<Self> {
        Self::leftover_files(batch_dir).into_values().collect()
    }

    fn leftover_files(batch_dir: &Path) -> SortedMap<String, Self> {
        let names = fs::read_dir(batch_dir)
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|entry| entry.file_name().into_string().ok());
        let names = names.filter(|name| name.starts_with(LEFTOVER_PREFIX) && name.ends_with(".json"));
        names.filter_map(|name| read_json(&batch_dir.join(&name)).map(|leftover| (name, leftover))).collect()
    }

    /// Writes the record atomically and durably.
    pub fn write(&self, batch_dir: &Path) -> io::Result<()> {
        let _ = fs::remove_file(batch_dir.join(STATUS_FILE));
        self.write_as(batch_dir, RECORD_FILE)
    }

    fn write_as(&self, batch_dir: &Path, name: &str) -> io::Result<()> {
        disk::replace(&batch_dir.join(name), &serde_json::to_vec(self)?)?;
        // Other processes can already see the renamed file and act on it, so a failed directory sync must not be
        // reported as a failed write.
        let _ = disk::sync(batch_dir);
        Ok(())
    }

    /// Makes the batch local again, and records the unreachable hosts for `titan clean`.
    pub fn release(&self, batch_dir: &Path, unreachable_hosts: &[String]) {
        self.set_leftover(batch_dir, unreachable_hosts);
        let _ = fs::remove_file(batch_dir.join(RECORD_FILE));
        let _ = fs::remove_file(batch_dir.join(STATUS_FILE));
    }

    /// Records the hosts whose daemons may still have a copy of the batch that needs to be cleaned up.
    pub fn set_leftover(&self, batch_dir: &Path, unreachable_hosts: &[String]) {
        let replicas: Vec<Host> = self.hosts().filter(|host| unreachable_hosts.contains(&host.name)).cloned().collect();
        let existing = Self::leftover_files(batch_dir).into_iter().find(|(_, leftover)| leftover.secret == self.secret);
        let name = existing.map_or_else(|| format!("{LEFTOVER_PREFIX}-{:016x}.json", self.secret), |(name, _)| name);
        let _ = match replicas.is_empty() {
            true => fs::remove_file(batch_dir.join(name)),
            false => Self { replicas, workers: Vec::new(), ..self.clone() }.write_as(batch_dir, &name),
        };
    }

    /// Returns all hosts that run a daemon, starting with the replicas.
    pub fn hosts(&self) -> impl Iterator<Item = &Host> + Clone {
        self.replicas.iter().chain(&self.workers)
    }

    pub fn replica_names(&self) -> Vec<String> {
        self.replicas.iter().map(|host| host.name.clone()).collect()
    }

    /// Returns the status that the hosts last reported.
    pub(crate) fn cached_status(batch_dir: &Path) -> Option<BatchProgress> {
        read_json(&batch_dir.join(STATUS_FILE))
    }

    pub fn cache_status(batch_dir: &Path, status: &BatchProgress) {
        if let (true, Ok(bytes)) = (batch_dir.join(RECORD_FILE).exists(), serde_json::to_vec(status)) {
            let _ = replace_file(&batch_dir.join(STATUS_FILE), &bytes);
        }
    }
}
