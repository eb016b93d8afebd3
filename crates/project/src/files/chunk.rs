//! Describes a task's chunk of a split file to an agent, which writes it to the task's stdin.

use std::fs::{File, Metadata};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use titan_collections::SortedMap;
use titan_config::paths;
use titan_config::values::split::{Chunk, Splitting};
use titan_platform::sync::lock;
use titan_proto::command::STDIN_CHUNK;
use titan_proto::files::{Content, Entry, EntryKind};
use titan_spec::paths::FileVersion;
use titan_store::intake::has_discarded;

use super::InputError;
use super::contents::{HashedFile, Listing, ListingBuilder, hash_range};
use super::listing::Stamp;

/// A task's chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskChunk {
    /// The split file, relative to the batch's root.
    pub path: PathBuf,
    pub position: Position,
}

/// Where a chunk is in its file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Position {
    /// In the saved input of a pipe.
    InPipe(Chunk),
    /// In a file that must not have changed since it was split.
    InFile(Chunk, FileVersion),
    /// One of `count` parts of a file that is split when the first part is needed: another job may create it.
    Part { index: usize, count: u64, rules: Splitting },
}

/// How the agent and the batch need a chunk described.
#[derive(Debug, Clone, Copy)]
pub struct Purpose {
    /// The agent reads the file directly.
    pub is_local: bool,
    /// The content is part of the task's identity.
    pub identifies: bool,
    /// No attempt of the task can have finished before.
    pub is_first_attempt: bool,
}

/// The files that have been divided into parts.
#[derive(Debug, Default)]
pub struct Divisions(Mutex<SortedMap<PathBuf, Vec<Division>>>);

#[derive(Debug)]
struct Division {
    rules: Splitting,
    version: FileVersion,
    chunks: Arc<[Chunk]>,
}

impl TaskChunk {
    /// Lists the header and the body of the chunk. This blocks.
    pub fn describe(&self, root: &Path, divisions: &Divisions, purpose: Purpose) -> Result<Listing, InputError> {
        let path: Arc<Path> = paths::at(root, &self.path).into();
        let cannot_read = |error| InputError::unreadable(&self.path, error);
        let file = File::open(&path).map_err(cannot_read)?;
        let metadata = file.metadata().map_err(cannot_read)?;
        let (chunk, stamp) = match &self.position {
            Position::InPipe(chunk) => {
                if chunk.body.end > metadata.len() || (!purpose.is_first_attempt && has_discarded(&file, &chunk.body)) {
                    return Err(InputError::Discarded(chunk.body.clone()));
                }
                (chunk.clone(), None)
            }
            Position::InFile(chunk, version) => {
                version.check(&self.path, &metadata)?;
                (chunk.clone(), Some(Stamp::of(&metadata)))
            }
            Position::Part { index, count, rules } => {
                let chunks = divisions.divide(&self.path, &file, &metadata, rules, *count)?;
                (chunks[*index].clone(), Some(Stamp::of(&metadata)))
            }
        };
        // The agent compares the time after reading, unless it is 0.
        let mtime_ns = stamp.map_or(0, |_| metadata.mtime().saturating_mul(1_000_000_000) + metadata.mtime_nsec());
        let mut listing = ListingBuilder::default();
        for range in [0..chunk.header_bytes, chunk.body] {
            let Range { start: offset, end } = range;
            let bytes = end - offset;
            let is_hashed = purpose.identifies || !purpose.is_local;
            let blob = is_hashed.then(|| hash_range(&file, range)).transpose().map_err(cannot_read)?;
            let content = match blob.filter(|_| !purpose.is_local) {
                Some(blob) => {
                    listing.offer(blob, HashedFile { path: Arc::clone(&path), offset, bytes, stamp, store: None });
                    Content::Blob(blob)
                }
                None => Content::LocalRange { path: path.as_os_str().as_bytes().to_vec(), offset },
            };
            let kind = EntryKind::File { bytes, content };
            listing.add(Entry { place: STDIN_CHUNK.to_vec(), mode: 0, mtime_ns, kind }, blob);
        }
        Ok(listing.finish())
    }
}

impl Divisions {
    fn divide(
        &self,
        path: &Path,
        file: &File,
        metadata: &Metadata,
        rules: &Splitting,
        count: u64,
    ) -> Result<Arc<[Chunk]>, InputError> {
        // The lock is held while the file is scanned, so that the other tasks wait for this result.
        let mut divisions = lock(&self.0);
        let of_file = divisions.entry(path.to_owned()).or_default();
        if let Some(known) = of_file.iter().find(|known| known.rules == *rules && known.chunks.len() as u64 == count) {
            known.version.check(path, metadata)?;
            return Ok(Arc::clone(&known.chunks));
        }
        let chunks = file.try_clone().and_then(|file| rules.divide(file, metadata.len(), count));
        let chunks: Arc<[Chunk]> = chunks.map_err(|error| InputError::unreadable(path, error))?.into();
        of_file.push(Division {
            rules: rules.clone(),
            version: FileVersion::of(metadata),
            chunks: Arc::clone(&chunks),
        });
        Ok(chunks)
    }
}
