//! The two paths of a file: where it is on the user's machine, and where a task has it.
//!
//! Both are normalized when they are created, so two paths are the same if their bytes are. They dereference to those
//! bytes, which is the form that messages between processes and stored files use.

use std::borrow::Borrow;
use std::ffi::OsStr;
use std::fmt;
use std::ops::Deref;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::outside;

/// A path on the user's machine: relative to the project directory, or absolute. The empty path is that directory.
///
/// It has no empty or `.` components. Symlinks and `..` are not resolved. Cloning it does not copy the bytes.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LocalPath(Arc<[u8]>);

/// A path relative to the *task directory*, in which a task runs on its host. The empty path is that directory.
///
/// It has no empty or `.` components.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TaskPath(Vec<u8>);

impl LocalPath {
    /// Normalizes the text of a path.
    pub fn new(text: impl AsRef<[u8]>) -> Self {
        Self(normalize(text.as_ref()).into())
    }

    /// Normalizes a path of the operating system.
    pub fn from_path(path: &Path) -> Self {
        Self::new(path.as_os_str().as_bytes())
    }

    /// Normalizes a path, and makes it relative if it is below `root`, the project directory.
    pub fn in_project(root: &Path, path: impl AsRef<Path>) -> Self {
        Self::from_path(path.as_ref().trim_prefix(root))
    }

    /// Normalizes a path whose first `prefix_len` bytes are not part of its task path. Returns the new length too.
    ///
    /// Only that prefix can change: batch formats up to 6 stored it as the user had spelled it.
    pub fn with_prefix(text: &[u8], prefix_len: usize) -> (Self, usize) {
        let path = Self::new(text);
        let prefix_len = prefix_len.saturating_sub(text.len() - path.len());
        (path, prefix_len)
    }

    /// Returns a key that sorts before or at all paths that start with `prefix`, for searching a sorted collection.
    pub fn lower_bound(prefix: &[u8]) -> Self {
        Self(prefix.into())
    }

    /// Appends a relative path.
    #[must_use]
    pub fn join(&self, relative: &[u8]) -> Self {
        if self.is_empty() { Self::new(relative) } else { Self::new([self, &b"/"[..], relative].concat()) }
    }

    /// Returns true if `path` is this path, or is inside it.
    pub fn encloses(&self, path: &[u8]) -> bool {
        match &self[..] {
            b"" => !outside::is_outside(path),
            b"/" => path.starts_with(b"/"),
            dir => matches!(path.strip_prefix(dir), Some([] | [b'/', ..])),
        }
    }

    /// Returns the task path, given the length of the prefix that came before the anchor `/./`. For example, the
    /// length is 6 for `/data/./x/y`. Without an anchor it is 0, and a path [outside] the project is mirrored.
    pub fn task_path(&self, prefix_len: usize) -> TaskPath {
        TaskPath(match prefix_len {
            0 => outside::to_task_path(self).into_owned(),
            _ => self.get(prefix_len..).unwrap_or_default().to_vec(),
        })
    }
}

impl TaskPath {
    /// Normalizes the text of a path.
    pub fn new(text: impl AsRef<[u8]>) -> Self {
        Self(normalize(text.as_ref()))
    }

    /// Appends a relative path.
    #[must_use]
    pub fn join(&self, relative: &[u8]) -> Self {
        if self.is_empty() { Self::new(relative) } else { Self::new([self, &b"/"[..], relative].concat()) }
    }

    /// Returns the local path of a file that was declared without an anchor.
    pub fn local_path(&self) -> LocalPath {
        LocalPath(outside::to_local_path(self).into())
    }
}

impl From<TaskPath> for Vec<u8> {
    fn from(path: TaskPath) -> Self {
        path.0
    }
}

/// Removes the empty and `.` components of a path or a glob.
fn normalize(text: &[u8]) -> Vec<u8> {
    let mut path = Vec::with_capacity(text.len());
    for name in text.split(|byte| *byte == b'/').filter(|name| !matches!(name, [] | [b'.'])) {
        if !path.is_empty() || text.starts_with(b"/") {
            path.push(b'/');
        }
        path.extend_from_slice(name);
    }
    if path.is_empty() && text.starts_with(b"/") { b"/".to_vec() } else { path }
}

/// Implements the views and the stored form that both path types have.
macro_rules! impl_byte_path {
    ($name:ident) => {
        impl $name {
            /// Returns the path in the form that the file system takes.
            pub fn as_path(&self) -> &Path {
                Path::new(OsStr::from_bytes(self))
            }
        }

        impl Deref for $name {
            type Target = [u8];

            fn deref(&self) -> &[u8] {
                &self.0
            }
        }

        impl Borrow<[u8]> for $name {
            fn borrow(&self) -> &[u8] {
                self
            }
        }

        impl AsRef<Path> for $name {
            fn as_ref(&self) -> &Path {
                self.as_path()
            }
        }

        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                Self::new(text)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.as_path().fmt(f)
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_bytes(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                serde_bytes::ByteBuf::deserialize(deserializer).map(Self::new)
            }
        }
    };
}

impl_byte_path!(LocalPath);
impl_byte_path!(TaskPath);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    #[test]
    fn each_path_has_one_spelling() {
        for (text, expected) in
            [("./a//b/", "a/b"), (".", ""), ("//", "/"), ("/./a/.", "/a"), ("../a/../b", "../a/../b"), (".a", ".a")]
        {
            assert_eq!(&*LocalPath::new(text), expected.as_bytes(), "{text}");
        }
        assert_eq!(LocalPath::in_project(Path::new("/p"), "/p/./a"), "a".into());
        assert_eq!(LocalPath::in_project(Path::new("/p"), "/p2/a"), "/p2/a".into());
    }

    #[test]
    fn stored_prefix_keeps_its_task_path() {
        for (text, prefix_len, local_path, task_path) in [
            ("/data/x/y", 6, "/data/x/y", "x/y"),
            ("./out//x", 7, "out/x", "x"),
            ("/./etc/hosts", 3, "/etc/hosts", "etc/hosts"),
            ("./x", 2, "x", "x"),
            (".", 1, "", ""),
            ("./dir", 5, "dir", ""),
            ("../x", 0, "../x", ".titan-outside/parent-1/x"),
        ] {
            let (path, prefix_len) = LocalPath::with_prefix(text.as_bytes(), prefix_len);
            assert_eq!((path.task_path(prefix_len), path), (task_path.into(), local_path.into()), "{text}");
        }
    }

    #[test]
    fn directory_encloses_whole_components() {
        for (dir, path, expected) in [
            ("a", "a", true),
            ("a", "a/b", true),
            ("a", "ab", false),
            (".", "a", true),
            (".", "../a", false),
            ("/", "/a", true),
        ] {
            assert_eq!(LocalPath::new(dir).encloses(path.as_bytes()), expected, "{dir} and {path}");
        }
    }

    #[test]
    fn paths_are_stored_like_byte_vectors() {
        let stored = codec::encode(&b"a/b".to_vec()).unwrap();
        assert_eq!(codec::encode(&LocalPath::new("a/b")).unwrap(), stored);
        assert_eq!(codec::decode::<TaskPath>(&stored).unwrap(), "a/b".into());
    }
}
