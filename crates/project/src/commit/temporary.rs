//! Removes temporary outputs from the project, once no task needs them.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use titan_manager::journal::{CommittedContent, JournalEntry, OutputNote, OutputNoteKind, SignaturePart};
use titan_proto::id::{JobId, TaskId};
use titan_spec::paths::path_from_bytes;
use titan_store::history::BatchHistory;

use super::Committer;
use crate::files::VersionLocation;
use crate::files::contents::content_at;

impl Committer {
    /// Removes what the tasks of `jobs` have written, unless it has changed, was a source, or is another job's output.
    pub fn remove_temporary_outputs(&self, jobs: &BTreeSet<JobId>, history: &BatchHistory) {
        let root = &self.project.root;
        let mut versions = self.versions.lock();
        let mut outputs: Vec<(Vec<u8>, TaskId, CommittedContent)> = Vec::new();
        for (path, version) in jobs.iter().flat_map(|job| versions.versions_of_job(*job)) {
            let is_written = !version.content.is_unchanged() && version.content != CommittedContent::Deleted;
            let is_needed = versions.jobs_with_versions_at(path).any(|job| !jobs.contains(&job));
            if is_written && version.location == VersionLocation::AtOriginalPath && !is_needed {
                outputs.push((path.to_vec(), version.task, version.content));
            }
        }
        // In descending order, the contents of a directory precede it.
        outputs.sort_by(|a, b| b.0.cmp(&a.0));
        for same_path in outputs.chunk_by(|a, b| a.0 == b.0) {
            let path = &same_path[0].0;
            let local_path = root.join(path_from_bytes(path));
            let is_unchanged =
                content_at(&local_path).is_ok_and(|current| same_path.iter().any(|(.., content)| *content == current));
            // The first task to write the path may have modified a file of the user's.
            let first_task = same_path.iter().map(|(_, task, _)| *task).min();
            let inputs =
                first_task.and_then(|task| history.task(task).signature()).map(|signature| &signature.parts.parts);
            let part = SignaturePart::File(path.clone());
            let was_source =
                inputs.is_some_and(|inputs| inputs.binary_search_by(|(other, _)| other.cmp(&part)).is_ok());
            if !is_unchanged || was_source || !remove(&local_path) {
                continue;
            }
            for (_, task, _) in same_path {
                let note = OutputNote { task: *task, path: path.clone(), kind: OutputNoteKind::Absent };
                versions.add_note(&note);
                self.journal.append([JournalEntry::Output(note)], None);
            }
        }
        self.journal.flush();
    }
}

/// Removes a file, a symlink or an empty directory. Returns `false` if it stays.
fn remove(path: &Path) -> bool {
    fs::remove_file(path).or_else(|_| fs::remove_dir(path)).is_ok()
}
