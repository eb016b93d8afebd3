//! Recognizes *companion files* by name. A companion is valid only together with its *main file*: for example, the
//! index `a.bam.bai` belongs to `a.bam`, and the database journal `a.db-wal` belongs to `a.db`.

use std::path::{Path, PathBuf};

use titan_blobs::database::{database_of_log, is_database};
use titan_proto::files::{DATABASE_JOURNAL_SUFFIXES, FileEntry, FileEntryKind, LocalPath};
use titan_spec::paths::{DeclaredOutput, path_from_bytes, path_to_bytes};

/// Returns the path of the main file, assuming that `path` is a companion: `a.bam.bai` yields `a.bam`. Returns `None`
/// if `path` does not end in a suffix that looks like a file extension.
///
/// Only the name is examined, so the caller must check that the same task wrote both files.
pub(crate) fn main_file(path: &LocalPath) -> Option<LocalPath> {
    let (path_without_suffix, suffix) = path.split_at(path.iter().rposition(|byte| !byte.is_ascii_alphanumeric())?);
    // A suffix that starts with a digit (`out.10`) or is a single letter (`out-a`) is more likely a task parameter than
    // an extension.
    let is_file_extension = matches!(suffix, [b'.' | b'-', first_char, _, ..] if first_char.is_ascii_alphabetic());
    (is_file_extension && !path_without_suffix.ends_with(b"/")).then(|| LocalPath::new(path_without_suffix))
}

/// Returns every path that a journal of the database could have, such as `a.db-wal` for `a.db`.
pub(crate) fn journal_paths(database_path: &[u8]) -> [Vec<u8>; 4] {
    DATABASE_JOURNAL_SUFFIXES.map(|suffix| [database_path, suffix.as_bytes()].concat())
}

/// Returns the path of the database that a journal belongs to: `a.db-wal` yields `a.db`. Returns `None` if the path has
/// no journal suffix.
pub(crate) fn database_path(journal_path: &[u8]) -> Option<LocalPath> {
    DATABASE_JOURNAL_SUFFIXES.iter().find_map(|suffix| journal_path.strip_suffix(suffix.as_bytes())).map(LocalPath::new)
}

/// If `path` is a database, returns the suffix and path of each of its existing journals, such as
/// `("-wal", "a.db-wal")`. A copy of the database would be incomplete without them.
pub(crate) fn existing_journals(path: &Path) -> impl Iterator<Item = (&'static [u8], PathBuf)> {
    let journal_paths = journal_paths(path_to_bytes(path)).map(|journal| path_from_bytes(&journal).to_owned());
    let candidates = DATABASE_JOURNAL_SUFFIXES.map(str::as_bytes).into_iter().zip(journal_paths);
    candidates.filter(|(_, journal_path)| journal_path.is_file() && is_database(path))
}

/// Returns `true` if `entry` is named like the transaction log of a declared output: `-o a.db` includes `a.db-wal`.
pub(crate) fn is_log_of_output(entry: &FileEntry, output: &DeclaredOutput) -> bool {
    matches!(entry.kind, FileEntryKind::File { .. })
        && database_of_log(&entry.path).is_some_and(|database| output.pattern.matches(database))
}
