//! The files that a task has written, and what becomes of them unless an output names them.

use std::collections::HashSet;
use std::fs::{self, Metadata, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use titan_proto::files::{CACHE_MARKERS, is_cache_name, is_disposable_name, is_in_repository, parents};

use super::archive::join;
use super::place::path;

/// Something that a task has created or changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) place: Vec<u8>,
    pub(crate) is_directory: bool,
    pub(crate) bytes: u64,
    pub(crate) role: Role,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// `--sync` downloads it.
    Result,
    /// It is in a repository, or in a cache or environment that is not from the project. It is kept on the host.
    Cache,
    /// It is in a cache such as `__pycache__`, and is deleted.
    Disposable,
}

/// The directories whose contents have [`Role::Cache`].
#[derive(Debug, Default)]
pub(crate) struct Caches(HashSet<Vec<u8>>);

impl Caches {
    /// Returns the outermost cache or repository that a path is in, which may be the path itself.
    pub(crate) fn containing<'p>(&self, place: &'p [u8]) -> Option<&'p [u8]> {
        parents(place).chain([place]).find(|above| self.0.contains(*above) || is_in_repository(above))
    }
}

/// Collects the changes in a task directory. A directory must be added before its contents.
pub(crate) struct ChangeList<'a> {
    root: &'a Path,
    caches: Caches,
    changes: Vec<Change>,
}

impl<'a> ChangeList<'a> {
    pub(crate) fn new(root: &'a Path, inherited_caches: impl IntoIterator<Item = Vec<u8>>) -> Self {
        let mut list = Self { root, caches: Caches::default(), changes: Vec::new() };
        // The task may have replaced one with an ordinary directory.
        let is_cache =
            |place: &Vec<u8>| root.join(path(place)).symlink_metadata().ok().is_none_or(|it| list.is_cache(place, &it));
        list.caches = Caches(inherited_caches.into_iter().filter(is_cache).collect());
        list
    }

    pub(crate) fn add(&mut self, place: &[u8], metadata: &Metadata) {
        if !is_disposable(place) && self.caches.containing(place).is_none() && self.is_cache(place, metadata) {
            self.caches.0.insert(place.to_vec());
        }
        self.add_existing(place, metadata);
    }

    /// Adds a path that cannot be a new cache.
    pub(crate) fn add_existing(&mut self, place: &[u8], metadata: &Metadata) {
        let role = if is_disposable(place) {
            Role::Disposable
        } else if self.caches.containing(place).is_some() {
            Role::Cache
        } else {
            Role::Result
        };
        let bytes = if metadata.is_file() { metadata.len() } else { 0 };
        self.changes.push(Change { place: place.to_vec(), is_directory: metadata.is_dir(), bytes, role });
    }

    fn is_cache(&self, place: &[u8], metadata: &Metadata) -> bool {
        let name = place.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
        let is_marked = || CACHE_MARKERS.iter().any(|marker| self.root.join(path(place)).join(marker).exists());
        is_cache_name(name) || (metadata.is_dir() && is_marked())
    }

    /// Returns the changes, sorted by path.
    pub(crate) fn finish(mut self) -> (Vec<Change>, Caches) {
        self.changes.sort_unstable_by(|one, other| one.place.cmp(&other.place));
        (self.changes, self.caches)
    }
}

pub(crate) fn is_disposable(place: &[u8]) -> bool {
    place.split(|byte| *byte == b'/').any(is_disposable_name)
}

/// Calls `visit` for everything below `root`. A directory comes before its contents.
pub(crate) fn walk(root: &Path, mut visit: impl FnMut(&[u8], &Metadata)) {
    let mut directories = vec![Vec::new()];
    while let Some(directory) = directories.pop() {
        let absolute = root.join(path(&directory));
        let entries = fs::read_dir(&absolute).or_else(|_| {
            fs::set_permissions(&absolute, Permissions::from_mode(0o700))?;
            fs::read_dir(&absolute)
        });
        for entry in entries.into_iter().flatten().flatten() {
            let (place, Ok(metadata)) = (join(&directory, entry.file_name().as_bytes()), entry.metadata()) else {
                continue;
            };
            visit(&place, &metadata);
            if metadata.is_dir() {
                directories.push(place);
            }
        }
    }
}
