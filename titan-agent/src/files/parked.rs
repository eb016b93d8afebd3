//! Keeps idle copies of synced projects in the host cache, so that the next batch copies only what has changed.
//!
//! A copy moves in and out by a rename, which is also what gives it to exactly one agent. If the scratch directory is on another
//! file system than the cache, the rename fails and nothing is kept.

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use titan_platform::machine;
use titan_proto::codec;
use titan_proto::command::ProjectId;
use titan_proto::files::Entry;

use super::pool::total_bytes;
use super::stamp::Stamp;
use super::workspace::Workspace;
use crate::cache;

/// Subdirectory of the cache. Each copy is a directory `PROJECT-BYTES-RANDOM`, with [`FILES`] and [`MANIFEST`] in it.
const DIRECTORY: &str = "projects";
const FILES: &str = "files";
const MANIFEST: &str = "manifest";
const MAX_AGE: Duration = Duration::from_hours(7 * 24);

/// The boot ID, since the files are not synced; the inputs; and their stamps.
type Manifest = (String, Vec<Entry>, Vec<Option<Stamp>>);

/// Moves copies into the cache, and evicts the oldest ones beyond `max_bytes`.
pub(crate) fn park(idle: Vec<(ProjectId, Workspace)>, max_bytes: u64) {
    let Some(Ok(directory)) = (!idle.is_empty()).then(|| cache::subdirectory(DIRECTORY)) else { return };
    for (project, workspace) in idle {
        let name =
            format!("{:016x}-{}-{:x}", project.0, total_bytes(&workspace.shared), RandomState::new().hash_one(0));
        if store(&workspace, &directory.join(&name)).is_err() {
            cache::remove(&directory.join(name));
        }
    }
    let aged = |copy: PathBuf| Some((cache::age(&fs::metadata(&copy).ok()?), copy));
    let mut copies: Vec<(Duration, PathBuf)> = cache::children(&directory).filter_map(aged).collect();
    titan_collections::sort(&mut copies);
    let mut total = 0_u64;
    for (age, copy) in copies {
        let bytes = name_of(&copy).split('-').nth(1).and_then(|bytes| bytes.parse().ok()).unwrap_or(u64::MAX);
        match total.checked_add(bytes).filter(|sum| *sum <= max_bytes && age <= MAX_AGE) {
            Some(sum) => total = sum,
            None => cache::remove(&copy),
        }
    }
    let _ = fs::remove_dir(directory);
}

fn store(workspace: &Workspace, copy: &Path) -> io::Result<()> {
    fs::create_dir(copy)?;
    fs::rename(&workspace.path, copy.join(FILES))?;
    let manifest =
        codec::encode_long(&(machine::boot(), &*workspace.shared, &workspace.stamps)).map_err(io::Error::other)?;
    fs::write(copy.join(MANIFEST), [&crc32fast::hash(&manifest).to_le_bytes()[..], &manifest].concat())
}

/// Moves a copy of the project out of the cache to `path`.
pub(crate) fn take(project: ProjectId, path: &Path) -> Option<Workspace> {
    let prefix = format!("{:016x}-", project.0);
    let mut copies =
        cache::entries(DIRECTORY).filter(|copy| name_of(copy).starts_with(&prefix) && copy.join(MANIFEST).exists());
    let copy = copies.find(|copy| fs::rename(copy.join(FILES), path).is_ok())?;
    let manifest = read_manifest(&copy.join(MANIFEST));
    cache::remove(&copy);
    let workspace = manifest.map(|(_, shared, stamps)| Workspace::existing(path.to_owned(), Arc::new(shared), stamps));
    if workspace.is_none() {
        cache::remove(path);
    }
    workspace
}

fn read_manifest(path: &Path) -> Option<Manifest> {
    let bytes = fs::read(path).ok()?;
    let (_, manifest) =
        bytes.split_first_chunk().filter(|(crc, manifest)| crc32fast::hash(manifest).to_le_bytes() == **crc)?;
    codec::decode_long(manifest).ok().filter(|(boot, ..): &Manifest| *boot == machine::boot())
}

fn name_of(copy: &Path) -> &str {
    copy.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}
