//! Removes temporary outputs from the project, once no task needs them.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use titan_fs::{normalize, parent_dir};
use titan_manager::journal::{CommittedContent, JournalEntry, OutputNote, OutputNoteKind, SignaturePart};
use titan_proto::files::LocalPath;
use titan_proto::id::{JobId, TaskId};
use titan_store::history::{BatchHistory, TaskView};

use super::Committer;
use crate::files::contents::content_at;
use crate::files::digest::FileDigest;
use crate::files::{OutputVersion, TaskFiles, VersionLocation};
use crate::reuse::record::Record;
use crate::snapshot::SharedInputs;

impl Committer {
    /// Returns the jobs with an output that a symlink among the outputs of `job` points to.
    pub fn jobs_linked_from(&self, job: JobId) -> BTreeSet<JobId> {
        let (root, versions) = (&self.project.root, self.versions.lock());
        let mut jobs = BTreeSet::new();
        for (path, _) in versions.versions_of_job(job).filter(|(_, version)| version.content.is_symlink()) {
            let link = root.join(path);
            let Ok(target) = fs::read_link(&link) else { continue };
            let target = LocalPath::in_project(root, normalize(&parent_dir(&link).join(target)));
            for path in versions.paths_with_prefix(&target).filter(|path| target.encloses(path)) {
                jobs.extend(versions.jobs_with_versions_at(path));
            }
        }
        jobs
    }

    /// Removes what the tasks of `jobs` have written, unless it has changed, was a source, or is another job's output.
    ///
    /// `record` has the earlier runs of the batch file.
    pub fn remove_temporary_outputs(
        &self,
        jobs: &BTreeSet<JobId>,
        history: &BatchHistory,
        record: &Record,
        files_of: &dyn Fn(TaskId) -> TaskFiles,
    ) {
        let shared_inputs = SharedInputs::read_all(&self.backups.batch_dir);
        let root = &self.project.root;
        let mut versions = self.versions.lock();
        let mut outputs: Vec<(LocalPath, OutputVersion)> = Vec::new();
        for (path, version) in jobs.iter().flat_map(|job| versions.versions_of_job(*job)) {
            let is_written = !version.content.is_unchanged() && version.content != CommittedContent::Deleted;
            let is_needed = versions.jobs_with_versions_at(path).any(|job| !jobs.contains(&job));
            if is_written && version.location == VersionLocation::AtOriginalPath && !is_needed {
                outputs.push((path.clone(), version.clone()));
            }
        }
        // The contents of a directory precede it, and the versions of one path are in the order of their tasks.
        outputs.sort_by(|a, b| b.0.cmp(&a.0).then(a.1.task.cmp(&b.1.task)));
        for same_path in outputs.chunk_by(|a, b| a.0 == b.0) {
            let (path, first_version) = &same_path[0];
            let local_path = root.join(path);
            let is_unchanged = content_at(&local_path)
                .is_ok_and(|current| same_path.iter().any(|(_, version)| version.content == current));
            // The first task to write the path may only have modified a file of the user's. But a copy of the project
            // also has the temporary outputs that an earlier run has kept.
            let mut digests = shared_inputs.values().filter_map(|inputs| inputs.get(&first_version.task_path(path)));
            let was_shared_source = digests.any(|digest| digest != FileDigest::Directory) && !record.was_created(path);
            let first_task = history.task(first_version.task);
            let was_source =
                was_shared_source || was_own_input(path, first_version, &first_task, &files_of(first_task.task));
            if !is_unchanged || was_source || !remove(&local_path) {
                continue;
            }
            for (_, version) in same_path {
                let note = OutputNote { task: version.task, path: path.clone(), kind: OutputNoteKind::Absent };
                versions.add_note(&note);
                self.journal.append([JournalEntry::Output(note)], None);
            }
        }
        self.journal.flush();
    }
}

/// Returns `true` if the file at `path` was among the task's own inputs, or may have been.
fn was_own_input(path: &LocalPath, version: &OutputVersion, task: &TaskView<'_>, files: &TaskFiles) -> bool {
    let mut inputs = files.inputs().filter(|input| input.pattern.find_match(path).is_some());
    let Some(parts) = task.signature().map(|signature| &signature.parts).filter(|parts| parts.has_all_files) else {
        return inputs.next().is_some();
    };
    let has_received = |task_path: &[u8]| {
        let part = SignaturePart::File(task_path.to_vec());
        parts.parts.binary_search_by(|(other, _)| other.cmp(&part)).is_ok()
    };
    has_received(&version.task_path(path))
        || inputs.any(|input| input.destination.is_some() || has_received(&path.task_path(input.prefix_len)))
}

/// Removes a file, a symlink or an empty directory. Returns `false` if it stays.
fn remove(path: &Path) -> bool {
    fs::remove_file(path).or_else(|_| fs::remove_dir(path)).is_ok()
}
