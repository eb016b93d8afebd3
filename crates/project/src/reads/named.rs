//! Observes the *named files* of tasks: the local files that a command names, although it need not declare them.
//!
//! A task reads such a file in place, at an unknown time. Its version is therefore known only if it is the same before
//! the task starts and after it has completed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use titan_manager::journal::{NamedFilesCheck, PartList, SignaturePart};
use titan_platform::sync::lock;
use titan_proto::files::{BlobId, LocalPath};
use titan_proto::id::TaskId;
use titan_spec::batch::Read;
use titan_spec::glob::{self, LocalFiles};
use titan_spec::paths::path_to_bytes;

use super::inherited::temporary_files;
use crate::files::SharedVersionIndex;
use crate::files::contents::InputHasher;
use crate::files::digest::short_hash;
use crate::files::listing::{FileStamp, mtime_ns};
use crate::files::part_list::part_list;

/// A larger file is compared by its size and modification time, because every run would have to read it.
const MAX_HASHED_BYTES: u64 = 16 << 20;

/// The named files of a task at one time, by path.
#[derive(Debug, Default)]
pub struct NamedFiles(pub(crate) BTreeMap<LocalPath, NamedFile>);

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
    pub(super) batch_started_ms: u64,
    /// When this process took over the batch.
    pub(crate) resumed_ms: u64,
    hasher: InputHasher,
    files_at_start: Mutex<BTreeMap<TaskId, Arc<NamedFiles>>>,
}

impl NamedFiles {
    pub(crate) fn to_parts(&self) -> PartList {
        part_list(self.0.iter().map(|(path, file)| (SignaturePart::File(path.to_vec()), short_hash(file.content))))
    }
}

impl NamedFileWatch {
    pub fn new(root: &Path, hasher: InputHasher, batch_started_ms: u64, resumed_ms: u64) -> Self {
        Self { root: root.to_owned(), batch_started_ms, resumed_ms, hasher, files_at_start: Mutex::default() }
    }

    /// Finds and hashes the regular files that a task names among its `reads`, using blocking I/O.
    pub(super) fn observe(&self, task: TaskId, reads: &[Read], versions: &SharedVersionIndex) -> NamedFiles {
        let hasher = self.hasher.for_task();
        let mut files = BTreeMap::new();
        let patterns =
            reads.iter().filter_map(|read| if let Read::Named(pattern) = read { Some(pattern) } else { None });
        for pattern in patterns.clone() {
            // A word that cannot be expanded is no path that the task could read.
            for path in glob::expand(&LocalFiles(&self.root), &pattern.to_glob()).unwrap_or_default() {
                let path = LocalPath::new(path);
                if let Some(file) = describe_file(&self.root.join(&path), &hasher) {
                    files.entry(path).or_insert(file).is_literal |= !pattern.is_glob();
                }
            }
        }
        // A later batch may have only the hash of a temporary output.
        let versions = versions.lock();
        for (path, version) in patterns.flat_map(|pattern| temporary_files(&versions, task, pattern)) {
            let content = version.content.blob().unwrap_or_default();
            files.insert(path.clone(), NamedFile { content, changed_at_ms: 0, is_literal: true });
        }
        NamedFiles(files)
    }

    pub(crate) fn on_task_started(&self, task: TaskId, files: Arc<NamedFiles>) {
        lock(&self.files_at_start).insert(task, files);
    }

    pub fn forget(&self, task: TaskId) {
        lock(&self.files_at_start).remove(&task);
    }

    /// Compares the named files of a task that has completed with those at its start. Returns `None` if it has none.
    pub fn on_task_completed(
        &self,
        task: TaskId,
        reads: &[Read],
        versions: &SharedVersionIndex,
    ) -> Option<NamedFilesCheck> {
        let before = lock(&self.files_at_start).remove(&task);
        let after = self.observe(task, reads, versions);
        let changed_path = match &before {
            Some(before) => {
                let has_changed = |(path, file): &(&LocalPath, &NamedFile)| {
                    after.0.get(*path).is_none_or(|current| current.content != file.content)
                };
                let is_new_match =
                    |(path, file): &(&LocalPath, &NamedFile)| !file.is_literal && !before.0.contains_key(*path);
                before.0.iter().find(has_changed).or_else(|| after.0.iter().find(is_new_match))
            }
            // Another process has started the task.
            None => after.0.iter().find(|(_, file)| file.changed_at_ms > self.batch_started_ms),
        };
        match changed_path {
            Some((path, _)) => Some(NamedFilesCheck::Changed(path.to_vec())),
            None => (!after.0.is_empty()).then(|| NamedFilesCheck::Unchanged(after.to_parts())),
        }
    }
}

/// Returns `None` unless `path` leads to a regular file, or is a symlink to a directory.
fn describe_file(path: &Path, hasher: &InputHasher) -> Option<NamedFile> {
    let metadata = path.metadata().ok()?;
    let link_target = || if path.is_symlink() { path.read_link().ok() } else { None };
    if !metadata.is_file() {
        let content = BlobId::of(path_to_bytes(&link_target()?));
        return metadata.is_dir().then_some(NamedFile { content, changed_at_ms: 0, is_literal: false });
    }
    let stamp = FileStamp::from_metadata(&metadata);
    let size_and_time = || {
        let (size, mtime) = (stamp.size_bytes.to_le_bytes(), mtime_ns(&metadata).to_le_bytes());
        BlobId::of_parts([&size[..], &mtime, path_to_bytes(&link_target().unwrap_or_default())])
    };
    let content = match stamp.size_bytes {
        // The files in `/proc` claim to be empty, and reading some of them blocks.
        0 => BlobId::of(b""),
        1..=MAX_HASHED_BYTES => hasher.get_or_compute_hash(path, stamp).unwrap_or_else(|_| size_and_time()),
        _ => size_and_time(),
    };
    let changed_at_ms = u64::try_from(stamp.ctime_ns / 1_000_000).unwrap_or(0);
    Some(NamedFile { content, changed_at_ms, is_literal: false })
}
