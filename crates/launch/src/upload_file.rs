//! An executable or library that hosts may request.
//!
//! Every connection names such files by their hashes, but a host rarely lacks one. The hashes are therefore cached, and
//! a file is read only when it is new or a host requests it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use titan_fs::cache;
use titan_proto::hash::sha256_hex;
use tokio::sync::OnceCell;
use tokio::task::spawn_blocking;

use crate::upload::{UploadPayload, join_blocking};

/// The subdirectory of the cache that holds hashes.
const CACHE_SUBDIR: &str = "hashes";

/// A file that can be uploaded. Clones share its contents.
#[derive(Debug, Clone)]
pub struct UploadFile {
    /// The hex-encoded SHA-256 of the file.
    pub hash: String,
    pub size_bytes: u64,
    /// Whether the file contains an agent that was built from the same sources as this program.
    pub(crate) has_current_agent: bool,
    /// Stays open, so that the hashed version is uploaded even if a new one is installed meanwhile.
    file: Arc<File>,
    payload: Arc<OnceCell<UploadPayload>>,
}

/// The contents of a cache file.
#[derive(Serialize, Deserialize)]
struct CachedHash {
    /// See [`stamp`].
    stamp: String,
    hash: String,
    has_current_agent: bool,
}

impl UploadFile {
    /// Hashes `file`, which was opened from `path`.
    ///
    /// Uses the cache only if it exists, so that commands such as `titan hosts` create nothing on this machine.
    pub(crate) fn new(file: File, path: &Path) -> io::Result<Self> {
        Self::with_cache(file, path, cache::existing_dirs().next().map(|dir| dir.join(CACHE_SUBDIR)).as_deref())
    }

    fn with_cache(file: File, path: &Path, cache_dir: Option<&Path>) -> io::Result<Self> {
        let metadata = file.metadata()?;
        let size_bytes = metadata.len();
        let stamp = stamp(&metadata);
        // One cache file per path, which the next version of the program overwrites.
        let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let cache_path = cache_dir
            .map(|dir| dir.join(format!("program-{}", &sha256_hex(path.as_os_str().as_encoded_bytes())[..16])));
        let read_cache = |cache_path: &Path| serde_json::from_slice::<CachedHash>(&fs::read(cache_path).ok()?).ok();
        let cached = cache_path.as_deref().and_then(read_cache).filter(|cached| cached.stamp == stamp);
        let (CachedHash { hash, has_current_agent, .. }, payload) = match cached {
            Some(cached) => (cached, None),
            None => {
                let bytes = read_all(&file, size_bytes)?;
                // The agent may not be able to run on this machine, so search the file instead of executing it.
                let has_current_agent = memchr::memmem::find(&bytes, titan_agent::SOURCE_HASH.as_bytes()).is_some();
                let computed = CachedHash { stamp, hash: sha256_hex(&bytes), has_current_agent };
                // A failure only makes the next command hash the file again.
                let _ = cache_path.map(|cache_path| computed.save(&cache_path));
                (computed, Some(UploadPayload::new(bytes)))
            }
        };
        let payload = Arc::new(OnceCell::new_with(payload));
        Ok(Self { hash, size_bytes, has_current_agent, file: Arc::new(file), payload })
    }

    /// Returns the contents. Fails if they no longer match the hash, under which a host would cache them.
    pub(crate) async fn payload(&self) -> io::Result<&UploadPayload> {
        let Self { hash, size_bytes, file, .. } = self.clone();
        let read = move || {
            let bytes = read_all(&file, size_bytes)?;
            if sha256_hex(&bytes) == hash {
                Ok(UploadPayload::new(bytes))
            } else {
                Err(io::Error::other("the file has changed since Titan started"))
            }
        };
        self.payload.get_or_try_init(|| join_blocking(spawn_blocking(read))).await
    }
}

impl CachedHash {
    fn save(&self, cache_path: &Path) -> io::Result<()> {
        titan_fs::private_dir::ensure(titan_fs::parent_dir(cache_path))?;
        titan_fs::replace_shared_file(cache_path, &serde_json::to_vec(self)?)
    }
}

/// Identifies a version of a file, and the build of Titan that has examined it.
fn stamp(metadata: &fs::Metadata) -> String {
    let (device, inode, size_bytes) = (metadata.dev(), metadata.ino(), metadata.len());
    format!("{device} {inode} {size_bytes} {}.{} {}", metadata.ctime(), metadata.ctime_nsec(), titan_agent::SOURCE_HASH)
}

fn read_all(file: &File, size_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; size_bytes as usize];
    file.read_exact_at(&mut bytes, 0).map(|()| bytes)
}

#[cfg(test)]
impl UploadFile {
    #[cfg(target_os = "linux")] // The script tests run only on Linux.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Self {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(bytes, 0).unwrap();
        Self::with_cache(file, Path::new(""), None).unwrap()
    }

    /// Returns the contents if they have been read.
    pub(crate) fn loaded_payload(&self) -> Option<&UploadPayload> {
        self.payload.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes the file `program` in `dir` with a new inode, as an installer does.
    fn install(dir: &Path, contents: &str) {
        titan_fs::replace_file(&dir.join("program"), contents.as_bytes()).unwrap();
    }

    fn open(dir: &Path) -> UploadFile {
        let path = dir.join("program");
        UploadFile::with_cache(File::open(&path).unwrap(), &path, Some(&dir.join("cache"))).unwrap()
    }

    /// Returns a directory with a program whose hash is cached.
    fn installed_program() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        install(dir.path(), "old");
        assert!(open(dir.path()).loaded_payload().is_some());
        dir
    }

    #[tokio::test]
    async fn file_is_read_only_if_it_is_new_or_requested() {
        let dir = installed_program();
        let old = open(dir.path());
        assert!(old.loaded_payload().is_none());
        install(dir.path(), "new");
        assert_eq!([&old.hash, &open(dir.path()).hash], [&sha256_hex(b"old"), &sha256_hex(b"new")]);
        assert_eq!(old.payload().await.unwrap().bytes(), b"old");
    }

    #[tokio::test]
    async fn overwritten_file_is_not_uploaded_under_its_old_hash() {
        let dir = installed_program();
        let old = open(dir.path());
        fs::write(dir.path().join("program"), "new").unwrap();
        assert!(old.payload().await.unwrap_err().to_string().contains("has changed"));
    }
}
