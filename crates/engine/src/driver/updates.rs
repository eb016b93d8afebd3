//! Rolling updates: replaces the definition of services while the batch runs.

use std::sync::Arc;

use sha2::{Digest, Sha256};
use titan_collections::SortedMap;
use titan_manager::Event;
use titan_manager::journal::{Entry, Past};
use titan_project::files::listing;
use titan_project::files::listing::LocalKind;
use titan_proto::files::BlobId;
use titan_proto::id::{AttemptId, JobId};
use titan_spec::batch::change::Change;
use titan_spec::batch::{Batch, Job, Values};
use titan_spec::paths::Input;
use titan_store::dir::BatchDir;
use titan_store::request::{Refusal, Response};

use super::Driver;
use crate::tasks::JobTasks;
use crate::tasks::spec::ReadyJob;

/// The version of each service that the log has.
pub(crate) struct Services<'a> {
    batch: &'a Batch,
    versions: SortedMap<JobId, Version>,
    /// The earlier version of each attempt whose start still waited for the log when its service changed.
    pub(super) superseded: SortedMap<AttemptId, Arc<dyn JobTasks>>,
}

#[derive(PartialEq)]
struct Version {
    service: Job,
    /// Digest of the input files. It is logged, because an update's files reach the replicas before its request does.
    files: BlobId,
}

impl<'a> Services<'a> {
    pub(crate) fn restore(batch: &'a Batch, directory: &BatchDir, past: &Past, tasks: &[Arc<dyn JobTasks>]) -> Self {
        let mut versions = SortedMap::new();
        for ((service, tasks), job) in batch.jobs.iter().zip(tasks).zip((0..).map(JobId)) {
            if service.service.is_some() {
                let files = past.service_files.get(&job).copied().unwrap_or_else(|| {
                    let digest = digest_of_files(batch, service, &**tasks);
                    directory.journal().append([Entry::ServiceFiles { job, digest }], None);
                    digest
                });
                versions.insert(job, Version { service: service.clone(), files });
            }
        }
        Self { batch, versions, superseded: SortedMap::new() }
    }
}

/// Hashes what an upload preserves of the files that a service's replicas are given.
fn digest_of_files(batch: &Batch, service: &Job, tasks: &dyn JobTasks) -> BlobId {
    let replicas = if let Values::Array(replicas) = &service.values { replicas.count() as u32 } else { 0 };
    let files = (0..replicas).filter_map(|index| tasks.files(index).ok());
    let inputs: Vec<Input> = files.flat_map(|files| files.inputs).collect();
    let mut hash = Sha256::new();
    for file in listing::list(&batch.root, &inputs).unwrap_or_default() {
        hash.update([&file.place[..], b"\0"].concat());
        match file.kind {
            LocalKind::File { stamp } => {
                hash.update(format!("{} {} {:o}\0", stamp.bytes, file.mtime_ns, file.mode & 0o177));
            }
            LocalKind::Link { target } => hash.update([&target[..], b"\0"].concat()),
            LocalKind::Folder => {}
        }
    }
    BlobId(hash.finalize().into())
}

impl Driver<'_> {
    /// Applies all changes, or none if one is invalid.
    pub(super) fn update_services(&mut self, changes: Vec<Change>) -> Response {
        if self.stop_requested_at.is_some() {
            return Err(Refusal::new("the batch is stopping"));
        }
        let batch = self.services.batch;
        let mut updates = Vec::new();
        for Change { job, service } in changes {
            let current = self.services.versions.get(&job).filter(|current| current.service.name == service.name);
            let current =
                current.ok_or_else(|| Refusal::new(format!("the batch has no service '{}'", service.name)))?;
            let ready =
                ReadyJob::new(batch, &service, self.directory.path()).map_err(|error| Refusal::new(error.problem))?;
            let encoded = serde_json::to_vec(&service).map_err(|error| Refusal::new(error.to_string()))?;
            if titan_proto::codec::encode(&encoded).is_err() {
                return Err(Refusal::new(format!("the definition of service '{}' exceeds 1 MiB", service.name)));
            }
            let tasks = ready.tasks.for_driver();
            let version = Version { files: digest_of_files(batch, &service, &*tasks), service };
            if version != *current {
                updates.push((job, version, encoded, ready.spec, tasks));
            }
        }
        for (job, version, encoded, spec, tasks) in updates {
            tracing::info!(service = version.service.name, "updating a service");
            let entries =
                [Entry::Changed { job, service: encoded }, Entry::ServiceFiles { job, digest: version.files }];
            self.recorder.journal.append(entries, None);
            self.services.versions.insert(job, version);
            let previous = std::mem::replace(&mut self.sources[job.0 as usize], tasks);
            // Their workers have the previous job description, and the manager counts them as outdated.
            for attempt in self.recorder.gate.held_starts(job) {
                self.services.superseded.entry(attempt).or_insert_with(|| Arc::clone(&previous));
            }
            self.handle(Event::Change { job, spec: Box::new(spec) });
        }
        Ok(())
    }
}
