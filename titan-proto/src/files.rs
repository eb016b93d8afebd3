//! Input and output files of tasks: entries of a task's folder, patterns of declared outputs, and checks that nothing
//! leads out of that folder. Paths are bytes, relative to the folder, with `/` between names.

use std::fmt;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use crate::codec;
use crate::id::{AttemptId, JobId};

/// Most bytes of a blob that are asked for at once.
pub const MAX_PIECE_BYTES: u64 = 1 << 20;
/// The modes that an agent sends for outputs that have the default permissions of its host.
pub const DEFAULT_MODES: [u32; 2] = [0o666, 0o777];
/// Is added to one of the [`DEFAULT_MODES`] if the output really has that mode. A receiver may ignore it.
pub const EXACT_MODE: u32 = 1 << 16;
/// Is added to the mode of a directory that is one of the task's inputs and has not changed. A receiver may ignore it.
pub const UNCHANGED_DIRECTORY: u32 = 1 << 17;
/// Longest path in bytes, as on Linux.
const MAX_PATH_BYTES: usize = 4_096;

/// Name of a file's content: its SHA-256.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BlobId(pub [u8; 32]);

impl fmt::Display for BlobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// Name of a set of entries. The set is sent once, and those who need it refer to it by this name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FileSet {
    /// The inputs of all tasks of a job.
    Job(JobId),
    /// The inputs of one attempt. The set goes with the attempt.
    Attempt(AttemptId),
}

/// A file, folder or link in a task's folder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Its path in the task's folder.
    pub place: Vec<u8>,
    /// Its permissions: the lower 12 bits of `st_mode`. An output may also have [`EXACT_MODE`] or [`UNCHANGED_DIRECTORY`].
    pub mode: u32,
    /// Time of its last change, in ns since 1970.
    pub mtime_ns: i64,
    /// Kind of the entry.
    pub kind: EntryKind,
}

/// Kind of an entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are what their names say")]
pub enum EntryKind {
    /// A file.
    File { bytes: u64, content: Content },
    /// A folder; what is in it has entries of its own, which come later.
    Folder,
    /// A symbolic link.
    Link { target: Vec<u8> },
}

/// Place where the bytes of a file are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    /// With the manager, which sends them to an agent that asks for this blob.
    Blob(BlobId),
    /// In this file on the agent's own machine.
    Here(Vec<u8>),
    /// In the stream after the entry: a task's output.
    Follows,
    /// Like [`Content::Follows`], for an output that is one of the task's inputs and has not changed.
    FollowsUnchanged,
    /// In a file on the agent's own machine, from this offset on. The file may have changed since it was hashed.
    LocalBlob {
        /// The expected hash.
        blob: BlobId,
        /// The file's absolute path.
        path: Vec<u8>,
        /// Position of the first byte.
        offset: u64,
    },
    /// In a file on the agent's own machine, from this offset on. Only for [`crate::command::STDIN_CHUNK`].
    LocalRange {
        /// The file's absolute path.
        path: Vec<u8>,
        /// Position of the first byte.
        offset: u64,
    },
}

/// Path prefix of the entries that are removals; see [`Entry::into_removal`].
const REMOVAL_PREFIX: &[u8] = b".titan-removed/";

/// Reserved path of an input that asks a synced task to send its changes in caches too, for its successors.
pub const CACHE_REQUEST: &[u8] = b".titan-caches";
/// Path prefix of the entries that mark caches; see [`Entry::cache_mark`].
const CACHE_PREFIX: &[u8] = b".titan-caches/";

/// Returns true for the name of a cache that holds nobody's work, because Python's tools recreate it on every run.
pub fn is_disposable_name(name: &[u8]) -> bool {
    [&b"__pycache__"[..], b".pytest_cache", b".mypy_cache", b".ruff_cache"].contains(&name)
}

/// Returns true for a name that is neither synced nor downloaded by default: that of a cache or a repository.
pub fn is_cache_name(name: &[u8]) -> bool {
    is_disposable_name(name) || [&b".git"[..], b".ipynb_checkpoints", b"node_modules"].contains(&name)
}

/// Returns true for a path in a `.git` directory. A hook there would run on the machine that it is written to.
pub fn is_in_repository(place: &[u8]) -> bool {
    place.split(|byte| *byte == b'/').any(|name| name.eq_ignore_ascii_case(b".git"))
}

/// Suffixes of files that a database applies to itself when it is opened: those of SQLite and DuckDB.
pub const JOURNAL_SUFFIXES: [&str; 4] = ["-journal", "-wal", "-shm", ".wal"];

/// Files that mark their directory as a cache or a virtual environment.
pub const CACHE_MARKERS: [&str; 2] = ["CACHEDIR.TAG", "pyvenv.cfg"];

/// Returns the directories above a relative path, the outermost first.
pub fn parents(place: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    place.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(at, _)| &place[..at])
}

/// Returns the relative target for a symlink at `place` that points to `target`. Both are relative to the same directory.
pub fn relative_target(place: &[u8], target: &[u8]) -> Vec<u8> {
    let from: Vec<&[u8]> = place.split(|byte| *byte == b'/').collect();
    let from = &from[..from.len() - 1];
    let to: Vec<&[u8]> = target.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).collect();
    let common = from.iter().zip(&to).take_while(|(one, other)| one == other).count();
    let names: Vec<&[u8]> =
        std::iter::repeat_n(&b".."[..], from.len() - common).chain(to[common..].iter().copied()).collect();
    if names.is_empty() { b".".to_vec() } else { names.join(&b'/') }
}

/// Converts nanoseconds since the Unix epoch. A time that the system cannot represent becomes the epoch.
pub fn time_of(nanoseconds: i64) -> SystemTime {
    let epoch = SystemTime::UNIX_EPOCH;
    let offset = Duration::from_nanos(nanoseconds.unsigned_abs());
    if nanoseconds < 0 { epoch.checked_sub(offset) } else { epoch.checked_add(offset) }.unwrap_or(epoch)
}

impl Entry {
    /// Returns the entry of a directory with default metadata.
    pub fn directory(place: Vec<u8>) -> Self {
        Self { place, mode: 0o755, mtime_ns: 0, kind: EntryKind::Folder }
    }

    /// Turns the entry into a *removal*. Among a task's inputs, a removal hides a shared input. Among its outputs, it
    /// describes an input that the task has changed or deleted, and no content follows.
    ///
    /// A removal is an ordinary entry with a reserved path, so an agent of release 0.3.0 is unaffected by it.
    #[must_use]
    pub fn into_removal(self) -> Self {
        Self { place: [REMOVAL_PREFIX, &self.place].concat(), ..self }
    }

    /// Returns the path that this entry removes, if it is a removal.
    pub fn removed_place(&self) -> Option<&[u8]> {
        let has_content =
            matches!(self.kind, EntryKind::File { content: Content::Follows | Content::FollowsUnchanged, .. });
        self.place.strip_prefix(REMOVAL_PREFIX).filter(|place| !has_content && is_inside(place))
    }

    /// Returns the entry that marks a directory as a cache, which tasks get but the project does not. In a task's result,
    /// all entries from the first mark on belong to caches. Successors inherit the mark with them.
    pub fn cache_mark(cache: &[u8]) -> Self {
        Self::directory([CACHE_PREFIX, cache].concat())
    }

    /// Returns the cache that this entry marks, if any.
    pub fn marked_cache(&self) -> Option<&[u8]> {
        self.place.strip_prefix(CACHE_PREFIX).filter(|_| self.kind == EntryKind::Folder)
    }

    /// Returns true if the entry only describes others, so that nothing is created for it.
    pub fn is_annotation(&self) -> bool {
        let is_request = self.place == CACHE_REQUEST && self.kind == EntryKind::Folder;
        is_request || self.removed_place().or(self.marked_cache()).is_some()
    }

    /// Returns the hash of a file's content, if the entry has it.
    pub fn blob(&self) -> Option<BlobId> {
        match self.kind {
            EntryKind::File { content: Content::Blob(blob) | Content::LocalBlob { blob, .. }, .. } => Some(blob),
            _ => None,
        }
    }

    /// Returns the time of its last change, or 1970 if the system can't represent that time.
    pub fn modified(&self) -> SystemTime {
        time_of(self.mtime_ns)
    }

    /// Returns what is wrong with the entry if it would lead out of its folder.
    pub fn problem(&self) -> Option<String> {
        if !is_inside(&self.place) {
            return Some(format!("path {} is not inside the task directory", shown(&self.place)));
        }
        match &self.kind {
            EntryKind::Link { target } if !stays_inside(&self.place, target) => {
                Some(format!("symlink {} points to {}, outside the task directory", shown(&self.place), shown(target)))
            }
            _ => None,
        }
    }
}

/// Longest encoded entry in bytes: room for two paths and the other fields.
const MAX_ENTRY_BYTES: usize = 16 << 10;

/// Encodes an entry for a stream: its length as a little-endian u32, then the entry. None: its paths are too long.
pub fn encode_entry(entry: &Entry) -> Option<Vec<u8>> {
    let bytes = codec::encode(entry).ok().filter(|bytes| bytes.len() <= MAX_ENTRY_BYTES)?;
    Some([&(bytes.len() as u32).to_le_bytes()[..], &bytes].concat())
}

/// Reads entries from a stream that comes in pieces of any size.
#[derive(Debug, Default)]
pub struct EntryReader {
    bytes: Vec<u8>,
}

/// Error for a stream with something in it that is no entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the list of the task's outputs is malformed")]
pub struct NoEntry;

impl EntryReader {
    /// Returns the entries that are complete with this piece.
    ///
    /// # Errors
    /// Something in the piece is no entry. Nothing after it can be read.
    pub fn push(&mut self, piece: &[u8]) -> Result<Vec<Entry>, NoEntry> {
        self.bytes.extend_from_slice(piece);
        let mut entries = Vec::new();
        while let Some((length, rest)) = self.bytes.split_first_chunk::<4>() {
            let length = u32::from_le_bytes(*length) as usize;
            if length > MAX_ENTRY_BYTES {
                return Err(NoEntry);
            }
            let Some(entry) = rest.get(..length) else { break };
            entries.push(codec::decode(entry).map_err(|_| NoEntry)?);
            self.bytes.drain(..4 + length);
        }
        Ok(entries)
    }
}

/// Formats a path for people.
fn shown(path: &[u8]) -> String {
    format!("'{}'", String::from_utf8_lossy(path).escape_debug())
}

/// Returns true if a path leads to something below the folder that it is relative to. Looks at the text of the path alone.
pub fn is_inside(place: &[u8]) -> bool {
    let is_name = |name: &[u8]| !name.is_empty() && name != b"." && name != b"..";
    place.len() <= MAX_PATH_BYTES && !place.contains(&0) && place.split(|byte| *byte == b'/').all(is_name)
}

/// Returns true if a link at `place` leads to something in the task's folder. A target with a `..` after another name
/// is refused, because it can't be judged without looking at other links.
pub fn stays_inside(place: &[u8], target: &[u8]) -> bool {
    let depth = place.iter().filter(|byte| **byte == b'/').count();
    let mut names = target.split(|byte| *byte == b'/').filter(|name| !name.is_empty() && *name != b".").peekable();
    let mut ups = 0;
    while names.next_if(|name| *name == b"..").is_some() {
        ups += 1;
    }
    let is_relative = !target.is_empty() && target[0] != b'/' && !target.contains(&0);
    is_relative && target.len() <= MAX_PATH_BYTES && ups <= depth && names.all(|name| name != b"..")
}

/// An output that a task declares: a path, or a pattern of paths. A folder stands for all that is in it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputPattern {
    /// The path or pattern. In a pattern a backslash stands before each special character that means itself.
    pub text: Vec<u8>,
    /// True if `*`, `?`, `[…]` and `**` in the text have their special meaning.
    pub is_glob: bool,
}

impl OutputPattern {
    /// Returns the pattern that matches everything in the task directory.
    pub fn everything() -> Self {
        Self { text: b"**".to_vec(), is_glob: true }
    }

    /// Returns true if that path is declared, or is in a folder that is declared.
    pub fn covers(&self, place: &[u8]) -> bool {
        parents(place).chain([place]).any(|path| self.matches(path))
    }

    /// Returns true if that very path is declared.
    pub fn matches(&self, place: &[u8]) -> bool {
        if self.is_glob { fast_glob::glob_match(&self.text, place) } else { self.text == place }
    }

    /// Returns a prefix of all paths that the pattern covers.
    pub fn literal_prefix(&self) -> &[u8] {
        let is_special = |byte: &u8| self.is_glob && b"*?[{!\\".contains(byte);
        self.text.split(is_special).next().unwrap_or_default()
    }

    /// Returns the folder of the output, as far as it is known: the path without its last name, and only up to the
    /// first name with a pattern in it.
    pub fn known_folder(&self) -> Vec<u8> {
        let names: Vec<&[u8]> = self.text.split(|byte| *byte == b'/').collect();
        let known = names[..names.len() - 1].iter().take_while(|name| !self.is_glob || !has_glob(name));
        let folder = known.copied().collect::<Vec<_>>().join(&b'/');
        if self.is_glob { without_escapes(&folder) } else { folder }
    }
}

/// Returns true if a pattern has a special character that isn't escaped.
pub fn has_glob(text: &[u8]) -> bool {
    let mut bytes = text.iter();
    while let Some(byte) = bytes.next() {
        let closed_by = |end: u8| bytes.as_slice().contains(&end);
        match byte {
            b'\\' => drop(bytes.next()),
            b'*' | b'?' => return true,
            // An opening bracket without its closing one is an ordinary character.
            b'[' if closed_by(b']') => return true,
            b'{' if closed_by(b'}') => return true,
            _ => {}
        }
    }
    false
}

/// Escapes a text, so that as a pattern it matches only itself.
pub fn escape_glob(text: &[u8]) -> Vec<u8> {
    let mut escaped = Vec::with_capacity(text.len());
    for byte in text {
        if b"*?[]{}!\\,".contains(byte) {
            escaped.push(b'\\');
        }
        escaped.push(*byte);
    }
    escaped
}

/// Removes the escapes from a pattern without special characters, which gives the path that it matches.
pub fn without_escapes(text: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(text.len());
    let mut bytes = text.iter();
    while let Some(byte) = bytes.next() {
        plain.push(if *byte == b'\\' { *bytes.next().unwrap_or(byte) } else { *byte });
    }
    plain
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn glob(text: &str) -> OutputPattern {
        OutputPattern { text: text.into(), is_glob: true }
    }

    #[test]
    fn paths_that_leave_the_folder_are_told() {
        for place in ["a", "a/b", ".a", "a..b", "\u{e4} \n"] {
            assert!(is_inside(place.as_bytes()), "{place}");
        }
        for place in ["", "/a", "a/", "a//b", "..", "a/../b", "./a", "a/.", "a\0b"] {
            assert!(!is_inside(place.as_bytes()), "{place}");
        }
    }

    #[test]
    fn links_that_leave_the_folder_are_told() {
        for (place, target) in [("l", "a"), ("d/l", "../a"), ("d/l", "./b/c"), ("d/e/l", "../../x")] {
            assert!(stays_inside(place.as_bytes(), target.as_bytes()), "{place} -> {target}");
        }
        for (place, target) in [("l", ".."), ("l", "/etc"), ("d/l", "../../a"), ("l", ""), ("d/l", "b/../../c")] {
            assert!(!stays_inside(place.as_bytes(), target.as_bytes()), "{place} -> {target}");
        }
    }

    #[test]
    fn an_output_covers_what_is_in_its_folder() {
        let plain = OutputPattern { text: b"out/a*".to_vec(), is_glob: false };
        assert!(plain.covers(b"out/a*") && plain.covers(b"out/a*/b/c") && !plain.covers(b"out/ab"));
        assert!(glob("out/*.png").covers(b"out/x.png") && glob("out/*").covers(b"out/x/deep/er"));
        assert!(!has_glob(b"p[lain") && !has_glob(b"p{lain") && has_glob(b"p[l]ain"));
        assert!(!glob("out/*.png").covers(b"out/x/y.png") && !glob("out/*.png").covers(b"out"));
        assert!(glob("**/*.png").covers(b"a/b/c.png"));
    }

    #[test]
    fn the_known_folder_ends_before_the_first_pattern() {
        assert_eq!(glob("a/b/*.png").known_folder(), b"a/b");
        assert_eq!(glob("a/b*/c").known_folder(), b"a");
        assert_eq!(glob("a\\*/c").known_folder(), b"a*");
        assert_eq!(OutputPattern { text: b"a*/b".to_vec(), is_glob: false }.known_folder(), b"a*");
        assert_eq!(glob("x").known_folder(), b"");
    }

    #[test]
    fn entries_come_apart_however_they_are_cut() {
        let file = |place: &str| Entry {
            place: place.into(),
            mode: 0o644,
            mtime_ns: -1,
            kind: EntryKind::File { bytes: 3, content: Content::Follows },
        };
        let stream: Vec<u8> = ["a", "b/c"].iter().flat_map(|place| encode_entry(&file(place)).unwrap()).collect();
        for size in 1..stream.len() {
            let mut reader = EntryReader::default();
            let read: Vec<Entry> = stream.chunks(size).flat_map(|piece| reader.push(piece).unwrap()).collect();
            assert_eq!(read, [file("a"), file("b/c")]);
        }
        assert_eq!(EntryReader::default().push(&[255; 8]), Err(NoEntry));
    }

    proptest! {
        #[test]
        fn an_escaped_path_is_its_own_pattern(path in proptest::collection::vec(any::<u8>(), 0..30)) {
            let path: Vec<u8> = path.into_iter().filter(|byte| *byte != b'/').collect();
            let escaped = escape_glob(&path);
            prop_assert!(!has_glob(&escaped));
            prop_assert_eq!(without_escapes(&escaped), path.clone());
            let pattern = OutputPattern { text: escaped, is_glob: true };
            prop_assert!(pattern.matches(&path));
        }

        #[test]
        fn a_link_that_stays_leads_inside_by_its_words(place in "[a-c]{1,2}(/[a-c]){0,3}", target in "[a-c./]{0,12}") {
            if stays_inside(place.as_bytes(), target.as_bytes()) {
                let mut names: Vec<&str> = place.split('/').collect();
                names.pop();
                for name in target.split('/') {
                    match name {
                        "" | "." => {}
                        ".." => prop_assert!(names.pop().is_some()),
                        name => names.push(name),
                    }
                }
            }
        }
    }
}
