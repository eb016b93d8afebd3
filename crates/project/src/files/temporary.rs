//! Finds the temporary outputs that a task reads.

use std::collections::BTreeSet;

use titan_manager::journal::CommittedContent;
use titan_proto::files::{BlobId, OutputPattern, escape_glob};
use titan_proto::id::TaskId;
use titan_spec::paths::path_to_bytes;

use super::TaskFiles;
use super::version_index::{OutputVersion, VersionIndex};
use super::view::{InputView, find_newest_versions, matches_like_shell};

impl VersionIndex {
    /// Returns the predecessors that must run again before `task` can, because their temporary outputs are absent.
    ///
    /// `named_paths` are the globs for the files that the task reads in the project directory.
    pub fn producers_of_absent_inputs(
        &self,
        task: TaskId,
        files: &TaskFiles,
        named_paths: &BTreeSet<Vec<u8>>,
    ) -> BTreeSet<TaskId> {
        let view = InputView::for_task(task, files, self);
        let split_file = files.chunk.as_ref().map(|chunk| escape_glob(path_to_bytes(&chunk.path)));
        let read_in_place = named_paths.iter().chain(&split_file).flat_map(|glob| self.temporary_files(task, glob));
        let versions = view.inherited_versions().chain(read_in_place).map(|(_, version)| version);
        versions.filter(|version| version.is_absent_file()).map(|version| version.task).collect()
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
        let pattern = OutputPattern { text: glob.strip_prefix(b"./").unwrap_or(glob).to_vec(), is_glob: true };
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
