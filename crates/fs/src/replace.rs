//! Replaces files atomically: a reader sees either the old file or the complete new one.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::path::error_with_path;
use crate::permissions::write_private;

/// Calls `create` to create a file or link at `temp_path`, and renames it to `path`. An error names `path`.
///
/// No other process may use `temp_path`. It does not exist when `create` is called, or after a failure.
pub fn replace_with(path: &Path, temp_path: &Path, create: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    // A killed process may have left the file behind. If it cannot be removed, `create` reports the reason.
    let _ = fs::remove_file(temp_path);
    create(temp_path).and_then(|()| fs::rename(temp_path, path)).map_err(|error| {
        let _ = fs::remove_file(temp_path);
        error_with_path(path, &error)
    })
}

/// Replaces a private file that has only one writer. The file is not synced.
pub fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace_with(path, &single_writer_temp_path(path), |temp_path| write_private(temp_path, bytes).map(drop))
}

/// Like [`replace_file`], but several processes may replace the file concurrently.
pub fn replace_shared_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temp_path = path.with_added_extension(format!("{}.new", std::process::id()));
    replace_with(path, &temp_path, |temp_path| write_private(temp_path, bytes).map(drop))
}

/// Like [`replace_file`], but syncs the new contents before the rename. The parent directory is not synced.
pub fn replace_and_sync(path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace_with(path, &single_writer_temp_path(path), |temp_path| {
        titan_platform::fs::sync(&write_private(temp_path, bytes)?)
    })
}

/// Removes a file that [`replace_file`] writes, and the temporary file that a killed writer may have left. Ignores
/// errors, because neither file need exist.
pub fn remove_replaced_file(path: &Path) {
    let _ = fs::remove_file(path);
    let _ = fs::remove_file(single_writer_temp_path(path));
}

fn single_writer_temp_path(path: &Path) -> PathBuf {
    path.with_added_extension("new")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn failure_keeps_old_file_removes_temporary_file_and_names_path() {
        let dir = tempfile::tempdir().unwrap();
        let (path, temp_path) = (dir.path().join("state"), dir.path().join("partial"));
        replace_file(&path, b"old").unwrap();
        let write_half = |path: &Path| fs::write(path, "ne").and(Err(io::ErrorKind::StorageFull.into()));
        let error = replace_with(&path, &temp_path, write_half).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert!(error.to_string().starts_with(&format!("{}: ", path.display())), "{error}");
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert!(!temp_path.exists());
    }

    #[test]
    fn leftover_temporary_link_is_not_written_through() {
        let dir = tempfile::tempdir().unwrap();
        let (path, other_path) = (dir.path().join("state"), dir.path().join("other"));
        fs::write(&other_path, "other").unwrap();
        symlink(&other_path, path.with_added_extension("new")).unwrap();
        replace_and_sync(&path, b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::read(&other_path).unwrap(), b"other");
    }
}
