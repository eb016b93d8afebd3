//! Rolling updates, which replace the definitions of services while the batch runs.

use std::collections::BTreeMap;
use std::sync::Arc;

use titan_manager::ManagerEvent;
use titan_manager::journal::{JournalEntry, RecoveredState};
use titan_project::files::TaskFiles;
use titan_project::files::listing;
use titan_project::files::listing::InputFileKind;
use titan_proto::files::BlobId;
use titan_proto::hash::BlobHasher;
use titan_proto::id::{AttemptId, JobId};
use titan_spec::batch::update::ServiceUpdate;
use titan_spec::batch::{Batch, Job, JobValues};
use titan_store::dir::BatchDir;
use titan_store::request::{BatchResponse, Refusal};

use super::BatchDriver;
use crate::tasks::JobTasks;
use crate::tasks::spec::PreparedJob;

/// The current version of each service, as recorded in the journal.
pub(crate) struct ServiceVersions<'a> {
    batch: &'a Batch,
    versions: BTreeMap<JobId, ServiceVersion>,
    /// Attempts whose start message was still waiting for a journal commit when their service was updated. Each maps to
    /// the tasks of the previous version, which the attempt must run.
    pub(super) superseded_starts: BTreeMap<AttemptId, Arc<dyn JobTasks>>,
}

#[derive(PartialEq)]
struct ServiceVersion {
    definition: Job,
    /// Digest of the input files. It is journaled instead of recomputed, because the files on a manager replica may
    /// already be those of an update whose request has not arrived yet.
    files_digest: BlobId,
}

impl<'a> ServiceVersions<'a> {
    /// Restores the version of each service. Computes and journals any digest that the journal lacks.
    pub(crate) fn restore(
        batch: &'a Batch,
        directory: &BatchDir,
        recovered: &RecoveredState,
        job_tasks: &[Arc<dyn JobTasks>],
    ) -> Self {
        let mut versions = BTreeMap::new();
        for ((definition, job_tasks), job) in batch.jobs.iter().zip(job_tasks).zip((0..).map(JobId)) {
            if definition.service.is_some() {
                let files_digest = recovered.service_digests.get(&job).copied().unwrap_or_else(|| {
                    let digest = hash_input_files(batch, definition, &**job_tasks);
                    directory.journal().append([JournalEntry::ServiceFilesChanged { job, digest }], None);
                    digest
                });
                versions.insert(job, ServiceVersion { definition: definition.clone(), files_digest });
            }
        }
        Self { batch, versions, superseded_starts: BTreeMap::new() }
    }
}

/// Hashes the metadata of a service's input files. It includes only the attributes that survive the upload of a
/// detached batch to its hosts.
fn hash_input_files(batch: &Batch, service: &Job, job_tasks: &dyn JobTasks) -> BlobId {
    let replica_count =
        if let JobValues::Array(replica_array) = &service.values { replica_array.count() as u32 } else { 0 };
    let files: Vec<TaskFiles> = (0..replica_count).filter_map(|index| job_tasks.files(index).ok()).collect();
    let mut hasher = BlobHasher::default();
    for file in listing::list(&batch.root, files.iter().flat_map(TaskFiles::inputs)).unwrap_or_default() {
        hasher.update([&file.task_path[..], b"\0"].concat());
        match file.kind {
            InputFileKind::File { stamp } => {
                // The mask omits the owner's read and write permissions.
                hasher.update(format!("{} {} {:o}\0", stamp.size_bytes, file.mtime_ns, file.mode & 0o177));
            }
            InputFileKind::Symlink { target } => hasher.update([&target[..], b"\0"].concat()),
            InputFileKind::Directory => {}
        }
    }
    hasher.finish()
}

impl BatchDriver<'_> {
    /// Applies all updates, or none of them if any is invalid.
    pub(super) fn update_services(&mut self, requested_updates: Vec<ServiceUpdate>) -> BatchResponse {
        if self.stop_requested_at.is_some() {
            return Err(Refusal::new("the batch is stopping"));
        }
        let batch = self.services.batch;
        let mut updates = Vec::new();
        for ServiceUpdate { job, service: definition } in requested_updates {
            let current_version = self
                .services
                .versions
                .get(&job)
                .filter(|current_version| current_version.definition.name == definition.name);
            let current_version = current_version
                .ok_or_else(|| Refusal::new(format!("the batch has no service '{}'", definition.name)))?;
            let prepared_job = PreparedJob::new(batch, &definition, self.directory.path())
                .map_err(|error| Refusal::new(error.problem))?;
            let encoded_definition =
                serde_json::to_vec(&definition).map_err(|error| Refusal::new(error.to_string()))?;
            if titan_proto::codec::encode(&encoded_definition).is_err() {
                return Err(Refusal::new(format!("the definition of service '{}' exceeds 1 MiB", definition.name)));
            }
            let job_tasks = prepared_job.tasks.to_job_tasks();
            let version =
                ServiceVersion { files_digest: hash_input_files(batch, &definition, &*job_tasks), definition };
            if version != *current_version {
                updates.push((job, version, encoded_definition, prepared_job.spec, job_tasks));
            }
        }
        for (job, version, encoded_definition, spec, job_tasks) in updates {
            tracing::info!(service = version.definition.name, "updating a service");
            let entries = [
                JournalEntry::ServiceUpdated { job, definition: encoded_definition },
                JournalEntry::ServiceFilesChanged { job, digest: version.files_digest },
            ];
            self.core.journal.append(entries, None);
            self.services.versions.insert(job, version);
            let previous_job_tasks = std::mem::replace(&mut self.job_tasks[job.0 as usize], job_tasks);
            // Attempts whose start messages are still waiting for the journal must use the previous version: their
            // workers have the old job definition, and the manager counts these attempts as outdated.
            for attempt in self.core.durability_gate.held_starts(job) {
                self.services.superseded_starts.entry(attempt).or_insert_with(|| Arc::clone(&previous_job_tasks));
            }
            self.handle_event(ManagerEvent::UpdateService { job, spec: Box::new(spec) });
        }
        Ok(())
    }
}
