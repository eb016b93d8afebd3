//! Input and output files of tasks: file entries, output patterns and path traversal checks.
//!
//! Paths are `/`-separated byte strings, relative to the task directory.

pub mod outside;
mod path;
mod pattern;

use std::cmp::Ordering;
use std::fmt;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use crate::id::{AttemptId, JobId};
use crate::{codec, length_prefix};
pub use path::{LocalPath, TaskPath};
pub use pattern::{LocalPattern, OutputPattern, PatternSet, escape_glob, glob_matches, has_glob, unescape_glob};

/// Maximum number of bytes that an agent can fetch from a blob (see [`BlobId`]) in one request.
pub const MAX_BLOB_CHUNK_BYTES: u64 = 1 << 20;
/// Maximum length of the range whose signature is requested at once.
pub const MAX_SIGNATURE_RANGE_BYTES: u64 = 4 << 20;
/// The modes with which programs normally create files and directories, before the umask is applied.
///
/// An agent reports one of these for an output that has its host's default permissions, so that the receiver can apply
/// its own umask.
pub const DEFAULT_MODES: [u32; 2] = [0o666, 0o777];
/// Flag in [`FileEntry::mode`] for an output whose permissions really are one of the [`DEFAULT_MODES`], so that no
/// umask should be applied. Receivers may ignore the flag.
pub const EXACT_MODE_FLAG: u32 = 1 << 16;
/// Flag in [`FileEntry::mode`] for an output directory that was also an input, and that the task did not change.
/// Receivers may ignore the flag.
pub const UNCHANGED_DIR_FLAG: u32 = 1 << 17;
/// Maximum path length, matching `PATH_MAX` on Linux.
const MAX_PATH_BYTES: usize = 4_096;

/// Identifies a blob (the content of a file) by its SHA-256 hash.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct BlobId(pub [u8; 32]);

/// Orders by bytes. The first eight nearly always decide, and comparing them as an integer saves a call to `memcmp`.
impl Ord for BlobId {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        let prefix = |id: &Self| id.0.first_chunk().copied().map(u64::from_be_bytes);
        prefix(self).cmp(&prefix(other)).then_with(|| self.0.cmp(&other.0))
    }
}

impl PartialOrd for BlobId {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for BlobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // This is several times faster than formatting each byte, and a large project has many blobs.
        let digits = self.0.map(|byte| [byte >> 4, byte & 15].map(|digit| b"0123456789abcdef"[usize::from(digit)]));
        f.write_str(std::str::from_utf8(digits.as_flattened()).map_err(|_| fmt::Error)?)
    }
}

impl BlobId {
    /// The start of every single-use ID. It is too long for any content to have such a hash.
    const SINGLE_USE_PREFIX: [u8; 24] = *b"titan single-use chunk: ";

    /// Returns an ID for an attempt's stdin chunk that is not a hash of its content. The agent neither verifies nor
    /// caches such a blob.
    pub fn single_use(attempt: AttemptId) -> Self {
        let mut id = [0; 32];
        id[..24].copy_from_slice(&Self::SINGLE_USE_PREFIX);
        id[24..28].copy_from_slice(&attempt.epoch.0.to_le_bytes());
        id[28..].copy_from_slice(&attempt.number.to_le_bytes());
        Self(id)
    }

    /// Returns true if the ID comes from [`Self::single_use`].
    pub fn is_single_use(&self) -> bool {
        self.0.starts_with(&Self::SINGLE_USE_PREFIX)
    }
}

/// A request for a range of a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub struct BlobRequest {
    /// A previously unused ID for the stream that will carry the reply.
    pub stream: u64,
    pub blob: BlobId,
    pub kind: BlobRequestKind,
    pub offset: u64,
    pub length_bytes: u64,
}

/// What a [`BlobRequest`] asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlobRequestKind {
    /// The bytes of the range.
    Data,
    /// The hashes of the range's chunks, which show what an earlier version of the file already has.
    Signature,
}

impl BlobRequest {
    /// Returns the requested range of the blob.
    pub fn range(&self) -> Range<u64> {
        self.offset..self.offset.saturating_add(self.length_bytes)
    }

    /// Returns true if the range is longer than one request may ask for.
    pub fn is_oversized(&self) -> bool {
        match self.kind {
            BlobRequestKind::Data => self.length_bytes > MAX_BLOB_CHUNK_BYTES,
            BlobRequestKind::Signature => self.length_bytes > MAX_SIGNATURE_RANGE_BYTES,
        }
    }
}

/// Identifies a set of file entries. Each set is sent once, and tasks refer to it by this ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FileSetId {
    /// The inputs of all tasks of a job.
    Job(JobId),
    /// The inputs of one attempt. The set is dropped together with the attempt.
    Attempt(AttemptId),
}

/// A blob whose content is a `Vec<FileEntry>`, encoded with [`codec::encode_large`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub struct FileListBlob {
    pub blob: BlobId,
    pub size_bytes: u64,
    /// The name under which the cache finds an earlier version of the list.
    pub name: Vec<u8>,
}

/// A file, directory or symlink in a task directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileEntry {
    /// Path relative to the task directory.
    #[serde(with = "serde_bytes")]
    pub path: Vec<u8>,
    /// Permissions: the low 12 bits of `st_mode`. Outputs may also set [`EXACT_MODE_FLAG`] or [`UNCHANGED_DIR_FLAG`].
    pub mode: u32,
    /// Modification time, relative to the Unix epoch.
    pub mtime_ns: i64,
    /// The file type.
    pub kind: FileEntryKind,
}

/// The file type of a [`FileEntry`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum FileEntryKind {
    /// A regular file.
    File { size_bytes: u64, content: ContentSource },
    /// A directory. Its children follow as separate entries.
    Directory,
    /// A symbolic link.
    Symlink { target: Vec<u8> },
}

/// Where the content of a file can be read from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContentSource {
    /// A blob that the agent fetches from the manager.
    Blob(BlobId),
    /// The file at this path on the agent's machine.
    LocalFile(Vec<u8>),
    /// The content directly follows the entry in the task's output stream. Used for output files.
    Inline,
    /// Like [`ContentSource::Inline`], for an output that is also an unmodified input.
    InlineUnchanged,
    /// A blob that is stored in a byte range of a file on the agent's machine. The file may have changed after it was
    /// hashed.
    LocalBlob {
        /// The expected hash.
        blob: BlobId,
        /// The file's absolute path.
        #[serde(with = "serde_bytes")]
        path: Vec<u8>,
        /// Start of the range within the file.
        offset: u64,
    },
    /// A byte range of a file on the agent's machine, without a hash. Only used for a task's stdin (see
    /// [`crate::command::STDIN_CHUNK_PATH`]).
    LocalRange {
        /// The file's absolute path.
        #[serde(with = "serde_bytes")]
        path: Vec<u8>,
        /// Start of the range within the file.
        offset: u64,
    },
}

/// Path prefix of removal entries. See [`FileEntry::into_removal`].
pub const REMOVAL_PREFIX: &[u8] = b".titan-removed/";

/// Reserved input path that asks the agent to send the task's cache directories back along with its outputs, so that
/// dependent tasks can reuse them. Only applies to tasks that run in a copy of the project.
pub const CACHE_REQUEST_PATH: &[u8] = b".titan-caches";
/// Path prefix of cache annotations. See [`FileEntry::cache_annotation`].
const CACHE_ANNOTATION_PREFIX: &[u8] = b".titan-caches/";

/// Returns true if `name` is a cache directory that Python tools regenerate, and that therefore contains no user data.
pub fn is_disposable_cache(name: &[u8]) -> bool {
    [&b"__pycache__"[..], b".pytest_cache", b".mypy_cache", b".ruff_cache"].contains(&name)
}

/// Returns true if `name` is `.git` or the name of a well-known cache directory. By default, these directories are
/// neither uploaded nor downloaded.
pub fn is_cache_or_git_name(name: &[u8]) -> bool {
    is_disposable_cache(name) || [&b".git"[..], b".ipynb_checkpoints", b"node_modules"].contains(&name)
}

/// Returns true if the path has a `.git` component. Writing to such a path could install a hook that runs on the
/// receiving machine.
pub fn is_in_git_dir(path: &[u8]) -> bool {
    path.split(|byte| *byte == b'/').any(|name| name.eq_ignore_ascii_case(b".git"))
}

/// Suffixes of SQLite and DuckDB journal files, which the database replays when it is opened.
pub const DATABASE_JOURNAL_SUFFIXES: [&str; 4] = ["-journal", "-wal", "-shm", ".wal"];

/// Files that mark their directory as a cache or a virtual environment.
pub const CACHE_MARKER_FILES: [&str; 2] = ["CACHEDIR.TAG", "pyvenv.cfg"];

/// Iterates over the parent directories of a relative path, outermost first.
pub fn parent_dirs(path: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    path.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(index, _)| &path[..index])
}

/// Returns the relative path from a symlink at `link_path` to `target`. Both arguments must be relative to the same
/// directory.
pub fn relative_target(link_path: &[u8], target: &[u8]) -> Vec<u8> {
    let link_components: Vec<&[u8]> = link_path.split(|byte| *byte == b'/').collect();
    let link_dir = &link_components[..link_components.len() - 1];
    let target_components: Vec<&[u8]> =
        target.split(|byte| *byte == b'/').filter(|component| !component.is_empty()).collect();
    let common_len = link_dir.iter().zip(&target_components).take_while(|(a, b)| a == b).count();
    let components: Vec<&[u8]> = std::iter::repeat_n(&b".."[..], link_dir.len() - common_len)
        .chain(target_components[common_len..].iter().copied())
        .collect();
    if components.is_empty() { b".".to_vec() } else { components.join(&b'/') }
}

/// Converts nanoseconds since the Unix epoch to a `SystemTime`. Returns the epoch if the time is out of range.
pub fn time_from_unix_nanos(nanoseconds: i64) -> SystemTime {
    let epoch = SystemTime::UNIX_EPOCH;
    let offset = Duration::from_nanos(nanoseconds.unsigned_abs());
    if nanoseconds < 0 { epoch.checked_sub(offset) } else { epoch.checked_add(offset) }.unwrap_or(epoch)
}

impl FileEntry {
    /// Creates a directory entry with default metadata.
    pub fn directory(path: Vec<u8>) -> Self {
        Self { path, mode: 0o755, mtime_ns: 0, kind: FileEntryKind::Directory }
    }

    /// Converts the entry into a *removal*, which records that the file at the entry's path is gone or out of date.
    ///
    /// In a task's inputs, a removal excludes one of the inputs that all tasks of the job share. In a task's outputs, a
    /// removal describes an input that the task modified or deleted, and is not followed by content.
    ///
    /// Stored results encode a removal as an ordinary entry under a reserved path.
    #[must_use]
    pub fn into_removal(self) -> Self {
        Self { path: [REMOVAL_PREFIX, &self.path].concat(), ..self }
    }

    /// Returns the path that this entry removes, if it is a removal.
    pub fn removed_path(&self) -> Option<&[u8]> {
        let has_inline_content = matches!(
            self.kind,
            FileEntryKind::File { content: ContentSource::Inline | ContentSource::InlineUnchanged, .. }
        );
        self.path.strip_prefix(REMOVAL_PREFIX).filter(|path| !has_inline_content && is_safe_relative_path(path))
    }

    /// Creates a *cache annotation*: an entry that marks a directory as a cache. Caches are passed on to dependent
    /// tasks, but not written back to the user's project.
    ///
    /// In a task's outputs, all entries from the first cache annotation onward belong to caches. Dependent tasks
    /// receive the annotation along with those entries.
    pub fn cache_annotation(cache_dir: &[u8]) -> Self {
        Self::directory([CACHE_ANNOTATION_PREFIX, cache_dir].concat())
    }

    /// Returns the cache directory that this entry marks, if it is a cache annotation.
    pub fn annotated_cache(&self) -> Option<&[u8]> {
        if self.kind == FileEntryKind::Directory { self.path.strip_prefix(CACHE_ANNOTATION_PREFIX) } else { None }
    }

    /// Returns true if the entry is a removal, a cache annotation or a cache request ([`CACHE_REQUEST_PATH`]). These
    /// only carry metadata, and do not correspond to a file on disk.
    pub fn is_annotation(&self) -> bool {
        let is_cache_request = self.path == CACHE_REQUEST_PATH && self.kind == FileEntryKind::Directory;
        is_cache_request || self.removed_path().or(self.annotated_cache()).is_some()
    }

    /// Returns the hash of the file's content, if known.
    pub fn blob(&self) -> Option<BlobId> {
        match self.kind {
            FileEntryKind::File {
                content: ContentSource::Blob(blob) | ContentSource::LocalBlob { blob, .. }, ..
            } => Some(blob),
            _ => None,
        }
    }

    /// Returns the modification time, or the Unix epoch if the time is out of range.
    pub fn modified(&self) -> SystemTime {
        time_from_unix_nanos(self.mtime_ns)
    }

    /// Returns an error message if the entry's path or symlink target leads outside the task directory.
    pub fn validation_error(&self) -> Option<String> {
        if !is_safe_relative_path(&self.path) {
            return Some(format!("path {} is not inside the task directory", quote_path(&self.path)));
        }
        match &self.kind {
            FileEntryKind::Symlink { target } if !is_safe_symlink(&self.path, target) => Some(format!(
                "symlink {} points to {}, outside the task directory",
                quote_path(&self.path),
                quote_path(target)
            )),
            _ => None,
        }
    }
}

/// Maximum length of an encoded entry. This is enough for two paths and the other fields.
const MAX_ENTRY_BYTES: usize = 16 << 10;

/// Encodes an entry, prefixed with its length. Returns `None` if its paths are too long.
pub fn encode_entry(entry: &FileEntry) -> Option<Vec<u8>> {
    let bytes = codec::encode(entry).ok().filter(|bytes| bytes.len() <= MAX_ENTRY_BYTES)?;
    Some(length_prefix::add(&bytes))
}

/// Incrementally decodes a stream of file entries. The stream may arrive in chunks of any size.
#[derive(Debug, Default)]
pub struct FileEntryDecoder {
    buffer: Vec<u8>,
}

/// The stream contains a malformed or oversized file entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the list of the task's outputs is malformed")]
pub struct InvalidFileEntry;

impl FileEntryDecoder {
    /// Consumes the next chunk of the stream, and returns the entries that it completes.
    ///
    /// # Errors
    /// Fails if an entry is malformed or too long. The rest of the stream is then unreadable.
    pub fn push(&mut self, chunk: &[u8]) -> Result<Vec<FileEntry>, InvalidFileEntry> {
        self.buffer.extend_from_slice(chunk);
        let mut entries = Vec::new();
        let mut rest = &self.buffer[..];
        while let Some(entry) = length_prefix::take(&mut rest, MAX_ENTRY_BYTES).map_err(|_| InvalidFileEntry)? {
            entries.push(codec::decode(entry).map_err(|_| InvalidFileEntry)?);
        }
        self.buffer.drain(..self.buffer.len() - rest.len());
        Ok(entries)
    }
}

/// Quotes and escapes a path for use in an error message.
fn quote_path(path: &[u8]) -> String {
    format!("'{}'", String::from_utf8_lossy(path).escape_debug())
}

/// Returns true if the path is relative, non-empty and free of `.`, `..` and empty components, so that it stays below
/// the directory that it is joined to. The check is purely lexical, and also rejects NUL bytes and overlong paths.
pub fn is_safe_relative_path(path: &[u8]) -> bool {
    let is_normal = |component: &[u8]| !component.is_empty() && component != b"." && component != b"..";
    path.len() <= MAX_PATH_BYTES && !path.contains(&0) && path.split(|byte| *byte == b'/').all(is_normal)
}

/// Returns true if a symlink at `link_path` to `target` stays inside the task directory.
///
/// `..` is only allowed at the start of the target. After a normal component, its meaning depends on whether that
/// component is itself a symlink.
pub fn is_safe_symlink(link_path: &[u8], target: &[u8]) -> bool {
    let depth = link_path.iter().filter(|byte| **byte == b'/').count();
    let mut components =
        target.split(|byte| *byte == b'/').filter(|component| !component.is_empty() && *component != b".").peekable();
    let mut parent_steps = 0;
    while components.next_if(|component| *component == b"..").is_some() {
        parent_steps += 1;
    }
    let is_relative = !target.is_empty() && target[0] != b'/' && !target.contains(&0);
    let stays_inside = parent_steps <= depth && components.all(|component| component != b"..");
    is_relative && target.len() <= MAX_PATH_BYTES && stays_inside
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn unsafe_paths_are_rejected() {
        for path in ["a", "a/b", ".a", "a..b", "\u{e4} \n"] {
            assert!(is_safe_relative_path(path.as_bytes()), "{path}");
        }
        for path in ["", "/a", "a/", "a//b", "..", "a/../b", "./a", "a/.", "a\0b"] {
            assert!(!is_safe_relative_path(path.as_bytes()), "{path}");
        }
    }

    #[test]
    fn unsafe_symlinks_are_rejected() {
        for (link_path, target) in [("l", "a"), ("d/l", "../a"), ("d/l", "./b/c"), ("d/e/l", "../../x")] {
            assert!(is_safe_symlink(link_path.as_bytes(), target.as_bytes()), "{link_path} -> {target}");
        }
        for (link_path, target) in [("l", ".."), ("l", "/etc"), ("d/l", "../../a"), ("l", ""), ("d/l", "b/../../c")] {
            assert!(!is_safe_symlink(link_path.as_bytes(), target.as_bytes()), "{link_path} -> {target}");
        }
    }

    #[test]
    fn decoder_handles_any_chunk_boundaries() {
        let file = |path: &str| FileEntry {
            path: path.into(),
            mode: 0o644,
            mtime_ns: -1,
            kind: FileEntryKind::File { size_bytes: 3, content: ContentSource::Inline },
        };
        let stream: Vec<u8> = ["a", "b/c"].iter().flat_map(|path| encode_entry(&file(path)).unwrap()).collect();
        for chunk_size in 1..stream.len() {
            let mut decoder = FileEntryDecoder::default();
            let decoded: Vec<FileEntry> =
                stream.chunks(chunk_size).flat_map(|chunk| decoder.push(chunk).unwrap()).collect();
            assert_eq!(decoded, [file("a"), file("b/c")]);
        }
        assert_eq!(FileEntryDecoder::default().push(&[255; 8]), Err(InvalidFileEntry));
    }

    proptest! {
        #[test]
        fn safe_symlink_stays_in_task_dir(link_path in "[a-c]{1,2}(/[a-c]){0,3}", target in "[a-c./]{0,12}") {
            if is_safe_symlink(link_path.as_bytes(), target.as_bytes()) {
                let mut components: Vec<&str> = link_path.split('/').collect();
                components.pop();
                for component in target.split('/') {
                    match component {
                        "" | "." => {}
                        ".." => prop_assert!(components.pop().is_some()),
                        component => components.push(component),
                    }
                }
            }
        }
    }
}
