//! Finds the temporary outputs that a task reads.

use std::collections::BTreeSet;

use titan_manager::journal::CommittedContent;
use titan_proto::files::{BlobId, OutputPattern, escape_glob};
use titan_proto::id::TaskId;
use titan_spec::paths::path_to_bytes;

use super::TaskFiles;
use super::named::NamedPaths;
use super::version_index::{OutputVersion, VersionIndex};
use super::view::{InputView, find_newest_versions, matches_like_shell};

impl VersionIndex {
    /// Returns the predecessors that must run again before `task` can, because their temporary outputs are absent.
    pub fn producers_of_absent_inputs(
        &self,
        task: TaskId,
        files: &TaskFiles,
        named_paths: &NamedPaths,
    ) -> BTreeSet<TaskId> {
        let view = InputView::for_task(task, files, self);
        let split_file = files.chunk.as_ref().map(|chunk| escape_glob(path_to_bytes(&chunk.path)));
        let globs = named_paths.local.iter().chain(&split_file);
        let read_in_place = globs.flat_map(|glob| self.temporary_files(task, glob));
        let versions = view.inherited_versions().chain(read_in_place).map(|(_, version)| version);
        let mut producers: BTreeSet<TaskId> =
            versions.filter(|version| version.is_absent_file()).map(|version| version.task).collect();
        // Such a task declares no files, so only its dependencies show what its programs may read.
        if named_paths.runs_in_project {
            for (dependency_index, _) in self.order.upstream_jobs(task.job) {
                producers.extend(self.tasks_with_absent_outputs_in(&self.order.partners(task, dependency_index).1));
            }
        }
        producers
    }

    /// Returns the hash of the file at `path`, if `task` gets it as a temporary output.
    pub fn temporary_file_hash(&self, task: TaskId, path: &[u8]) -> Option<BlobId> {
        self.temporary_files(task, &escape_glob(path)).first()?.1.content.blob()
    }

    /// Returns the regular files that match `glob`, and that `task` gets from temporary jobs.
    pub(super) fn temporary_files(&self, task: TaskId, glob: &[u8]) -> Vec<(&[u8], &OutputVersion)> {
        if !self.order.has_temporary_jobs() {
            return Vec::new();
        }
        let pattern = OutputPattern { text: glob.trim_prefix(b"./").to_vec(), is_glob: true };
        let mut files = Vec::new();
        for path in self.paths_with_prefix(pattern.literal_prefix()).filter(|path| matches_like_shell(&pattern, path)) {
            if let Some(version) = find_newest_versions(self, task, path).first()
                && self.order.is_temporary(version.task.job)
                && matches!(version.content, CommittedContent::File(_))
            {
                files.push((&path[..], *version));
            }
        }
        files
    }
}
