//! The files, symlinks and directories below a directory.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

pub(super) const MAX_SET_TIME: i64 = 1_000_000_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Node {
    /// `set_time` is a modification time that a task has chosen.
    File {
        text: String,
        mode: u32,
        set_time: Option<i64>,
    },
    Symlink(String),
    Directory {
        mode: u32,
    },
}

pub(super) type Tree = BTreeMap<String, Node>;

/// Reads a directory, without `.git`. A missing one is empty.
pub(super) fn read(root: &Path) -> Tree {
    let mut tree = Tree::new();
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().map(Result::unwrap) {
            let path = entry.path();
            let metadata = entry.metadata().unwrap();
            let node = if entry.file_name() == ".git" {
                continue;
            } else if metadata.is_dir() {
                directories.push(path.clone());
                Node::Directory { mode: metadata.mode() & 0o777 }
            } else if metadata.is_symlink() {
                Node::Symlink(fs::read_link(&path).unwrap().display().to_string())
            } else {
                Node::File {
                    text: fs::read_to_string(&path).unwrap(),
                    mode: metadata.mode() & 0o777,
                    set_time: Some(metadata.mtime()).filter(|time| *time <= MAX_SET_TIME),
                }
            };
            tree.insert(path.strip_prefix(root).unwrap().display().to_string(), node);
        }
    }
    tree
}

pub(super) fn without_directories(mut tree: Tree) -> Tree {
    tree.retain(|_, node| !matches!(node, Node::Directory { .. }));
    tree
}

/// Returns what `tree` has and `other` does not have in the same form.
pub(super) fn minus(tree: &Tree, other: &Tree) -> Tree {
    tree.clone().into_iter().filter(|(path, node)| other.get(path) != Some(node)).collect()
}
