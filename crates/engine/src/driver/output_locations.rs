//! Tracks which hosts have the outputs that later tasks read, so that the manager can run those tasks there.
//!
//! This is only a hint. It is not journaled, and a host may evict a file, which is then uploaded like any other input.

use std::collections::{BTreeMap, BTreeSet};

use titan_manager::{CachedBytes, HostId};
use titan_project::files::SharedVersionIndex;
use titan_proto::files::{BlobId, FileEntryKind, FileSetId};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::{Batch, StdinSpec};

use super::staging::PreparedStart;

/// The hosts that have produced or received each output file.
pub(crate) struct OutputLocations {
    committed_outputs: SharedVersionIndex,
    /// The jobs whose outputs other tasks may read.
    consumed_jobs: BTreeSet<JobId>,
    hosts_by_blob: BTreeMap<BlobId, BTreeSet<HostId>>,
}

impl OutputLocations {
    pub(crate) fn new(batch: &Batch, committed_outputs: SharedVersionIndex) -> Self {
        let stdin_readers = batch.jobs.iter().filter(|job| matches!(job.stdin, StdinSpec::File(_)));
        let stdin_sources: BTreeSet<JobId> =
            stdin_readers.flat_map(|job| &job.dependencies).map(|dependency| dependency.job).collect();
        let mut consumed_jobs = batch.jobs_with_consumed_outputs();
        consumed_jobs
            .retain(|job| stdin_sources.contains(job) || committed_outputs.lock().order.has_file_consumers(*job));
        Self { committed_outputs, consumed_jobs, hosts_by_blob: BTreeMap::new() }
    }

    pub(super) fn is_consumed(&self, job: JobId) -> bool {
        self.consumed_jobs.contains(&job)
    }

    /// Records the outputs that a task has committed, and the host that has cached them, if any.
    pub(super) fn record_outputs(&mut self, task: TaskId, host: Option<HostId>) {
        for blob in self.committed_outputs.lock().blobs_written_by(task) {
            self.hosts_by_blob.entry(blob).or_default().extend(host);
        }
    }

    /// Returns the outputs among the inputs of an attempt, with their sizes in bytes.
    pub(super) fn outputs_read_by(&self, start: &PreparedStart) -> BTreeMap<BlobId, u64> {
        if self.hosts_by_blob.is_empty() {
            return BTreeMap::new();
        }
        // The set of a job lists the project as it was when the batch started, so it has no outputs.
        let own_sets = start.file_sets.iter().filter(|(set_id, _)| matches!(set_id, FileSetId::Attempt(_)));
        let entries = own_sets.flat_map(|(_, listing)| &listing.entries);
        let files = entries.filter_map(|entry| match entry.kind {
            FileEntryKind::File { size_bytes, .. } => Some((entry.blob()?, size_bytes)),
            _ => None,
        });
        files.filter(|(blob, _)| self.hosts_by_blob.contains_key(blob)).collect()
    }

    /// Returns how much of `outputs` each host has. The agents of `local_hosts` read all files in place.
    pub(super) fn cached_bytes(
        &self,
        outputs: &BTreeMap<BlobId, u64>,
        local_hosts: impl Iterator<Item = HostId>,
    ) -> CachedBytes {
        let mut cached_bytes = CachedBytes::new();
        for (blob, size_bytes) in outputs {
            for host in &self.hosts_by_blob[blob] {
                *cached_bytes.entry(*host).or_default() += size_bytes;
            }
        }
        let total_bytes = outputs.values().sum();
        cached_bytes.extend(local_hosts.map(|host| (host, total_bytes)));
        cached_bytes
    }

    /// Records that a host is about to download `outputs`.
    pub(super) fn record_copies(&mut self, outputs: &BTreeMap<BlobId, u64>, host: HostId) {
        for blob in outputs.keys() {
            self.hosts_by_blob.entry(*blob).or_default().insert(host);
        }
    }
}
