//! Reduces a snapshot to what `--reuse` compares.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};
use titan_manager::journal::CommittedContent;
use titan_proto::files::BlobId;
use titan_store::hash::symlink_content;

use super::{InputSnapshot, MANIFEST_FILE, SnapshotEntry, SnapshotEntryKind};
use crate::checksummed::read_checksummed;
use crate::files::digest::FileDigest;

/// The paths and digests of one set of shared inputs, sorted by path.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct SharedInputs(pub(crate) Vec<(Vec<u8>, FileDigest)>);

impl SharedInputs {
    pub(crate) fn get(&self, path: &[u8]) -> Option<FileDigest> {
        self.0.binary_search_by(|(other, _)| other[..].cmp(path)).ok().map(|index| self.0[index].1)
    }

    /// Returns the sets of a batch file's batch, by the identities of their listings.
    pub(crate) fn read_all(batch_dir: &Path) -> BTreeMap<BlobId, Self> {
        read_checksummed::<InputSnapshot>(&batch_dir.join(MANIFEST_FILE)).unwrap_or_default().summarize()
    }
}

impl InputSnapshot {
    /// Returns the sets of shared inputs, by the identities of their listings.
    pub(crate) fn summarize(&self) -> BTreeMap<BlobId, SharedInputs> {
        let mut sets = BTreeMap::new();
        for set in &self.input_sets {
            // The identity does not depend on where the files are read.
            let listing = self.build_listing(set.jobs[0], Path::new(""), Path::new(""), /* is_local_agent */ true);
            let files = set.entries.iter().map(|entry| (entry.task_path.to_vec(), digest(entry)));
            sets.insert(listing.identity, SharedInputs(files.collect()));
        }
        sets
    }
}

fn digest(entry: &SnapshotEntry) -> FileDigest {
    let content = match &entry.kind {
        SnapshotEntryKind::File { blob, .. } => CommittedContent::File(*blob),
        SnapshotEntryKind::Symlink { target } => symlink_content(target),
        SnapshotEntryKind::ExternalSymlink { target, target_hash } => {
            CommittedContent::Symlink(BlobId::of_parts([&target_hash.0[..], target]))
        }
        SnapshotEntryKind::Directory | SnapshotEntryKind::ImpliedDirectory => CommittedContent::Directory,
    };
    FileDigest::new(content, entry.mode)
}
