//! Stores idle workspaces (task directories with a copy of the user's project) in the host's cache directory, so that
//! the next batch copies only the files that changed.
//!
//! A workspace enters and leaves the cache by an atomic rename, so only one agent can claim it. If the workspace and
//! the cache are on different file systems, the rename fails and the workspace is not cached.

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use titan_fs::cache::{self, CacheEntry};
use titan_platform::machine;
use titan_proto::codec;
use titan_proto::command::ProjectId;
use titan_proto::files::FileEntry;

use super::pool::total_bytes;
use super::stamp::MetadataStamp;
use super::workspace::TaskWorkspace;

/// The subdirectory of the host's cache directory that holds the workspaces. Each entry is a directory named
/// `<project ID>-<size in bytes>-<random suffix>` that contains [`FILES_DIR`] and [`MANIFEST_FILE`].
pub(super) const CACHE_SUBDIR: &str = "projects";
const FILES_DIR: &str = "files";
const MANIFEST_FILE: &str = "manifest";
const MAX_AGE: Duration = Duration::from_hours(7 * 24);

/// Describes a cached workspace: the [`machine::boot_token`], the project's file entries, and the metadata of each
/// entry's copy.
///
/// Cached files are not flushed to disk, so a crash may corrupt them. The boot token changes on every reboot, which
/// invalidates the workspace.
type WorkspaceManifest = (String, Vec<FileEntry>, Vec<Option<MetadataStamp>>);

/// Moves workspaces into the cache. Then evicts expired entries, and the oldest entries that do not fit in `max_bytes`.
pub(crate) fn store_all(workspaces: Vec<(ProjectId, TaskWorkspace)>, max_bytes: u64) {
    if workspaces.is_empty() {
        return;
    }
    let Ok(projects_dir) = cache::create_subdirectory(CACHE_SUBDIR) else { return };
    for (project, workspace) in workspaces {
        let name = format!(
            "{:016x}-{}-{:x}",
            project.0,
            total_bytes(&workspace.shared_inputs),
            RandomState::new().hash_one(0)
        );
        if store(&workspace, &projects_dir.join(&name)).is_err() {
            cache::force_remove(&projects_dir.join(name));
        }
    }
    let mut entries = list(&projects_dir);
    entries.sort_by_key(|entry| entry.idle_time);
    let mut cached_bytes = 0_u64;
    for CacheEntry { path, size_bytes, idle_time: age } in entries {
        match cached_bytes.checked_add(size_bytes).filter(|new_total| *new_total <= max_bytes && age <= MAX_AGE) {
            Some(new_total) => cached_bytes = new_total,
            None => remove(&path),
        }
    }
    // This succeeds only if the directory is empty.
    let _ = fs::remove_dir(projects_dir);
}

/// Lists the entries in `projects_dir`.
pub(super) fn list(projects_dir: &Path) -> Vec<CacheEntry> {
    let to_entry = |path: PathBuf| {
        let size_bytes = file_name(&path).split('-').nth(1).and_then(|size| size.parse().ok()).unwrap_or(u64::MAX);
        Some(CacheEntry { idle_time: cache::age(&fs::metadata(&path).ok()?), size_bytes, path })
    };
    cache::dir_entries(projects_dir).filter_map(to_entry).collect()
}

pub(super) fn remove(entry_dir: &Path) {
    // The manifest goes first, so that an agent that claims the half-deleted workspace does not use it.
    cache::force_remove(&entry_dir.join(MANIFEST_FILE));
    cache::force_remove(entry_dir);
}

fn store(workspace: &TaskWorkspace, entry_dir: &Path) -> io::Result<()> {
    fs::create_dir(entry_dir)?;
    fs::rename(&workspace.path, entry_dir.join(FILES_DIR))?;
    let manifest = codec::encode_large(&(machine::boot_token(), &*workspace.shared_inputs, &workspace.shared_stamps))
        .map_err(io::Error::other)?;
    fs::write(entry_dir.join(MANIFEST_FILE), [&crc32fast::hash(&manifest).to_le_bytes()[..], &manifest].concat())
}

/// Moves a cached workspace of `project` to `dest`. Returns `None` if there is no valid one.
pub(crate) fn take(project: ProjectId, dest: &Path) -> Option<TaskWorkspace> {
    let prefix = format!("{:016x}-", project.0);
    let mut entries = cache::subdirectory_entries(CACHE_SUBDIR)
        .filter(|entry_dir| file_name(entry_dir).starts_with(&prefix) && entry_dir.join(MANIFEST_FILE).exists());
    let entry_dir = entries.find(|entry_dir| fs::rename(entry_dir.join(FILES_DIR), dest).is_ok())?;
    let manifest = read_manifest(&entry_dir.join(MANIFEST_FILE));
    cache::force_remove(&entry_dir);
    let workspace = manifest
        .map(|(_, shared_inputs, stamps)| TaskWorkspace::from_parts(dest.to_owned(), Arc::new(shared_inputs), stamps));
    if workspace.is_none() {
        cache::force_remove(dest);
    }
    workspace
}

/// Reads a manifest. Returns `None` if it is corrupt or was written before the last reboot.
fn read_manifest(path: &Path) -> Option<WorkspaceManifest> {
    let content = fs::read(path).ok()?;
    let (_, manifest) =
        content.split_first_chunk().filter(|(crc, manifest)| crc32fast::hash(manifest).to_le_bytes() == **crc)?;
    codec::decode_large(manifest)
        .ok()
        .filter(|(boot_token, ..): &WorkspaceManifest| *boot_token == machine::boot_token())
}

fn file_name(entry_dir: &Path) -> &str {
    entry_dir.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}
