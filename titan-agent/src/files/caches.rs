//! The caches on a host: what each holds that nothing is using, and how to remove it.
//!
//! Retained files and stored results are not caches, because they may be the only copies.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use titan_blobs::unused::UnusedBlobs;
use titan_fs::cache::{self, CacheEntry, VENV_COMPLETE_MARKER, VENVS_DIR};

use super::pool::WorkspacePool;
use super::project_cache;
use super::walk::walk;
use crate::executable_cache;
use crate::in_use_marker::CacheUsers;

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
    Venvs,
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
        caches.extend(in_each(VENVS_DIR).map(of_kind(CacheKind::Venvs)));
        caches
    }

    /// Lists the entries that nothing is using.
    ///
    /// A batch installs its agent and its Python environment before it starts, and cannot do so again. They therefore
    /// count as unused only if they were idle for `min_idle_time` before any of the running agents started.
    pub(super) fn list_unused(&self, min_idle_time: Duration) -> UnusedEntries {
        let users = CacheUsers::read();
        let min_idle_time = min_idle_time + users.longest_run_time;
        let (mut entries, lock) = match self.kind {
            CacheKind::Workspaces(pool) => (pool.list_idle(), None),
            CacheKind::Projects => (project_cache::list(&self.dir), None),
            CacheKind::Blobs => {
                let UnusedBlobs { entries, lock } = UnusedBlobs::list(&self.dir, users.has_old_release);
                (entries, lock)
            }
            // Another agent may run on another machine, where this one cannot see which executable it uses.
            CacheKind::Agents if users.count <= 1 => (executable_cache::list_unused(&self.dir, min_idle_time), None),
            CacheKind::Venvs if !users.has_old_release => (list_unused_venvs(&self.dir, min_idle_time), None),
            CacheKind::Agents | CacheKind::Venvs => (Vec::new(), None),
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
            CacheKind::Venvs => remove_venv(entry),
        }
        entry.path.symlink_metadata().is_err()
    }
}

fn venv_idle_time(venv: &Path) -> Option<Duration> {
    let metadata = venv.join(VENV_COMPLETE_MARKER).metadata().or_else(|_| venv.metadata());
    metadata.ok().map(|metadata| cache::age(&metadata))
}

fn list_unused_venvs(venvs_dir: &Path, min_idle_time: Duration) -> Vec<CacheEntry> {
    let to_entry = |path: PathBuf| {
        let idle_time = venv_idle_time(&path).filter(|idle_time| *idle_time > min_idle_time)?;
        let mut size_bytes = 0;
        walk(&path, |_, metadata| size_bytes += metadata.len());
        Some(CacheEntry { path, size_bytes, idle_time })
    };
    cache::dir_entries(venvs_dir).filter(|path| !path.is_symlink() && path.is_dir()).filter_map(to_entry).collect()
}

/// Removes a Python environment, unless it is being installed or was used since it was listed.
fn remove_venv(entry: &CacheEntry) {
    let Ok(install_lock) = File::create(entry.path.with_added_extension("lock")) else { return };
    if install_lock.try_lock().is_ok() && venv_idle_time(&entry.path) >= Some(entry.idle_time) {
        // The marker goes first, so that a half-deleted environment does not count as complete.
        cache::force_remove(&entry.path.join(VENV_COMPLETE_MARKER));
        cache::force_remove(&entry.path);
    }
}
