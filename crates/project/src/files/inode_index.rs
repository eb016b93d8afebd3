//! Finds committed files by their device and inode numbers.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use titan_config::paths::resolve_path;
use titan_proto::files::LocalPath;

#[derive(Debug, Default)]
pub(super) struct InodeIndex {
    paths_by_inode: BTreeMap<(u64, u64), LocalPath>,
    /// Paths that were committed after the last lookup. Their inodes are read at the next one.
    unindexed_paths: Vec<LocalPath>,
}

impl InodeIndex {
    pub(super) fn add(&mut self, path: LocalPath) {
        self.unindexed_paths.push(path);
    }

    /// Returns the committed path that refers to the same file as `path`. Files with several hard links are ignored.
    ///
    /// For example, `link/a` finds `out/a` if `link` is a symlink to `out`. On a case-insensitive file system, `Out/a`
    /// finds it too.
    pub(super) fn find_alias(&mut self, root: &Path, path: &LocalPath) -> Option<LocalPath> {
        let inode_at = |path: &LocalPath| {
            let metadata = resolve_path(root, path).symlink_metadata().ok()?;
            (metadata.nlink() == 1).then(|| (metadata.dev(), metadata.ino()))
        };
        let inode = inode_at(path)?;
        self.paths_by_inode.extend(self.unindexed_paths.drain(..).filter_map(|path| Some((inode_at(&path)?, path))));
        // Check the indexed path again, because inode numbers are reused after a file is replaced.
        self.paths_by_inode.get(&inode).filter(|alias| inode_at(alias) == Some(inode)).cloned()
    }
}
