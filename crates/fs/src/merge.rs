//! Moves one directory tree into another.

use std::path::Path;
use std::{fs, io};

/// Moves a file or directory to `to`. If both are directories, their contents are merged recursively.
pub fn merge_into(from: &Path, to: &Path) -> io::Result<()> {
    if from.is_symlink() || !from.is_dir() || !to.is_dir() {
        return fs::rename(from, to);
    }
    for entry in fs::read_dir(from)?.collect::<io::Result<Vec<_>>>()? {
        merge_into(&entry.path(), &to.join(entry.file_name()))?;
    }
    fs::remove_dir(from)
}
