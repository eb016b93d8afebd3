//! The local record of a batch that runs on its hosts. Writing it commits a handover.

use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use titan_collections::SortedMap;
use titan_config::cluster::{Host, SshOptions};

use super::live::Live;
use super::{disk, read_json, replace_file};

// The first two names, like the renamed fields below, are part of the stored format.
const FILE: &str = "deputies.json";
const LEFTOVER_PREFIX: &str = "deputies-left";
const STATUS_FILE: &str = "remote-status.json";

/// The hosts that have a batch, and how to reach them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Detached {
    /// Hosts that run a manager replica.
    #[serde(rename = "members")]
    pub replicas: Vec<Host>,
    /// Hosts that only run tasks.
    #[serde(rename = "others")]
    pub workers: Vec<Host>,
    pub ssh: SshOptions,
    /// Random number from which the names of the host daemons are derived.
    pub secret: u64,
    /// The batch ID, if another machine started the batch. The daemons are then found by ID.
    pub adopted: Option<String>,
    #[serde(default)]
    pub protocol: Protocol,
}

/// The protocol that the host daemons speak.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    /// Titan 0.2.0.
    #[default]
    Legacy,
    Raft,
}

impl Detached {
    /// Returns `None` if the batch was never detached, or has been downloaded completely.
    pub fn of(batch: &Path) -> Option<Self> {
        read_json(&batch.join(FILE))
    }

    /// Checks whether the record exists, without taking an error for its absence.
    pub fn exists(batch: &Path) -> io::Result<bool> {
        batch.join(FILE).try_exists()
    }

    /// Returns the daemons that could not be told to delete their copy of the batch.
    pub fn leftover(batch: &Path) -> Option<Self> {
        Self::leftovers(batch).pop()
    }

    /// Returns the daemons of each handover, committed or not, that may still have a copy of the batch.
    pub fn leftovers(batch: &Path) -> Vec<Self> {
        Self::leftover_files(batch).into_values().collect()
    }

    fn leftover_files(batch: &Path) -> SortedMap<String, Self> {
        let names =
            fs::read_dir(batch).into_iter().flatten().flatten().filter_map(|it| it.file_name().into_string().ok());
        let names = names.filter(|name| name.starts_with(LEFTOVER_PREFIX) && name.ends_with(".json"));
        names.filter_map(|name| read_json(&batch.join(&name)).map(|leftover| (name, leftover))).collect()
    }

    /// Writes the record atomically and durably.
    pub fn write(&self, batch: &Path) -> io::Result<()> {
        let _ = fs::remove_file(batch.join(STATUS_FILE));
        self.write_as(batch, FILE)
    }

    fn write_as(&self, batch: &Path, name: &str) -> io::Result<()> {
        disk::replace(&batch.join(name), &serde_json::to_vec(self)?)?;
        // The rename is visible, so other processes act on it: an error must not report it as undone.
        let _ = disk::sync(batch);
        Ok(())
    }

    /// Makes the batch local again, and remembers the `unreachable` hosts for `titan clean`.
    pub fn release(&self, batch: &Path, unreachable: &[String]) {
        self.set_leftover(batch, unreachable);
        let _ = fs::remove_file(batch.join(FILE));
        let _ = fs::remove_file(batch.join(STATUS_FILE));
    }

    /// Records which of these daemons may have a copy of the batch that nobody else will remove.
    pub fn set_leftover(&self, batch: &Path, unreachable: &[String]) {
        let replicas: Vec<Host> = self.hosts().filter(|host| unreachable.contains(&host.name)).cloned().collect();
        let existing = Self::leftover_files(batch).into_iter().find(|(_, leftover)| leftover.secret == self.secret);
        let name = existing.map_or_else(|| format!("{LEFTOVER_PREFIX}-{:016x}.json", self.secret), |(name, _)| name);
        let _ = match replicas.is_empty() {
            true => fs::remove_file(batch.join(name)),
            false => Self { replicas, workers: Vec::new(), ..self.clone() }.write_as(batch, &name),
        };
    }

    /// Returns all hosts that have a daemon, the replicas first.
    pub fn hosts(&self) -> impl Iterator<Item = &Host> + Clone {
        self.replicas.iter().chain(&self.workers)
    }

    pub fn replica_names(&self) -> Vec<String> {
        self.replicas.iter().map(|host| host.name.clone()).collect()
    }

    /// Returns the status that the hosts last reported.
    pub(crate) fn cached_status(batch: &Path) -> Option<Live> {
        read_json(&batch.join(STATUS_FILE))
    }

    pub fn cache_status(batch: &Path, status: &Live) {
        if let (true, Ok(bytes)) = (batch.join(FILE).exists(), serde_json::to_vec(status)) {
            let _ = replace_file(&batch.join(STATUS_FILE), &bytes);
        }
    }
}
