//! Lists a directory tree with its metadata. Large trees are read by several threads.

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use titan_blobs::archive::join_path;
use titan_blobs::parallel::map_chunks;
use titan_fs::as_path;

/// Maximum number of directories whose entries are in memory at once.
const MAX_GROUP_DIRS: usize = 64;

/// Calls `visit` for every descendant of `root`, visiting each directory before its contents, and the entries of a
/// directory in ascending order. Makes unreadable directories accessible first.
pub(super) fn walk(root: &Path, mut visit: impl FnMut(&[u8], &Metadata)) {
    let mut pending_dirs = vec![Vec::new()];
    let (mut dir_count, mut entry_count) = (0, 0);
    while !pending_dirs.is_empty() {
        let group = pending_dirs.split_off(pending_dirs.len().saturating_sub(MAX_GROUP_DIRS));
        let estimated_entry_count = group.len() * entry_count / usize::max(dir_count, 1);
        dir_count += group.len();
        for (rel_path, metadata) in read_dirs(root, &group, estimated_entry_count).iter().flatten() {
            entry_count += 1;
            visit(rel_path, metadata);
            if metadata.is_dir() {
                pending_dirs.push(rel_path.clone());
            }
        }
    }
}

/// The entries of a directory, each with its path relative to the root.
type DirListing = Vec<(Vec<u8>, Metadata)>;

fn read_dirs(root: &Path, dirs: &[Vec<u8>], estimated_entry_count: usize) -> Vec<DirListing> {
    let read_chunk = |chunk: &[Vec<u8>]| chunk.iter().map(|dir| read_dir(root, dir)).collect::<Vec<_>>();
    let results = map_chunks(dirs, estimated_entry_count, read_chunk).into_iter().flatten();
    // Retry after the threads have exited, because together they may have run out of file descriptors.
    let retry = |dir: &[u8], error: io::Error| {
        if error.kind() == io::ErrorKind::PermissionDenied {
            fs::set_permissions(root.join(as_path(dir)), Permissions::from_mode(0o700))?;
        }
        read_dir(root, dir)
    };
    dirs.iter().zip(results).flat_map(|(dir, result)| result.or_else(|error| retry(dir, error))).collect()
}

fn read_dir(root: &Path, dir: &[u8]) -> io::Result<DirListing> {
    let with_metadata =
        |entry: fs::DirEntry| Some((join_path(dir, entry.file_name().as_bytes()), entry.metadata().ok()?));
    let mut listing: DirListing = fs::read_dir(root.join(as_path(dir)))?.flatten().filter_map(with_metadata).collect();
    listing.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(listing)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use titan_proto::files::parent_dirs;

    use super::*;

    #[test]
    fn large_tree_is_visited_once_with_parents_first() {
        let root = tempfile::tempdir().unwrap();
        let dir_count = 2 * MAX_GROUP_DIRS + 1;
        for index in 0..dir_count {
            let dir = root.path().join(format!("{index}/sub"));
            fs::create_dir_all(&dir).unwrap();
            fs::write(dir.join("file"), "").unwrap();
            std::os::unix::fs::symlink("..", dir.join("loop")).unwrap();
        }
        let mut visited_paths = HashSet::new();
        walk(root.path(), |path, _| {
            assert!(parent_dirs(path).all(|parent| visited_paths.contains(parent)));
            assert!(visited_paths.insert(path.to_vec()));
        });
        assert_eq!(visited_paths.len(), 4 * dir_count);
    }
}
