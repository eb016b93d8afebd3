//! The start marker: a file that lets another process distinguish a task's changes from its inputs if the agent is
//! killed.
//!
//! The marker's modification time records when the inputs were ready. On file systems whose timestamps can miss writes,
//! the marker also contains the hashes of the inputs.
//!
//! The directory of a persistent worker keeps the name of its first attempt, so a [`WorkerRecord`] beside the marker
//! names the current one.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use titan_proto::codec;
use titan_proto::files::{BlobId, FileEntry};

use super::changes::{ChangeCollector, FileChange};
use super::retained::AttemptKey;
use super::stamp::{MetadataStamp, hash_path, stamp_of};
use super::walk::walk;

const WORKER_RECORD_EXTENSION: &str = "worker";

/// What the name of a persistent worker's directory and its marker do not show.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WorkerRecord {
    pub(crate) attempt_key: AttemptKey,
    /// The files that earlier attempts wrote, and that exist nowhere else.
    pub(crate) unsent_paths: BTreeSet<Vec<u8>>,
}

impl WorkerRecord {
    pub(crate) fn write(&self, marker_path: &Path) -> io::Result<()> {
        let path = marker_path.with_extension(WORKER_RECORD_EXTENSION);
        // Replace the file, because ext4 flushes one that is truncated and rewritten. The first time, there is none.
        let _ = fs::remove_file(&path);
        fs::write(path, codec::encode_large(self).map_err(io::Error::other)?)
    }

    pub(crate) fn read(marker_path: &Path) -> Option<Self> {
        codec::decode_large(&fs::read(marker_path.with_extension(WORKER_RECORD_EXTENSION)).ok()?).ok()
    }
}

/// Stores the content hashes of `inputs` in the marker file.
pub(super) fn write_hashes<'e>(marker_path: &Path, inputs: impl Iterator<Item = &'e FileEntry>) -> io::Result<()> {
    let hashes: BTreeMap<&[u8], BlobId> = inputs.filter_map(|input| Some((&input.path[..], input.blob()?))).collect();
    fs::write(marker_path, codec::encode_large(&hashes).map_err(io::Error::other)?)
}

/// Returns the changes that were made in `task_dir` after the marker was written. If the marker is missing, every file
/// counts as changed.
pub(crate) fn changes_since(marker_path: &Path, task_dir: &Path) -> Vec<FileChange> {
    let start_time = fs::metadata(marker_path).ok().map(|metadata| stamp_of(&metadata).mtime);
    let hashes: BTreeMap<Vec<u8>, BlobId> =
        fs::read(marker_path).ok().and_then(|bytes| codec::decode_large(&bytes).ok()).unwrap_or_default();
    let unsent_paths = WorkerRecord::read(marker_path).map(|record| record.unsent_paths).unwrap_or_default();
    let is_modified = |rel_path: &[u8], metadata: &Metadata| {
        let MetadataStamp { mtime, ctime, .. } = stamp_of(metadata);
        let has_new_timestamps = start_time.is_none_or(|start_time| ctime > start_time || mtime >= start_time);
        let has_new_hash =
            || hashes.get(rel_path).is_some_and(|expected| hash_path(task_dir, rel_path).ok() != Some(*expected));
        has_new_timestamps || (metadata.is_file() && has_new_hash())
    };
    let mut changes = ChangeCollector::new(task_dir, []);
    walk(task_dir, |rel_path, metadata| {
        if unsent_paths.contains(rel_path) || is_modified(rel_path, metadata) {
            changes.add(rel_path, metadata);
        }
    });
    changes.add_logged_databases();
    changes.finish().0
}
