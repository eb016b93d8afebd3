//! Finds committed files by their device and inode numbers.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use titan_config::paths::resolve_path;
use titan_spec::paths::{path_from_bytes, path_to_bytes};

#[derive(Debug, Default)]
pub(super) struct InodeIndex {
    paths_by_inode: BTreeMap<(u64, u64), Arc<[u8]>>,
    /// Paths that were committed after the last lookup. Their inodes are read at the next one.
    unindexed_paths: Vec<Arc<[u8]>>,
}

impl InodeIndex {
    pub(super) fn add(&mut self, path: Arc<[u8]>) {
        self.unindexed_paths.push(path);
    }

    /// Returns the committed path that refers to the same file as `path`. Files with several hard links are ignored.
    ///
    /// For example, `link/a` finds `out/a` if `link` is a symlink to `out`. On a case-insensitive file system, `Out/a`
    /// finds it too.
    pub(super) fn find_alias(&mut self, root: &Path, path: &Path) -> Option<Arc<[u8]>> {
        let inode_at = |path: &[u8]| {
            let metadata = resolve_path(root, path_from_bytes(path)).symlink_metadata().ok()?;
            (metadata.nlink() == 1).then(|| (metadata.dev(), metadata.ino()))
        };
        let inode = inode_at(path_to_bytes(path))?;
        self.paths_by_inode.extend(self.unindexed_paths.drain(..).filter_map(|path| Some((inode_at(&path)?, path))));
        // Check the indexed path again, because inode numbers are reused after a file is replaced.
        self.paths_by_inode.get(&inode).filter(|alias| inode_at(alias) == Some(inode)).cloned()
    }
}
