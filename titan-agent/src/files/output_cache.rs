//! Copies output files into the host's blob store, so that a task that reads them on this host needs no upload.
//!
//! This runs on the threads of the attempts, because a large copy would hold up the downloads of the fetch thread.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Mutex, OnceLock};

use titan_blobs::store::{self, BlobStore};
use titan_platform::sync::lock;
use titan_proto::files::BlobId;

use super::eviction::has_room_to_cache;

const MAX_BUFFER_BYTES: u64 = 256 << 10;

/// Adds files to the blob store next to the agent's executable.
#[derive(Debug)]
pub(crate) struct OutputCache {
    max_store_bytes: u64,
    /// Opened on first use. `None` if the host has no such store.
    store: OnceLock<Option<Mutex<BlobStore>>>,
}

impl OutputCache {
    pub(crate) fn new(max_store_bytes: u64) -> Self {
        Self { max_store_bytes, store: OnceLock::new() }
    }

    /// Adds the content of a regular file, unless it would displace most of the store, or take space that tasks may
    /// need.
    pub(crate) fn insert(&self, path: &Path) -> io::Result<()> {
        let metadata = path.symlink_metadata()?;
        if !metadata.is_file() || !(1..=self.max_store_bytes / 2).contains(&metadata.len()) {
            return Ok(());
        }
        let open_store = || {
            let dir = store::persistent_dir()?;
            BlobStore::open(dir, self.max_store_bytes).ok().map(Mutex::new)
        };
        let Some(store) = self.store.get_or_init(open_store) else { return Ok(()) };
        let store_dir = lock(store).dir.clone();
        if !has_room_to_cache(&store_dir, metadata.len()) {
            return Ok(());
        }
        let file = File::open(path)?;
        copy_if_missing(store, &file, store::hash_file(&file)?, metadata.len())
    }
}

fn copy_if_missing(store: &Mutex<BlobStore>, file: &File, blob: BlobId, size_bytes: u64) -> io::Result<()> {
    if lock(store).find_missing(&[(blob, size_bytes)]).is_empty() {
        return Ok(());
    }
    let mut partial = lock(store).create_partial(blob)?;
    let mut buffer = vec![0; size_bytes.min(MAX_BUFFER_BYTES) as usize];
    for offset in (0..size_bytes).step_by(buffer.len()) {
        let piece = &mut buffer[..(size_bytes - offset).min(MAX_BUFFER_BYTES) as usize];
        file.read_exact_at(piece, offset)?;
        partial.write(piece)?;
    }
    // The store protects the blobs that the fetch thread has used recently, as it does those of other agents.
    lock(store).commit(partial, |other| other == blob).map(drop)
}
