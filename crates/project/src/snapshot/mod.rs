//! The snapshot of a batch: the one version of its shared inputs and dependency files that all tasks get, also after a resume.
//!
//! Every file is recorded by its hash. Up to [`MAX_STORED_BYTES`] are also copied into the batch directory, source code first, so
//! that they can be edited at once. Other files are read where they are, and a task fails if one of them has changed by then.
//!
//! - This file: the stored snapshot, and the listings that agents get from it.
//! - `take`: creates it. `hashes`: remembers hashes between batches. `changes`: compares it with the current files.
//! - `aliases`: compares it with those of earlier batches.

mod aliases;
mod changes;
mod hashes;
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
use titan_config::paths::at;
use titan_proto::codec;
use titan_proto::files::{BlobId, Content, Entry, EntryKind};
use titan_proto::id::JobId;
use titan_spec::batch::Batch;
use titan_store::dir::SNAPSHOT;
use titan_store::versions::VersionStore;

use crate::files::InputError;
use crate::files::contents::{HashedFile, Listing, ListingBuilder};
use crate::files::listing::Stamp;
use crate::python::environment_identity;
pub(crate) use aliases::OutputVersions;
pub use changes::{InputChanges, modified_task_inputs};
pub use take::{list_job, take};

/// Maximum size of the files that are copied into the batch directory.
pub(crate) const MAX_STORED_BYTES: u64 = 32 << 20;
const MANIFEST: &str = "manifest";
const DATA: &str = "data";

/// The shared inputs of all jobs of a batch.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Snapshot {
    sets: Vec<Set>,
    /// The hash of the dependency files, if a job has a Python environment.
    pub venv: Option<BlobId>,
    /// The identity of the Python environment of each job that has one.
    #[serde(skip)]
    environments: SortedMap<JobId, BlobId>,
}

/// The files of the jobs that declare the same shared inputs.
#[derive(Debug, Serialize, Deserialize)]
struct Set {
    jobs: Vec<JobId>,
    /// Sorted by place.
    files: Vec<File>,
    /// See [`Listing::aliases`].
    #[serde(skip)]
    aliases: Vec<BlobId>,
}

#[derive(Debug, Serialize, Deserialize)]
struct File {
    place: Vec<u8>,
    mode: u32,
    mtime_ns: i64,
    kind: Kind,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Kind {
    File {
        bytes: u64,
        blob: BlobId,
        stamp: Stamp,
        source: Source,
    },
    Directory,
    Link {
        target: Vec<u8>,
    },
    /// See [`crate::files::implied`].
    ImpliedDirectory,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Source {
    /// In the data file, from this offset on.
    Stored(u64),
    /// In the original file, at this absolute path.
    Original(Vec<u8>),
}

/// A file that the snapshot refers to without having a copy.
#[derive(Debug)]
pub struct Original<'a> {
    pub path: &'a Path,
    pub(crate) bytes: u64,
    pub(crate) mtime_ns: i64,
    pub(crate) blob: BlobId,
}

impl Snapshot {
    /// Returns true if a batch has anything that a snapshot records.
    pub fn is_needed(batch: &Batch) -> bool {
        batch.jobs.iter().any(|job| job.has_shared_inputs() || job.has_venv)
    }

    /// Reads the snapshot in a batch directory. Returns `None` if there is none, or if it is damaged.
    pub fn read(directory: &Path) -> Option<Self> {
        read_checked(&directory.join(SNAPSHOT).join(MANIFEST))
    }

    /// Reads the batch's snapshot, or takes it now.
    pub fn open(batch: &Batch, directory: &Path) -> Result<Self, InputError> {
        match Self::is_needed(batch).then(|| Self::read(directory)) {
            None => Ok(Self::default()),
            Some(Some(snapshot)) => Ok(snapshot),
            Some(None) => take(batch, directory, &mut |_, _| ()),
        }
    }

    /// Makes the Python environment part of the tasks' identities. It must have been installed.
    pub fn identify_environment(&mut self, batch: &Batch, directory: &Path) {
        let Some(identity) = self.venv.map(|key| environment_identity(key, directory)) else { return };
        let jobs = (0..).map(JobId).zip(&batch.jobs).filter(|(_, job)| job.has_venv);
        self.environments = jobs.map(|(id, _)| (id, identity)).collect();
    }

    /// Combines the identity of a task with that of its job's Python environment, if it has one.
    pub fn with_environment(&self, job: JobId, task: BlobId) -> BlobId {
        self.environments.get(&job).map_or(task, |it| BlobId(Sha256::digest([task.0, it.0].concat()).into()))
    }

    /// Returns the first job with the same shared inputs as this one, if it has any.
    pub fn first_sharer(&self, job: JobId) -> Option<JobId> {
        self.set(job).map(|set| set.jobs[0])
    }

    fn set(&self, job: JobId) -> Option<&Set> {
        self.sets.iter().find(|set| set.jobs.binary_search(&job).is_ok())
    }

    /// Returns the files whose contents are not in the batch directory.
    pub fn originals(&self) -> impl Iterator<Item = Original<'_>> {
        self.sets.iter().flat_map(|set| &set.files).filter_map(|file| match file.kind {
            Kind::File { source: Source::Original(ref path), bytes, blob, .. } => {
                Some(Original { path: Path::new(OsStr::from_bytes(path)), bytes, mtime_ns: file.mtime_ns, blob })
            }
            _ => None,
        })
    }

    /// Describes a job's files for an agent. A local agent reads them where they are.
    pub fn listing(&self, job: JobId, root: &Path, directory: &Path, is_local: bool) -> Listing {
        let data: Arc<Path> = directory.join(SNAPSHOT).join(DATA).into();
        let mut listing = ListingBuilder::default();
        let store = VersionStore::of_batch(directory);
        for File { place, mode, mtime_ns, kind } in self.set(job).into_iter().flat_map(|set| &set.files) {
            let entry = |kind| Entry { place: place.clone(), mode: *mode, mtime_ns: *mtime_ns, kind };
            let (kind, blob) = match kind {
                Kind::ImpliedDirectory => {
                    listing.add_implied_directory(entry(EntryKind::Folder));
                    continue;
                }
                Kind::Directory => (EntryKind::Folder, None),
                Kind::Link { target } => (EntryKind::Link { target: target.clone() }, None),
                &Kind::File { bytes, blob, ref source, .. } => {
                    let (path, offset, store) = match source {
                        Source::Stored(offset) => (Arc::clone(&data), *offset, None),
                        Source::Original(path) => (at(root, OsStr::from_bytes(path)).into(), 0, Some(store.clone())),
                    };
                    let content = if is_local {
                        Content::LocalBlob { blob, path: path.as_os_str().as_bytes().to_vec(), offset }
                    } else {
                        listing.offer(blob, HashedFile { path, offset, bytes, stamp: None, store });
                        Content::Blob(blob)
                    };
                    (EntryKind::File { bytes, content }, Some(blob))
                }
            };
            listing.add(entry(kind), blob);
        }
        Listing { aliases: self.set(job).map(|set| set.aliases.clone()).unwrap_or_default(), ..listing.finish() }
    }
}

/// Writes a value after its CRC-32.
fn write_checked(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let bytes = codec::encode_long(value).map_err(io::Error::other)?;
    titan_store::replace_file(path, &[&crc32fast::hash(&bytes).to_le_bytes()[..], &bytes].concat())
}

fn read_checked<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let bytes = fs::read(path).ok()?;
    let (_, value) = bytes.split_first_chunk().filter(|(crc, value)| crc32fast::hash(value).to_le_bytes() == **crc)?;
    codec::decode_long(value).ok()
}

/// Returns Titan's own directories, which may lie inside a project.
fn own_directories(batch_directory: Option<&Path>) -> Vec<PathBuf> {
    let batches = batch_directory.into_iter().flat_map(|directory| directory.ancestors().take(2));
    batches.map(Path::to_owned).chain(titan_agent::cache::existing()).collect()
}
