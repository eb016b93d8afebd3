//! Detects that a project differs from an earlier batch's snapshot only by that batch's outputs, so that `--reuse` can
//! treat the two as identical.
//!
//! `--reuse` compares inputs by their *identity*, a hash of their paths and contents. The identity of the earlier
//! inputs therefore becomes an *alias* of the current one.

use std::path::Path;

use titan_collections::SortedSet;
use titan_manager::journal::CommittedContent;
use titan_proto::files::BlobId;
use titan_spec::batch::Batch;
use titan_store::hash::symlink_content;

use super::{InputSnapshot, MANIFEST_FILE, SharedInputSet, SnapshotEntry, SnapshotEntryKind, read_checksummed};

/// The paths that a batch wrote, with the hash of each version. The hash is `None` for a directory.
pub(crate) type BatchOutputs = SortedSet<(Vec<u8>, Option<BlobId>)>;

impl InputSnapshot {
    /// Adds aliases to the input sets of jobs that use `--sync`. A set gets the identity of each set of the batch in
    /// `earlier_dir` from which it differs only by `earlier_outputs`.
    pub(crate) fn add_aliases(&mut self, batch: &Batch, earlier_dir: &Path, earlier_outputs: &BatchOutputs) {
        let Some(earlier_snapshot) = read_checksummed::<Self>(&earlier_dir.join(MANIFEST_FILE)) else { return };
        for set in self.input_sets.iter_mut().filter(|set| batch.jobs[set.jobs[0].0 as usize].sync.is_some()) {
            let equivalent_sets = earlier_snapshot
                .input_sets
                .iter()
                .filter(|earlier_set| set.differs_only_by_outputs(earlier_set, earlier_outputs));
            let is_local = true;
            let aliases: Vec<BlobId> = equivalent_sets
                .map(|earlier_set| {
                    earlier_snapshot.listing(earlier_set.jobs[0], &batch.root, earlier_dir, is_local).identity
                })
                .collect();
            set.identity_aliases.extend(aliases);
        }
    }
}

impl SharedInputSet {
    fn find_file(&self, task_path: &[u8]) -> Option<&SnapshotEntry> {
        self.files.binary_search_by(|file| file.task_path[..].cmp(task_path)).ok().map(|index| &self.files[index])
    }

    fn differs_only_by_outputs(&self, earlier_set: &Self, earlier_outputs: &BatchOutputs) -> bool {
        let fingerprint = |file: &SnapshotEntry| (entry_content(file), file.mode & 0o111);
        let is_unchanged =
            |file: &SnapshotEntry| earlier_set.find_file(&file.task_path).map(fingerprint) == Some(fingerprint(file));
        let is_earlier_output =
            |file: &SnapshotEntry| earlier_outputs.contains(&(file.task_path.clone(), entry_content(file).blob()));
        // A deleted output does not count as a difference, because the task that wrote it runs again anyway.
        let is_at_output_path = |file: &SnapshotEntry| {
            earlier_outputs
                .range((file.task_path.clone(), None)..)
                .next()
                .is_some_and(|output| output.0 == file.task_path)
        };
        self.files.iter().all(|file| is_unchanged(file) || is_earlier_output(file))
            && earlier_set.files.iter().all(|file| self.find_file(&file.task_path).is_some() || is_at_output_path(file))
    }
}

fn entry_content(file: &SnapshotEntry) -> CommittedContent {
    match &file.kind {
        SnapshotEntryKind::File { blob, .. } => CommittedContent::File(*blob),
        SnapshotEntryKind::Symlink { target } => symlink_content(target),
        SnapshotEntryKind::Directory | SnapshotEntryKind::ImpliedDirectory => CommittedContent::Directory,
    }
}
