//! Adds output files to the host's blob store, so that a task that reads them on this host needs no upload.
//!
//! This runs on the threads of the attempts, because a large copy would hold up the downloads of the fetch thread.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::{Mutex, OnceLock};

use titan_blobs::store::{self, BlobStore};
use titan_fs::{cache, create_private_file};
use titan_platform::fs::copy;
use titan_platform::sync::lock;
use titan_proto::files::BlobId;

use super::eviction::has_room_to_cache;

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

    /// Adds a hard link to a file with the hash `blob`, which must never be written again. Copies the file if the store
    /// is on another file system.
    pub(crate) fn insert_link(&self, path: &Path, blob: BlobId) -> io::Result<()> {
        self.insert(path, |temp_path| {
            fs::hard_link(path, temp_path).or_else(|_| copy_file(path, temp_path)).map(|()| blob)
        })
    }

    /// Adds a copy of a file, which may change at any time.
    pub(crate) fn insert_copy(&self, path: &Path) -> io::Result<()> {
        self.insert(path, |temp_path| {
            copy_file(path, temp_path)?;
            store::hash_file(&File::open(temp_path)?)
        })
    }

    /// Adds the content of a regular file, unless it would displace most of the store, or take space that tasks may
    /// need. `create` must create the file at the path that it gets, and return its hash.
    fn insert(&self, path: &Path, create: impl FnOnce(&Path) -> io::Result<BlobId>) -> io::Result<()> {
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
        let temp_path = lock(store).reserve_temp_path()?;
        // The store protects the blobs that the fetch thread has used recently, as it does those of other agents.
        let result =
            create(&temp_path).and_then(|blob| lock(store).insert_file(&temp_path, blob, |other| other == blob));
        result.inspect_err(|_| cache::force_remove(&temp_path))
    }
}

fn copy_file(source: &Path, dest: &Path) -> io::Result<()> {
    copy(&mut File::open(source)?, &mut create_private_file(dest)?)
}
