//! Finds a task's declared outputs in its task directory.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use titan_blobs::archive::{ArchiveEntryError, find_entry_error, list_dir, list_recursive};
use titan_blobs::database::{is_database, log_suffixes};
use titan_fs::as_path;
use titan_proto::failure::{FailureKind, FailureReason};
use titan_proto::files::{OutputPattern, has_glob, outside, parent_dirs, unescape_glob};

use super::materialize::is_within;
use super::read_only::ChangedPart;

/// The reason why an output cannot be sent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OutputError {
    #[error("the task did not create output {pattern}")]
    Missing { pattern: PathBuf },
    #[error(
        "the task did not write output {pattern}; if it may stay unchanged, declare it as an input too, an optional one \
         if it may be absent"
    )]
    Unchanged { pattern: PathBuf },
    #[error("output {path} was still open when the persistent worker reported success; close it before the status")]
    OpenInWorker { path: PathBuf },
    #[error("a background process was still writing output {path}, and was killed; end the script with 'wait'")]
    OpenInLeftover { path: PathBuf },
    #[error(
        "output {pattern} belongs to the persistent worker, which wrote it before this task; write it after reading the task's line"
    )]
    OfWorker { pattern: PathBuf },
    #[error("output {directory}: the directory is a symlink that points outside the task directory")]
    EscapingDirectory { directory: PathBuf },
    #[error(
        "read-only input {path} was changed while the task ran: {}; if tasks must change it, do not declare it read-only",
        part.describe()
    )]
    ChangedReadOnlyInput { path: PathBuf, part: ChangedPart },
    #[error("skipped output {path}: {source}")]
    Skipped { path: PathBuf, source: ArchiveEntryError },
    /// The message of the inner error starts with the path.
    #[error("output {0}")]
    Io(#[from] io::Error),
}

impl From<OutputError> for FailureReason {
    fn from(error: OutputError) -> Self {
        let is_missing = matches!(error, OutputError::Missing { .. });
        Self::new(if is_missing { FailureKind::MissingOutput } else { FailureKind::Other }, error.to_string())
    }
}

/// The paths that match a task's declared outputs.
#[derive(Debug, Default)]
pub(crate) struct OutputPaths {
    pub(crate) paths: BTreeSet<Vec<u8>>,
    /// Warnings about paths that cannot be sent.
    pub(crate) skipped: Vec<OutputError>,
}

impl OutputPaths {
    /// Splits `paths` into those that can be sent and those that must be skipped, such as sockets.
    pub(crate) fn partition(task_dir: &Path, paths: BTreeSet<Vec<u8>>) -> Self {
        let mut sendable_paths = BTreeSet::new();
        let mut skipped = Vec::new();
        for rel_path in paths {
            if let Some(source) = find_entry_error(task_dir, &rel_path) {
                skipped.push(OutputError::Skipped { path: as_path(&rel_path).to_owned(), source });
            } else {
                sendable_paths.insert(rel_path);
            }
        }
        Self { paths: sendable_paths, skipped }
    }
}

/// Finds the paths of all declared outputs. Fails if an output has no path that can be sent, which fails the task,
/// unless it is absent and its index is in `optional`.
///
/// A path for which `is_worker_file` is true belongs to a persistent worker, so the task has not created it.
pub(crate) fn find_outputs(
    task_dir: &Path,
    outputs: &[OutputPattern],
    optional: &[u32],
    is_worker_file: impl Fn(&[u8]) -> bool,
) -> Result<OutputPaths, OutputError> {
    let mut all_outputs = OutputPaths::default();
    for (index, output) in (0..).zip(outputs) {
        // The leading directories of the pattern, which contain all of its matches.
        let base_dir = output.base_dir();
        let is_symlink = |dir: &[u8]| !dir.is_empty() && task_dir.join(as_path(dir)).is_symlink();
        let has_symlink = parent_dirs(&base_dir).chain([&base_dir[..]]).any(is_symlink);
        if has_symlink && !is_within(task_dir, &task_dir.join(as_path(&base_dir))) {
            return Err(OutputError::EscapingDirectory { directory: as_path(&base_dir).to_owned() });
        }
        let mut matches = expand_pattern(task_dir, output)?;
        // A directory of the worker counts only if the task has put something into the output.
        let has_task_files = !matches.iter().all(|rel_path| is_worker_file(rel_path));
        let is_dir =
            |rel_path: &[u8]| task_dir.join(as_path(rel_path)).symlink_metadata().is_ok_and(|entry| entry.is_dir());
        let has_only_worker_files = !has_task_files && matches.iter().any(|rel_path| !is_dir(rel_path));
        matches.retain(|rel_path| !is_worker_file(rel_path) || (has_task_files && is_dir(rel_path)));
        let OutputPaths { paths, skipped } = OutputPaths::partition(task_dir, matches);
        let is_omitted = skipped.is_empty() && optional.contains(&index);
        if paths.is_empty() && !is_omitted {
            let pattern = as_path(&display_name(output)).to_owned();
            let missing_error = if has_only_worker_files {
                OutputError::OfWorker { pattern }
            } else {
                OutputError::Missing { pattern }
            };
            return Err(skipped.into_iter().next().unwrap_or(missing_error));
        }
        all_outputs.paths.extend(paths);
        all_outputs.skipped.extend(skipped);
    }
    Ok(all_outputs)
}

/// Fails if an output has only files that the task received, and the task has written none of them. Does not check the
/// outputs whose index `may_stay` selects.
pub(crate) fn require_written(
    outputs: &[OutputPattern],
    paths: &BTreeSet<Vec<u8>>,
    may_stay: impl Fn(u32) -> bool,
    is_unwritten_file: impl Fn(&[u8]) -> bool,
    is_written: impl Fn(&[u8]) -> bool,
) -> Result<(), OutputError> {
    for (_, output) in (0..).zip(outputs).filter(|(index, _)| !may_stay(*index)) {
        let prefix = output.literal_prefix();
        let candidates = paths.range(prefix.to_vec()..).take_while(|path| path.starts_with(prefix));
        let mut matches = candidates.filter(|path| output.covers(path));
        // A file such as `.gitkeep` in a directory cannot be mistaken for a result.
        let is_marker = |path: &[u8]| !output.matches(path) && as_path(path).file_name().is_some_and(is_dot_name);
        if !matches.clone().any(|path| is_written(path))
            && matches.any(|path| is_unwritten_file(path) && !is_marker(path))
        {
            return Err(OutputError::Unchanged { pattern: as_path(&display_name(output)).to_owned() });
        }
    }
    Ok(())
}

fn is_dot_name(name: &OsStr) -> bool {
    name.as_encoded_bytes().starts_with(b".")
}

/// Returns the pattern as it is shown in error messages. A glob without wildcards is unescaped.
fn display_name(output: &OutputPattern) -> Vec<u8> {
    let path = outside::to_local_path(&output.text);
    if output.is_glob && !has_glob(&path) { unescape_glob(&path) } else { path.into_owned() }
}

/// Returns the paths that match `output`, including the contents of matching directories and the transaction logs of
/// matching databases.
fn expand_pattern(task_dir: &Path, output: &OutputPattern) -> io::Result<BTreeSet<Vec<u8>>> {
    let mut paths = BTreeSet::new();
    if !output.is_glob {
        return add_match(task_dir, &output.text, &mut paths).map(|()| paths);
    }
    let mut stack = vec![output.base_dir()];
    while let Some(dir) = stack.pop() {
        for rel_path in list_dir(task_dir, &dir)? {
            if output.matches(&rel_path) {
                add_match(task_dir, &rel_path, &mut paths)?;
            } else if fs::symlink_metadata(task_dir.join(as_path(&rel_path))).is_ok_and(|metadata| metadata.is_dir()) {
                stack.push(rel_path);
            }
        }
    }
    Ok(paths)
}

fn add_match(task_dir: &Path, rel_path: &[u8], paths: &mut BTreeSet<Vec<u8>>) -> io::Result<()> {
    for suffix in log_suffixes() {
        let log = [rel_path, suffix].concat();
        if task_dir.join(as_path(&log)).symlink_metadata().is_ok_and(|log| log.is_file() && log.len() > 0)
            && is_database(&task_dir.join(as_path(rel_path)))
        {
            paths.insert(log);
        }
    }
    list_recursive(task_dir, rel_path, paths)
}

#[cfg(test)]
mod tests;
