//! The snapshot of a batch: a fixed version of its shared inputs and dependency files, which all tasks receive, even
//! after a resume.
//!
//! Every file is recorded by its hash. Up to [`MAX_STORED_BYTES`] are also copied into the batch directory, source code
//! first, so that the user can edit those files immediately. Other files are read in place, and a task fails if one of
//! them has changed in the meantime.
//!
//! This file defines the stored snapshot, and builds the listings that agents receive. Its submodules:
//!
//! - `take`: creates a snapshot.
//! - `hash_cache`: caches file hashes between batches.
//! - `changes`: compares a snapshot with the current files.
//! - `aliases`: compares a snapshot with those of earlier batches.

mod aliases;
mod changes;
mod hash_cache;
mod take;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use titan_collections::SortedMap;
use titan_config::paths::resolve_path;
use titan_proto::codec;
use titan_proto::files::{BlobId, ContentSource, FileEntry, FileEntryKind};
use titan_proto::id::JobId;
use titan_spec::batch::Batch;
use titan_store::dir::SNAPSHOT_DIR;
use titan_store::versions::VersionStore;

use crate::files::InputError;
use crate::files::contents::{BlobSource, InputListing, InputListingBuilder};
use crate::files::listing::FileStamp;
use crate::python::environment_identity;
pub(crate) use aliases::BatchOutputs;
pub use changes::{InputChanges, modified_task_inputs};
pub use take::{list_shared_inputs, take};

/// Maximum total size of the files that are copied into the batch directory.
pub(crate) const MAX_STORED_BYTES: u64 = 32 << 20;
const MANIFEST_FILE: &str = "manifest";
const DATA_FILE: &str = "data";

/// The shared inputs of all jobs of a batch.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct InputSnapshot {
    sets: Vec<SharedInputSet>,
    /// The hash of the dependency files, if a job has a Python environment.
    pub venv_key: Option<BlobId>,
    /// The identity of the Python environment of each job that has one.
    #[serde(skip)]
    environments: SortedMap<JobId, BlobId>,
}

/// The files of the jobs that declare the same shared inputs.
#[derive(Debug, Serialize, Deserialize)]
struct SharedInputSet {
    jobs: Vec<JobId>,
    /// Sorted by task path.
    files: Vec<SnapshotEntry>,
    /// See [`InputListing::aliases`].
    #[serde(skip)]
    aliases: Vec<BlobId>,
}

#[derive(Debug, Serialize, Deserialize)]
struct SnapshotEntry {
    task_path: Vec<u8>,
    mode: u32,
    mtime_ns: i64,
    kind: SnapshotEntryKind,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum SnapshotEntryKind {
    File {
        bytes: u64,
        blob: BlobId,
        stamp: FileStamp,
        source: ContentLocation,
    },
    Directory,
    Symlink {
        target: Vec<u8>,
    },
    /// See [`crate::files::implied_dirs`].
    ImpliedDirectory,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum ContentLocation {
    /// In the snapshot's data file, starting at this offset.
    Stored(u64),
    /// In the original file, at this absolute path.
    Original(Vec<u8>),
}

/// A file that the snapshot references in place, without a copy.
#[derive(Debug)]
pub struct OriginalFile<'a> {
    pub path: &'a Path,
    pub(crate) bytes: u64,
    pub(crate) mtime_ns: i64,
    pub(crate) blob: BlobId,
}

impl InputSnapshot {
    /// Returns `true` if the batch has shared inputs or a Python environment.
    pub fn is_needed(batch: &Batch) -> bool {
        batch.jobs.iter().any(|job| job.has_shared_inputs() || job.has_venv)
    }

    /// Reads the snapshot in a batch directory. Returns `None` if there is none, or if it is damaged.
    pub fn read(batch_dir: &Path) -> Option<Self> {
        read_checked(&batch_dir.join(SNAPSHOT_DIR).join(MANIFEST_FILE))
    }

    /// Reads the batch's snapshot, or takes one if it is missing.
    pub fn open(batch: &Batch, batch_dir: &Path) -> Result<Self, InputError> {
        match Self::is_needed(batch).then(|| Self::read(batch_dir)) {
            None => Ok(Self::default()),
            Some(Some(snapshot)) => Ok(snapshot),
            Some(None) => take(batch, batch_dir, &mut |_, _| ()),
        }
    }

    /// Makes the Python environment part of the tasks' identities. The environment must already be installed.
    pub fn identify_environment(&mut self, batch: &Batch, batch_dir: &Path) {
        let Some(identity) = self.venv_key.map(|key| environment_identity(key, batch_dir)) else { return };
        let jobs = (0..).map(JobId).zip(&batch.jobs).filter(|(_, job)| job.has_venv);
        self.environments = jobs.map(|(id, _)| (id, identity)).collect();
    }

    /// Combines the identity of a task with that of its job's Python environment, if it has one.
    pub fn with_environment(&self, job: JobId, task_identity: BlobId) -> BlobId {
        self.environments.get(&job).map_or(task_identity, |environment| {
            BlobId(Sha256::digest([task_identity.0, environment.0].concat()).into())
        })
    }

    /// Returns the first job with the same shared inputs as `job`, or `None` if `job` has no shared inputs.
    pub fn first_job_with_same_inputs(&self, job: JobId) -> Option<JobId> {
        self.input_set(job).map(|set| set.jobs[0])
    }

    fn input_set(&self, job: JobId) -> Option<&SharedInputSet> {
        self.sets.iter().find(|set| set.jobs.binary_search(&job).is_ok())
    }

    /// Returns the files whose contents are not in the batch directory.
    pub fn original_files(&self) -> impl Iterator<Item = OriginalFile<'_>> {
        self.sets.iter().flat_map(|set| &set.files).filter_map(|file| match file.kind {
            SnapshotEntryKind::File { source: ContentLocation::Original(ref path), bytes, blob, .. } => {
                Some(OriginalFile { path: Path::new(OsStr::from_bytes(path)), bytes, mtime_ns: file.mtime_ns, blob })
            }
            _ => None,
        })
    }

    /// Describes a job's shared inputs for an agent. A local agent reads them in place.
    pub fn listing(&self, job: JobId, root: &Path, batch_dir: &Path, is_local: bool) -> InputListing {
        let data_path: Arc<Path> = batch_dir.join(SNAPSHOT_DIR).join(DATA_FILE).into();
        let mut listing = InputListingBuilder::default();
        let store = VersionStore::new(batch_dir);
        for SnapshotEntry { task_path, mode, mtime_ns, kind } in
            self.input_set(job).into_iter().flat_map(|set| &set.files)
        {
            let entry = |kind| FileEntry { path: task_path.clone(), mode: *mode, mtime_ns: *mtime_ns, kind };
            let (kind, blob) = match kind {
                SnapshotEntryKind::ImpliedDirectory => {
                    listing.add_implied_directory(entry(FileEntryKind::Directory));
                    continue;
                }
                SnapshotEntryKind::Directory => (FileEntryKind::Directory, None),
                SnapshotEntryKind::Symlink { target } => (FileEntryKind::Symlink { target: target.clone() }, None),
                &SnapshotEntryKind::File { bytes, blob, ref source, .. } => {
                    let (path, offset, store) = match source {
                        ContentLocation::Stored(offset) => (Arc::clone(&data_path), *offset, None),
                        ContentLocation::Original(path) => {
                            (resolve_path(root, OsStr::from_bytes(path)).into(), 0, Some(store.clone()))
                        }
                    };
                    let content = if is_local {
                        ContentSource::LocalBlob { blob, path: path.as_os_str().as_bytes().to_vec(), offset }
                    } else {
                        listing.add_source(blob, BlobSource { path, offset, bytes, stamp: None, store });
                        ContentSource::Blob(blob)
                    };
                    (FileEntryKind::File { bytes, content }, Some(blob))
                }
            };
            listing.add(entry(kind), blob);
        }
        InputListing {
            aliases: self.input_set(job).map(|set| set.aliases.clone()).unwrap_or_default(),
            ..listing.finish()
        }
    }
}

/// Writes `value` to a file, prefixed with its CRC-32.
fn write_checked(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let bytes = codec::encode_large(value).map_err(io::Error::other)?;
    titan_store::replace_file(path, &[&crc32fast::hash(&bytes).to_le_bytes()[..], &bytes].concat())
}

fn read_checked<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let bytes = fs::read(path).ok()?;
    let (_, value) = bytes.split_first_chunk().filter(|(crc, value)| crc32fast::hash(value).to_le_bytes() == **crc)?;
    codec::decode_large(value).ok()
}

/// Returns Titan's own directories, which may lie inside a project.
fn titan_directories(batch_dir: Option<&Path>) -> Vec<PathBuf> {
    let batch_dirs = batch_dir.into_iter().flat_map(|directory| directory.ancestors().take(2));
    batch_dirs.map(Path::to_owned).chain(titan_agent::cache::existing_dirs()).collect()
}
