//! The snapshot of a batch: a fixed version of its shared inputs (the files that all tasks of a job receive) and of its
//! Python dependency files. Tasks receive this version even after a resume.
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
/// The file that holds the serialized [`InputSnapshot`].
const MANIFEST_FILE: &str = "manifest";
/// The file that holds the concatenated contents of the copied files.
const DATA_FILE: &str = "data";

/// The shared inputs of all jobs of a batch.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct InputSnapshot {
    input_sets: Vec<SharedInputSet>,
    /// The hash of the dependency files, if a job has a Python environment.
    pub venv_key: Option<BlobId>,
    /// For each job with a Python environment, a hash that identifies the installed environment.
    #[serde(skip)]
    environment_identities: SortedMap<JobId, BlobId>,
}

/// The files of the jobs that declare the same shared inputs.
#[derive(Debug, Serialize, Deserialize)]
struct SharedInputSet {
    jobs: Vec<JobId>,
    /// Sorted by their path in the task directory.
    files: Vec<SnapshotEntry>,
    /// The hashes of input sets in earlier batches that `--reuse` treats as equal to this one.
    #[serde(skip)]
    identity_aliases: Vec<BlobId>,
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
        size_bytes: u64,
        blob: BlobId,
        stamp: FileStamp,
        location: ContentLocation,
    },
    Directory,
    Symlink {
        target: Vec<u8>,
    },
    /// A directory that is included only because it is a parent of an input. See [`crate::files::implied_dirs`].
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
pub struct UncopiedFile<'a> {
    pub path: &'a Path,
    pub(crate) size_bytes: u64,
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
        read_checksummed(&batch_dir.join(SNAPSHOT_DIR).join(MANIFEST_FILE))
    }

    /// Reads the batch's snapshot, or takes one if it is missing.
    pub fn read_or_take(batch: &Batch, batch_dir: &Path) -> Result<Self, InputError> {
        match Self::is_needed(batch).then(|| Self::read(batch_dir)) {
            None => Ok(Self::default()),
            Some(Some(snapshot)) => Ok(snapshot),
            Some(None) => take(batch, batch_dir, &mut |_, _| ()),
        }
    }

    /// Records the hash of the Python environment for [`Self::combine_with_environment`]. The environment must already
    /// be installed.
    pub fn record_environment_identity(&mut self, batch: &Batch, batch_dir: &Path) {
        let Some(identity) = self.venv_key.map(|key| environment_identity(key, batch_dir)) else { return };
        let jobs = (0..).map(JobId).zip(&batch.jobs).filter(|(_, job)| job.has_venv);
        self.environment_identities = jobs.map(|(id, _)| (id, identity)).collect();
    }

    /// Mixes the hash of the job's Python environment, if it has one, into `task_identity`, the hash by which `--reuse`
    /// recognizes a task.
    pub fn combine_with_environment(&self, job: JobId, task_identity: BlobId) -> BlobId {
        self.environment_identities.get(&job).map_or(task_identity, |environment| {
            BlobId(Sha256::digest([task_identity.0, environment.0].concat()).into())
        })
    }

    /// Returns the first job with the same shared inputs as `job`, or `None` if `job` has no shared inputs.
    pub fn first_job_with_same_inputs(&self, job: JobId) -> Option<JobId> {
        self.input_set_of(job).map(|set| set.jobs[0])
    }

    fn input_set_of(&self, job: JobId) -> Option<&SharedInputSet> {
        self.input_sets.iter().find(|set| set.jobs.binary_search(&job).is_ok())
    }

    /// Returns the files whose contents are not in the batch directory.
    pub fn uncopied_files(&self) -> impl Iterator<Item = UncopiedFile<'_>> {
        self.input_sets.iter().flat_map(|set| &set.files).filter_map(|file| match file.kind {
            SnapshotEntryKind::File { location: ContentLocation::Original(ref path), size_bytes, blob, .. } => {
                Some(UncopiedFile {
                    path: Path::new(OsStr::from_bytes(path)),
                    size_bytes,
                    mtime_ns: file.mtime_ns,
                    blob,
                })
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
            self.input_set_of(job).into_iter().flat_map(|set| &set.files)
        {
            let entry = |kind| FileEntry { path: task_path.clone(), mode: *mode, mtime_ns: *mtime_ns, kind };
            let (kind, blob) = match kind {
                SnapshotEntryKind::ImpliedDirectory => {
                    listing.add_implied_directory(entry(FileEntryKind::Directory));
                    continue;
                }
                SnapshotEntryKind::Directory => (FileEntryKind::Directory, None),
                SnapshotEntryKind::Symlink { target } => (FileEntryKind::Symlink { target: target.clone() }, None),
                &SnapshotEntryKind::File { size_bytes, blob, ref location, .. } => {
                    let (path, offset, store) = match location {
                        ContentLocation::Stored(offset) => (Arc::clone(&data_path), *offset, None),
                        ContentLocation::Original(path) => {
                            (resolve_path(root, OsStr::from_bytes(path)).into(), 0, Some(store.clone()))
                        }
                    };
                    let content = if is_local {
                        ContentSource::LocalBlob { blob, path: path.as_os_str().as_bytes().to_vec(), offset }
                    } else {
                        listing.add_source(blob, BlobSource { path, offset, size_bytes, stamp: None, store });
                        ContentSource::Blob(blob)
                    };
                    (FileEntryKind::File { size_bytes, content }, Some(blob))
                }
            };
            listing.add(entry(kind), blob);
        }
        InputListing {
            identity_aliases: self.input_set_of(job).map(|set| set.identity_aliases.clone()).unwrap_or_default(),
            ..listing.finish()
        }
    }
}

/// Writes `value` to a file, prefixed with its CRC-32.
fn write_checksummed(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let bytes = codec::encode_large(value).map_err(io::Error::other)?;
    titan_store::replace_file(path, &[&crc32fast::hash(&bytes).to_le_bytes()[..], &bytes].concat())
}

/// Reads a file written by [`write_checksummed`]. Returns `None` if it is missing or damaged.
fn read_checksummed<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let bytes = fs::read(path).ok()?;
    let (_, payload) =
        bytes.split_first_chunk().filter(|(crc, payload)| crc32fast::hash(payload).to_le_bytes() == **crc)?;
    codec::decode_large(payload).ok()
}

/// Returns Titan's own directories, which may lie inside a project: the batch directory, its parent that holds all
/// batches, and the caches.
fn titan_directories(batch_dir: Option<&Path>) -> Vec<PathBuf> {
    let batch_dirs = batch_dir.into_iter().flat_map(|directory| directory.ancestors().take(2));
    batch_dirs.map(Path::to_owned).chain(titan_agent::cache::existing_dirs()).collect()
}
