//! Locates a task's chunk of a split file, and builds the file entries from which an agent writes that chunk to the
//! task's stdin.
//!
//! A chunk consists of two byte ranges: the file's header, which every task receives, and the task's own body.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use titan_config::paths;
use titan_config::values::split::{InputChunk, SplitRules};
use titan_platform::sync::lock;
use titan_proto::command::STDIN_CHUNK_PATH;
use titan_proto::files::{BlobId, ContentSource, FileEntry, FileEntryKind};
use titan_spec::batch::reads::{ChunkPosition, TaskChunk};
use titan_spec::paths::FileVersion;
use titan_store::saved_pipe::overlaps_hole;

use super::InputError;
use super::contents::{BlobSource, InputListing, InputListingBuilder, hash_range};
use super::listing::FileStamp;

/// Options for [`SplitCache::build_listing`].
#[derive(Debug, Clone, Copy)]
pub struct ChunkOptions {
    /// Whether the agent runs on this machine, and reads the file directly.
    pub is_local: bool,
    /// Whether to hash the chunk even for a local agent, because `--reuse` recognizes tasks by the hashes of their
    /// inputs.
    pub needs_hash_for_reuse: bool,
    /// Whether this is the task's first attempt. Piped input is never discarded before then, so the check for discarded
    /// data can be skipped.
    pub is_first_attempt: bool,
    /// The ID under which the chunk's body can be sent without hashing it, if the agent supports that.
    pub single_use_id: Option<BlobId>,
}

/// Caches the chunk boundaries for [`ChunkPosition::IndexInFile`], by file.
#[derive(Debug, Default)]
pub struct SplitCache(Mutex<BTreeMap<PathBuf, Vec<CachedSplit>>>);

/// The result of splitting one file with one set of rules.
#[derive(Debug)]
struct CachedSplit {
    rules: SplitRules,
    /// The file's size and modification time when it was split.
    version: FileVersion,
    chunks: Arc<[InputChunk]>,
}

impl SplitCache {
    /// Builds a listing with two file entries, for the chunk's header and body. Performs blocking I/O.
    pub(crate) fn build_listing(
        &self,
        TaskChunk { path, position }: &TaskChunk,
        root: &Path,
        options: ChunkOptions,
    ) -> Result<InputListing, InputError> {
        let resolved_path: Arc<Path> = paths::resolve_path(root, path).into();
        let cannot_read = |error| InputError::unreadable(path, error);
        let file = File::open(&resolved_path).map_err(cannot_read)?;
        let metadata = file.metadata().map_err(cannot_read)?;
        let (chunk, stamp) = match position {
            ChunkPosition::RangeInPipedInput(chunk) => {
                // To free disk space, Titan discards piped input by turning its range into a hole in the sparse file.
                if chunk.body.end > metadata.len() || (!options.is_first_attempt && overlaps_hole(&file, &chunk.body)) {
                    return Err(InputError::PipedInputDiscarded(chunk.body.clone()));
                }
                (chunk.clone(), None)
            }
            ChunkPosition::RangeInFile(chunk, version) => {
                version.ensure_unchanged(path, &metadata)?;
                (chunk.clone(), Some(FileStamp::from_metadata(&metadata)))
            }
            ChunkPosition::IndexInFile { index, chunk_count, rules } => {
                let chunks = self.get_or_split(path, &file, &metadata, rules, *chunk_count)?;
                (chunks[*index].clone(), Some(FileStamp::from_metadata(&metadata)))
            }
        };
        // After reading, a local agent checks that the file still has this modification time. The value 0 disables the
        // check for piped input, whose file may still be growing.
        let mtime_ns = stamp.map_or(0, |_| metadata.mtime().saturating_mul(1_000_000_000) + metadata.mtime_nsec());
        let mut builder = InputListingBuilder::default();
        // The header is hashed, so that a host needs it only once. Piped input has no stamp, so only a hash can show
        // that it is intact.
        let body_id = if stamp.is_some() { options.single_use_id } else { None };
        for (range, single_use_id) in [(0..chunk.header_bytes, None), (chunk.body, body_id)] {
            let Range { start: offset, end } = range;
            let size_bytes = end - offset;
            let needs_hash = options.needs_hash_for_reuse || !options.is_local && single_use_id.is_none();
            let hash = if needs_hash { Some(hash_range(&file, range).map_err(cannot_read)?) } else { None };
            let content = match hash.or(single_use_id) {
                Some(blob) if !options.is_local => {
                    builder.add_source(
                        blob,
                        BlobSource { path: Arc::clone(&resolved_path), offset, size_bytes, stamp, version_store: None },
                    );
                    ContentSource::Blob(blob)
                }
                _ => ContentSource::LocalRange { path: resolved_path.as_os_str().as_bytes().to_vec(), offset },
            };
            let kind = FileEntryKind::File { size_bytes, content };
            builder.add(FileEntry { path: STDIN_CHUNK_PATH.to_vec(), mode: 0, mtime_ns, kind }, hash);
        }
        Ok(builder.finish())
    }

    fn get_or_split(
        &self,
        path: &Path,
        file: &File,
        metadata: &Metadata,
        rules: &SplitRules,
        chunk_count: u64,
    ) -> Result<Arc<[InputChunk]>, InputError> {
        // The lock is held while the file is scanned, so that the other tasks wait for this result.
        let mut splits_by_path = lock(&self.0);
        let file_splits = splits_by_path.entry(path.to_owned()).or_default();
        if let Some(split) =
            file_splits.iter().find(|split| split.rules == *rules && split.chunks.len() as u64 == chunk_count)
        {
            split.version.ensure_unchanged(path, metadata)?;
            return Ok(Arc::clone(&split.chunks));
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
