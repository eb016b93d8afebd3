//! Remembers the hashes of the large files that a client has uploaded, so that a manager on this host need not compute
//! them again.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use titan_proto::files::BlobId;

/// A smaller file is hashed quickly enough.
const MIN_FILE_BYTES: u64 = 256 << 10;

/// Distinguishes a file from one that has replaced it. Uploaded files are never modified in place. The status change
/// time is of no use, because it changes whenever a file is linked.
#[derive(Debug, PartialEq, Eq)]
struct FileIdentity {
    inode: u64,
    size_bytes: u64,
    modified: SystemTime,
}

impl FileIdentity {
    fn of(path: &Path) -> Option<Self> {
        let metadata = path.symlink_metadata().ok()?;
        Some(Self { inode: metadata.ino(), size_bytes: metadata.len(), modified: metadata.modified().ok()? })
    }
}

#[derive(Debug, Default)]
pub(super) struct UploadedHashes(BTreeMap<PathBuf, (FileIdentity, BlobId)>);

impl UploadedHashes {
    /// Records the hash of the file that is now at `path`.
    pub(super) fn insert(&mut self, path: PathBuf, blob: BlobId) {
        match FileIdentity::of(&path).filter(|identity| identity.size_bytes >= MIN_FILE_BYTES) {
            Some(identity) => self.0.insert(path, (identity, blob)),
            None => self.0.remove(&path),
        };
    }

    /// Returns the files that have not been replaced since, with their hashes.
    pub(super) fn current(&self) -> Vec<(PathBuf, BlobId)> {
        let current = self.0.iter().filter(|(path, (identity, _))| FileIdentity::of(path).as_ref() == Some(identity));
        current.map(|(path, (_, blob))| (path.clone(), *blob)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_file_loses_its_hash() {
        let directory = tempfile::tempdir().unwrap();
        let [path, link, replacement] = ["file", "link", "new"].map(|name| directory.path().join(name));
        let content = vec![0; MIN_FILE_BYTES as usize];
        std::fs::write(&path, &content).unwrap();
        let mut hashes = UploadedHashes::default();
        hashes.insert(path.clone(), BlobId::of(&content));
        std::fs::hard_link(&path, link).unwrap();
        assert_eq!(hashes.current(), [(path.clone(), BlobId::of(&content))]);

        std::fs::write(&replacement, vec![1; content.len()]).unwrap();
        std::fs::rename(replacement, path).unwrap();
        assert_eq!(hashes.current(), []);
    }
}
