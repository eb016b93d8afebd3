//! The agent's scratch directory, which holds its idle task directories and is removed when the agent exits. If the agent and its watcher
//! were killed at once, by a batch system or a power failure, the next agent of the same user removes it.
//!
//! Whoever removes it first moves the work of unfinished attempts to the kept files. So the names in it are all that this takes:
//! `task-NAME.started` is a start marker, `sent-NAME` holds outputs that the manager has not acknowledged, `outside-NAME`
//! holds what a task has written to `..`, and `batch` has the batch's key.
//!
//! While a task runs, its directory `task-NAME` is alone in a *private parent*, so that tasks do not share `..`. That is
//! beside the scratch directory, so `../..` is not Titan's to delete.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

use titan_collections::SortedMap;
use titan_platform::Medium;
use titan_platform::fs::medium;
use titan_platform::machine;
use titan_platform::sync::lock;
use titan_proto::id::AttemptId;

use crate::cache::{self, remove};
use crate::files::kept::{AttemptKey, KeptStore};
use crate::files::start_marker::changes_since;
use crate::own_folder;

const TASK_PREFIX: &str = "task-";
const SENT_PREFIX: &str = "sent-";
const OUTSIDE_PREFIX: &str = "outside-";
const KEY_FILE: &str = "batch";
/// Beginning of the folders' names.
const PREFIX: &str = "titan-scratch-";
const PRIVATE_PARENT_PREFIX: &str = "titan-task-";
/// Parent of the agent's second folder, for the case that the first is full.
const SPARE_PARENT: &str = "/var/tmp";

/// The agent's folder. It is made when it is needed, under a name that nobody else uses.
#[derive(Debug)]
pub(crate) struct ScratchRoot {
    pub(crate) path: PathBuf,
    /// A second folder, in case the first is full.
    spare: PathBuf,
    /// A directory in the host cache, for copies of projects that would otherwise be in memory, and its lock.
    on_disk: (PathBuf, OnceLock<File>),
    /// Last word of the folder's name.
    pub(crate) word: String,
    /// The folder, with a lock that says that somebody uses it.
    used: OnceLock<File>,
    /// The directories of outputs that the manager has not acknowledged.
    sent: Mutex<SortedMap<AttemptId, PathBuf>>,
    /// Private parents that are not in use. Creating one for each task would slow down short commands.
    idle_parents: Mutex<Vec<PathBuf>>,
}

impl ScratchRoot {
    /// Chooses the folder whose name ends in that word, which nobody else uses.
    pub(crate) fn named(word: &str) -> Self {
        let name = format!("{PREFIX}{word}");
        let spare = Path::new(SPARE_PARENT).join(&name);
        Self {
            on_disk: (cache::preferred().join(&name), OnceLock::new()),
            path: std::env::temp_dir().join(name),
            spare,
            word: word.to_owned(),
            used: OnceLock::new(),
            sent: Mutex::default(),
            idle_parents: Mutex::default(),
        }
    }

    /// Returns the second folder, if nobody else can put something in its place.
    pub(crate) fn spare(&self) -> Option<&Path> {
        own_folder::is_safe_in(Path::new(SPARE_PARENT)).then_some(&self.spare)
    }

    /// Returns the scratch directory to use for a task. Copies of shared inputs avoid a `/tmp` in memory, unless `TMPDIR` asks for it.
    pub(crate) fn parent_for(&self, has_shared_inputs: bool, key: u64) -> io::Result<&Path> {
        let mut parent = self.folder()?;
        let is_memory = || medium(parent) == Medium::Memory;
        if has_shared_inputs && std::env::var_os("TMPDIR").is_none() && is_memory() {
            let spare = || self.spare().filter(|spare| own_folder::make(spare).is_ok());
            parent = self.in_cache().or_else(spare).unwrap_or(parent);
        }
        if !parent.join(KEY_FILE).exists() {
            fs::write(parent.join(KEY_FILE), key.to_string())?;
        }
        Ok(parent)
    }

    /// Creates the directory in the host cache, if that is on a local disk.
    fn in_cache(&self) -> Option<&Path> {
        let (path, used) = &self.on_disk;
        path.parent().filter(|cache| own_folder::is_ours(cache) && medium(cache) == Medium::LocalDisk)?;
        create_locked(path, used).ok().map(|()| &**path)
    }

    /// Registers a directory for the outputs that an attempt has sent.
    pub(crate) fn add_sent(&self, root: &Path, key: AttemptKey) -> PathBuf {
        let path = root.join(format!("{SENT_PREFIX}{key}"));
        lock(&self.sent).insert(key.attempt, path.clone());
        path
    }

    /// Returns the directory of an attempt's outputs, which the manager no longer needs.
    pub(crate) fn take_sent(&self, attempt: AttemptId) -> Option<PathBuf> {
        lock(&self.sent).remove(&attempt)
    }

    /// Marks all sent outputs for deletion, because the manager has ended the session on purpose.
    pub(crate) fn discard_sent(&self) {
        for root in self.roots().into_iter().filter(|root| own_folder::is_ours(root)) {
            for (name, path) in names_in(root).filter(|(name, _)| name.starts_with(SENT_PREFIX)) {
                fs::rename(&path, root.join(format!("discarded-{name}"))).unwrap_or_else(|_| remove(&path));
            }
        }
    }

    fn roots(&self) -> [&Path; 3] {
        [&self.on_disk.0, &self.spare, &self.path]
    }

    /// Returns the path for a task directory, in an empty private parent beside `root`.
    pub(crate) fn task_directory(&self, root: &Path, key: AttemptKey) -> io::Result<PathBuf> {
        let idle = lock(&self.idle_parents).extract_if(.., |idle| idle.parent() == root.parent()).next();
        let parent = idle.filter(|idle| own_folder::is_ours(idle)).map_or_else(|| self.create_parent(root), Ok)?;
        Ok(parent.join(format!("{TASK_PREFIX}{key}")))
    }

    /// Makes a private parent available to the next task. Returns false if the last one has left anything in it.
    pub(crate) fn recycle_parent(&self, parent: &Path) -> bool {
        let is_clean = fs::read_dir(parent).is_ok_and(|mut entries| entries.next().is_none())
            && fs::metadata(parent).is_ok_and(|metadata| metadata.mode() & 0o777 == 0o700);
        lock(&self.idle_parents).extend(is_clean.then(|| parent.to_owned()));
        is_clean
    }

    fn create_parent(&self, root: &Path) -> io::Result<PathBuf> {
        loop {
            // Other users can create names here too.
            let random = RandomState::new().hash_one(0) as u32;
            let parent = root.with_file_name(format!("{PRIVATE_PARENT_PREFIX}{}-{random:x}", self.word));
            match fs::DirBuilder::new().mode(0o700).create(&parent) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                created => return created.map(|()| parent),
            }
        }
    }

    /// Makes the folder if it isn't there, and returns it.
    pub(crate) fn folder(&self) -> io::Result<&Path> {
        create_locked(&self.path, &self.used).map(|()| &*self.path)
    }

    /// Removes the folders of this user's agents that were killed together with the processes above them.
    pub(crate) fn remove_left() {
        for entry in [std::env::temp_dir(), cache::preferred()].iter().flat_map(fs::read_dir).flatten().flatten() {
            let name = entry.file_name();
            let Some(word) = name.to_str().and_then(|name| name.strip_prefix(PREFIX)) else { continue };
            // The word begins with the number of the process above the agent.
            let is_over =
                word.split('-').next().and_then(|pid| pid.parse().ok()).is_some_and(|pid| !machine::has_process(pid));
            let path = entry.path();
            // A process in another container isn't seen, but its lock is.
            let is_free = || File::open(&path).is_ok_and(|folder| folder.try_lock().is_ok());
            if is_over && own_folder::is_ours(&path) && is_free() {
                Self::named(word).remove_all();
            }
        }
    }

    /// Keeps the work that is left in its directories, and removes them.
    pub(crate) fn remove_all(&self) {
        let prefix = format!("{PRIVATE_PARENT_PREFIX}{}-", self.word);
        for root in self.roots() {
            let siblings = root.parent().into_iter().flat_map(names_in);
            let parents = siblings.filter(|(name, path)| name.starts_with(&prefix) && own_folder::is_ours(path));
            let parents: Vec<PathBuf> = parents.map(|(_, path)| path).collect();
            if own_folder::is_ours(root) {
                keep_unfinished(root, &parents);
            }
            parents.iter().for_each(|parent| remove(parent));
            remove(root);
        }
    }
}

/// Creates a private directory, and locks it to show that it is in use.
fn create_locked(path: &Path, used: &OnceLock<File>) -> io::Result<()> {
    own_folder::make(path)?;
    if used.get().is_none()
        && let Ok(directory) = File::open(path)
        && directory.try_lock_shared().is_ok()
    {
        let _ = used.set(directory);
    }
    Ok(())
}

/// Returns the path of the start marker for a task directory.
pub(crate) fn start_marker(root: &Path, task_directory: &Path) -> PathBuf {
    root.join(task_directory.file_name().unwrap_or_default()).with_added_extension("started")
}

fn names_in(directory: &Path) -> impl Iterator<Item = (String, PathBuf)> {
    cache::children(directory).map(|path| (path.file_name().unwrap_or_default().to_string_lossy().into_owned(), path))
}

/// Moves what a task has written to `..` into `outside/` in a new directory. Returns that, unless there is nothing.
pub(crate) fn collect_outside_files(root: &Path, task_directory: &Path, key: AttemptKey) -> Option<PathBuf> {
    let files: Vec<PathBuf> = cache::children(task_directory.parent()?).filter(|path| path != task_directory).collect();
    let directory = (!files.is_empty()).then(|| root.join(format!("{OUTSIDE_PREFIX}{key}")))?;
    let outside = directory.join("outside");
    fs::create_dir_all(&outside).ok()?;
    for file in files {
        cache::make_accessible(&file);
        let _ = fs::rename(&file, outside.join(file.file_name()?));
    }
    Some(directory)
}

/// Lists the directories with the work of attempts.
fn attempts_in(directory: &Path) -> impl Iterator<Item = (AttemptKey, PathBuf)> {
    names_in(directory).filter_map(|(name, path)| {
        let name =
            [TASK_PREFIX, SENT_PREFIX, OUTSIDE_PREFIX].into_iter().find_map(|prefix| name.strip_prefix(prefix))?;
        Some((AttemptKey::parse(name)?, path))
    })
}

fn keep_unfinished(root: &Path, private_parents: &[PathBuf]) {
    let Some(key) = fs::read_to_string(root.join(KEY_FILE)).ok().and_then(|key| key.parse().ok()) else { return };
    let store = KeptStore::new(key);
    let running: Vec<_> = private_parents.iter().flat_map(|parent| attempts_in(parent)).collect();
    for (attempt, directory) in &running {
        collect_outside_files(root, directory, *attempt);
    }
    for (attempt, directory) in running.into_iter().chain(attempts_in(root)) {
        let changes = changes_since(&start_marker(root, &directory), &directory);
        if let Err(error) = store.keep(attempt, &directory, changes, |text| eprintln!("titan-agent: {text}")) {
            eprintln!("titan-agent: cannot keep the files of task {}: {error}", attempt.task);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_killed_agents_have_left_is_removed_and_what_is_used_stays() {
        // No process has so high a number.
        let [left, used] = ["left", "used"].map(|word| ScratchRoot::named(&format!("4194305-{word}")));
        own_folder::make(&left.path).unwrap();
        fs::write(left.path.join("file"), "x").unwrap();
        used.folder().unwrap();
        ScratchRoot::remove_left();
        assert!(!left.path.exists() && used.path.exists());
        used.remove_all();
    }
}
