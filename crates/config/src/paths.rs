//! Resolves a batch's paths against its project directory.

use std::io;
use std::path::{Path, PathBuf};

use titan_fs::error_with_path;

/// Name of the directory on a host that mirrors files uploaded for a detached batch. Below this directory, each file
/// has the same path as on the machine that submitted the batch.
pub const MIRRORED_FILES_DIR: &str = "files-of-others";

/// Resolves one of a batch's paths, such as an input or output, against the project directory `root`.
///
/// If `root` is inside a [`MIRRORED_FILES_DIR`], absolute paths refer to the machine that submitted the batch, so they
/// are mapped into the mirror directory as well.
pub fn resolve_path(root: &Path, path: impl AsRef<Path>) -> PathBuf {
    let path = path.as_ref();
    let mirror_dir =
        root.ancestors().find(|ancestor| ancestor.file_name().is_some_and(|name| name == MIRRORED_FILES_DIR));
    match (mirror_dir, path.strip_prefix("/")) {
        // The mirror's parent is the batch's directory on this host. A path inside the batch's directory already refers
        // to this host, so it must not be mapped.
        (Some(mirror_dir), Ok(relative_path))
            if !mirror_dir.parent().is_some_and(|batch_dir| path.starts_with(batch_dir)) =>
        {
            mirror_dir.join(relative_path)
        }
        _ => root.join(path),
    }
}

/// Returns an error if the project directory no longer exists.
///
/// Call this before creating an output's parent directories, which would silently recreate the project directory.
pub fn check_project_exists(root: &Path) -> io::Result<()> {
    std::fs::metadata(root.join(".")).map(drop).map_err(|error| error_with_path(root, &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absolute_paths_resolve_into_mirror_dir() {
        let root = Path::new("/d/k3f9/files-of-others/home/ann");
        assert_eq!(resolve_path(root, "a"), root.join("a"));
        assert_eq!(resolve_path(root, "/data/a"), Path::new("/d/k3f9/files-of-others/data/a"));
        assert_eq!(resolve_path(root, "/d/k3f9/stdin"), Path::new("/d/k3f9/stdin"));
        assert_eq!(resolve_path(Path::new("/home/ann"), "/data/a"), Path::new("/data/a"));
    }
}
