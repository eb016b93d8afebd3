//! The files and symlinks below a directory.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Node {
    File { text: String, is_executable: bool },
    Symlink(String),
}

pub(super) type Tree = BTreeMap<String, Node>;

/// Reads a directory, without `.git`. A missing one is empty.
pub(super) fn read(root: &Path) -> Tree {
    let (mut tree, mut directories) = (Tree::new(), vec![root.to_owned()]);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().map(Result::unwrap) {
            let (path, metadata) = (entry.path(), entry.metadata().unwrap());
            let node = if metadata.is_dir() {
                directories.extend((entry.file_name() != ".git").then_some(path));
                continue;
            } else if metadata.is_symlink() {
                Node::Symlink(fs::read_link(&path).unwrap().display().to_string())
            } else {
                Node::File {
                    text: fs::read_to_string(&path).unwrap(),
                    is_executable: metadata.permissions().mode() & 0o100 != 0,
                }
            };
            tree.insert(path.strip_prefix(root).unwrap().display().to_string(), node);
        }
    }
    tree
}

/// Returns what `tree` has and `other` does not have in the same form.
pub(super) fn minus(tree: &Tree, other: &Tree) -> Tree {
    tree.clone().into_iter().filter(|(path, node)| other.get(path) != Some(node)).collect()
}
