//! Recursive directory listing.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Recursively adds every entry under `dir` to `paths`, treating `root` as the file system root. The paths do not
/// include `root`.
///
/// Symlinks are not followed, and entries that disappear during the walk are skipped.
pub(super) fn collect_paths(root: &Path, dir: &Path, paths: &mut BTreeSet<PathBuf>) {
    let relative_dir = dir.trim_prefix("/");
    let Ok(entries) = fs::read_dir(root.join(relative_dir)) else { return };
    for entry in entries.flatten() {
        let path = dir.join(entry.file_name());
        if entry.file_type().is_ok_and(|file_type| file_type.is_dir()) {
            collect_paths(root, &path, paths);
        }
        paths.insert(path);
    }
}
