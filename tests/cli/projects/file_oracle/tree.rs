//! In-memory snapshots of directory trees.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The latest mtime that a task sets explicitly, in seconds since the Unix epoch. Any later mtime comes from the system
/// clock, so snapshots ignore it.
pub(super) const MAX_EXPLICIT_MTIME: i64 = 1_000_000_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum FileTreeNode {
    File {
        text: String,
        mode: u32,
        /// The modification time, if a task set it explicitly.
        explicit_mtime: Option<i64>,
    },
    /// A symlink and its target.
    Symlink(String),
    Directory {
        mode: u32,
    },
}

/// All entries below a directory, keyed by relative path.
pub(super) type FileTree = BTreeMap<String, FileTreeNode>;

/// Reads a directory recursively, skipping `.git`. Returns an empty tree if the directory does not exist.
pub(super) fn read(root: &Path) -> FileTree {
    let mut tree = FileTree::new();
    let mut pending_dirs = vec![root.to_owned()];
    while let Some(dir) = pending_dirs.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().map(Result::unwrap) {
            let path = entry.path();
            let metadata = entry.metadata().unwrap();
            let node = if entry.file_name() == ".git" {
                continue;
            } else if metadata.is_dir() {
                pending_dirs.push(path.clone());
                FileTreeNode::Directory { mode: metadata.mode() & 0o777 }
            } else if metadata.is_symlink() {
                FileTreeNode::Symlink(fs::read_link(&path).unwrap().display().to_string())
            } else {
                FileTreeNode::File {
                    text: fs::read_to_string(&path).unwrap(),
                    mode: metadata.mode() & 0o777,
                    explicit_mtime: Some(metadata.mtime()).filter(|mtime| *mtime <= MAX_EXPLICIT_MTIME),
                }
            };
            tree.insert(path.strip_prefix(root).unwrap().display().to_string(), node);
        }
    }
    tree
}

pub(super) fn without_directories(mut tree: FileTree) -> FileTree {
    tree.retain(|_, node| !matches!(node, FileTreeNode::Directory { .. }));
    tree
}

/// Returns the entries of `tree` that are missing or different in `other`.
pub(super) fn difference(tree: &FileTree, other: &FileTree) -> FileTree {
    tree.clone().into_iter().filter(|(path, node)| other.get(path) != Some(node)).collect()
}
