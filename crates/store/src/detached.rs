//! The local record of a detached batch. Writing this record commits the handover of the batch to its hosts.
//!
//! After a download or an abandoned handover, some host daemons may still have a copy of the batch. These are listed in
//! *leftover* records, which have the same format, so that they can be cleaned up later.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use titan_config::cluster::{Host, SshOptions};
use titan_fs::{replace_shared_file, sync};

use super::progress::BatchProgress;
use super::read_json;

// The names of record files and the serialized field names below are part of the on-disk format.
const RECORD_FILE: &str = "deputies.json";
const LEFTOVER_FILE_PREFIX: &str = "deputies-left";
const CACHED_PROGRESS_FILE: &str = "remote-status.json";

/// The hosts that run a detached batch, and how to reach them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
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
    /// The batch ID, if another machine started the batch. In that case, the daemons are located by this ID instead of
    /// by `secret`.
    #[serde(rename = "adopted")]
    pub adopted_id: Option<String>,
    /// The protocol of the daemons. It is 0 if that is unknown, as it is up to protocol 11.
    #[serde(default)]
    pub protocol_version: u16,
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

    /// Returns the last of the records from [`Self::read_leftovers`], if there are any.
    pub fn last_leftover(batch_dir: &Path) -> Option<Self> {
        Self::read_leftovers(batch_dir).pop()
    }

    /// Returns the leftover records. There is at most one for each committed or abandoned handover.
    pub fn read_leftovers(batch_dir: &Path) -> Vec<Self> {
        Self::leftover_files(batch_dir).into_values().collect()
    }

    /// Returns the leftover records, keyed by file name.
    fn leftover_files(batch_dir: &Path) -> BTreeMap<String, Self> {
        let names = fs::read_dir(batch_dir)
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|entry| entry.file_name().into_string().ok());
        let names = names.filter(|name| name.starts_with(LEFTOVER_FILE_PREFIX) && name.ends_with(".json"));
        names.filter_map(|name| read_json(&batch_dir.join(&name)).map(|leftover| (name, leftover))).collect()
    }

    /// Writes the record atomically and durably.
    pub fn write(&self, batch_dir: &Path) -> io::Result<()> {
        let _ = fs::remove_file(batch_dir.join(CACHED_PROGRESS_FILE));
        self.write_as(batch_dir, RECORD_FILE)
    }

    fn write_as(&self, batch_dir: &Path, name: &str) -> io::Result<()> {
        titan_fs::replace_and_sync(&batch_dir.join(name), &serde_json::to_vec(self)?)?;
        // Other processes can already see the renamed file and act on it, so a failed directory sync must not be
        // reported as a failed write.
        let _ = sync::sync(batch_dir);
        Ok(())
    }

    /// Deletes the record, which makes the batch local again. Lists the unreachable hosts in a leftover record for
    /// `titan clean`.
    pub fn release(&self, batch_dir: &Path, unreachable_hosts: &[String]) {
        self.set_leftover(batch_dir, unreachable_hosts);
        let _ = fs::remove_file(batch_dir.join(RECORD_FILE));
        let _ = fs::remove_file(batch_dir.join(CACHED_PROGRESS_FILE));
    }

    /// Writes this handover's leftover record, which lists `unreachable_hosts`. Deletes that record if no such host
    /// remains.
    pub fn set_leftover(&self, batch_dir: &Path, unreachable_hosts: &[String]) {
        let replicas: Vec<Host> = self.hosts().filter(|host| unreachable_hosts.contains(&host.name)).cloned().collect();
        let existing_file =
            Self::leftover_files(batch_dir).into_iter().find(|(_, leftover)| leftover.secret == self.secret);
        let name =
            existing_file.map_or_else(|| format!("{LEFTOVER_FILE_PREFIX}-{:016x}.json", self.secret), |(name, _)| name);
        let _ = if replicas.is_empty() {
            fs::remove_file(batch_dir.join(name))
        } else {
            Self { replicas, workers: Vec::new(), ..self.clone() }.write_as(batch_dir, &name)
        };
    }

    /// Returns false if the daemons are known to be of this release's protocol.
    pub fn may_be_old(&self) -> bool {
        self.protocol_version != titan_proto::PROTOCOL_VERSION
    }

    /// Returns all hosts that run a daemon, starting with the replicas.
    pub fn hosts(&self) -> impl Iterator<Item = &Host> + Clone {
        self.replicas.iter().chain(&self.workers)
    }

    pub fn replica_names(&self) -> Vec<String> {
        self.replicas.iter().map(|host| host.name.clone()).collect()
    }

    /// Returns the progress that the hosts last reported.
    pub(crate) fn cached_progress(batch_dir: &Path) -> Option<BatchProgress> {
        read_json(&batch_dir.join(CACHED_PROGRESS_FILE))
    }

    /// Saves the progress that the hosts reported, if the batch is still detached. Errors are ignored.
    pub fn cache_progress(batch_dir: &Path, progress: &BatchProgress) {
        if let (true, Ok(bytes)) = (batch_dir.join(RECORD_FILE).exists(), serde_json::to_vec(progress)) {
            let _ = replace_shared_file(&batch_dir.join(CACHED_PROGRESS_FILE), &bytes);
        }
    }
}
