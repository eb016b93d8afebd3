//! The agent's scratch directory, which is removed when the agent exits. It holds the agent's temporary files, and the
//! directories of finished tasks that later tasks can reuse.
//!
//! If the agent and its *watcher* (the parent process that cleans up after it) are both killed, for example by Slurm or
//! a power failure, the same user's next agent removes the directory.
//!
//! Before the directory is removed, the files of unfinished attempts are *retained*: they are moved to a
//! [`RetainedFileStore`], from which the user can still fetch them. Because another process may do this, all required
//! state is in the directory itself. Below, `KEY` is an [`AttemptKey`]:
//!
//! - `task-KEY.started` is the *start marker*, which records when the attempt's inputs were ready.
//! - `task-KEY.worker` is the [`WorkerRecord`] of a persistent worker that has moved on to a later attempt.
//! - `sent-KEY` holds outputs that were sent to the manager, but that it has not acknowledged.
//! - `outside-KEY` holds files that a task wrote to `..`.
//! - `copy-N` and `read-only-N` hold copies of inputs, which are not retained.
//! - `batch` contains the *batch key*, the number under which the batch's retained files are stored.
//!
//! While a task runs, its directory `task-KEY` is the only entry of a *private parent*, so that tasks do not share
//! `..`. Private parents are siblings of the scratch directory, not children, so Titan never deletes files that a task
//! writes to `../..`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use titan_fs::cache::{self, force_remove};
use titan_fs::dir_locks::DirLocks;
use titan_fs::private_dir;
use titan_platform::StorageMedium;
use titan_platform::fs::storage_medium;
use titan_platform::machine;
use titan_platform::sync::lock;
use titan_proto::command::SCRATCH_DIR_ENV;
use titan_proto::id::AttemptId;

use crate::files::eviction::CacheEvictor;
use crate::files::retained::{AttemptKey, RetainedFileStore, Retention};
use crate::files::spare_dirs::SpareDirs;
use crate::files::start_marker::{WorkerRecord, changes_since};

const TASK_PREFIX: &str = "task-";
const SENT_PREFIX: &str = "sent-";
const OUTSIDE_PREFIX: &str = "outside-";
const BATCH_KEY_FILE: &str = "batch";
/// Name prefix of scratch directories.
const SCRATCH_PREFIX: &str = "titan-scratch-";
const PRIVATE_PARENT_PREFIX: &str = "titan-task-";
/// Parent of the fallback scratch directory.
const FALLBACK_PARENT: &str = "/var/tmp";
/// A file system is large enough for a task if it has this many times the task's inputs free, which leaves room for
/// the outputs and for other tasks.
const FREE_SPACE_PER_INPUT_BYTE: u64 = 8;
/// Smaller inputs are not worth a query of the free space.
pub(crate) const MIN_LARGE_INPUT_BYTES: u64 = 1 << 20;

/// What decides the location of a task's directory.
pub(crate) struct ScratchNeeds<'a> {
    /// Whether copies of the task's inputs stay for later tasks.
    pub(crate) keeps_copies: bool,
    pub(crate) input_bytes: u64,
    /// The user's project, if it is on this machine and the task has outputs.
    pub(crate) output_destination: Option<&'a Path>,
}

/// The agent's scratch directory and its alternative locations. Each is created on demand, under a unique name.
#[derive(Debug)]
pub(crate) struct ScratchDirs {
    /// The scratch directory in the configured directory, or else in the system's temporary directory.
    pub(crate) primary_dir: PathBuf,
    /// The scratch directory to use if `primary_dir` is full.
    fallback_dir_path: PathBuf,
    /// A scratch directory in the host cache. Tasks use it if `primary_dir` does not suit their inputs.
    cache_scratch_dir: PathBuf,
    /// The unique suffix of the directory names. It starts with the watcher's PID.
    pub(crate) id: String,
    /// Shows other agents and cleaners which directories are in use.
    pub(crate) dir_locks: DirLocks,
    /// Frees space at the expense of the host cache, and of the blob stores in the scratch directories.
    pub(crate) evictor: Arc<CacheEvictor>,
    pub(crate) spare_dirs: Arc<SpareDirs>,
    /// The directories of outputs that the manager has not acknowledged.
    sent_dirs: Mutex<BTreeMap<AttemptId, PathBuf>>,
    /// Private parents that are not in use. Creating one for each task would slow down short commands.
    idle_parents: Mutex<Vec<PathBuf>>,
}

impl ScratchDirs {
    /// Derives the scratch paths from `id`, which must be unique. Does not create any directory.
    pub(crate) fn new(id: &str) -> Self {
        let name = format!("{SCRATCH_PREFIX}{id}");
        let fallback_dir_path = Path::new(FALLBACK_PARENT).join(&name);
        let primary_dir = primary_parent().join(&name);
        Self {
            evictor: Arc::new(CacheEvictor::new(vec![primary_dir.clone(), fallback_dir_path.clone()])),
            cache_scratch_dir: cache::preferred_dir().join(name),
            primary_dir,
            fallback_dir_path,
            id: id.to_owned(),
            dir_locks: DirLocks::default(),
            spare_dirs: Arc::default(),
            sent_dirs: Mutex::default(),
            idle_parents: Mutex::default(),
        }
    }

    /// Returns the fallback scratch directory, unless another user could replace it.
    pub(crate) fn fallback_dir(&self) -> Option<&Path> {
        private_dir::is_safe_parent(Path::new(FALLBACK_PARENT)).then_some(&self.fallback_dir_path)
    }

    /// Creates and returns the scratch directory to use for a task.
    ///
    /// Unless the user has chosen a directory, `/tmp` is avoided if it is small for the inputs. If it is memory-backed,
    /// it is also avoided for copies that stay between tasks. The project's file system is preferred, because outputs
    /// can be moved from there.
    pub(crate) fn ensure_dir_for_task(&self, needs: &ScratchNeeds<'_>, batch_key: u64) -> io::Result<&Path> {
        let &ScratchNeeds { keeps_copies, input_bytes, output_destination } = needs;
        let mut scratch_dir = self.ensure_primary_dir()?;
        if std::env::var_os("TMPDIR").is_none() && configured_parent().is_none() {
            if keeps_copies && storage_medium(scratch_dir) == StorageMedium::Memory {
                scratch_dir = self.ensure_dir_on_disk(|_| true).unwrap_or(scratch_dir);
            }
            if let Some(project) = output_destination
                && device_of(scratch_dir) != device_of(project)
            {
                scratch_dir = self.ensure_dir_on_disk(|dir| is_beside_project(dir, project)).unwrap_or(scratch_dir);
            }
            if input_bytes >= MIN_LARGE_INPUT_BYTES {
                let free_bytes = free_bytes_beside(scratch_dir);
                if free_bytes / FREE_SPACE_PER_INPUT_BYTE < input_bytes {
                    // A directory with about as much space is probably on the same file system.
                    scratch_dir =
                        self.ensure_dir_on_disk(|dir| free_bytes_beside(dir) > free_bytes * 2).unwrap_or(scratch_dir);
                }
            }
        }
        let key_path = scratch_dir.join(BATCH_KEY_FILE);
        // A full disk may have left the file empty.
        if !key_path.metadata().is_ok_and(|metadata| metadata.len() > 0) {
            self.evictor.retry_if_full(scratch_dir, || fs::write(&key_path, batch_key.to_string()))?;
        }
        Ok(scratch_dir)
    }

    /// Creates a scratch directory at a suitable path: in the host cache if that is on a local disk, or else the
    /// fallback.
    fn ensure_dir_on_disk(&self, is_suitable: impl Fn(&Path) -> bool) -> Option<&Path> {
        let cache = titan_fs::parent_dir(&self.cache_scratch_dir);
        // The user's machine may have no cache yet.
        let has_cache =
            fs::create_dir_all(titan_fs::parent_dir(cache)).and_then(|()| private_dir::ensure(cache)).is_ok();
        let is_cache_usable = has_cache && storage_medium(cache) == StorageMedium::LocalDisk;
        let mut dirs = is_cache_usable.then_some(&*self.cache_scratch_dir).into_iter().chain(self.fallback_dir());
        dirs.find(|dir| is_suitable(dir) && self.create_locked(dir).is_ok())
    }

    /// Creates a private directory, and locks it to show that it is in use.
    fn create_locked(&self, path: &Path) -> io::Result<()> {
        self.evictor.retry_if_full(path, || private_dir::ensure(path)).map(|()| self.dir_locks.hold(path))
    }

    /// Locks the directories that have appeared since the last call, and releases those that are gone.
    pub(crate) fn lock_dirs(&self) {
        self.dir_locks.release_removed();
        // No cleaner looks after the cache in the home directory, whose file system may be slow to lock.
        let temporary_caches = cache::temporary_dirs();
        for path in [self.primary_dir.clone(), self.fallback_dir_path.clone()].into_iter().chain(temporary_caches) {
            if private_dir::is_private(&path) {
                self.dir_locks.hold(&path);
            }
        }
    }

    /// Registers and returns the directory that holds an attempt's outputs until the manager acknowledges them.
    pub(crate) fn register_sent_dir(&self, scratch_dir: &Path, attempt_key: AttemptKey) -> PathBuf {
        let path = scratch_dir.join(format!("{SENT_PREFIX}{attempt_key}"));
        lock(&self.sent_dirs).insert(attempt_key.attempt, path.clone());
        path
    }

    /// Unregisters an attempt's directory of sent outputs, and returns it for deletion.
    pub(crate) fn take_sent_dir(&self, attempt: AttemptId) -> Option<PathBuf> {
        lock(&self.sent_dirs).remove(&attempt)
    }

    /// Renames all directories of sent outputs, so that [`Self::remove_all`] deletes them instead of retaining them.
    /// Called when the manager closes the session deliberately.
    pub(crate) fn discard_sent_dirs(&self) {
        for scratch_dir in self.all_dirs().into_iter().filter(|scratch_dir| private_dir::is_private(scratch_dir)) {
            for (name, path) in named_entries(scratch_dir).filter(|(name, _)| name.starts_with(SENT_PREFIX)) {
                fs::rename(&path, scratch_dir.join(format!("discarded-{name}")))
                    .unwrap_or_else(|_| force_remove(&path));
            }
        }
    }

    fn all_dirs(&self) -> [&Path; 3] {
        [&self.cache_scratch_dir, &self.fallback_dir_path, &self.primary_dir]
    }

    /// Returns the path for a new task directory, in an empty private parent next to `scratch_dir`.
    pub(crate) fn allocate_task_path(&self, scratch_dir: &Path, attempt_key: AttemptKey) -> io::Result<PathBuf> {
        let idle_parent =
            lock(&self.idle_parents).extract_if(.., |idle_parent| idle_parent.parent() == scratch_dir.parent()).next();
        let parent = idle_parent
            .filter(|idle_parent| private_dir::is_private(idle_parent))
            .map_or_else(|| self.create_parent(scratch_dir), Ok)?;
        Ok(parent.join(format!("{TASK_PREFIX}{attempt_key}")))
    }

    /// Makes a private parent available to the next task. Returns false, and does not reuse the parent, if the previous
    /// task left files in it or changed its permissions.
    pub(crate) fn recycle_parent(&self, parent: &Path) -> bool {
        let is_clean = fs::read_dir(parent).is_ok_and(|mut entries| entries.next().is_none())
            && fs::metadata(parent).is_ok_and(|metadata| metadata.mode() & 0o777 == 0o700);
        lock(&self.idle_parents).extend(is_clean.then(|| parent.to_owned()));
        if !is_clean {
            self.dir_locks.release(parent);
        }
        is_clean
    }

    fn create_parent(&self, scratch_dir: &Path) -> io::Result<PathBuf> {
        loop {
            // Other users can create entries in the same directory, so the name must be unpredictable.
            let random_suffix = RandomState::new().hash_one(0) as u32;
            let parent = scratch_dir.with_file_name(format!("{PRIVATE_PARENT_PREFIX}{}-{random_suffix:x}", self.id));
            match fs::DirBuilder::new().mode(0o700).create(&parent) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                result => return result.map(|()| parent).inspect(|parent| self.dir_locks.hold(parent)),
            }
        }
    }

    /// Creates and locks the primary scratch directory if necessary, and returns its path.
    pub(crate) fn ensure_primary_dir(&self) -> io::Result<&Path> {
        if let Some(parent) = configured_parent() {
            fs::create_dir_all(&parent).map_err(|error| titan_fs::error_with_path(&parent, &error))?;
        }
        self.create_locked(&self.primary_dir).map(|()| &*self.primary_dir)
    }

    /// Removes the scratch directories of the user's agents that were killed together with their watchers.
    pub(crate) fn remove_abandoned() {
        for entry in [primary_parent(), cache::preferred_dir()].iter().flat_map(fs::read_dir).flatten().flatten() {
            let name = entry.file_name();
            let Some(id) = name.to_str().and_then(|name| name.strip_prefix(SCRATCH_PREFIX)) else { continue };
            // The ID starts with the watcher's PID. The first process of a container may reap orphans late, or never.
            let has_exited = |pid| !machine::process_exists(pid) || titan_platform::tree::is_zombie(pid);
            let has_watcher_exited = id.split('-').next().and_then(|pid| pid.parse().ok()).is_some_and(has_exited);
            let path = entry.path();
            // The PID check cannot see processes in other containers, so check the directory's lock too.
            let is_unlocked = || File::open(&path).is_ok_and(|dir| dir.try_lock().is_ok());
            if has_watcher_exited && private_dir::is_private(&path) && is_unlocked() {
                Self::new(id).remove_all();
            }
        }
    }

    /// Retains the files of unfinished attempts, and then removes all scratch directories and private parents.
    pub(crate) fn remove_all(&self) {
        let prefix = format!("{PRIVATE_PARENT_PREFIX}{}-", self.id);
        for scratch_dir in self.all_dirs() {
            let siblings = scratch_dir.parent().into_iter().flat_map(named_entries);
            let parents = siblings.filter(|(name, path)| name.starts_with(&prefix) && private_dir::is_private(path));
            let parents: Vec<PathBuf> = parents.map(|(_, path)| path).collect();
            if private_dir::is_private(scratch_dir) {
                retain_unfinished(scratch_dir, &parents, &self.evictor);
            }
            for parent in &parents {
                force_remove(parent);
            }
            force_remove(scratch_dir);
        }
    }
}

/// Returns the directory that the host's `scratch` key names.
fn configured_parent() -> Option<PathBuf> {
    let dir = PathBuf::from(std::env::var_os(SCRATCH_DIR_ENV).filter(|dir| !dir.is_empty())?);
    match (dir.strip_prefix("~"), std::env::home_dir()) {
        (Ok(relative), Some(home)) => Some(home.join(relative)),
        _ => Some(dir),
    }
}

fn primary_parent() -> PathBuf {
    configured_parent().unwrap_or_else(std::env::temp_dir)
}

fn device_of(path: &Path) -> Option<u64> {
    path.metadata().ok().map(|metadata| metadata.dev())
}

/// Returns true if `dir` would be on the local disk that has the project, but not inside the project.
fn is_beside_project(dir: &Path, project: &Path) -> bool {
    let (Ok(parent), Ok(project)) = (fs::canonicalize(titan_fs::parent_dir(dir)), fs::canonicalize(project)) else {
        return false;
    };
    let is_local_disk = storage_medium(&parent) == StorageMedium::LocalDisk;
    is_local_disk && device_of(&parent) == device_of(&project) && !parent.starts_with(project)
}

/// Returns the free space where `dir` is or would be, or 0 if that is unknown.
fn free_bytes_beside(dir: &Path) -> u64 {
    rustix::fs::statvfs(titan_fs::parent_dir(dir)).map_or(0, |stats| stats.f_bavail.saturating_mul(stats.f_frsize))
}

/// Returns the path of the start marker for a task directory.
pub(crate) fn start_marker_path(scratch_dir: &Path, task_directory: &Path) -> PathBuf {
    scratch_dir.join(task_directory.file_name().unwrap_or_default()).with_added_extension("started")
}

fn named_entries(directory: &Path) -> impl Iterator<Item = (String, PathBuf)> {
    cache::dir_entries(directory)
        .map(|path| (path.file_name().unwrap_or_default().to_string_lossy().into_owned(), path))
}

/// Lists the entries that a task wrote to `..`.
pub(crate) fn outside_files(task_directory: &Path) -> Vec<PathBuf> {
    cache::dir_entries(titan_fs::parent_dir(task_directory)).filter(|path| path != task_directory).collect()
}

/// Moves [`outside_files`] into `outside-KEY/outside/` under `scratch_dir`.
///
/// Returns the path of `outside-KEY`, or `None` if there are no such files.
pub(crate) fn collect_outside_files(
    scratch_dir: &Path,
    files: Vec<PathBuf>,
    attempt_key: AttemptKey,
) -> Option<PathBuf> {
    if files.is_empty() {
        return None;
    }
    let collected_dir = scratch_dir.join(format!("{OUTSIDE_PREFIX}{attempt_key}"));
    let outside_dir = collected_dir.join("outside");
    fs::create_dir_all(&outside_dir).ok()?;
    for file in files {
        cache::make_accessible(&file);
        let _ = fs::rename(&file, outside_dir.join(file.file_name()?));
    }
    Some(collected_dir)
}

/// Lists the subdirectories of `directory` that belong to an attempt.
fn attempt_dirs(directory: &Path) -> impl Iterator<Item = (AttemptKey, PathBuf)> {
    named_entries(directory).filter_map(|(name, path)| {
        let name =
            [TASK_PREFIX, SENT_PREFIX, OUTSIDE_PREFIX].into_iter().find_map(|prefix| name.strip_prefix(prefix))?;
        Some((AttemptKey::parse(name)?, path))
    })
}

/// Moves the files that unfinished attempts created or modified to the batch's [`RetainedFileStore`].
fn retain_unfinished(scratch_dir: &Path, private_parents: &[PathBuf], evictor: &Arc<CacheEvictor>) {
    let Some(batch_key) =
        fs::read_to_string(scratch_dir.join(BATCH_KEY_FILE)).ok().and_then(|batch_key| batch_key.parse().ok())
    else {
        return;
    };
    let store = RetainedFileStore::new(batch_key, Arc::clone(evictor));
    let task_dirs: Vec<_> = private_parents.iter().flat_map(|parent| attempt_dirs(parent)).collect();
    for (attempt_key, directory) in &task_dirs {
        collect_outside_files(scratch_dir, outside_files(directory), *attempt_key);
    }
    for (attempt_key, directory) in task_dirs.into_iter().chain(attempt_dirs(scratch_dir)) {
        let marker_path = start_marker_path(scratch_dir, &directory);
        // A persistent worker's directory may have files that its completed tasks have written.
        let (attempt_key, retention) = WorkerRecord::read(&marker_path)
            .map_or((attempt_key, Retention::Limited), |record| (record.attempt_key, Retention::Permanent));
        let changes = changes_since(&marker_path, &directory);
        if let Err(error) =
            store.retain(attempt_key, &directory, changes, retention, |message| eprintln!("titan-agent: {message}"))
        {
            eprintln!("titan-agent: cannot keep the files of task {}: {error}", attempt_key.task);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remove_abandoned_skips_locked_directories() {
        // This PID is above Linux's maximum, so the watchers appear to have exited.
        let [abandoned, in_use] = ["left", "used"].map(|id| ScratchDirs::new(&format!("4194305-{id}")));
        private_dir::ensure(&abandoned.primary_dir).unwrap();
        fs::write(abandoned.primary_dir.join("file"), "x").unwrap();
        in_use.ensure_primary_dir().unwrap();
        ScratchDirs::remove_abandoned();
        assert!(!abandoned.primary_dir.exists() && in_use.primary_dir.exists());
        in_use.remove_all();
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn directory_of_a_watcher_that_is_a_zombie_is_abandoned() {
        use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

        let mut watcher = std::process::Command::new("true").spawn().unwrap();
        waitid(WaitId::Pid(Pid::from_child(&watcher)), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT).unwrap();
        let abandoned = ScratchDirs::new(&format!("{}-zombie", watcher.id()));
        private_dir::ensure(&abandoned.primary_dir).unwrap();
        ScratchDirs::remove_abandoned();
        assert!(!abandoned.primary_dir.exists());
        watcher.wait().unwrap();
    }
}
