//! Limits the age and the total size of the environments in the host cache.

use std::cmp::Reverse;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use titan_fs::cache::{self, COMPLETE_MARKER, CacheEntry};
use titan_fs::in_use::CacheUsers;

use super::walk::walk;

/// An environment is removed after it has been unused for this long.
const MAX_IDLE_TIME: Duration = Duration::from_hours(30 * 24);
/// The quota for all environments together.
const MAX_TOTAL_BYTES: u64 = 20 << 30;
/// An environment is kept for this long in any case, because the batch that installed it may not have started yet.
const MIN_IDLE_TIME: Duration = Duration::from_hours(1);

/// Removes the environments in `dir` that have expired, and then the least recently used ones that exceed the quota.
/// Keeps any that a running agent may use.
pub(crate) fn prune(dir: &Path) {
    let users = CacheUsers::read();
    let mut entries = list_unused(dir, Duration::ZERO);
    entries.sort_by_key(|entry| Reverse(entry.idle_time));
    let mut total_bytes: u64 = entries.iter().map(|entry| entry.size_bytes).sum();
    for entry in entries.iter().filter(|entry| entry.idle_time > MIN_IDLE_TIME + users.longest_run_time) {
        if entry.idle_time > MAX_IDLE_TIME || total_bytes > MAX_TOTAL_BYTES {
            remove(entry);
            total_bytes -= entry.size_bytes;
        }
    }
    for link in cache::dir_entries(dir).filter(|link| link.is_symlink() && !link.exists()) {
        cache::force_remove(&link);
    }
}

fn idle_time(environment: &Path) -> Option<Duration> {
    let metadata = environment.join(COMPLETE_MARKER).metadata().or_else(|_| environment.metadata());
    metadata.ok().map(|metadata| cache::age(&metadata))
}

pub(super) fn list_unused(dir: &Path, min_idle_time: Duration) -> Vec<CacheEntry> {
    let to_entry = |path: PathBuf| {
        let idle_time = idle_time(&path).filter(|idle_time| *idle_time >= min_idle_time)?;
        let mut size_bytes = 0;
        walk(&path, |_, metadata| size_bytes += metadata.len());
        Some(CacheEntry { path, size_bytes, idle_time })
    };
    cache::dir_entries(dir).filter(|path| !path.is_symlink() && path.is_dir()).filter_map(to_entry).collect()
}

/// Removes an environment, unless it is being installed or was used since it was listed.
pub(super) fn remove(entry: &CacheEntry) {
    let Ok(install_lock) = File::create(entry.path.with_added_extension("lock")) else { return };
    if install_lock.try_lock().is_ok() && idle_time(&entry.path) >= Some(entry.idle_time) {
        // The marker goes first, so that a half-deleted environment does not count as complete.
        cache::force_remove(&entry.path.join(COMPLETE_MARKER));
        cache::force_remove(&entry.path);
    }
}
