//! Recognizes the absolute paths that lead into the project, which are the same as relative ones.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use serde::{Deserialize, Serialize};
use titan_config::as_text;
use titan_proto::files::{escape_glob, outside};

use crate::paths::{contains_slash_dot_slash, normalize, path_to_bytes};

/// The absolute paths of the project on the machine that submitted the batch. Symlinks can give it several.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ProjectDir(#[serde(with = "as_text")] BTreeSet<Vec<u8>>);

impl ProjectDir {
    /// Finds the paths of `dir`, including the one that a shell would build from `$PWD`.
    pub fn find(dir: &Path) -> Self {
        let Ok(canonical) = dir.canonicalize() else { return Self::default() };
        let from_shell = std::env::var_os("PWD").map(|current_dir| PathBuf::from(current_dir).join(dir));
        let mut paths = BTreeSet::from([path_to_bytes(&canonical).to_vec()]);
        for path in std::path::absolute(dir).into_iter().chain(from_shell).map(|path| titan_fs::normalize(&path)) {
            let is_plain = path.is_absolute() && !path.components().any(|name| name == Component::ParentDir);
            if is_plain && path.canonicalize().is_ok_and(|path| path == canonical) {
                paths.insert(normalize(path_to_bytes(&path)));
            }
        }
        Self(paths)
    }

    pub fn is_unknown(&self) -> bool {
        self.0.is_empty()
    }

    /// Makes a declared path or glob relative if it is absolute, leads into the project and has no anchor.
    pub fn relativize<'t>(&self, text: &'t [u8], is_glob: bool) -> Cow<'t, [u8]> {
        if !text.starts_with(b"/") || contains_slash_dot_slash(text) {
            return Cow::Borrowed(text);
        }
        let path = normalize(text);
        for dir in self.0.iter().rev() {
            let dir = dir.strip_suffix(b"/").unwrap_or(dir);
            // A glob has escapes in the parts that come from values, and none in its literal text.
            let rest = path.strip_prefix(dir).or_else(|| path.strip_prefix(&escape_glob(dir)[..]).filter(|_| is_glob));
            match rest {
                Some([] | [b'/']) => return Cow::Borrowed(b"."),
                Some([b'/', relative @ ..]) => return Cow::Owned(relative.to_vec()),
                _ => {}
            }
        }
        Cow::Borrowed(text)
    }

    /// Returns the normalized local path of a declared path or glob, without its anchor.
    pub(crate) fn local_path(&self, text: &[u8]) -> Vec<u8> {
        normalize(&self.relativize(&outside::to_local_path(&normalize(text)), /* is_glob */ false))
    }
}

#[cfg(test)]
impl From<&str> for ProjectDir {
    fn from(path: &str) -> Self {
        Self([path.into()].into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_absolute_paths_into_the_project_become_relative() {
        let project = ProjectDir::from("/home/a,b");
        for (text, is_glob, expected) in [
            ("/home/a,b/x/y", false, "x/y"),
            ("/home//a,b/", false, "."),
            ("/home/a,b/../data", false, "../data"),
            (r"/home/a\,b/*", true, "*"),
            ("/home/a,bc/x", false, "/home/a,bc/x"),
            ("/home/a,b/./x", false, "/home/a,b/./x"),
        ] {
            assert_eq!(&*project.relativize(text.as_bytes(), is_glob), expected.as_bytes(), "{text}");
        }
    }
}
