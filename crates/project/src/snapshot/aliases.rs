//! Detects that a project differs from an earlier batch's snapshot only by that batch's outputs, so that `--reuse` can
//! treat the two as identical.

use std::path::Path;

use titan_collections::SortedSet;
use titan_manager::journal::CommittedContent;
use titan_proto::files::BlobId;
use titan_spec::batch::Batch;
use titan_store::hash::symlink_content;

use super::{InputSnapshot, MANIFEST_FILE, SharedInputSet, SnapshotEntry, SnapshotEntryKind, read_checked};

/// The paths that a batch wrote, with the hash of each version. The hash is `None` for a directory.
pub(crate) type BatchOutputs = SortedSet<(Vec<u8>, Option<BlobId>)>;

impl InputSnapshot {
    /// Adds an alias for each synced project that matches the snapshot of the batch in `earlier_dir`, apart from
    /// `outputs`.
    pub(crate) fn add_aliases(&mut self, batch: &Batch, earlier_dir: &Path, outputs: &BatchOutputs) {
        let Some(earlier_snapshot) = read_checked::<Self>(&earlier_dir.join(MANIFEST_FILE)) else { return };
        for set in self.sets.iter_mut().filter(|set| batch.jobs[set.jobs[0].0 as usize].sync.is_some()) {
            let equivalent_sets = earlier_snapshot.sets.iter().filter(|old| set.differs_only_by(old, outputs));
            let aliases: Vec<BlobId> = equivalent_sets
                .map(|old| earlier_snapshot.listing(old.jobs[0], &batch.root, earlier_dir, true).identity)
                .collect();
            set.aliases.extend(aliases);
        }
    }
}

impl SharedInputSet {
    fn find_file(&self, task_path: &[u8]) -> Option<&SnapshotEntry> {
        self.files.binary_search_by(|file| file.task_path[..].cmp(task_path)).ok().map(|index| &self.files[index])
    }

    fn differs_only_by(&self, old: &Self, outputs: &BatchOutputs) -> bool {
        let fingerprint = |file: &SnapshotEntry| (content(file), file.mode & 0o111);
        let is_unchanged =
            |file: &SnapshotEntry| old.find_file(&file.task_path).map(fingerprint) == Some(fingerprint(file));
        let is_output = |file: &SnapshotEntry| outputs.contains(&(file.task_path.clone(), content(file).blob()));
        // A deleted output is not a difference, because its task runs again anyway.
        let was_output = |file: &SnapshotEntry| {
            outputs.range((file.task_path.clone(), None)..).next().is_some_and(|output| output.0 == file.task_path)
        };
        self.files.iter().all(|file| is_unchanged(file) || is_output(file))
            && old.files.iter().all(|file| self.find_file(&file.task_path).is_some() || was_output(file))
    }
}

fn content(file: &SnapshotEntry) -> CommittedContent {
    match &file.kind {
        SnapshotEntryKind::File { blob, .. } => CommittedContent::File(*blob),
        SnapshotEntryKind::Symlink { target } => symlink_content(target),
        SnapshotEntryKind::Directory | SnapshotEntryKind::ImpliedDirectory => CommittedContent::Directory,
    }
}
