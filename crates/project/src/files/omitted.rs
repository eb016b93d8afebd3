//! Keeps a task from reading the old local file at the path of an optional output that a predecessor has left out.
//!
//! Files are compared by their canonical paths, so it does not matter how a task spells the path, or if it uses a symlink.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use titan_config::paths::resolve_path;
use titan_manager::journal::CommittedContent;
use titan_platform::sync::lock;
use titan_proto::id::TaskId;
use titan_spec::batch::Batch;
use titan_spec::paths::{path_from_bytes, path_to_bytes, printable_path};

use super::version_index::PathKey;
use super::view::find_newest_versions;
use super::{InputError, SharedVersionIndex};

pub struct OmittedOutputs {
    root: PathBuf,
    versions: SharedVersionIndex,
    /// For each job, the canonical form of its [`omitted_paths`](titan_spec::batch::Job::omitted_paths).
    of_skipped_jobs: Vec<BTreeSet<PathBuf>>,
    index: Mutex<CanonicalIndex>,
}

/// The omitted outputs of this batch that have an old file.
#[derive(Default)]
struct CanonicalIndex {
    /// How many of the version index's omitted paths have been examined.
    examined_count: usize,
    paths: BTreeMap<PathBuf, PathKey>,
}

impl OmittedOutputs {
    pub fn new(batch: &Batch, versions: SharedVersionIndex) -> Self {
        let locate_all =
            |paths: &BTreeSet<Vec<u8>>| paths.iter().filter_map(|path| locate(&batch.root, path)).collect();
        Self {
            root: batch.root.clone(),
            versions,
            of_skipped_jobs: batch.jobs.iter().map(|job| locate_all(&job.omitted_paths)).collect(),
            index: Mutex::default(),
        }
    }

    /// Returns a predicate for the canonical paths that `task` must not read, or `None` if there are certainly none.
    /// Uses blocking I/O.
    pub fn hidden_from(&self, task: TaskId) -> Option<impl Fn(&Path) -> bool> {
        let mut index = lock(&self.index);
        let new_paths = self.versions.lock().omitted_paths[index.examined_count..].to_vec();
        index.examined_count += new_paths.len();
        index.paths.extend(new_paths.into_iter().filter_map(|path| Some((locate(&self.root, &path)?, path))));
        let of_skipped_jobs = &self.of_skipped_jobs[task.job.0 as usize];
        let is_omitted = move |canonical_path: &Path| {
            let Some(path) = lock(&self.index).paths.get(canonical_path).cloned() else {
                return of_skipped_jobs.contains(canonical_path);
            };
            let versions = self.versions.lock();
            let newest = find_newest_versions(&versions, task, &path);
            newest.first().is_some_and(|version| version.content == CommittedContent::Omitted)
        };
        let has_any = !index.paths.is_empty() || !of_skipped_jobs.is_empty();
        has_any.then_some(move |path: &Path| path.ancestors().any(is_omitted))
    }

    /// Fails if `task` must not read one of these local paths.
    pub fn require<'p>(&self, task: TaskId, paths: impl Iterator<Item = &'p Path>) -> Result<(), InputError> {
        let Some(is_hidden) = self.hidden_from(task) else { return Ok(()) };
        for path in paths {
            // A missing file is reported when it is read.
            if resolve_path(&self.root, path).canonicalize().is_ok_and(|path| is_hidden(&path)) {
                return Err(InputError::Omitted(printable_path(path_to_bytes(path))));
            }
        }
        Ok(())
    }
}

/// Returns the canonical path of an old output, if it exists. An output that is a symlink does not include its target.
fn locate(root: &Path, path: &[u8]) -> Option<PathBuf> {
    let path = resolve_path(root, path_from_bytes(path));
    path.symlink_metadata().ok()?;
    Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?))
}
