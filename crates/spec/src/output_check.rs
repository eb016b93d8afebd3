//! Checks that an output can be written, before any work is done.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::fs::Access;
use rustix::io::Errno;
use titan_config::templates::shell::quote_path_for_message;
use titan_fs::output::is_special_file;
use titan_fs::parent_dir;

use crate::batch::job::OutputTarget;
use crate::paths::path_to_bytes;

/// Why an output cannot be written to its target.
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    #[error("the {kind} name is empty")]
    EmptyName { kind: &'static str },
    #[error("'{0}' is not a valid file name")]
    InvalidName(PathBuf),
    #[error("{0} is a directory: specify a file name")]
    IsDirectory(PathBuf),
    #[error("{0} is not a directory")]
    NotDirectory(PathBuf),
    #[error("directory {0} does not exist; create it with: mkdir -p {quoted}", quoted = quote_path_for_message(.0))]
    MissingDirectory(PathBuf),
    #[error("directory {path} is not writable: {source}")]
    NotWritable { path: PathBuf, source: Errno },
}

/// Checks that an output can be written to `target`, before any work is done. The target's path is relative to
/// `base_dir`.
pub fn check_target(target: &OutputTarget, base_dir: &Path) -> Result<(), TargetError> {
    let Some(path) = target.path() else { return Ok(()) };
    let full_path = base_dir.join(path);
    match target {
        OutputTarget::Directory(_) if path.is_empty() => Err(TargetError::EmptyName { kind: "directory" }),
        _ if path.is_empty() => Err(TargetError::EmptyName { kind: "file" }),
        OutputTarget::Directory(_) if full_path.exists() => check_writable(&full_path, path),
        OutputTarget::File(_) if is_special_file(&full_path) => Ok(()),
        OutputTarget::File(_) | OutputTarget::Video(_) if full_path.is_dir() => {
            Err(TargetError::IsDirectory(path.into()))
        }
        OutputTarget::File(_) | OutputTarget::Video(_)
            if path.file_name().is_none() || path_to_bytes(path).ends_with(b"/") =>
        {
            Err(TargetError::InvalidName(path.into()))
        }
        _ => check_writable(parent_dir(&full_path), parent_dir(path)),
    }
}

/// Canonicalizes a path, which does not have to exist.
pub fn canonical_path(path: &Path) -> PathBuf {
    let parent = fs::canonicalize(parent_dir(path)).unwrap_or_else(|_| parent_dir(path).to_owned());
    fs::canonicalize(path).unwrap_or_else(|_| parent.join(path.file_name().unwrap_or_default()))
}

/// Checks that files can be created in `dir`. Errors refer to the directory as `display_path`.
fn check_writable(dir: &Path, display_path: &Path) -> Result<(), TargetError> {
    match fs::metadata(dir) {
        Ok(metadata) if metadata.is_dir() => rustix::fs::access(dir, Access::WRITE_OK | Access::EXEC_OK)
            .map_err(|source| TargetError::NotWritable { path: display_path.into(), source }),
        Ok(_) => Err(TargetError::NotDirectory(display_path.into())),
        Err(_) => Err(TargetError::MissingDirectory(display_path.into())),
    }
}
