//! The snapshot of a batch: a fixed version of its shared inputs (the files that all tasks of a job receive) and of its
//! environments. Tasks receive this version even after a resume.
//!
//! Every file is recorded by its hash. Files totaling up to [`MAX_SNAPSHOT_DATA_BYTES`] are also copied into the batch
//! directory, source code first, so that the user can edit the originals immediately. Other files are read in place,
//! and a task fails if one of them has changed in the meantime.
//!
//! This file defines the stored snapshot, and builds the listings that agents receive. Its submodules:
//!
//! - `take`: creates a snapshot.
//! - `changes`: compares a snapshot with the current files.
//! - `summary`: what later batches remember of a snapshot.

mod changes;
mod summary;
mod take;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use titan_config::paths::resolve_path;
use titan_proto::files::{BlobId, ContentSource, FileEntry, FileEntryKind, TaskPath, is_safe_symlink};
use titan_proto::id::JobId;
use titan_spec::batch::Batch;
use titan_store::BatchStore;
use titan_store::dir::SNAPSHOT_DIR;
use titan_store::versions::VersionStore;

use crate::checksummed::{read_checksummed, write_checksummed};
use crate::files::contents::{BlobSource, InputListing, InputListingBuilder};
use crate::files::listing::FileStamp;
use crate::files::{InputError, credentials};
pub use changes::{InputChanges, edited_outputs, modified_task_inputs};
pub(crate) use summary::SharedInputs;
pub use take::{list_shared_inputs, take};

/// Maximum total size of the files that are copied into the batch directory.
pub(crate) const MAX_SNAPSHOT_DATA_BYTES: u64 = 32 << 20;
/// The file that holds the serialized [`InputSnapshot`].
const MANIFEST_FILE: &str = "manifest";
/// The file that holds the concatenated contents of the copied files.
const DATA_FILE: &str = "data";

/// The shared inputs of all jobs of a batch.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct InputSnapshot {
    input_sets: Vec<SharedInputSet>,
    /// Up to batch format 5, the key of the batch's only Python environment. See [`crate::environment`] for later ones.
    pub legacy_venv_key: Option<BlobId>,
}

/// One set of shared inputs, and the jobs that declare it.
#[derive(Debug, Serialize, Deserialize)]
struct SharedInputSet {
    jobs: Vec<JobId>,
    /// Sorted by task path.
    entries: Vec<SnapshotEntry>,
}

#[derive(Debug, Serialize, Deserialize)]
struct SnapshotEntry {
    /// The path relative to the task's working directory.
    task_path: TaskPath,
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
    /// A symlink to existing files outside the task directory. Since batch format 7.
    ExternalSymlink {
        target: Vec<u8>,
        /// Changes when those files do. See [`crate::files::links::hash_target`].
        target_hash: BlobId,
    },
}

/// Where the content of a snapshot's file is read from.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum ContentLocation {
    /// In [`DATA_FILE`], starting at this offset.
    InDataFile(u64),
    /// In the original file, at this absolute path.
    InOriginalFile(#[serde(with = "serde_bytes")] Vec<u8>),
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
    /// Returns `true` if the batch has shared inputs or an environment.
    pub fn is_needed(batch: &Batch) -> bool {
        batch.jobs.iter().any(|job| job.has_shared_inputs() || job.has_environment())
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

    /// Returns the first job with the same shared inputs as `job`, or `None` if `job` has no shared inputs.
    pub fn first_job_with_same_inputs(&self, job: JobId) -> Option<JobId> {
        self.input_set_of(job).map(|set| set.jobs[0])
    }

    fn input_set_of(&self, job: JobId) -> Option<&SharedInputSet> {
        self.input_sets.iter().find(|set| set.jobs.binary_search(&job).is_ok())
    }

    /// Removes the sets that none of `jobs` has from the snapshot in a batch directory, so that they are not uploaded.
    pub fn retain_jobs(batch_dir: &Path, jobs: &BTreeSet<JobId>) -> io::Result<()> {
        let Some(mut snapshot) = Self::read(batch_dir) else { return Ok(()) };
        let set_count = snapshot.input_sets.len();
        snapshot.input_sets.retain(|set| set.jobs.iter().any(|job| jobs.contains(job)));
        if snapshot.input_sets.len() == set_count {
            return Ok(());
        }
        let old_data = fs::read(batch_dir.join(Self::data_path()))?;
        let mut data = Vec::new();
        let mut offsets: BTreeMap<BlobId, u64> = BTreeMap::new();
        for entry in snapshot.input_sets.iter_mut().flat_map(|set| &mut set.entries) {
            if let SnapshotEntryKind::File { location: ContentLocation::InDataFile(offset), size_bytes, blob, .. } =
                &mut entry.kind
            {
                let content = old_data.get(*offset as usize..(*offset + *size_bytes) as usize);
                let content = content.ok_or(io::ErrorKind::UnexpectedEof)?;
                *offset = *offsets.entry(*blob).or_insert_with(|| {
                    data.extend_from_slice(content);
                    (data.len() - content.len()) as u64
                });
            }
        }
        // Without a manifest, the next process takes a new snapshot. It must never see the old one with the new data.
        let manifest_path = batch_dir.join(SNAPSHOT_DIR).join(MANIFEST_FILE);
        fs::remove_file(&manifest_path)?;
        titan_fs::replace_and_sync(&batch_dir.join(Self::data_path()), &data)?;
        write_checksummed(&manifest_path, &snapshot)
    }

    /// Returns the path of the file with the copied contents, relative to the batch directory.
    pub fn data_path() -> PathBuf {
        Path::new(SNAPSHOT_DIR).join(DATA_FILE)
    }

    /// Returns each copied file's range in the file at [`Self::data_path`], and its path in the task directory.
    pub fn copied_files(&self) -> impl Iterator<Item = (Range<u64>, &[u8])> {
        self.input_sets.iter().flat_map(|set| &set.entries).filter_map(|entry| match entry.kind {
            SnapshotEntryKind::File { location: ContentLocation::InDataFile(offset), size_bytes, .. } => {
                Some((offset..offset + size_bytes, &entry.task_path[..]))
            }
            _ => None,
        })
    }

    /// Fails if a copied file holds credentials, unless its task path is among `named_paths`. The original may have
    /// been changed or removed since, so checking the project is not enough.
    pub fn check_credentials(
        &self,
        batch: &Batch,
        batch_dir: &Path,
        named_paths: &BTreeSet<Vec<u8>>,
    ) -> Result<(), InputError> {
        let data_path = batch_dir.join(Self::data_path());
        let data = fs::read(&data_path).map_err(|error| InputError::unreadable(&data_path, error))?;
        let copies = self
            .copied_files()
            .filter(|(_, task_path)| !named_paths.contains(*task_path))
            .filter_map(|(range, task_path)| Some((task_path, data.get(range.start as usize..range.end as usize)?)));
        credentials::check_copies(batch, copies)
    }

    /// Returns the files whose contents are not in the batch directory.
    pub fn uncopied_files(&self) -> impl Iterator<Item = UncopiedFile<'_>> {
        self.input_sets.iter().flat_map(|set| &set.entries).filter_map(|entry| match entry.kind {
            SnapshotEntryKind::File {
                location: ContentLocation::InOriginalFile(ref path), size_bytes, blob, ..
            } => Some(UncopiedFile {
                path: Path::new(OsStr::from_bytes(path)),
                size_bytes,
                mtime_ns: entry.mtime_ns,
                blob,
            }),
            _ => None,
        })
    }

    /// Builds the listing of a job's shared inputs that an agent receives. An agent on this machine reads the files in
    /// place.
    pub fn build_listing(&self, job: JobId, root: &Path, batch_dir: &Path, is_local_agent: bool) -> InputListing {
        let data_path: Arc<Path> = batch_dir.join(SNAPSHOT_DIR).join(DATA_FILE).into();
        let mut builder = InputListingBuilder::default();
        let version_store = VersionStore::new(batch_dir);
        let mut dangling_links = Vec::new();
        for SnapshotEntry { task_path, mode, mtime_ns, kind } in
            self.input_set_of(job).into_iter().flat_map(|set| &set.entries)
        {
            let to_file_entry = |kind| FileEntry { path: task_path.to_vec(), mode: *mode, mtime_ns: *mtime_ns, kind };
            let (kind, blob) = match kind {
                SnapshotEntryKind::ImpliedDirectory => {
                    builder.add_implied_directory(to_file_entry(FileEntryKind::Directory));
                    continue;
                }
                SnapshotEntryKind::Directory => (FileEntryKind::Directory, None),
                SnapshotEntryKind::Symlink { target } => {
                    if !is_safe_symlink(task_path, target) {
                        dangling_links.push(task_path.to_vec());
                    }
                    (FileEntryKind::Symlink { target: target.clone() }, None)
                }
                SnapshotEntryKind::ExternalSymlink { target, target_hash } => {
                    (FileEntryKind::Symlink { target: target.clone() }, Some(*target_hash))
                }
                &SnapshotEntryKind::File { size_bytes, blob, ref location, .. } => {
                    let (path, offset, version_store) = match location {
                        ContentLocation::InDataFile(offset) => (Arc::clone(&data_path), *offset, None),
                        ContentLocation::InOriginalFile(path) => {
                            (resolve_path(root, OsStr::from_bytes(path)).into(), 0, Some(version_store.clone()))
                        }
                    };
                    let content = if is_local_agent {
                        ContentSource::LocalBlob { blob, path: path.as_os_str().as_bytes().to_vec(), offset }
                    } else {
                        builder.add_source(blob, BlobSource { path, offset, size_bytes, stamp: None, version_store });
                        ContentSource::Blob(blob)
                    };
                    (FileEntryKind::File { size_bytes, content }, Some(blob))
                }
            };
            builder.add(to_file_entry(kind), blob);
        }
        InputListing { dangling_links, ..builder.finish() }
    }
}

/// Returns Titan's own directories, which may lie inside a project: the batch directory, its parent (which holds all
/// batches), the records of batch files, and the cache directories.
fn titan_directories(batch_dir: Option<&Path>) -> Vec<PathBuf> {
    let batch_dirs = batch_dir.into_iter().flat_map(|directory| directory.ancestors().take(2));
    let records_dir = batch_dir.and_then(Path::parent).map(|store_dir| BatchStore::new(store_dir).records_dir());
    batch_dirs.map(Path::to_owned).chain(records_dir).chain(titan_fs::cache::existing_dirs()).collect()
}
