//! Passes on what a predecessor has changed by running in the project directory.
//!
//! Such a task declares no files, so neither the snapshot nor a committed version has its changes. Its successors get the
//! files that differ from those as they are now in the project.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use titan_config::paths::resolve_path;
use titan_manager::journal::CommittedContent;
use titan_platform::fs::has_writer;
use titan_proto::files::{LocalPath, TaskPath};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::Batch;

use super::hidden::HiddenFiles;
use super::{Place, ResolvedFile, ResolvedReads, Source};
use crate::files::contents::InputListing;
use crate::files::listing::{FileStamp, InputFile, file_attributes};
use crate::files::{InputError, OutputVersion, SharedVersionIndex};
use crate::snapshot::list_shared_inputs;

pub(super) struct ProjectChanges {
    batch: Batch,
    batch_dir: PathBuf,
    started_ns: i64,
    jobs_with_immediate_deletions: BTreeSet<JobId>,
    versions: SharedVersionIndex,
}

impl ProjectChanges {
    /// Returns `None` if no task runs in the project.
    pub(super) fn new(batch: &Batch, batch_dir: &Path, started_ms: u64, versions: SharedVersionIndex) -> Option<Self> {
        batch.jobs.iter().any(|job| batch.runs_in_project(job)).then(|| Self {
            jobs_with_immediate_deletions: batch.jobs_with_immediate_deletions(),
            batch: batch.clone(),
            batch_dir: batch_dir.to_owned(),
            started_ns: started_ms.cast_signed().saturating_mul(1_000_000),
            versions,
        })
    }

    /// Returns `true` if `task` waits for a job that runs in the project, and that is not before `first_job`.
    pub(super) fn may_affect(&self, task: TaskId, first_job: JobId) -> bool {
        let versions = self.versions.lock();
        let mut jobs =
            versions.order.ancestors(task.job).range(first_job..).map(|(id, _)| &self.batch.jobs[id.0 as usize]);
        // A service is still running, so its files are not finished.
        jobs.any(|job| self.batch.runs_in_project(job) && job.service.is_none())
    }

    /// Replaces the versions in `resolved` that have been edited, deleted or created again.
    pub(super) fn apply_to_versions(&self, task: TaskId, resolved: &mut ResolvedReads) -> Result<(), InputError> {
        let mut deleted = Vec::new();
        for (place, file) in &mut resolved.files {
            let (Place::Own(task_path), Source::Produced(version)) = (place, &file.source) else { continue };
            if !self.may_affect(task, version.task.job) || !self.is_last_written(version, &file.local_path) {
                continue;
            }
            let path = resolve_path(&self.batch.root, &file.local_path);
            let Ok(metadata) = path.metadata() else {
                if version.content.exists() {
                    deleted.push((task_path.clone(), file.local_path.clone()));
                }
                continue;
            };
            if metadata.is_file() && version.attributes != Some(file_attributes(&metadata)) {
                let edited = InputFile::new(task_path.clone(), path.clone(), &metadata);
                file.source = Source::Project(edited.map_err(|error| InputError::unreadable(&path, error))?);
            }
        }
        for (task_path, local_path) in deleted {
            resolved.files.remove(&Place::Own(task_path.clone()));
            resolved.files.insert(Place::Shared(task_path), ResolvedFile { local_path, source: Source::Hidden });
        }
        Ok(())
    }

    /// Returns `true` for a regular file or a deletion that is the last change of `path` by a task.
    fn is_last_written(&self, version: &OutputVersion, path: &LocalPath) -> bool {
        let is_applied = match version.content {
            CommittedContent::File(_) | CommittedContent::UnchangedInput(_) => version.is_in_project(),
            CommittedContent::Deleted => self.jobs_with_immediate_deletions.contains(&version.task.job),
            _ => false,
        };
        let is_earlier = |writer: TaskId| writer == version.task || writer.job < version.task.job;
        is_applied && self.versions.lock().writers(path).all(is_earlier)
    }

    /// Adds the differences between the project and the `shared` inputs, apart from the outputs of tasks.
    pub(super) fn apply_to_shared(
        &self,
        task: TaskId,
        shared: &InputListing,
        hidden: &HiddenFiles<'_>,
        resolved: &mut ResolvedReads,
    ) -> Result<(), InputError> {
        if !self.may_affect(task, JobId(0)) {
            return Ok(());
        }
        let job = &self.batch.jobs[task.job.0 as usize];
        let mut missing_paths: BTreeSet<&[u8]> = shared.entries.iter().map(|entry| &entry.path[..]).collect();
        for file in list_shared_inputs(&self.batch, job, Some(&self.batch_dir))?.files {
            let is_new = !missing_paths.remove(&file.task_path[..]);
            let Ok(metadata) = file.local_path.symlink_metadata() else { continue };
            let is_changed = !metadata.is_dir() && FileStamp::from_metadata(&metadata).ctime_ns >= self.started_ns;
            if !is_new && !is_changed {
                continue;
            }
            let local_path = LocalPath::in_project(&self.batch.root, &file.local_path);
            let is_output = self.versions.lock().writers(&local_path).next().is_some();
            // The predecessor has ended, so an open file is that of another program, such as the log of this one.
            let is_open = metadata.is_file() && has_writer(&file.local_path);
            if !is_output && !is_open && !hidden.contains(&file.local_path) {
                let place = Place::Own(file.task_path.clone());
                resolved.files.entry(place).or_insert(ResolvedFile { local_path, source: Source::Project(Some(file)) });
            }
        }
        for task_path in missing_paths.into_iter().map(TaskPath::new) {
            let local_path = task_path.local_path();
            resolved.files.insert(Place::Shared(task_path), ResolvedFile { local_path, source: Source::Hidden });
        }
        Ok(())
    }
}
