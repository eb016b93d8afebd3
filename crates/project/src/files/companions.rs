//! Recognizes *companion files* by name: files that are valid only together, such as a database and its journal.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use titan_proto::files::DATABASE_JOURNAL_SUFFIXES;
use titan_spec::paths::{path_from_bytes, path_to_bytes};

/// Returns the main file that `path` would be a companion of, such as `a.bam` for `a.bam.bai`.
///
/// The result is meaningful only if the same task wrote both files.
pub(crate) fn main_file(path: &Path) -> Option<&Path> {
    let path = path_to_bytes(path);
    let (main_path, suffix) = path.split_at(path.iter().rposition(|byte| !byte.is_ascii_alphanumeric())?);
    // A suffix that starts with a digit or is a single letter is more likely a task parameter than an extension.
    let is_file_extension = matches!(suffix, [b'.' | b'-', first_char, _, ..] if first_char.is_ascii_alphabetic());
    (is_file_extension && !main_path.ends_with(b"/")).then(|| path_from_bytes(main_path))
}

/// Returns the paths that the journals of a database would have, such as `a.db-wal` for `a.db`.
pub(crate) fn journal_paths(database: &Path) -> [PathBuf; 4] {
    DATABASE_JOURNAL_SUFFIXES
        .map(|suffix| path_from_bytes(&[path_to_bytes(database), suffix.as_bytes()].concat()).to_owned())
}

/// Returns the path of the database that `journal` belongs to, or `None` if it is not named like a journal.
pub(crate) fn database_path(journal: &Path) -> Option<&Path> {
    DATABASE_JOURNAL_SUFFIXES
        .iter()
        .find_map(|suffix| path_to_bytes(journal).strip_suffix(suffix.as_bytes()))
        .map(path_from_bytes)
}

/// Returns `true` if a file starts with the signature of SQLite or DuckDB.
pub(crate) fn is_database(path: &Path) -> bool {
    let mut header = [0; 16];
    path.is_file()
        && File::open(path).and_then(|mut file| file.read_exact(&mut header)).is_ok()
        && (header == *b"SQLite format 3\0" || header[8..12] == *b"DUCK")
}

/// If `path` is a database, returns the suffix and path of each of its existing journals. A copy of the database would
/// be incomplete without them.
pub(super) fn existing_journals(path: &Path) -> impl Iterator<Item = (&'static [u8], PathBuf)> {
    let candidates = DATABASE_JOURNAL_SUFFIXES.map(str::as_bytes).into_iter().zip(journal_paths(path));
    candidates.filter(|(_, journal)| journal.is_file() && is_database(path))
}
