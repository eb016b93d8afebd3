//! Computes *implied directories*: the parent directories that a task receives only because they contain its inputs or
//! outputs.
//!
//! They get the modes of the local directories, so that a task's `chmod` starts from the same permissions as in a local
//! run.

use std::fs::Metadata;
use std::path::{Path, PathBuf};

use titan_collections::SortedMap;
use titan_config::paths::resolve_path;
use titan_proto::files::{FileEntry, FileEntryKind, parent_dirs};
use titan_spec::paths::{DeclaredOutput, path_from_bytes};

use super::listing::InputFile;

/// Maps the task path of each implied directory to its local path.
#[derive(Debug, Clone, Default)]
pub struct ImpliedDirectories(SortedMap<Vec<u8>, PathBuf>);

impl ImpliedDirectories {
    /// Returns the directories that lead to each output, up to the first wildcard in its pattern.
    pub fn for_outputs(outputs: &[DeclaredOutput]) -> Self {
        let mut directories = Self::default();
        for output in outputs {
            let output_dir = output.pattern.base_dir();
            for task_path in parent_dirs(&output_dir).chain([&output_dir[..]]).filter(|task_path| !task_path.is_empty())
            {
                directories.0.insert(task_path.to_vec(), output.local_path(task_path));
            }
        }
        directories
    }

    /// Adds the parent directories of an input, from the innermost outward. Stops at the first one that has a different
    /// name in `task_path` than in `local_path`.
    pub(crate) fn add_parents(&mut self, task_path: &[u8], local_path: &Path) {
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

    /// Returns an entry for each directory that exists locally and for which `is_provided` is `false`. The owner gets
    /// full permissions, so that the task can write to the directory.
    pub(crate) fn describe(self, root: &Path, is_provided: impl Fn(&[u8]) -> bool) -> Vec<FileEntry> {
        let describe_directory = |(task_path, local_path): (Vec<u8>, PathBuf)| {
            let metadata = resolve_path(root, &local_path).metadata().ok().filter(Metadata::is_dir)?;
            let InputFile { task_path, mode, mtime_ns, .. } =
                InputFile::new(task_path, local_path, &metadata).ok()??;
            Some(FileEntry { path: task_path, mode: mode & 0o777 | 0o700, mtime_ns, kind: FileEntryKind::Directory })
        };
        self.0.into_iter().filter(|(task_path, _)| !is_provided(task_path)).filter_map(describe_directory).collect()
    }
}

/// Returns `true` if `task_path` is in `inputs`, or if one of its parents is a symlink or file in `inputs`. `inputs`
/// must be sorted by path.
pub(crate) fn is_provided(task_path: &[u8], inputs: &[FileEntry]) -> bool {
    let find_index = |task_path: &[u8]| inputs.binary_search_by(|entry| entry.path[..].cmp(task_path)).ok();
    find_index(task_path).is_some()
        || parent_dirs(task_path).filter_map(find_index).any(|index| inputs[index].kind != FileEntryKind::Directory)
}
