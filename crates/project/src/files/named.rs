//! Observes the *named files* of tasks: the local files that a command names, although it need not declare them.
//!
//! A task reads such a file in place, at an unknown time. Its version is therefore known only if it is the same before
//! the task starts and after it has completed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use titan_manager::journal::{NamedFilesCheck, PartList, SignaturePart};
use titan_platform::sync::lock;
use titan_proto::files::{BlobId, has_glob};
use titan_proto::id::TaskId;
use titan_spec::glob::{self, LocalFiles};
use titan_spec::paths::path_from_bytes;

use super::SharedVersionIndex;
use super::contents::InputHasher;
use super::digest::short_hash;
use super::listing::{FileStamp, mtime_ns};
use super::part_list::part_list;

/// A larger file is compared by its size and modification time, because every run would have to read it.
const MAX_HASHED_BYTES: u64 = 16 << 20;

/// Glob patterns for the words of a task's script. A relative one starts from the project directory.
#[derive(Debug, Default)]
pub struct NamedPaths {
    /// The paths that refer to the files of the local machine.
    pub local: BTreeSet<Vec<u8>>,
    /// The paths that refer to the task's copy of the project.
    pub in_copy: BTreeSet<Vec<u8>>,
    /// Whether the task runs in the project directory, where it can also read files that it does not name.
    pub runs_in_project: bool,
}

/// The named files of a task at one time, by path.
#[derive(Debug, Default)]
pub struct NamedFiles(pub(crate) BTreeMap<Vec<u8>, NamedFile>);

#[derive(Debug, Clone, Copy)]
pub(crate) struct NamedFile {
    pub(crate) content: BlobId,
    /// When the file last changed, in Unix milliseconds.
    pub(crate) changed_at_ms: u64,
    /// Whether a word without wildcards names the file. The task may then create it, as in `cp a b`.
    pub(crate) is_literal: bool,
}

/// Remembers the named files of the tasks that have started.
#[derive(Debug)]
pub struct NamedFileWatch {
    root: PathBuf,
    batch_started_ms: u64,
    hasher: InputHasher,
    files_at_start: Mutex<BTreeMap<TaskId, Arc<NamedFiles>>>,
}

impl NamedFiles {
    pub(crate) fn to_parts(&self) -> PartList {
        part_list(self.0.iter().map(|(path, file)| (SignaturePart::File(path.clone()), short_hash(file.content))))
    }
}

impl NamedFileWatch {
    pub fn new(root: &Path, hasher: InputHasher, batch_started_ms: u64) -> Self {
        Self { root: root.to_owned(), batch_started_ms, hasher, files_at_start: Mutex::default() }
    }

    /// Finds and hashes the regular files that `patterns` match, using blocking I/O.
    pub fn observe(&self, task: TaskId, patterns: &BTreeSet<Vec<u8>>, versions: &SharedVersionIndex) -> NamedFiles {
        let hasher = self.hasher.for_task();
        let mut files = BTreeMap::new();
        for pattern in patterns {
            // A word that cannot be expanded is no path that the task could read.
            for path in glob::expand(&LocalFiles(&self.root), pattern).unwrap_or_default() {
                if let Some(file) = describe_file(&self.root.join(path_from_bytes(&path)), &hasher) {
                    files.entry(path).or_insert(file).is_literal |= !has_glob(pattern);
                }
            }
        }
        // A later batch may have only the hash of a temporary output.
        let versions = versions.lock();
        for (path, version) in patterns.iter().flat_map(|pattern| versions.temporary_files(task, pattern)) {
            let content = version.content.blob().unwrap_or_default();
            files.insert(path.to_vec(), NamedFile { content, changed_at_ms: 0, is_literal: true });
        }
        NamedFiles(files)
    }

    pub fn on_task_started(&self, task: TaskId, files: Arc<NamedFiles>) {
        lock(&self.files_at_start).insert(task, files);
    }

    pub fn forget(&self, task: TaskId) {
        lock(&self.files_at_start).remove(&task);
    }

    /// Compares the named files of a task that has completed with those at its start. Returns `None` if it has none.
    pub fn on_task_completed(
        &self,
        task: TaskId,
        patterns: &BTreeSet<Vec<u8>>,
        versions: &SharedVersionIndex,
    ) -> Option<NamedFilesCheck> {
        let before = lock(&self.files_at_start).remove(&task);
        let after = self.observe(task, patterns, versions);
        let changed_path = match &before {
            Some(before) => {
                let has_changed = |(path, file): &(&Vec<u8>, &NamedFile)| {
                    after.0.get(*path).is_none_or(|current| current.content != file.content)
                };
                let is_new_match =
                    |(path, file): &(&Vec<u8>, &NamedFile)| !file.is_literal && !before.0.contains_key(*path);
                before.0.iter().find(has_changed).or_else(|| after.0.iter().find(is_new_match))
            }
            // Another process has started the task.
            None => after.0.iter().find(|(_, file)| file.changed_at_ms > self.batch_started_ms),
        };
        match changed_path {
            Some((path, _)) => Some(NamedFilesCheck::Changed(path.clone())),
            None => (!after.0.is_empty()).then(|| NamedFilesCheck::Unchanged(after.to_parts())),
        }
    }
}

/// Returns `None` unless `path` leads to a regular file.
fn describe_file(path: &Path, hasher: &InputHasher) -> Option<NamedFile> {
    let metadata = path.metadata().ok().filter(Metadata::is_file)?;
    let stamp = FileStamp::from_metadata(&metadata);
    let size_and_time = || BlobId::of_parts([stamp.size_bytes.to_le_bytes(), mtime_ns(&metadata).to_le_bytes()]);
    let content = match stamp.size_bytes {
        // The files in `/proc` claim to be empty, and reading some of them blocks.
        0 => BlobId::of(b""),
        1..=MAX_HASHED_BYTES => hasher.get_or_compute_hash(path, stamp).unwrap_or_else(|_| size_and_time()),
        _ => size_and_time(),
    };
    let changed_at_ms = u64::try_from(stamp.ctime_ns / 1_000_000).unwrap_or(0);
    Some(NamedFile { content, changed_at_ms, is_literal: false })
}
