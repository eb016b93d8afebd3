//! Rolling updates, which replace the definitions of services while the batch runs.

use std::sync::Arc;

use sha2::{Digest, Sha256};
use titan_collections::SortedMap;
use titan_manager::ManagerEvent;
use titan_manager::journal::{JournalEntry, RecoveredState};
use titan_project::files::listing;
use titan_project::files::listing::InputFileKind;
use titan_proto::files::BlobId;
use titan_proto::id::{AttemptId, JobId};
use titan_spec::batch::update::ServiceUpdate;
use titan_spec::batch::{Batch, Job, JobValues};
use titan_spec::paths::DeclaredInput;
use titan_store::dir::BatchDir;
use titan_store::request::{BatchResponse, RequestRejection};

use super::BatchDriver;
use crate::tasks::JobTasks;
use crate::tasks::spec::PreparedJob;

/// The current version of each service, as recorded in the journal.
pub(crate) struct ServiceVersions<'a> {
    batch: &'a Batch,
    versions: SortedMap<JobId, ServiceVersion>,
    /// Attempts whose start was still waiting for the journal when their service was updated, each with the version
    /// that it must run.
    pub(super) superseded_starts: SortedMap<AttemptId, Arc<dyn JobTasks>>,
}

#[derive(PartialEq)]
struct ServiceVersion {
    service: Job,
    /// Digest of the input files. It is journaled instead of recomputed, because an update's files reach the manager
    /// replicas before its request does.
    files_digest: BlobId,
}

impl<'a> ServiceVersions<'a> {
    pub(crate) fn restore(
        batch: &'a Batch,
        directory: &BatchDir,
        recovered: &RecoveredState,
        tasks: &[Arc<dyn JobTasks>],
    ) -> Self {
        let mut versions = SortedMap::new();
        for ((service, tasks), job) in batch.jobs.iter().zip(tasks).zip((0..).map(JobId)) {
            if service.service.is_some() {
                let files_digest = recovered.service_digests.get(&job).copied().unwrap_or_else(|| {
                    let digest = hash_input_files(batch, service, &**tasks);
                    directory.journal().append([JournalEntry::ServiceFiles { job, digest }], None);
                    digest
                });
                versions.insert(job, ServiceVersion { service: service.clone(), files_digest });
            }
        }
        Self { batch, versions, superseded_starts: SortedMap::new() }
    }
}

/// Hashes the metadata of a service's input files. Only attributes that an upload preserves are included.
fn hash_input_files(batch: &Batch, service: &Job, tasks: &dyn JobTasks) -> BlobId {
    let replica_count = if let JobValues::Array(replicas) = &service.values { replicas.count() as u32 } else { 0 };
    let files = (0..replica_count).filter_map(|index| tasks.files(index).ok());
    let inputs: Vec<DeclaredInput> = files.flat_map(|files| files.inputs).collect();
    let mut hasher = Sha256::new();
    for file in listing::list(&batch.root, &inputs).unwrap_or_default() {
        hasher.update([&file.task_path[..], b"\0"].concat());
        match file.kind {
            InputFileKind::File { stamp } => {
                hasher.update(format!("{} {} {:o}\0", stamp.bytes, file.mtime_ns, file.mode & 0o177));
            }
            InputFileKind::Symlink { target } => hasher.update([&target[..], b"\0"].concat()),
            InputFileKind::Directory => {}
        }
    }
    BlobId(hasher.finalize().into())
}

impl BatchDriver<'_> {
    /// Applies all updates, or none of them if any is invalid.
    pub(super) fn update_services(&mut self, requested_updates: Vec<ServiceUpdate>) -> BatchResponse {
        if self.stop_requested_at.is_some() {
            return Err(RequestRejection::new("the batch is stopping"));
        }
        let batch = self.services.batch;
        let mut updates = Vec::new();
        for ServiceUpdate { job, service } in requested_updates {
            let current = self.services.versions.get(&job).filter(|current| current.service.name == service.name);
            let current =
                current.ok_or_else(|| RequestRejection::new(format!("the batch has no service '{}'", service.name)))?;
            let prepared_job = PreparedJob::new(batch, &service, self.directory.path())
                .map_err(|error| RequestRejection::new(error.problem))?;
            let encoded = serde_json::to_vec(&service).map_err(|error| RequestRejection::new(error.to_string()))?;
            if titan_proto::codec::encode(&encoded).is_err() {
                return Err(RequestRejection::new(format!(
                    "the definition of service '{}' exceeds 1 MiB",
                    service.name
                )));
            }
            let tasks = prepared_job.tasks.to_job_tasks();
            let version = ServiceVersion { files_digest: hash_input_files(batch, &service, &*tasks), service };
            if version != *current {
                updates.push((job, version, encoded, prepared_job.spec, tasks));
            }
        }
        for (job, version, encoded, spec, tasks) in updates {
            tracing::info!(service = version.service.name, "updating a service");
            let entries = [
                JournalEntry::ServiceUpdated { job, service: encoded },
                JournalEntry::ServiceFiles { job, digest: version.files_digest },
            ];
            self.core.journal.append(entries, None);
            self.services.versions.insert(job, version);
            let previous_tasks = std::mem::replace(&mut self.job_tasks[job.0 as usize], tasks);
            // Held starts must use the previous version: their workers have the old job definition, and the manager
            // counts these attempts as outdated.
            for attempt in self.core.gate.held_starts(job) {
                self.services.superseded_starts.entry(attempt).or_insert_with(|| Arc::clone(&previous_tasks));
            }
            self.handle_event(ManagerEvent::UpdateService { job, spec: Box::new(spec) });
        }
        Ok(())
    }
}
