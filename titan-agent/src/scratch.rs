//! The agent's scratch directory, which holds idle task directories and is removed when the agent exits.
//!
//! If the agent and its watcher are both killed, for example by a batch system or a power failure, the same user's next
//! agent removes the directory.
//!
//! Before the directory is removed, the files of unfinished attempts are moved to the store of retained files. Because
//! another process may do this, all required state is in the directory itself:
//!
//! - `task-NAME.started` is the start marker of an attempt.
//! - `sent-NAME` holds outputs that the manager has not acknowledged.
//! - `outside-NAME` holds files that a task wrote to `..`.
//! - `batch` contains the batch's key.
//!
//! While a task runs, its directory `task-NAME` is the only entry of a *private parent*, so that tasks do not share
//! `..`. Private parents are siblings of the scratch directory, so Titan never deletes files that a task writes to
//! `../..`.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

use titan_collections::SortedMap;
use titan_platform::StorageMedium;
use titan_platform::fs::storage_medium;
use titan_platform::machine;
use titan_platform::sync::lock;
use titan_proto::id::AttemptId;

use crate::cache::{self, force_remove};
use crate::files::retained::{AttemptKey, RetainedFileStore};
use crate::files::start_marker::changes_since;
use crate::private_dir;

const TASK_PREFIX: &str = "task-";
const SENT_PREFIX: &str = "sent-";
const OUTSIDE_PREFIX: &str = "outside-";
const KEY_FILE: &str = "batch";
/// Name prefix of scratch directories.
const SCRATCH_PREFIX: &str = "titan-scratch-";
const PRIVATE_PARENT_PREFIX: &str = "titan-task-";
/// Parent of the fallback scratch directory.
const FALLBACK_PARENT: &str = "/var/tmp";

/// The agent's scratch directory and its alternative locations. Each is created on demand, under a unique name.
#[derive(Debug)]
pub(crate) struct ScratchRoot {
    pub(crate) path: PathBuf,
    /// The scratch directory to use if `path` is full.
    fallback_path: PathBuf,
    /// A scratch directory in the host cache, and its lock. It is used for project copies if `path` is memory-backed.
    cache_dir: (PathBuf, OnceLock<File>),
    /// The unique suffix of the directory names. It starts with the watcher's PID.
    pub(crate) id: String,
    /// A shared lock on `path`, which shows other agents that the directory is in use.
    dir_lock: OnceLock<File>,
    /// The directories of outputs that the manager has not acknowledged.
    sent_dirs: Mutex<SortedMap<AttemptId, PathBuf>>,
    /// Private parents that are not in use. Creating one for each task would slow down short commands.
    idle_parents: Mutex<Vec<PathBuf>>,
}

impl ScratchRoot {
    /// Derives the scratch paths from `id`, which must be unique. Does not create any directory.
    pub(crate) fn new(id: &str) -> Self {
        let name = format!("{SCRATCH_PREFIX}{id}");
        let fallback_path = Path::new(FALLBACK_PARENT).join(&name);
        Self {
            cache_dir: (cache::preferred_dir().join(&name), OnceLock::new()),
            path: std::env::temp_dir().join(name),
            fallback_path,
            id: id.to_owned(),
            dir_lock: OnceLock::new(),
            sent_dirs: Mutex::default(),
            idle_parents: Mutex::default(),
        }
    }

    /// Returns the fallback scratch directory, unless another user could replace it.
    pub(crate) fn fallback_dir(&self) -> Option<&Path> {
        private_dir::is_safe_parent(Path::new(FALLBACK_PARENT)).then_some(&self.fallback_path)
    }

    /// Creates and returns the scratch directory to use for a task.
    ///
    /// Shared inputs are not copied to a memory-backed `/tmp`, unless `TMPDIR` selects it explicitly.
    pub(crate) fn root_for_task(&self, has_shared_inputs: bool, batch_key: u64) -> io::Result<&Path> {
        let mut root = self.ensure_dir()?;
        let is_memory_backed = || storage_medium(root) == StorageMedium::Memory;
        if has_shared_inputs && std::env::var_os("TMPDIR").is_none() && is_memory_backed() {
            let fallback = || self.fallback_dir().filter(|fallback| private_dir::ensure(fallback).is_ok());
            root = self.ensure_cache_dir().or_else(fallback).unwrap_or(root);
        }
        if !root.join(KEY_FILE).exists() {
            fs::write(root.join(KEY_FILE), batch_key.to_string())?;
        }
        Ok(root)
    }

    /// Creates the scratch directory in the host cache. Returns `None` unless the cache is on a local disk.
    fn ensure_cache_dir(&self) -> Option<&Path> {
        let (path, dir_lock) = &self.cache_dir;
        path.parent()
            .filter(|cache| private_dir::is_private(cache) && storage_medium(cache) == StorageMedium::LocalDisk)?;
        create_locked(path, dir_lock).ok().map(|()| &**path)
    }

    /// Registers and returns the directory that holds an attempt's outputs until the manager acknowledges them.
    pub(crate) fn register_sent_dir(&self, root: &Path, key: AttemptKey) -> PathBuf {
        let path = root.join(format!("{SENT_PREFIX}{key}"));
        lock(&self.sent_dirs).insert(key.attempt, path.clone());
        path
    }

    /// Unregisters an attempt's directory of sent outputs, and returns it for deletion.
    pub(crate) fn take_sent_dir(&self, attempt: AttemptId) -> Option<PathBuf> {
        lock(&self.sent_dirs).remove(&attempt)
    }

    /// Marks all sent outputs for deletion, so that they are not retained. Called when the manager closes the session
    /// deliberately.
    pub(crate) fn discard_sent_dirs(&self) {
        for root in self.roots().into_iter().filter(|root| private_dir::is_private(root)) {
            for (name, path) in named_entries(root).filter(|(name, _)| name.starts_with(SENT_PREFIX)) {
                fs::rename(&path, root.join(format!("discarded-{name}"))).unwrap_or_else(|_| force_remove(&path));
            }
        }
    }

    fn roots(&self) -> [&Path; 3] {
        [&self.cache_dir.0, &self.fallback_path, &self.path]
    }

    /// Returns the path for a task directory, in an empty private parent next to `root`.
    pub(crate) fn task_directory(&self, root: &Path, key: AttemptKey) -> io::Result<PathBuf> {
        let idle_parent =
            lock(&self.idle_parents).extract_if(.., |idle_parent| idle_parent.parent() == root.parent()).next();
        let parent = idle_parent
            .filter(|idle_parent| private_dir::is_private(idle_parent))
            .map_or_else(|| self.create_parent(root), Ok)?;
        Ok(parent.join(format!("{TASK_PREFIX}{key}")))
    }

    /// Makes a private parent available to the next task. Returns false if the previous task left files in it or
    /// changed its permissions.
    pub(crate) fn recycle_parent(&self, parent: &Path) -> bool {
        let is_clean = fs::read_dir(parent).is_ok_and(|mut entries| entries.next().is_none())
            && fs::metadata(parent).is_ok_and(|metadata| metadata.mode() & 0o777 == 0o700);
        lock(&self.idle_parents).extend(is_clean.then(|| parent.to_owned()));
        is_clean
    }

    fn create_parent(&self, root: &Path) -> io::Result<PathBuf> {
        loop {
            // Other users can create entries in the same directory, so the name must be unpredictable.
            let random = RandomState::new().hash_one(0) as u32;
            let parent = root.with_file_name(format!("{PRIVATE_PARENT_PREFIX}{}-{random:x}", self.id));
            match fs::DirBuilder::new().mode(0o700).create(&parent) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                created => return created.map(|()| parent),
            }
        }
    }

    /// Creates and locks the primary scratch directory if necessary, and returns its path.
    pub(crate) fn ensure_dir(&self) -> io::Result<&Path> {
        create_locked(&self.path, &self.dir_lock).map(|()| &*self.path)
    }

    /// Removes the scratch directories of the user's agents that were killed together with their watchers.
    pub(crate) fn remove_abandoned() {
        for entry in [std::env::temp_dir(), cache::preferred_dir()].iter().flat_map(fs::read_dir).flatten().flatten() {
            let name = entry.file_name();
            let Some(id) = name.to_str().and_then(|name| name.strip_prefix(SCRATCH_PREFIX)) else { continue };
            // The ID starts with the watcher's PID.
            let watcher_exited =
                id.split('-').next().and_then(|pid| pid.parse().ok()).is_some_and(|pid| !machine::process_exists(pid));
            let path = entry.path();
            // The PID check cannot see processes in other containers, so check the directory's lock too.
            let is_unlocked = || File::open(&path).is_ok_and(|dir| dir.try_lock().is_ok());
            if watcher_exited && private_dir::is_private(&path) && is_unlocked() {
                Self::new(id).remove_all();
            }
        }
    }

    /// Retains the files of unfinished attempts, and then removes all scratch directories and private parents.
    pub(crate) fn remove_all(&self) {
        let prefix = format!("{PRIVATE_PARENT_PREFIX}{}-", self.id);
        for root in self.roots() {
            let siblings = root.parent().into_iter().flat_map(named_entries);
            let parents = siblings.filter(|(name, path)| name.starts_with(&prefix) && private_dir::is_private(path));
            let parents: Vec<PathBuf> = parents.map(|(_, path)| path).collect();
            if private_dir::is_private(root) {
                retain_unfinished(root, &parents);
            }
            parents.iter().for_each(|parent| force_remove(parent));
            force_remove(root);
        }
    }
}

/// Creates a private directory, and locks it to show that it is in use.
fn create_locked(path: &Path, dir_lock: &OnceLock<File>) -> io::Result<()> {
    private_dir::ensure(path)?;
    if dir_lock.get().is_none()
        && let Ok(directory) = File::open(path)
        && directory.try_lock_shared().is_ok()
    {
        let _ = dir_lock.set(directory);
    }
    Ok(())
}

/// Returns the path of the start marker for a task directory.
pub(crate) fn start_marker(root: &Path, task_directory: &Path) -> PathBuf {
    root.join(task_directory.file_name().unwrap_or_default()).with_added_extension("started")
}

fn named_entries(directory: &Path) -> impl Iterator<Item = (String, PathBuf)> {
    cache::dir_entries(directory)
        .map(|path| (path.file_name().unwrap_or_default().to_string_lossy().into_owned(), path))
}

/// Moves the files that a task wrote to `..` into `outside-NAME/outside/` under `root`.
///
/// Returns the path of `outside-NAME`, or `None` if there are no such files.
pub(crate) fn collect_outside_files(root: &Path, task_directory: &Path, key: AttemptKey) -> Option<PathBuf> {
    let files: Vec<PathBuf> =
        cache::dir_entries(task_directory.parent()?).filter(|path| path != task_directory).collect();
    let directory = (!files.is_empty()).then(|| root.join(format!("{OUTSIDE_PREFIX}{key}")))?;
    let outside = directory.join("outside");
    fs::create_dir_all(&outside).ok()?;
    for file in files {
        cache::make_accessible(&file);
        let _ = fs::rename(&file, outside.join(file.file_name()?));
    }
    Some(directory)
}

/// Lists the subdirectories of `directory` that belong to an attempt.
fn attempt_dirs(directory: &Path) -> impl Iterator<Item = (AttemptKey, PathBuf)> {
    named_entries(directory).filter_map(|(name, path)| {
        let name =
            [TASK_PREFIX, SENT_PREFIX, OUTSIDE_PREFIX].into_iter().find_map(|prefix| name.strip_prefix(prefix))?;
        Some((AttemptKey::parse(name)?, path))
    })
}

/// Moves the files that unfinished attempts created or modified to the store of retained files.
fn retain_unfinished(root: &Path, private_parents: &[PathBuf]) {
    let Some(batch_key) = fs::read_to_string(root.join(KEY_FILE)).ok().and_then(|batch_key| batch_key.parse().ok())
    else {
        return;
    };
    let store = RetainedFileStore::new(batch_key);
    let running: Vec<_> = private_parents.iter().flat_map(|parent| attempt_dirs(parent)).collect();
    for (attempt, directory) in &running {
        collect_outside_files(root, directory, *attempt);
    }
    for (attempt, directory) in running.into_iter().chain(attempt_dirs(root)) {
        let changes = changes_since(&start_marker(root, &directory), &directory);
        if let Err(error) = store.retain(attempt, &directory, changes, |message| eprintln!("titan-agent: {message}")) {
            eprintln!("titan-agent: cannot keep the files of task {}: {error}", attempt.task);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remove_abandoned_skips_locked_directories() {
        // This PID is above Linux's maximum, so the watchers appear to have exited.
        let [abandoned, in_use] = ["left", "used"].map(|id| ScratchRoot::new(&format!("4194305-{id}")));
        private_dir::ensure(&abandoned.path).unwrap();
        fs::write(abandoned.path.join("file"), "x").unwrap();
        in_use.ensure_dir().unwrap();
        ScratchRoot::remove_abandoned();
        assert!(!abandoned.path.exists() && in_use.path.exists());
        in_use.remove_all();
    }
}
