//! The agent's scratch directory, which holds its task directories and is removed when the agent exits. If the agent and its watcher
//! were killed at once, by a batch system or a power failure, the next agent of the same user removes it.
//!
//! Whoever removes it first moves the work of unfinished attempts to the kept files. So the names in it are all that this takes:
//! `task-NAME` is a task directory, `task-NAME.started` marks when its inputs were complete, `sent-NAME` holds outputs that the
//! manager has not acknowledged, and `batch` has the batch's key. What tasks have written to `..` is kept with the attempt
//! that `outside-NAME` names.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

use titan_collections::SortedMap;
use titan_platform::Medium;
use titan_platform::fs::medium;
use titan_proto::id::{AttemptId, TaskId};

use crate::cache::{self, remove};
use crate::files::changes::{ChangeList, walk};
use crate::files::kept::{self, KeptStore};
use crate::panics::lock;
use crate::{machine, own_folder};

const TASK_PREFIX: &str = "task-";
const SENT_PREFIX: &str = "sent-";
const OUTSIDE_PREFIX: &str = "outside-";
const KEY_FILE: &str = "batch";
/// How the other names that Titan creates beside task directories start.
const OWN_PREFIXES: [&str; 12] = [
    TASK_PREFIX,
    SENT_PREFIX,
    OUTSIDE_PREFIX,
    "idle-",
    "new-",
    "cached-",
    "probe-",
    "setup-",
    "environment-",
    "titan-",
    "service-",
    "blobs",
];
/// Beginning of the folders' names.
const PREFIX: &str = "titan-scratch-";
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
    pub(super) word: String,
    /// The folder, with a lock that says that somebody uses it.
    used: OnceLock<File>,
    /// The directories of outputs that the manager has not acknowledged.
    sent: Mutex<SortedMap<AttemptId, PathBuf>>,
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
        }
    }

    /// Returns the second folder, if nobody else can put something in its place.
    pub(crate) fn spare(&self) -> Option<&Path> {
        own_folder::is_safe_in(Path::new(SPARE_PARENT)).then_some(&self.spare)
    }

    /// Returns the directory for task directories. Copies of shared inputs avoid a `/tmp` in memory, unless `TMPDIR` asks for it.
    pub(super) fn parent_for(&self, has_shared_inputs: bool, key: u64) -> io::Result<&Path> {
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

    /// Registers a directory for the outputs that an attempt has sent, beside its task directory.
    pub(super) fn add_sent(&self, task_directory: &Path, task: TaskId, attempt: AttemptId) -> PathBuf {
        let path = task_directory.with_file_name(format!("{SENT_PREFIX}{}", kept::name(task, attempt)));
        lock(&self.sent).insert(attempt, path.clone());
        path
    }

    /// Returns the directory of an attempt's outputs, which the manager no longer needs.
    pub(crate) fn take_sent(&self, attempt: AttemptId) -> Option<PathBuf> {
        lock(&self.sent).remove(&attempt)
    }

    /// Deletes all sent outputs, because the manager has ended the session on purpose.
    pub(crate) fn discard_sent(&self) {
        std::mem::take(&mut *lock(&self.sent)).values().for_each(|path| remove(path));
    }

    /// Makes the folder if it isn't there, and returns it.
    pub(super) fn folder(&self) -> io::Result<&Path> {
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
        for root in [&self.on_disk.0, &self.spare, &self.path] {
            if own_folder::is_ours(root) {
                keep_unfinished(root);
            }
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

pub(super) fn task_directory(parent: &Path, task: TaskId, attempt: AttemptId) -> PathBuf {
    parent.join(format!("{TASK_PREFIX}{}", kept::name(task, attempt)))
}

/// Returns the file whose modification time separates the inputs in a task directory from what the task has written.
pub(super) fn start_marker(task_directory: &Path) -> PathBuf {
    task_directory.with_added_extension("started")
}

fn names_in(directory: &Path) -> impl Iterator<Item = (String, PathBuf)> {
    cache::children(directory).map(|path| (path.file_name().unwrap_or_default().to_string_lossy().into_owned(), path))
}

/// Returns what tasks have created beside their directories.
fn outside_files(root: &Path) -> impl Iterator<Item = (String, PathBuf)> {
    let is_own =
        |name: &str| name == KEY_FILE || name.starts_with('.') || OWN_PREFIXES.iter().any(|it| name.starts_with(it));
    names_in(root).filter(move |(name, _)| !is_own(name))
}

/// Returns the name of a file that some task has created in `root`, if this attempt is the first to notice one. Other tasks
/// may be using such files, so they stay until the agent exits.
pub(super) fn claim_outside_files(root: &Path, task: TaskId, attempt: AttemptId) -> Option<String> {
    let (name, _) = outside_files(root).next()?;
    let is_claimed = names_in(root).any(|(name, _)| name.starts_with(OUTSIDE_PREFIX));
    let claim = || fs::create_dir_all(root.join(format!("{OUTSIDE_PREFIX}{}/outside", kept::name(task, attempt))));
    (!is_claimed && claim().is_ok()).then_some(name)
}

fn keep_unfinished(root: &Path) {
    if let Some((_, claim)) = names_in(root).find(|(name, _)| name.starts_with(OUTSIDE_PREFIX)) {
        outside_files(root).for_each(|(name, path)| drop(fs::rename(path, claim.join("outside").join(name))));
    }
    let Some(key) = fs::read_to_string(root.join(KEY_FILE)).ok().and_then(|key| key.parse().ok()) else { return };
    let store = KeptStore::new(key);
    for directory in cache::children(root) {
        let name = directory.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let name = [TASK_PREFIX, SENT_PREFIX, OUTSIDE_PREFIX].into_iter().find_map(|prefix| name.strip_prefix(prefix));
        let Some(attempt) = name.and_then(kept::parse_name) else { continue };
        let started = fs::metadata(start_marker(&directory)).ok().map(|marker| (marker.mtime(), marker.mtime_nsec()));
        let is_written = |file: &Metadata| {
            started.is_none_or(|at| (file.ctime(), file.ctime_nsec()) > at || (file.mtime(), file.mtime_nsec()) >= at)
        };
        let mut changes = ChangeList::new(&directory);
        walk(&directory, |place, metadata| {
            if is_written(metadata) {
                changes.add(place, metadata);
            }
        });
        if let Err(error) = store.keep(attempt, &directory, changes.finish(), |text| eprintln!("titan-agent: {text}")) {
            eprintln!("titan-agent: cannot keep the files of task {}: {error}", attempt.0);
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
