//! Describes a task's chunk of a split file to an agent, which writes it to the task's stdin.
//!
//! A chunk consists of two byte ranges: the file's header, which every task receives, and the task's own body.

use std::fs::{File, Metadata};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use titan_collections::SortedMap;
use titan_config::paths;
use titan_config::values::split::{InputChunk, SplitRules};
use titan_platform::sync::lock;
use titan_proto::command::STDIN_CHUNK_PATH;
use titan_proto::files::{ContentSource, FileEntry, FileEntryKind};
use titan_spec::paths::FileVersion;
use titan_store::saved_pipe::overlaps_hole;

use super::InputError;
use super::contents::{BlobSource, InputListing, InputListingBuilder, hash_range};
use super::listing::FileStamp;

/// The chunk of a split file that a task reads from stdin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskChunk {
    /// The split file, relative to the batch's root.
    pub path: PathBuf,
    pub position: ChunkPosition,
}

/// The location of a chunk within its file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChunkPosition {
    /// A range of the file in which Titan has saved its piped stdin.
    InPipedInput(InputChunk),
    /// A range of a file that must not have changed since it was split.
    InFile(InputChunk, FileVersion),
    /// Part number `index` of a file that is divided into `part_count` parts. The boundaries are computed on first use,
    /// because another job may create the file.
    Part { index: usize, part_count: u64, rules: SplitRules },
}

/// Options for [`TaskChunk::describe`].
#[derive(Debug, Clone, Copy)]
pub struct ChunkOptions {
    /// Whether the agent runs on this machine, and reads the file directly.
    pub is_local: bool,
    /// Whether the content must be hashed even for a local agent, because `--reuse` identifies tasks by their inputs.
    pub needs_identity: bool,
    /// Whether this is the task's first attempt, in which case its range of the piped input cannot have been discarded.
    pub is_first_attempt: bool,
}

/// Caches the chunk boundaries for [`ChunkPosition::Part`], by file.
#[derive(Debug, Default)]
pub struct SplitCache(Mutex<SortedMap<PathBuf, Vec<CachedSplit>>>);

#[derive(Debug)]
struct CachedSplit {
    rules: SplitRules,
    version: FileVersion,
    chunks: Arc<[InputChunk]>,
}

impl TaskChunk {
    /// Describes the header and the body of the chunk as two file entries. Performs blocking I/O.
    pub fn describe(
        &self,
        root: &Path,
        split_cache: &SplitCache,
        options: ChunkOptions,
    ) -> Result<InputListing, InputError> {
        let resolved_path: Arc<Path> = paths::resolve_path(root, &self.path).into();
        let cannot_read = |error| InputError::unreadable(&self.path, error);
        let file = File::open(&resolved_path).map_err(cannot_read)?;
        let metadata = file.metadata().map_err(cannot_read)?;
        let (chunk, stamp) = match &self.position {
            ChunkPosition::InPipedInput(chunk) => {
                // Discarding a range of the saved input leaves a hole in the sparse file.
                if chunk.body.end > metadata.len() || (!options.is_first_attempt && overlaps_hole(&file, &chunk.body)) {
                    return Err(InputError::Discarded(chunk.body.clone()));
                }
                (chunk.clone(), None)
            }
            ChunkPosition::InFile(chunk, version) => {
                version.ensure_unchanged(&self.path, &metadata)?;
                (chunk.clone(), Some(FileStamp::from_metadata(&metadata)))
            }
            ChunkPosition::Part { index, part_count, rules } => {
                let chunks = split_cache.get_or_split(&self.path, &file, &metadata, rules, *part_count)?;
                (chunks[*index].clone(), Some(FileStamp::from_metadata(&metadata)))
            }
        };
        // The agent verifies the modification time after reading. A value of 0 disables that check for piped input,
        // whose file may still be growing.
        let mtime_ns = stamp.map_or(0, |_| metadata.mtime().saturating_mul(1_000_000_000) + metadata.mtime_nsec());
        let mut listing = InputListingBuilder::default();
        for range in [0..chunk.header_bytes, chunk.body] {
            let Range { start: offset, end } = range;
            let size_bytes = end - offset;
            let needs_hash = options.needs_identity || !options.is_local;
            let blob = needs_hash.then(|| hash_range(&file, range)).transpose().map_err(cannot_read)?;
            let content = match blob.filter(|_| !options.is_local) {
                Some(blob) => {
                    listing.add_source(
                        blob,
                        BlobSource { path: Arc::clone(&resolved_path), offset, size_bytes, stamp, store: None },
                    );
                    ContentSource::Blob(blob)
                }
                None => ContentSource::LocalRange { path: resolved_path.as_os_str().as_bytes().to_vec(), offset },
            };
            let kind = FileEntryKind::File { size_bytes, content };
            listing.add(FileEntry { path: STDIN_CHUNK_PATH.to_vec(), mode: 0, mtime_ns, kind }, blob);
        }
        Ok(listing.finish())
    }
}

impl SplitCache {
    fn get_or_split(
        &self,
        path: &Path,
        file: &File,
        metadata: &Metadata,
        rules: &SplitRules,
        chunk_count: u64,
    ) -> Result<Arc<[InputChunk]>, InputError> {
        // The lock is held while the file is scanned, so that the other tasks wait for this result.
        let mut splits = lock(&self.0);
        let file_splits = splits.entry(path.to_owned()).or_default();
        if let Some(cached) =
            file_splits.iter().find(|cached| cached.rules == *rules && cached.chunks.len() as u64 == chunk_count)
        {
            cached.version.ensure_unchanged(path, metadata)?;
            return Ok(Arc::clone(&cached.chunks));
        }
        let chunks = file.try_clone().and_then(|file| rules.divide(file, metadata.len(), chunk_count));
        let chunks: Arc<[InputChunk]> = chunks.map_err(|error| InputError::unreadable(path, error))?.into();
        file_splits.push(CachedSplit {
            rules: rules.clone(),
            version: FileVersion::from_metadata(metadata),
            chunks: Arc::clone(&chunks),
        });
        Ok(chunks)
    }
}
