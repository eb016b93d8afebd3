//! Recognizes SQLite and DuckDB databases and their journals, which must be copied together.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use titan_proto::files::DATABASE_JOURNAL_SUFFIXES;

/// The suffix of SQLite's index of its write-ahead log. Even readers write it, and SQLite rebuilds it if it is missing.
const WAL_INDEX_SUFFIX: &str = "-shm";

/// Returns `true` if a file starts with the signature of SQLite or DuckDB.
pub fn is_database(path: &Path) -> bool {
    let mut header = [0; 16];
    let has_header = path.is_file() && File::open(path).and_then(|mut file| file.read_exact(&mut header)).is_ok();
    let is_sqlite = header == *b"SQLite format 3\0";
    let is_duckdb = header[8..12] == *b"DUCK";
    has_header && (is_sqlite || is_duckdb)
}

/// Returns the suffixes of the *transaction logs*: the journals that, unless empty, hold part of a database's content.
pub fn log_suffixes() -> impl Iterator<Item = &'static [u8]> {
    DATABASE_JOURNAL_SUFFIXES.into_iter().filter(|suffix| *suffix != WAL_INDEX_SUFFIX).map(str::as_bytes)
}

/// If `path` is named like a transaction log, returns the path of its database: `a.db-wal` yields `a.db`.
pub fn database_of_log(path: &[u8]) -> Option<&[u8]> {
    log_suffixes().find_map(|suffix| path.strip_suffix(suffix))
}
