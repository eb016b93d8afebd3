//! Lists the files of a store that no process needs, so that they can be evicted when the disk fills.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use titan_fs::cache::{CacheEntry, age, dir_entries};

use crate::partial::{self, PartialDirOwner};
use crate::pins::PinnedBlobs;
use crate::store::{EVICTION_GRACE_PERIOD, parse_blob_id};

/// The blobs and the interrupted downloads that are not pinned. No process starts to use them while `lock` is held.
#[derive(Debug)]
pub struct UnusedBlobs {
    pub entries: Vec<CacheEntry>,
    pub lock: Option<File>,
}

impl UnusedBlobs {
    /// If `has_user_without_pins` is set, omits the files that were used recently.
    pub fn list(store_dir: &Path, has_user_without_pins: bool) -> Self {
        let lock = File::open(store_dir).ok().filter(|dir| dir.lock().is_ok());
        let pinned = PinnedBlobs::read(store_dir);
        let omits_recent = has_user_without_pins || pinned.has_remote_user;
        let mut entries = Vec::new();
        for dir in dir_entries(store_dir) {
            let name_prefix: &[u8] = match PartialDirOwner::of(&dir) {
                None => b"",
                Some(PartialDirOwner::ThisHost) => partial::FILE_PREFIX.as_bytes(),
                Some(PartialDirOwner::LocalProcess | PartialDirOwner::OtherHost) => continue,
            };
            for path in dir_entries(&dir) {
                let name = path.file_name().unwrap_or_default().as_encoded_bytes();
                let Some(blob) = name.strip_prefix(name_prefix).and_then(parse_blob_id) else { continue };
                if !pinned.contains(blob)
                    && let Ok(metadata) = path.symlink_metadata()
                    && !(omits_recent && age(&metadata) < EVICTION_GRACE_PERIOD)
                {
                    entries.push(CacheEntry { path, size_bytes: metadata.blocks() * 512, idle_time: age(&metadata) });
                }
            }
        }
        Self { entries, lock }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use titan_proto::files::BlobId;

    use super::*;
    use crate::pins::PinTable;
    use crate::store::{BlobStore, blob_path};

    /// Returns a store with the blobs `a` and `b`, and a table whose pins apply to it.
    fn filled_store() -> (tempfile::TempDir, BlobStore, PinTable) {
        let parent = tempfile::tempdir().unwrap();
        let mut store = BlobStore::open(parent.path().join("titan/blobs"), u64::MAX).unwrap();
        for content in ["a", "b"] {
            let mut partial = store.create_partial(BlobId::of(content)).unwrap();
            partial.write(content.as_bytes()).unwrap();
            assert!(store.commit(partial, |_| false).unwrap());
        }
        let table = PinTable::default();
        table.add_store(&store.dir);
        (parent, store, table)
    }

    fn unused_contents(store_dir: &Path, has_user_without_pins: bool) -> String {
        let entries = UnusedBlobs::list(store_dir, has_user_without_pins).entries;
        let mut contents: Vec<String> = entries.iter().map(|entry| fs::read_to_string(&entry.path).unwrap()).collect();
        contents.sort();
        contents.concat()
    }

    #[test]
    fn blob_is_unused_once_its_last_pin_is_dropped() {
        let (_parent, store, table) = filled_store();
        // Under another path, only the pin file shows the pins, as it does for another process.
        let store_dir = store.dir.join("../blobs");
        let first_pin = table.pin(["a", "b"].map(BlobId::of).into_iter());
        let second_pin = table.pin([BlobId::of("b")].into_iter());
        assert_eq!(unused_contents(&store_dir, false), "");
        drop(first_pin);
        assert_eq!(unused_contents(&store_dir, false), "a");
        drop(second_pin);
        assert_eq!(unused_contents(&store_dir, false), "ab");
        assert_eq!(unused_contents(&store_dir, true), "", "both were used recently");
    }

    #[test]
    fn unlocked_pin_file_counts_only_if_it_is_from_another_machine() {
        for (dir_name, expected) in [(partial::process_dir_name(1), "ab"), (".incoming-elsewhere-1".to_owned(), "b")] {
            let (_parent, store, _table) = filled_store();
            for content in ["a", "b"] {
                let file = File::open(blob_path(&store.dir, BlobId::of(content))).unwrap();
                file.set_modified(std::time::UNIX_EPOCH).unwrap();
            }
            fs::create_dir(store.dir.join(&dir_name)).unwrap();
            fs::write(store.dir.join(&dir_name).join("pins-0"), &BlobId::of("a").0[..8]).unwrap();
            assert_eq!(unused_contents(&store.dir, false), expected, "{dir_name}");
        }
    }

    #[test]
    fn interrupted_download_is_unused_unless_it_is_pinned() {
        let (_parent, store, table) = filled_store();
        store.resume_partial(BlobId::of("cd"), 2).unwrap().write(b"c").unwrap();
        assert_eq!(unused_contents(&store.dir, false), "abc");
        let _pin = table.pin([BlobId::of("cd")].into_iter());
        assert_eq!(unused_contents(&store.dir, false), "ab");
    }
}
