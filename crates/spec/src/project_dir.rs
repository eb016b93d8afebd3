//! Gives each declared path one spelling, because Titan matches inputs with outputs by their paths.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use serde::{Deserialize, Serialize};
use titan_config::as_text;
use titan_proto::files::{LocalPath, TaskPath, escape_glob, outside};

use crate::paths::{contains_slash_dot_slash, path_to_bytes};

/// Where the project is on the machine that submitted the batch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectDir {
    /// The absolute path without symlinks, from which `..` leads.
    #[serde(with = "as_text")]
    canonical: Vec<u8>,
    /// Other absolute paths of the project.
    #[serde(with = "as_text")]
    aliases: BTreeSet<Vec<u8>>,
    #[serde(with = "as_text")]
    home: Option<Vec<u8>>,
    /// How many of the project's ancestors the batch reaches with `..`. Absolute paths in them are spelled that way too.
    pub(crate) parent_count: usize,
}

impl ProjectDir {
    /// Finds the paths of `dir`, including the one that a shell would build from `$PWD`.
    pub fn find(dir: &Path, home: Option<&Path>) -> Self {
        let Ok(canonical) = dir.canonicalize() else { return Self::default() };
        let from_shell = std::env::var_os("PWD").map(|current_dir| PathBuf::from(current_dir).join(dir));
        let mut aliases = BTreeSet::new();
        for path in std::path::absolute(dir).into_iter().chain(from_shell).map(|path| titan_fs::normalize(&path)) {
            let is_plain = path.is_absolute() && !path.components().any(|name| name == Component::ParentDir);
            if is_plain && path != canonical && path.canonicalize().is_ok_and(|path| path == canonical) {
                aliases.insert(LocalPath::from_path(&path).to_vec());
            }
        }
        let home = home.map(|home| path_to_bytes(home).to_vec());
        Self { canonical: path_to_bytes(&canonical).to_vec(), aliases, home, parent_count: 0 }
    }

    pub fn is_unknown(&self) -> bool {
        *self == Self::default()
    }

    /// Expands `~/` in a declared path or glob, and makes it relative if it leads into the project or into one of the
    /// ancestors that the batch reaches. A path with an anchor stays as it is.
    pub fn relativize<'t>(&self, text: &'t [u8], is_glob: bool) -> Cow<'t, [u8]> {
        if self.canonical.is_empty()
            || !matches!(text.first(), Some(b'/' | b'.' | b'~'))
            || contains_slash_dot_slash(text)
        {
            return Cow::Borrowed(text);
        }
        let path = match (text.strip_prefix(b"~/"), &self.home) {
            (Some(rest), Some(home)) => {
                LocalPath::new([&if is_glob { escape_glob(home) } else { home.clone() }, &b"/"[..], rest].concat())
            }
            _ => TaskPath::new(text).local_path(),
        };
        if !outside::is_outside(&path) {
            return Cow::Borrowed(text);
        }
        let (names, project) = (names_of(&path), names_of(&self.canonical));
        // A glob has escapes in the parts that come from values, and none in its literal text.
        let shared_count = |names: &[&[u8]], dir: &[&[u8]]| {
            let is_same = |(name, other): &(&&[u8], &&[u8])| name == other || (is_glob && **name == escape_glob(other));
            names.iter().zip(dir).take_while(is_same).count()
        };
        let alias =
            self.aliases.iter().map(|alias| names_of(alias)).find(|alias| shared_count(&names, alias) == alias.len());
        let (parent_count, rest) = match alias {
            Some(alias) if path.starts_with(b"/") => (0, &names[alias.len()..]),
            _ if path.starts_with(b"/") => {
                let count = shared_count(&names, &project);
                if project.len() - count > self.parent_count {
                    return Cow::Owned(path.to_vec());
                }
                (project.len() - count, &names[count..])
            }
            _ => (0, &names[..]),
        };
        // The path may leave the project with `..`, and then return to it.
        let added_count = rest.iter().take_while(|name| **name == b"..").count();
        let (parent_count, rest) = (parent_count + added_count, &rest[added_count..]);
        let returning_count = shared_count(rest, &project[project.len().saturating_sub(parent_count)..]);
        let parents = std::iter::repeat_n(&b".."[..], parent_count - returning_count);
        let relative: Vec<&[u8]> = parents.chain(rest[returning_count..].iter().copied()).collect();
        Cow::Owned(if relative.is_empty() { b".".to_vec() } else { relative.join(&b'/') })
    }

    /// Returns the normalized local path of a declared path, without its anchor.
    pub(crate) fn local_path(&self, text: &[u8]) -> LocalPath {
        LocalPath::new(self.relativize(&LocalPath::new(text), /* is_glob */ false))
    }
}

fn names_of(path: &[u8]) -> Vec<&[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).collect()
}

#[cfg(test)]
impl From<&str> for ProjectDir {
    fn from(path: &str) -> Self {
        Self { canonical: path.into(), home: Some("/home".into()), ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_file_has_one_spelling() {
        for (parent_count, text, is_glob, expected) in [
            (0, "/home/a,b/x/y", false, "x/y"),
            (0, "/home//a,b/", false, "."),
            (0, "/home/a,b/../data", false, "../data"),
            (0, r"/home/a\,b/*", true, "*"),
            (0, "/home/a,bc/x", false, "/home/a,bc/x"),
            (0, "/home/a,b/./x", false, "/home/a,b/./x"),
            (0, "../a,b/x", false, "x"),
            (0, "../../home/data", false, "../data"),
            (0, "~/data", false, "/home/data"),
            (0, "~x", false, "~x"),
            (1, "~/data", false, "../data"),
            (1, "/data", false, "/data"),
        ] {
            let project = ProjectDir { parent_count, ..ProjectDir::from("/home/a,b") };
            assert_eq!(&*project.relativize(text.as_bytes(), is_glob), expected.as_bytes(), "{text}");
        }
    }
}
