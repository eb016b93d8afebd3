//! Recognizes by their names the files that are valid only together, such as a database and its journal.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use titan_proto::files::JOURNAL_SUFFIXES;
use titan_spec::paths::{bytes_of, path_of};

/// Returns the path that a file belongs to if the same task has written both: `a.bam` for `a.bam.bai`.
pub(crate) fn main_file(path: &Path) -> Option<&Path> {
    let path = bytes_of(path);
    let (main, suffix) = path.split_at(path.iter().rposition(|byte| !byte.is_ascii_alphanumeric())?);
    // A number or a single letter is more likely to be the task's value.
    let is_word = matches!(suffix, [b'.' | b'-', first, _, ..] if first.is_ascii_alphabetic());
    (is_word && !main.ends_with(b"/")).then(|| path_of(main))
}

/// Returns the paths that the journals of a database would have.
pub(crate) fn journals(database: &Path) -> [PathBuf; 4] {
    JOURNAL_SUFFIXES.map(|suffix| path_of(&[bytes_of(database), suffix.as_bytes()].concat()).to_owned())
}

/// Returns the path of the database, if this is that of a journal.
pub(crate) fn database(journal: &Path) -> Option<&Path> {
    JOURNAL_SUFFIXES.iter().find_map(|suffix| bytes_of(journal).strip_suffix(suffix.as_bytes())).map(path_of)
}

/// Returns true if a file has the signature of SQLite or DuckDB.
pub(crate) fn is_database(path: &Path) -> bool {
    let mut header = [0; 16];
    path.is_file()
        && File::open(path).and_then(|mut file| file.read_exact(&mut header)).is_ok()
        && (header == *b"SQLite format 3\0" || header[8..12] == *b"DUCK")
}

/// Returns the suffixes and paths of the journals without which a file would lack data.
pub(super) fn existing_journals(path: &Path) -> impl Iterator<Item = (&'static [u8], PathBuf)> {
    let candidates = JOURNAL_SUFFIXES.map(str::as_bytes).into_iter().zip(journals(path));
    candidates.filter(|(_, journal)| journal.is_file() && is_database(path))
}
