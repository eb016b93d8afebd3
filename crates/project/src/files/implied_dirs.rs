//! Computes *implied directories*: the directories that a task receives only because they contain its inputs or
//! outputs. For example, the input `data/raw/a.csv` implies `data` and `data/raw`.
//!
//! Implied directories get the modes of the local directories, so that a task's `chmod` starts from the same
//! permissions as in a local run.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::path::{Path, PathBuf};

use titan_config::paths::resolve_path;
use titan_proto::files::{FileEntry, FileEntryKind, TaskPath, outside, parent_dirs};
use titan_spec::paths::{DeclaredOutput, path_from_bytes};

use super::listing::InputFile;

/// Maps the *task path* of each implied directory (its path in the task's working directory) to its local path.
#[derive(Debug, Clone, Default)]
pub struct ImpliedDirectories(BTreeMap<Vec<u8>, PathBuf>);

impl ImpliedDirectories {
    /// Returns the parent directories of each output, up to the first wildcard in its pattern. For example,
    /// `out/frames/*/a.png` yields `out` and `out/frames`.
    pub fn for_outputs(outputs: &[DeclaredOutput]) -> Self {
        let mut directories = Self::default();
        for output in outputs {
            let output_dir = output.pattern.base_dir();
            for task_path in parent_dirs(&output_dir).chain([&output_dir[..]]).filter(|task_path| !task_path.is_empty())
            {
                // The top two levels of the mirror stand for no directory that the user has named.
                if !outside::is_mirrored(task_path) || parent_dirs(task_path).count() >= 2 {
                    directories.0.insert(task_path.to_vec(), output.local_path(task_path).as_path().to_owned());
                }
            }
        }
        directories
    }

    /// Adds the parent directories of an input, from the innermost outward, as long as they have the same names in both
    /// paths.
    ///
    /// For example, the task path `x/y/f` with the local path `/data/other/y/f` adds only `x/y`, which maps to
    /// `/data/other/y`.
    pub(crate) fn add_parents(&mut self, task_path: &TaskPath, local_path: &Path) {
        for (task_path, local_path) in parent_dirs(task_path).rev().zip(local_path.ancestors().skip(1)) {
            if self.0.contains_key(task_path) || path_from_bytes(task_path).file_name() != local_path.file_name() {
                break;
            }
            self.0.insert(task_path.to_vec(), local_path.to_owned());
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn local_paths(&self, root: &Path) -> impl Iterator<Item = PathBuf> {
        self.0.values().map(|local_path| resolve_path(root, local_path))
    }

    /// Returns an entry for each directory that exists locally, unless `should_skip` returns `true` for its task path.
    /// The owner gets full permissions, so that the task can write to the directory.
    pub(crate) fn into_entries(self, root: &Path, should_skip: impl Fn(&[u8]) -> bool) -> Vec<FileEntry> {
        let to_entry = |(task_path, local_path): (Vec<u8>, PathBuf)| {
            let metadata = resolve_path(root, &local_path).metadata().ok().filter(Metadata::is_dir)?;
            let InputFile { task_path, mode, mtime_ns, .. } =
                InputFile::new(TaskPath::new(task_path), local_path, &metadata).ok()??;
            Some(FileEntry {
                path: task_path.into(),
                mode: mode & 0o777 | 0o700,
                mtime_ns,
                kind: FileEntryKind::Directory,
            })
        };
        self.0.into_iter().filter(|(task_path, _)| !should_skip(task_path)).filter_map(to_entry).collect()
    }
}

/// Returns `true` if `inputs` already has an entry at `task_path`, or has a file or symlink at one of its parents. For
/// example, `a/b` is occupied if `a` is a symlink.
///
/// `inputs` must be sorted by path.
pub(crate) fn is_occupied(task_path: &[u8], inputs: &[FileEntry]) -> bool {
    let find_index = |task_path: &[u8]| inputs.binary_search_by(|entry| entry.path[..].cmp(task_path)).ok();
    find_index(task_path).is_some()
        || parent_dirs(task_path).filter_map(find_index).any(|index| inputs[index].kind != FileEntryKind::Directory)
}
