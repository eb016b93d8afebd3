//! Resolves the local paths that a configuration file contains.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

/// The directories that anchor the paths in a configuration file: relative paths and `~/` are resolved against them.
///
/// Resolved paths are absolute if these directories are absolute.
#[derive(Clone, Copy, Debug)]
pub struct Anchor<'p> {
    /// The directory against which relative paths are resolved.
    pub base_dir: &'p Path,
    /// The user's home directory, if known.
    pub home: Option<&'p Path>,
}

impl Anchor<'_> {
    /// Expands a leading `~/`, and resolves a relative path against the base directory.
    pub fn resolve(&self, path: &Path) -> PathBuf {
        self.base_dir.join(self.expand_tilde(path).as_deref().unwrap_or(path))
    }

    /// Replaces a leading `~/` with the home directory. Returns `None` if there is no such prefix or no home directory.
    ///
    /// The rest of the path is not normalized, because `/./` is significant in a task's file paths: `DIR/./PATH` is
    /// uploaded as `PATH`.
    pub fn expand_tilde(&self, path: &Path) -> Option<PathBuf> {
        let after_tilde = path.as_os_str().as_bytes().strip_prefix(b"~")?;
        let refers_to_home = after_tilde.is_empty() || after_tilde.starts_with(b"/");
        if !refers_to_home {
            return None;
        }
        let home = self.home?.as_os_str().as_bytes();
        Some(PathBuf::from(OsString::from_vec([home, after_tilde].concat())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_resolve_against_base_dir_or_home() {
        let anchor = Anchor { base_dir: Path::new("/lab"), home: Some(Path::new("/home/ann")) };
        for (path, expected) in [
            ("agents/arm", "/lab/agents/arm"),
            ("/opt/agent", "/opt/agent"),
            ("~/.ssh/lab", "/home/ann/.ssh/lab"),
            ("~", "/home/ann"),
            ("~ann/x", "/lab/~ann/x"),
        ] {
            assert_eq!(anchor.resolve(Path::new(path)), Path::new(expected));
        }
        assert_eq!(Anchor { home: None, ..anchor }.resolve(Path::new("~/x")), Path::new("/lab/~/x"));
    }
}
