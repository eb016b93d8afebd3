//! Folder and home directory against which a file's local paths are resolved.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

/// Resolves paths against a folder, and `~/` against the home. The result is absolute if these are.
#[derive(Clone, Copy, Debug)]
pub struct Anchor<'p> {
    pub folder: &'p Path,
    pub home: Option<&'p Path>,
}

impl Anchor<'_> {
    pub fn path(&self, path: &Path) -> PathBuf {
        self.folder.join(self.below_home(path).as_deref().unwrap_or(path))
    }

    /// Replaces a leading `~/` by the home; none for other paths. The rest keeps its bytes: `/./` has a meaning in
    /// paths of files.
    pub fn below_home(&self, path: &Path) -> Option<PathBuf> {
        let below = path.as_os_str().as_bytes().strip_prefix(b"~")?;
        let is_home = below.is_empty() || below.starts_with(b"/");
        let home = self.home.filter(|_| is_home)?.as_os_str().as_bytes();
        Some(PathBuf::from(OsString::from_vec([home, below].concat())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_relative_to_the_folder_or_to_the_home() {
        let anchor = Anchor { folder: Path::new("/lab"), home: Some(Path::new("/home/ann")) };
        for (path, full) in [
            ("agents/arm", "/lab/agents/arm"),
            ("/opt/agent", "/opt/agent"),
            ("~/.ssh/lab", "/home/ann/.ssh/lab"),
            ("~", "/home/ann"),
            ("~ann/x", "/lab/~ann/x"),
        ] {
            assert_eq!(anchor.path(Path::new(path)), Path::new(full));
        }
        assert_eq!(Anchor { home: None, ..anchor }.path(Path::new("~/x")), Path::new("/lab/~/x"));
    }
}
