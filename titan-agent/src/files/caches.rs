//! The caches on a host: what each holds that nothing is using, and how to remove it.
//!
//! Retained files and stored results are not caches, because they may be the only copies.

use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use titan_blobs::unused::UnusedBlobs;
use titan_fs::cache::{self, CacheEntry, ENVIRONMENTS_DIR};
use titan_fs::in_use::CacheUsers;

use super::pool::WorkspacePool;
use super::{environment_cache, project_cache};
use crate::executable_cache;

/// One cache.
#[derive(Debug)]
pub(super) struct Cache<'p> {
    pub(super) dir: PathBuf,
    kind: CacheKind<'p>,
}

#[derive(Debug, Clone, Copy)]
enum CacheKind<'p> {
    Workspaces(&'p WorkspacePool),
    Projects,
    Blobs,
    Agents,
    Environments,
}

/// The entries of a cache that may be evicted, least recently used first.
pub(super) struct UnusedEntries {
    pub(super) entries: Vec<CacheEntry>,
    /// Keeps other processes from starting to use the entries.
    _lock: Option<File>,
}

impl<'p> Cache<'p> {
    /// Returns the caches, starting with those that are cheapest to fill again. Some may not exist.
    pub(super) fn all(pool: &'p WorkspacePool, store_dirs: impl Iterator<Item = PathBuf>) -> Vec<Self> {
        let cache_dirs: Vec<PathBuf> = cache::existing_dirs().collect();
        let in_each = |name: &'static str| cache_dirs.iter().map(move |dir| dir.join(name));
        let mut store_dirs: Vec<PathBuf> = store_dirs.chain(in_each("blobs")).collect();
        store_dirs.sort();
        store_dirs.dedup();
        let of_kind = |kind| move |dir| Self { dir, kind };
        let mut caches = Vec::from_iter(pool.idle_dir().map(of_kind(CacheKind::Workspaces(pool))));
        caches.extend(in_each(project_cache::CACHE_SUBDIR).map(of_kind(CacheKind::Projects)));
        caches.extend(store_dirs.into_iter().map(of_kind(CacheKind::Blobs)));
        caches.extend(cache_dirs.iter().cloned().map(of_kind(CacheKind::Agents)));
        caches.extend(in_each(ENVIRONMENTS_DIR).map(of_kind(CacheKind::Environments)));
        caches
    }

    /// Lists the entries that nothing is using.
    ///
    /// A batch installs its agent and its environments before it starts, and cannot do so again. They therefore
    /// count as unused only if they were idle for `min_idle_time` before any of the running agents started.
    pub(super) fn list_unused(&self, min_idle_time: Duration) -> UnusedEntries {
        let users = CacheUsers::read();
        let min_idle_time = min_idle_time + users.longest_run_time;
        let (mut entries, lock) = match self.kind {
            CacheKind::Workspaces(pool) => (pool.list_idle(), None),
            CacheKind::Projects => (project_cache::list(&self.dir), None),
            CacheKind::Blobs => {
                let UnusedBlobs { entries, lock } = UnusedBlobs::list(&self.dir, users.has_user_without_pins);
                (entries, lock)
            }
            // Another agent may run on another machine, where this one cannot see which executable it uses.
            CacheKind::Agents if users.count <= 1 => (executable_cache::list_unused(&self.dir, min_idle_time), None),
            CacheKind::Environments => (environment_cache::list_unused(&self.dir, min_idle_time), None),
            CacheKind::Agents => (Vec::new(), None),
        };
        entries.sort_by_key(|entry| std::cmp::Reverse(entry.idle_time));
        UnusedEntries { entries, _lock: lock }
    }

    /// Removes an entry. Returns true if it is gone.
    pub(super) fn remove(&self, entry: &CacheEntry) -> bool {
        match self.kind {
            CacheKind::Workspaces(pool) => pool.remove_idle(&entry.path),
            CacheKind::Projects => project_cache::remove(&entry.path),
            CacheKind::Blobs => cache::force_remove(&entry.path),
            CacheKind::Agents => executable_cache::remove(&entry.path),
            CacheKind::Environments => environment_cache::remove(entry),
        }
        entry.path.symlink_metadata().is_err()
    }
}
