//! Keeps the files that tasks have written and that were not downloaded, until `titan fetch` asks for them or they expire.
//!
//! They are in the host cache, in `kept/BATCH_KEY/TASK_ATTEMPT`.

use std::fs::{self, DirBuilder, File, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;
use std::{fmt, io};

use titan_platform::sync::lock;
use titan_proto::files::parents;
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::KeptFiles;

use super::archive::inner_target;
use super::changes::{Change, Role, walk};
use super::place::{self, path};
use crate::cache;

const DIRECTORY: &str = "kept";
/// Maximum size of all kept files on a host.
const MAX_BYTES: u64 = 10 << 30;
/// Time after which a batch's files are deleted, counted from the last attempt that left some.
const MAX_AGE: Duration = Duration::from_hours(14 * 24);
/// Size that each file and directory counts for at least, which also limits their number.
pub(super) const MIN_BYTES: u64 = 4 << 10;

/// The kept files of one batch on this host.
#[derive(Debug)]
pub(crate) struct KeptStore {
    pub(crate) key: u64,
    /// The `kept` directory and its usage, once the batch has used it.
    usage: Mutex<Option<Usage>>,
}

#[derive(Debug)]
struct Usage {
    directory: PathBuf,
    max_bytes: u64,
    own_bytes: u64,
    /// Other batches and their sizes, the oldest last.
    others: Vec<(PathBuf, u64)>,
}

/// An attempt and its task. As text, it names the directories with the attempt's files.
#[derive(Clone, Copy)]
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

/// Lists the attempts of a batch that have kept files.
pub(crate) fn list(key: u64) -> impl Iterator<Item = AttemptKey> {
    cache::entries(format!("{DIRECTORY}/{key:016x}")).filter_map(|path| AttemptKey::parse(path.file_name()?.to_str()?))
}

/// Returns the directories with the kept files of one attempt.
pub(crate) fn directories(key: u64, attempt: AttemptKey) -> impl Iterator<Item = PathBuf> {
    let below = format!("{DIRECTORY}/{key:016x}/{attempt}");
    cache::existing().map(move |cache| cache.join(&below)).filter(|directory| directory.is_dir())
}

/// Deletes the files of batches that are older than the age limit.
pub(crate) fn remove_expired() {
    let is_expired = |batch: &PathBuf| fs::metadata(batch).is_ok_and(|metadata| cache::age(&metadata) > MAX_AGE);
    cache::entries(DIRECTORY).filter(is_expired).for_each(|batch| cache::remove(&batch));
}

impl KeptStore {
    pub(crate) fn new(key: u64) -> Self {
        Self { key, usage: Mutex::default() }
    }

    /// Moves files from a task directory into the cache. Returns `None` if there are only directories.
    pub(crate) fn keep(
        &self,
        key: AttemptKey,
        root: &Path,
        mut changes: Vec<Change>,
        warn: impl FnOnce(String),
    ) -> io::Result<Option<KeptFiles>> {
        changes.retain(|change| change.role != Role::Disposable);
        if changes.iter().all(|change| change.is_directory) {
            return Ok(None);
        }
        let size = |changes: &[Change]| changes.iter().map(|it| it.bytes.max(MIN_BYTES)).sum::<u64>() + MIN_BYTES;
        let batch = {
            let mut usage = lock(&self.usage);
            let usage = match &mut *usage {
                Some(usage) => usage,
                none => none.insert(Usage::measure(cache::subdirectory(DIRECTORY)?, self.key, MAX_BYTES)),
            };
            if let Some(cache) = changes.iter().find(|change| change.role == Role::Cache)
                && !usage.has_room_for_caches(size(&changes))
            {
                let cache = path(&cache.place).display();
                warn(format!(
                    "no room to keep caches such as {cache}, so they are deleted; name results in them with -o"
                ));
                changes.retain(|change| change.role != Role::Cache);
            }
            usage.reserve(size(&changes))?;
            usage.directory.clone()
        };
        let files: Vec<&Change> = changes.iter().filter(|change| !change.is_directory).collect();
        let largest = files.iter().rev().max_by_key(|change| (change.role == Role::Result, change.bytes));
        let Some(largest) = largest else { return Ok(None) };
        move_files(root, &batch.join(key.to_string()), files.iter().map(|change| &change.place[..]))?;
        Ok(Some(KeptFiles {
            task: key.task,
            attempt: key.attempt,
            files: files.len() as u64,
            bytes: files.iter().map(|change| change.bytes).sum(),
            example: String::from_utf8_lossy(&largest.place).into_owned(),
        }))
    }
}

impl Usage {
    fn measure(kept: PathBuf, key: u64, max_bytes: u64) -> Self {
        let size = |batch: &Path| {
            let mut bytes = 0;
            walk(batch, |_, metadata| bytes += metadata.len().max(MIN_BYTES));
            bytes
        };
        let mut others: Vec<PathBuf> = cache::children(&kept).collect();
        let mut directory = kept;
        directory.push(format!("{key:016x}"));
        others.retain(|batch| *batch != directory);
        titan_collections::sort_by_key(&mut others, |batch| {
            std::cmp::Reverse(fs::metadata(batch).and_then(|it| it.modified()).ok())
        });
        let others =
            others.into_iter().map(|batch| (size(&batch), batch)).map(|(bytes, batch)| (batch, bytes)).collect();
        Self { own_bytes: size(&directory), directory, max_bytes, others }
    }

    fn total_bytes(&self) -> u64 {
        self.own_bytes + self.others.iter().map(|(_, bytes)| bytes).sum::<u64>()
    }

    /// Caches must not displace results, so they get only the first half of the space.
    fn has_room_for_caches(&self, bytes: u64) -> bool {
        self.total_bytes() + bytes <= self.max_bytes / 2
    }

    /// Makes room by deleting older batches. Files of the same batch are never deleted, since the user was told about them.
    fn reserve(&mut self, bytes: u64) -> io::Result<()> {
        if self.own_bytes + bytes > self.max_bytes {
            return Err(io::Error::other(format!("the batch's kept files would exceed {} GiB", self.max_bytes >> 30)));
        }
        self.own_bytes += bytes;
        while self.total_bytes() > self.max_bytes
            && let Some((oldest, _)) = self.others.pop()
        {
            cache::remove(&oldest);
        }
        Ok(())
    }
}

/// Moves files and symlinks to the same paths below another directory. After an error, the others are still moved.
pub(crate) fn move_files<'p>(from: &Path, to: &Path, places: impl Iterator<Item = &'p [u8]>) -> io::Result<()> {
    let mut last_parent = None;
    let mut result = Ok(());
    for place in places {
        let parent = parents(place).next_back().unwrap_or_default();
        if last_parent.replace(parent) != Some(parent) {
            result = result.and(create_parents(from, to, place));
        }
        result = result.and(move_file(from, &to.join(path(place)), place));
    }
    result
}

/// Creates the directories above a file, with the modes of the originals.
fn create_parents(from: &Path, to: &Path, place: &[u8]) -> io::Result<()> {
    fs::create_dir_all(to)?;
    parents(place).map(path).try_for_each(|parent| {
        let mode = from.join(parent).metadata()?.permissions().mode();
        DirBuilder::new().recursive(true).mode(mode | 0o700).create(to.join(parent))
    })
}

fn move_file(root: &Path, to: &Path, place: &[u8]) -> io::Result<()> {
    let from = root.join(path(place));
    let metadata = fs::symlink_metadata(&from)?;
    if metadata.is_symlink() {
        let target = fs::read_link(&from)?;
        let Some(target) = inner_target(root, place, &target) else {
            // No download accepts a symlink to the outside.
            return fs::write(to.with_added_extension("symlink"), target.as_os_str().as_bytes());
        };
        let _ = fs::remove_file(to);
        return symlink(path(&target), to);
    }
    let readable = Permissions::from_mode(metadata.permissions().mode() | 0o400);
    if readable != metadata.permissions() {
        fs::set_permissions(&from, readable.clone())?;
    }
    if !metadata.is_file() || fs::rename(&from, to).is_ok() {
        return Ok(());
    }
    let _ = fs::remove_file(to);
    let copy = || {
        let mut copy = place::create(to)?;
        titan_platform::fs::copy(&mut File::open(&from)?, &mut copy)?;
        copy.set_modified(metadata.modified()?)?;
        copy.set_permissions(readable)
    };
    copy().inspect_err(|_| drop(fs::remove_file(to)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_batches_make_room_but_a_batch_never_evicts_its_own_files() {
        let kept = tempfile::tempdir().unwrap();
        for (name, hours) in [("old", 2), ("new", 1)] {
            fs::create_dir(kept.path().join(name)).unwrap();
            fs::write(kept.path().join(name).join("file"), vec![0; 40_000]).unwrap();
            let at = cache::wall_clock() - Duration::from_hours(hours);
            File::open(kept.path().join(name)).unwrap().set_modified(at).unwrap();
        }
        let remaining = || ["old", "new"].map(|name| kept.path().join(name).exists());
        let mut usage = Usage::measure(kept.path().to_owned(), 1, 100_000);
        assert!(!usage.has_room_for_caches(20_000));
        usage.reserve(20_000).unwrap();
        assert_eq!(remaining(), [true, true]);
        usage.reserve(1).unwrap();
        assert_eq!(remaining(), [false, true]);
        assert!(usage.reserve(80_000).is_err());
        assert_eq!(remaining(), [false, true]);
    }
}
