//! Follows the symlinks among inputs, which are sent as symlinks.
//!
//! A symlink is *external* if its target is outside the task directory. One that dangles locally needs no target.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use titan_fs::{normalize, parent_dir};
use titan_proto::files::{BlobId, LocalPath, TaskPath, parent_dirs};
use titan_spec::batch::OldOutputs;
use titan_spec::paths::{path_from_bytes, path_to_bytes, printable_path};

use super::InputError;
use super::listing::{InputFile, InputFileKind, mtime_ns};

/// Maximum number of entries behind one symlink that are compared between runs.
const MAX_HASHED_ENTRIES: usize = 100_000;

/// Fails if a symlink would dangle in the task directory, although it does not locally.
///
/// `files` must be sorted by task path. `is_sent_otherwise` gets each target in the task directory that they lack.
pub fn require_targets<'a>(
    links: impl IntoIterator<Item = &'a InputFile>,
    files: &[InputFile],
    is_sent_otherwise: &dyn Fn(&LocalPath) -> bool,
) -> Result<(), InputError> {
    let find =
        |path: &[u8]| files.binary_search_by(|file| file.task_path[..].cmp(path)).ok().map(|index| &files[index]);
    for link in links {
        let InputFileKind::Symlink { target } = &link.kind else { continue };
        let target_path = normalize(&parent_dir(link.task_path.as_path()).join(path_from_bytes(target)));
        let target_path = TaskPath::new(path_to_bytes(&target_path));
        let is_around_link = link.task_path.as_path().starts_with(&target_path);
        // A symlink on the way to the target is checked by itself.
        let is_behind_link =
            parent_dirs(&target_path).filter_map(find).any(|file| file.kind != InputFileKind::Directory);
        let is_listed = is_around_link || is_behind_link || find(&target_path).is_some();
        let is_sent = !link.is_external_symlink() && (is_listed || is_sent_otherwise(&target_path.local_path()));
        if !is_sent && link.local_path.exists() {
            let target = link.local_path.read_link().unwrap_or_default();
            return Err(InputError::UnsentTarget {
                link: printable_path(&link.task_path.local_path()),
                target: printable_path(target.as_os_str().as_bytes()),
            });
        }
    }
    Ok(())
}

/// Hashes the names, sizes and modification times of the files that an external symlink leads to, apart from the batch
/// file's own outputs. Returns `None` if they are too many.
pub(crate) fn hash_target(link: &InputFile, old_outputs: &OldOutputs) -> Option<BlobId> {
    let mut pending: Vec<(PathBuf, LocalPath)> = vec![(link.local_path.clone(), link.task_path.local_path())];
    let mut hashes = Vec::new();
    let mut visited_dirs = BTreeSet::new();
    let mut entry_count = 0;
    while let Some((path, local_path)) = pending.pop() {
        // The task cannot read such an entry either.
        let Ok(metadata) = path.metadata() else { continue };
        if metadata.is_file() && old_outputs.get(&local_path).is_none() {
            let (size, mtime) = (metadata.len().to_le_bytes(), mtime_ns(&metadata).to_le_bytes());
            hashes.push(BlobId::of_parts([&size[..], &mtime, &local_path]));
        } else if metadata.is_dir() && visited_dirs.insert(path.canonicalize().ok()) {
            for name in sorted_names(&path) {
                entry_count += 1;
                pending.push((path.join(&name), local_path.join(name.as_os_str().as_bytes())));
            }
        }
        if entry_count > MAX_HASHED_ENTRIES {
            return None;
        }
    }
    Some(BlobId::of_parts(hashes))
}

fn sorted_names(dir: &Path) -> Vec<PathBuf> {
    let entries = titan_fs::cache::dir_entries(dir).take(MAX_HASHED_ENTRIES + 1);
    let mut names: Vec<PathBuf> = entries.filter_map(|path| path.file_name().map(PathBuf::from)).collect();
    names.sort_unstable();
    names
}
