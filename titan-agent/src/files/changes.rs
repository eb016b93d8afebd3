//! Lists the files that a task wrote, and classifies them as outputs, build caches or disposable files.

use std::collections::HashSet;
use std::fs::Metadata;
use std::path::Path;

use titan_blobs::database::{database_of_log, is_database};
use titan_fs::as_path;
use titan_proto::files::{CACHE_MARKER_FILES, is_cache_or_git_name, is_disposable_cache, is_in_git_dir, parent_dirs};

use super::stamp::{MetadataStamp, stamp_of};

/// A file, directory or symlink that a task created or modified.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct FileChange {
    /// The path, relative to the task directory.
    pub(crate) path: Vec<u8>,
    pub(crate) is_dir: bool,
    /// The size of a regular file, or 0 for any other file type.
    pub(crate) size_bytes: u64,
    pub(crate) role: ChangeRole,
    pub(super) stamp: MetadataStamp,
}

/// Determines how a change is handled if no declared output covers it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChangeRole {
    /// An ordinary file, which `--sync` downloads.
    Output,
    /// Part of a Git directory, or of a build cache or virtual environment that was not uploaded with the user's
    /// project. It stays on the host instead of being downloaded.
    Cache,
    /// Part of a cache that is cheap to rebuild, such as `__pycache__`. It is deleted.
    Disposable,
}

/// The root directories of the build caches in a task directory. Their contents have the role [`ChangeRole::Cache`].
#[derive(Debug, Default)]
pub(crate) struct BuildCacheRoots(HashSet<Vec<u8>>);

impl BuildCacheRoots {
    /// Returns the outermost build cache or Git directory that contains `rel_path`. This may be `rel_path` itself.
    pub(crate) fn root_of<'p>(&self, rel_path: &'p [u8]) -> Option<&'p [u8]> {
        parent_dirs(rel_path).chain([rel_path]).find(|ancestor| self.0.contains(*ancestor) || is_in_git_dir(ancestor))
    }
}

/// Collects the changes in a task directory. A directory must be added before its contents.
pub(crate) struct ChangeCollector<'a> {
    root: &'a Path,
    cache_roots: BuildCacheRoots,
    changes: Vec<FileChange>,
}

impl<'a> ChangeCollector<'a> {
    /// Creates a collector for the task directory `root`. `inherited_caches` are the roots of the build caches that the
    /// task received from its dependencies.
    pub(crate) fn new(root: &'a Path, inherited_caches: impl IntoIterator<Item = Vec<u8>>) -> Self {
        let mut collector = Self { root, cache_roots: BuildCacheRoots::default(), changes: Vec::new() };
        // The task may have replaced an inherited cache with an ordinary directory.
        let is_still_cache = |rel_path: &Vec<u8>| {
            root.join(as_path(rel_path))
                .symlink_metadata()
                .ok()
                .is_none_or(|metadata| collector.is_cache_root(rel_path, &metadata))
        };
        collector.cache_roots = BuildCacheRoots(inherited_caches.into_iter().filter(is_still_cache).collect());
        collector
    }

    /// Records a change. If the path is the root of a new build cache, records that too.
    pub(crate) fn add(&mut self, rel_path: &[u8], metadata: &Metadata) {
        if !is_disposable(rel_path)
            && self.cache_roots.root_of(rel_path).is_none()
            && self.is_cache_root(rel_path, metadata)
        {
            self.cache_roots.0.insert(rel_path.to_vec());
        }
        self.add_modified_input(rel_path, metadata);
    }

    /// Records a change to a path that existed as an input. Unlike [`Self::add`], this never treats the path as a new
    /// build cache.
    pub(crate) fn add_modified_input(&mut self, rel_path: &[u8], metadata: &Metadata) {
        let role = if is_disposable(rel_path) {
            ChangeRole::Disposable
        } else if self.cache_roots.root_of(rel_path).is_some() {
            ChangeRole::Cache
        } else {
            ChangeRole::Output
        };
        let size_bytes = if metadata.is_file() { metadata.len() } else { 0 };
        self.changes.push(FileChange {
            path: rel_path.to_vec(),
            is_dir: metadata.is_dir(),
            size_bytes,
            role,
            stamp: stamp_of(metadata),
        });
    }

    /// Records a change to each database of which the task wrote only the transaction log, because that log is useless
    /// without this version of the database. Returns their paths. Call this after all other changes are added.
    pub(crate) fn add_logged_databases(&mut self) -> Vec<Vec<u8>> {
        let mut databases = Vec::new();
        for index in 0..self.changes.len() {
            let log = &self.changes[index];
            if log.size_bytes == 0 {
                continue;
            }
            let Some(database) = database_of_log(&log.path) else { continue };
            let path = self.root.join(as_path(database));
            if let Some(metadata) = path.symlink_metadata().ok().filter(Metadata::is_file)
                && is_database(&path)
                && !self.changes.iter().any(|change| change.path == database)
            {
                let database = database.to_vec();
                self.add_modified_input(&database, &metadata);
                databases.push(database);
            }
        }
        databases
    }

    fn is_cache_root(&self, rel_path: &[u8], metadata: &Metadata) -> bool {
        let name = rel_path.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
        let has_cache_marker_file =
            || CACHE_MARKER_FILES.iter().any(|file_name| self.root.join(as_path(rel_path)).join(file_name).exists());
        is_cache_or_git_name(name) || (metadata.is_dir() && has_cache_marker_file())
    }

    /// Returns the changes, sorted by path, and the build cache roots.
    pub(crate) fn finish(mut self) -> (Vec<FileChange>, BuildCacheRoots) {
        self.changes.sort_unstable_by(|a, b| a.path.cmp(&b.path));
        (self.changes, self.cache_roots)
    }
}

/// Returns true if the path is part of a cache that is cheap to rebuild, such as `__pycache__`.
pub(crate) fn is_disposable(rel_path: &[u8]) -> bool {
    rel_path.split(|byte| *byte == b'/').any(is_disposable_cache)
}
