//! Lets `--reuse` ignore the changes that an earlier batch's own outputs made to a project.
//!
//! `--reuse` compares inputs by their *identity*, a hash of their paths and contents. With `--sync`, outputs become
//! inputs of the next batch: if a batch writes `results/a.csv`, the project's identity changes although the user edited
//! nothing. This module detects that case, and records the earlier identity as an *alias* that counts as equal to the
//! current one.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use titan_manager::journal::CommittedContent;
use titan_proto::files::BlobId;
use titan_spec::batch::{Batch, BatchKind};
use titan_spec::output_check::canonical_path;
use titan_store::hash::symlink_content;

use super::{InputSnapshot, MANIFEST_FILE, SharedInputSet, SnapshotEntry, SnapshotEntryKind, read_checksummed};
use crate::files::output_catalog::{OutputCatalog, project_path};

/// The files and directories that a batch wrote, as pairs of path and content hash. The hash is `None` for a directory.
pub(crate) type BatchOutputs = BTreeSet<(Vec<u8>, Option<BlobId>)>;

impl InputSnapshot {
    /// Compares the inputs of each `--sync` job with each input set of the `earlier_batches`, which are given by their
    /// directories and outputs. If the two differ only by outputs or the batch file, adds an alias.
    pub(crate) fn add_identity_aliases(&mut self, batch: &Batch, earlier_batches: &[(PathBuf, BatchOutputs)]) {
        if batch.jobs.iter().all(|job| job.sync.is_none()) {
            return;
        }
        let earlier_snapshots = || {
            earlier_batches
                .iter()
                .filter_map(|(dir, outputs)| Some((read_checksummed::<Self>(&dir.join(MANIFEST_FILE))?, dir, outputs)))
        };
        let catalog = OutputCatalog::new(&batch.jobs, &batch.root);
        let mut ignored_paths = own_files(batch);
        // The content of a file that a batch has only modified counts, because the user may edit it as a source too.
        for (snapshot, _, outputs) in earlier_snapshots() {
            let was_created = |path: &[u8]| snapshot.input_sets.iter().all(|set| set.find_entry(path).is_none());
            let created = outputs
                .iter()
                .filter(|(path, blob)| blob.is_none() || (was_created(path) && !catalog.producers(path).is_empty()));
            ignored_paths.extend(created.map(|(path, _)| path.clone()));
        }
        for (snapshot, dir, outputs) in earlier_snapshots() {
            self.add_aliases_from(batch, &snapshot, dir, outputs, &ignored_paths);
        }
    }

    fn add_aliases_from(
        &mut self,
        batch: &Batch,
        earlier_snapshot: &Self,
        earlier_batch_dir: &Path,
        earlier_outputs: &BatchOutputs,
        ignored_paths: &BTreeSet<Vec<u8>>,
    ) {
        for set in self.input_sets.iter_mut().filter(|set| batch.jobs[set.jobs[0].0 as usize].sync.is_some()) {
            let equivalent_sets = earlier_snapshot
                .input_sets
                .iter()
                .filter(|earlier_set| set.differs_only_by_outputs(earlier_set, earlier_outputs, ignored_paths));
            let is_local_agent = true;
            let aliases: Vec<BlobId> = equivalent_sets
                .map(|earlier_set| {
                    earlier_snapshot
                        .build_listing(earlier_set.jobs[0], &batch.root, earlier_batch_dir, is_local_agent)
                        .identity
                })
                .collect();
            set.identity_aliases.extend(aliases);
        }
    }
}

impl SharedInputSet {
    fn find_entry(&self, task_path: &[u8]) -> Option<&SnapshotEntry> {
        self.entries.binary_search_by(|entry| entry.task_path[..].cmp(task_path)).ok().map(|index| &self.entries[index])
    }

    /// Returns `true` if every difference between `earlier_set` and `self` is due to `earlier_outputs`, or is at
    /// one of the `ignored_paths`.
    fn differs_only_by_outputs(
        &self,
        earlier_set: &Self,
        earlier_outputs: &BatchOutputs,
        ignored_paths: &BTreeSet<Vec<u8>>,
    ) -> bool {
        let counts = |entry: &&SnapshotEntry| !ignored_paths.contains(&entry.task_path);
        let comparison_key = |entry: &SnapshotEntry| (entry_content(entry), entry.mode & 0o111);
        let is_unchanged = |entry: &SnapshotEntry| {
            earlier_set.find_entry(&entry.task_path).map(comparison_key) == Some(comparison_key(entry))
        };
        let has_output_path_and_content =
            |entry: &SnapshotEntry| earlier_outputs.contains(&(entry.task_path.clone(), entry_content(entry).blob()));
        let has_output_path = |entry: &SnapshotEntry| {
            earlier_outputs
                .range((entry.task_path.clone(), None)..)
                .next()
                .is_some_and(|(output_path, _)| *output_path == entry.task_path)
        };
        // Each current entry must be unchanged, or be exactly what the earlier batch wrote. Each earlier entry must
        // still exist, unless it is an output: the task that wrote a deleted output runs again anyway.
        self.entries.iter().filter(counts).all(|entry| is_unchanged(entry) || has_output_path_and_content(entry))
            && earlier_set
                .entries
                .iter()
                .filter(counts)
                .all(|entry| self.find_entry(&entry.task_path).is_some() || has_output_path(entry))
    }
}

/// Returns the paths of the batch file, whose meaning is part of each task's identity, and of the reports on the batch.
fn own_files(batch: &Batch) -> BTreeSet<Vec<u8>> {
    let batch_file = if let BatchKind::File(file) = &batch.kind { Some(&file.path) } else { None };
    let paths = batch_file.into_iter().chain(&batch.output.report_path).chain(&batch.output.metrics_path);
    paths.map(|path| project_path(&batch.root, &canonical_path(&batch.working_dir.join(path)))).collect()
}

fn entry_content(entry: &SnapshotEntry) -> CommittedContent {
    match &entry.kind {
        SnapshotEntryKind::File { blob, .. } => CommittedContent::File(*blob),
        SnapshotEntryKind::Symlink { target } => symlink_content(target),
        SnapshotEntryKind::Directory | SnapshotEntryKind::ImpliedDirectory => CommittedContent::Directory,
    }
}
