//! Retains the files that tasks wrote but the manager did not download, for `titan fetch`.
//!
//! The files are stored in the host's cache directory, under `kept/<batch key>`:
//!
//! | Path | Contents | Removed by |
//! |---|---|---|
//! | `<task>_<attempt>` | The only results of a completed task | The user |
//! | `results-<rendezvous name>` | The results that an exiting agent has stored | The next agent, or the user |
//! | `expiring/<task>_<attempt>` | What can be made again, or was fetched | A size limit and an age limit |

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use std::{fmt, io};

use serde::{Deserialize, Serialize};
use titan_blobs::archive::relative_symlink_target;
use titan_fs::{UMASK, as_path, cache, parent_dir};
use titan_platform::sync::lock;
use titan_proto::files::parent_dirs;
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::RetainedFiles;

use super::changes::{ChangeRole, FileChange};
use super::eviction::CacheEvictor;
use super::materialize;
use super::walk::walk;
use crate::units::format_bytes;

const CACHE_SUBDIR: &str = "kept";
/// The directory for a batch's files of [`Retention::Limited`].
const EXPIRING_DIR: &str = "expiring";
/// Maximum total size of the expiring files on a host.
const MAX_RETAINED_BYTES: u64 = 10 << 30;
/// How long a batch's expiring files are retained after the last attempt that added any.
const MAX_AGE: Duration = Duration::from_hours(14 * 24);
/// Each file and directory counts as at least this size, so that a size limit also bounds the number of files.
pub(super) const MIN_ACCOUNTED_BYTES: u64 = 4 << 10;

/// How long the ordinary files of an attempt are retained. Its caches are always limited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retention {
    /// The files are what a completed task has produced, because it declares no outputs.
    Permanent,
    /// The files would be permanent, but the host is a pod. They are sent at the end of the attempt's result.
    UntilSent,
    /// The attempt has failed, or the files are beside its declared outputs.
    Limited,
}

/// The retained files of one batch on this host.
#[derive(Debug)]
pub(crate) struct RetainedFileStore {
    /// Identifies the batch. Unlike the batch ID, the key is unique across machines.
    pub(crate) batch_key: u64,
    /// The disk usage of all expiring files, measured on first use.
    usage: Mutex<Option<RetainedUsage>>,
    evictor: Arc<CacheEvictor>,
}

#[derive(Debug)]
struct RetainedUsage {
    /// The [`EXPIRING_DIR`] of the current batch.
    batch_dir: PathBuf,
    /// The limit for all batches together.
    max_bytes: u64,
    batch_bytes: u64,
    /// The same directories of other batches and their sizes in bytes, newest first.
    other_batches: Vec<(PathBuf, u64)>,
}

/// Identifies an attempt of a task. Its `Display` form is used to name the attempt's directories.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct AttemptKey {
    pub(crate) task: TaskId,
    pub(crate) attempt: AttemptId,
}

impl AttemptKey {
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let (task, attempt) = name.split_once('_')?;
        Some(Self { task: TaskId::parse(task)?, attempt: AttemptId::parse(attempt)? })
    }
}

impl fmt::Display for AttemptKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}_{}", self.task, self.attempt)
    }
}

/// Returns the existing and possible directories of a batch that hold the directories of attempts.
fn parents_of_attempts(batch_key: u64) -> impl Iterator<Item = PathBuf> {
    batch_dirs(batch_key).flat_map(|batch_dir| [batch_dir.join(EXPIRING_DIR), batch_dir])
}

fn batch_dirs(batch_key: u64) -> impl Iterator<Item = PathBuf> {
    cache::existing_dirs().map(move |cache_dir| batch_dir(&cache_dir.join(CACHE_SUBDIR), batch_key))
}

fn batch_dir(retained_dir: &Path, batch_key: u64) -> PathBuf {
    retained_dir.join(format!("{batch_key:016x}"))
}

/// Lists the attempts of a batch that have retained files.
pub(crate) fn list_attempts(batch_key: u64) -> BTreeSet<AttemptKey> {
    let paths = parents_of_attempts(batch_key).flat_map(|parent| cache::dir_entries(&parent));
    paths.filter_map(|path| AttemptKey::parse(path.file_name()?.to_str()?)).collect()
}

/// Returns the directories that hold an attempt's retained files.
pub(crate) fn attempt_dirs(batch_key: u64, attempt: AttemptKey) -> impl Iterator<Item = PathBuf> {
    parents_of_attempts(batch_key).map(move |parent| parent.join(attempt.to_string())).filter(|dir| dir.is_dir())
}

/// Returns the directory with those of an attempt's files that do not expire, if there are any.
pub(crate) fn permanent_dir(batch_key: u64, attempt: AttemptKey) -> Option<PathBuf> {
    batch_dirs(batch_key).map(|batch_dir| batch_dir.join(attempt.to_string())).find(|dir| dir.is_dir())
}

/// Lets the files of an attempt expire, because the user has a copy of them.
pub(crate) fn release(batch_key: u64, attempt: AttemptKey, evictor: &CacheEvictor) -> io::Result<()> {
    for batch_dir in batch_dirs(batch_key) {
        let attempt_dir = batch_dir.join(attempt.to_string());
        let mut files = Vec::new();
        walk(&attempt_dir, |rel_path, metadata| {
            if !metadata.is_dir() {
                files.push(rel_path.to_vec());
            }
        });
        let expiring_dir = batch_dir.join(EXPIRING_DIR).join(attempt.to_string());
        move_files(&attempt_dir, &expiring_dir, files.iter().map(Vec::as_slice), evictor)?;
        cache::force_remove(&attempt_dir);
    }
    Ok(())
}

/// Returns the files in which previous agents of this name have stored results.
pub(crate) fn result_files(rendezvous_name: &str) -> impl Iterator<Item = PathBuf> {
    let dir_name = results_dir_name(rendezvous_name);
    cache::subdirectory_entries(CACHE_SUBDIR).flat_map(move |batch_dir| cache::dir_entries(&batch_dir.join(&dir_name)))
}

fn results_dir_name(rendezvous_name: &str) -> String {
    format!("results-{rendezvous_name}")
}

/// Returns a suffix for an error about a full disk, with the size of the retained files. It is empty if there are none.
pub(crate) fn full_disk_note() -> &'static str {
    // Any number of tasks may fail, so the files are measured only once.
    static NOTE: OnceLock<String> = OnceLock::new();
    NOTE.get_or_init(|| match cache::subdirectory_entries(CACHE_SUBDIR).map(|dir| accounted_dir_bytes(&dir)).sum() {
        0 => String::new(),
        bytes => format!("; the host keeps {} of task files for 'titan fetch' or 'titan clean'", format_bytes(bytes)),
    })
}

/// Deletes the expiring files of batches that are older than [`MAX_AGE`].
pub(crate) fn remove_expired() {
    let is_expired = |dir: &PathBuf| fs::metadata(dir).is_ok_and(|metadata| cache::age(&metadata) > MAX_AGE);
    let expiring_dirs = cache::subdirectory_entries(CACHE_SUBDIR).map(|batch_dir| batch_dir.join(EXPIRING_DIR));
    for expiring_dir in expiring_dirs.filter(is_expired) {
        remove_expiring_dir(&expiring_dir);
    }
}

fn remove_expiring_dir(expiring_dir: &Path) {
    cache::force_remove(expiring_dir);
    // This fails if the batch has other files.
    let _ = fs::remove_dir(parent_dir(expiring_dir));
}

impl RetainedFileStore {
    pub(crate) fn new(batch_key: u64, evictor: Arc<CacheEvictor>) -> Self {
        Self { batch_key, usage: Mutex::default(), evictor }
    }

    /// Creates the directory in which the agent of this name stores its results.
    pub(crate) fn create_results_dir(&self, rendezvous_name: &str) -> io::Result<PathBuf> {
        let dir = self.batch_dir()?.join(results_dir_name(rendezvous_name));
        self.evictor.retry_if_full(&dir, || fs::create_dir_all(&dir)).map(|()| dir)
    }

    /// Moves these output files of an attempt from `sent_dir` to its retained files, unless they are already there.
    /// Returns their new paths.
    pub(crate) fn retain_outputs(
        &self,
        attempt_key: AttemptKey,
        sent_dir: Option<&Path>,
        rel_paths: &[Vec<u8>],
    ) -> io::Result<Vec<PathBuf>> {
        let attempt_dir = self.batch_dir()?.join(attempt_key.to_string());
        let paths: Vec<PathBuf> = rel_paths.iter().map(|rel_path| attempt_dir.join(as_path(rel_path))).collect();
        for (rel_path, path) in rel_paths.iter().zip(&paths) {
            if !path.exists() {
                let sent_dir = sent_dir.ok_or(io::ErrorKind::NotFound)?;
                let source = sent_dir.join(as_path(rel_path));
                move_files(sent_dir, &attempt_dir, [&rel_path[..]].into_iter(), &self.evictor)?;
                // The source remains if it was copied, and would be copied again with the attempt's other files.
                cache::force_remove(&source);
            }
        }
        Ok(paths)
    }

    fn batch_dir(&self) -> io::Result<PathBuf> {
        let create_dir = || cache::create_subdirectory(CACHE_SUBDIR);
        Ok(batch_dir(&self.evictor.retry_if_full(&cache::preferred_dir(), create_dir)?, self.batch_key))
    }

    /// Moves the changed files from `task_dir` into the host's cache directory. Returns `None` if no files stay
    /// there. Fails if permanent files are lost; for any others, it calls `warn`.
    pub(crate) fn retain(
        &self,
        attempt_key: AttemptKey,
        task_dir: &Path,
        changes: Vec<FileChange>,
        retention: Retention,
        warn: impl Fn(String),
    ) -> io::Result<Option<RetainedFiles>> {
        let (mut retained, limited): (Vec<_>, Vec<_>) = changes
            .into_iter()
            .filter(|change| change.role != ChangeRole::Disposable)
            .partition(|change| retention != Retention::Limited && change.role == ChangeRole::Output);
        if has_files(&retained) {
            self.move_changes(task_dir, &self.batch_dir()?.join(attempt_key.to_string()), &retained)?;
        }
        if retention == Retention::UntilSent {
            retained.clear();
        }
        if has_files(&limited) {
            match self.retain_limited(attempt_key, task_dir, limited, &warn) {
                Ok(limited) => retained.extend(limited),
                Err(error) => warn(format!("cannot keep files that were not downloaded, so they are deleted: {error}")),
            }
        }
        Ok(summarize(attempt_key, &retained))
    }

    /// Retains as many of `changes` as the limit allows, and returns those.
    fn retain_limited(
        &self,
        attempt_key: AttemptKey,
        task_dir: &Path,
        mut changes: Vec<FileChange>,
        warn: &dyn Fn(String),
    ) -> io::Result<Vec<FileChange>> {
        // The final term accounts for the attempt's own directory.
        let accounted_bytes = |changes: &[FileChange]| {
            changes.iter().map(|change| change.size_bytes.max(MIN_ACCOUNTED_BYTES)).sum::<u64>() + MIN_ACCOUNTED_BYTES
        };
        let attempt_dir = {
            let mut usage = lock(&self.usage);
            let usage = match &mut *usage {
                Some(usage) => usage,
                unmeasured => unmeasured.insert(RetainedUsage::measure(&self.batch_dir()?, MAX_RETAINED_BYTES)),
            };
            if let Some(cache_change) = changes.iter().find(|change| change.role == ChangeRole::Cache)
                && !usage.has_space_for_caches(accounted_bytes(&changes))
            {
                let cache_path = as_path(&cache_change.path).display();
                warn(format!(
                    "no room to keep caches such as {cache_path}, so they are deleted; declare any results as outputs"
                ));
                changes.retain(|change| change.role != ChangeRole::Cache);
            }
            usage.reserve(accounted_bytes(&changes))?;
            usage.batch_dir.join(attempt_key.to_string())
        };
        self.move_changes(task_dir, &attempt_dir, &changes).map(|()| changes)
    }

    fn move_changes(&self, task_dir: &Path, attempt_dir: &Path, changes: &[FileChange]) -> io::Result<()> {
        let files = changes.iter().filter(|change| !change.is_dir).map(|change| &change.path[..]);
        move_files(task_dir, attempt_dir, files, &self.evictor)
    }
}

fn has_files(changes: &[FileChange]) -> bool {
    changes.iter().any(|change| !change.is_dir)
}

/// Describes the files among `changes` that are worth retaining. Returns `None` if there are none.
pub(crate) fn summarize(attempt_key: AttemptKey, changes: &[FileChange]) -> Option<RetainedFiles> {
    let files = changes.iter().filter(|change| !change.is_dir && change.role != ChangeRole::Disposable);
    // The summary names the largest output, or the largest build cache file if there are no outputs.
    let largest_file =
        files.clone().rev().max_by_key(|change| (change.role == ChangeRole::Output, change.size_bytes))?;
    Some(RetainedFiles {
        task: attempt_key.task,
        attempt: attempt_key.attempt,
        file_count: files.clone().count() as u64,
        total_bytes: files.map(|change| change.size_bytes).sum(),
        largest_path: String::from_utf8_lossy(&largest_file.path).into_owned(),
    })
}

fn accounted_dir_bytes(dir: &Path) -> u64 {
    let mut bytes = 0;
    walk(dir, |_, metadata| bytes += metadata.len().max(MIN_ACCOUNTED_BYTES));
    bytes
}

impl RetainedUsage {
    fn measure(batch_dir: &Path, max_bytes: u64) -> Self {
        let mut other_batches: Vec<PathBuf> =
            cache::dir_entries(parent_dir(batch_dir)).map(|dir| dir.join(EXPIRING_DIR)).collect();
        let batch_dir = batch_dir.join(EXPIRING_DIR);
        other_batches.retain(|dir| *dir != batch_dir && dir.exists());
        other_batches.sort_by_cached_key(|dir| {
            std::cmp::Reverse(fs::metadata(dir).and_then(|metadata| metadata.modified()).ok())
        });
        let other_batches = other_batches
            .into_iter()
            .map(|dir| {
                let size_bytes = accounted_dir_bytes(&dir);
                (dir, size_bytes)
            })
            .collect();
        Self { batch_bytes: accounted_dir_bytes(&batch_dir), batch_dir, max_bytes, other_batches }
    }

    fn total_bytes(&self) -> u64 {
        self.batch_bytes + self.other_batches.iter().map(|(_, bytes)| bytes).sum::<u64>()
    }

    /// Returns true if the total would stay within half of `max_bytes`. Build caches are retained only under that
    /// condition, so that they do not displace outputs.
    fn has_space_for_caches(&self, additional_bytes: u64) -> bool {
        self.total_bytes() + additional_bytes <= self.max_bytes / 2
    }

    /// Reserves space for the current batch, evicting the oldest other batches if needed. Never evicts files of the
    /// current batch, because they were already reported to the user.
    fn reserve(&mut self, additional_bytes: u64) -> io::Result<()> {
        if self.batch_bytes + additional_bytes > self.max_bytes {
            return Err(io::Error::other(format!("the batch's kept files would exceed {} GiB", self.max_bytes >> 30)));
        }
        self.batch_bytes += additional_bytes;
        while self.total_bytes() > self.max_bytes
            && let Some((oldest, _)) = self.other_batches.pop()
        {
            remove_expiring_dir(&oldest);
        }
        Ok(())
    }
}

/// Moves files and symlinks from `source_root` to the same relative paths below `dest_root`. Continues after an error,
/// and returns the first one.
pub(crate) fn move_files<'p>(
    source_root: &Path,
    dest_root: &Path,
    rel_paths: impl Iterator<Item = &'p [u8]>,
    evictor: &CacheEvictor,
) -> io::Result<()> {
    let mut last_parent = None;
    let mut result = Ok(());
    for rel_path in rel_paths {
        let parent = parent_dirs(rel_path).next_back().unwrap_or_default();
        if last_parent.replace(parent) != Some(parent) {
            result = result.and(evictor.retry_if_full(dest_root, || create_parents(source_root, dest_root, rel_path)));
        }
        let dest = dest_root.join(as_path(rel_path));
        result = result.and(evictor.retry_if_full(dest_root, || move_file(source_root, &dest, rel_path)));
    }
    result
}

/// Creates the ancestors of `rel_path` below `dest_root`, with the modes that they have below `source_root`.
fn create_parents(source_root: &Path, dest_root: &Path, rel_path: &[u8]) -> io::Result<()> {
    fs::create_dir_all(dest_root)?;
    for parent in parent_dirs(rel_path).map(as_path) {
        let mode = source_root.join(parent).metadata()?.permissions().mode();
        DirBuilder::new().recursive(true).mode(mode | 0o700).create(dest_root.join(parent))?;
        // A reused directory has the default mode.
        if mode & 0o077 != 0o077 & !*UMASK {
            fs::set_permissions(dest_root.join(parent), Permissions::from_mode(mode | 0o700))?;
        }
    }
    Ok(())
}

fn move_file(source_root: &Path, dest: &Path, rel_path: &[u8]) -> io::Result<()> {
    let source = source_root.join(as_path(rel_path));
    let metadata = fs::symlink_metadata(&source)?;
    if metadata.is_symlink() {
        let target = fs::read_link(&source)?;
        let Some(target) = relative_symlink_target(source_root, rel_path, &target) else {
            // Downloads reject symlinks that point outside the directory, so save the target in a regular file instead.
            return fs::write(dest.with_added_extension("symlink"), target.as_os_str().as_bytes());
        };
        let _ = fs::remove_file(dest);
        return symlink(as_path(&target), dest);
    }
    let readable_permissions = Permissions::from_mode(metadata.permissions().mode() | 0o400);
    if readable_permissions != metadata.permissions() {
        fs::set_permissions(&source, readable_permissions.clone())?;
    }
    if !metadata.is_file() || fs::rename(&source, dest).is_ok() {
        return Ok(());
    }
    // The rename failed, for example because the cache is on another file system. Copy the file instead.
    let _ = fs::remove_file(dest);
    let copy = || {
        let mut dest_file = materialize::create_private_file(dest)?;
        titan_platform::fs::copy(&mut File::open(&source)?, &mut dest_file)?;
        dest_file.set_modified(metadata.modified()?)?;
        dest_file.set_permissions(readable_permissions)
    };
    copy().inspect_err(|_| drop(fs::remove_file(dest)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_evicts_only_expiring_files_of_other_batches() {
        let root = tempfile::tempdir().unwrap();
        for (name, age_hours) in [("old/expiring", 2), ("new/expiring", 1), ("oldest/0.0_1-1", 3)] {
            fs::create_dir_all(root.path().join(name)).unwrap();
            fs::write(root.path().join(name).join("file"), vec![0; 40_000]).unwrap();
            let mtime = cache::wall_clock() - Duration::from_hours(age_hours);
            File::open(root.path().join(name)).unwrap().set_modified(mtime).unwrap();
        }
        let batches_exist = || ["old", "new"].map(|name| root.path().join(name).exists());
        let mut usage = RetainedUsage::measure(&root.path().join("current"), 100_000);
        assert!(!usage.has_space_for_caches(20_000));
        usage.reserve(20_000).unwrap();
        assert_eq!(batches_exist(), [true, true]);
        usage.reserve(1).unwrap();
        assert_eq!(batches_exist(), [false, true]);
        assert!(usage.reserve(80_000).is_err());
        assert_eq!(batches_exist(), [false, true]);
        usage.reserve(70_000).unwrap();
        assert_eq!(batches_exist(), [false, false]);
        assert!(root.path().join("oldest/0.0_1-1/file").exists());
    }
}
