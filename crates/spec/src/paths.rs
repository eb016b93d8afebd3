//! The input and output paths that a job declares.
//!
//! Each declared file has a *local path* on the user's machine, and a *task path* relative to the *task directory*, in
//! which the task runs on its host. The two paths are equal unless the declaration contains the marker `/./`, called
//! the *anchor*: `/data/./x/y` has the local path `/data/x/y` and the task path `x/y`. Without an anchor, a path that is
//! [outside] the project is mirrored.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::fs::Metadata;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use titan_config::text::printable;
use titan_config::{Diagnostic, as_text};
use titan_proto::files::{OutputPattern, escape_glob, is_safe_relative_path, outside, unescape_glob};

/// Marks where the task path starts within a local path, as in `rsync --relative`.
const ANCHOR: &[u8] = b"/./";

/// A declared input: a path or a glob pattern.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclaredInput {
    /// The local path, with the anchor removed. In a glob pattern, literal metacharacters are escaped with a backslash.
    #[serde(with = "as_text")]
    #[serde(rename = "text")]
    pub local_path: Vec<u8>,
    /// Whether `local_path` is a glob pattern.
    pub is_glob: bool,
    /// Length of the prefix of `local_path` that came before the anchor. See [`task_path_of`].
    #[serde(rename = "anchor")]
    pub prefix_len: usize,
    /// Overrides the default task path. For a glob pattern, this is the directory that receives the matches.
    #[serde(with = "as_text")]
    #[serde(rename = "place")]
    pub destination: Option<Vec<u8>>,
    /// Whether the task runs without the input if it does not exist. A stored input is never optional.
    #[serde(skip)]
    pub is_optional: bool,
    /// Whether the input is one of the task's outputs, which it gets only because it appends to it.
    #[serde(skip)]
    pub is_appended: bool,
    /// Whether this shared input is a package of an embedding program, which the user has not named. The ignore rules
    /// of `--sync` then apply to its files. Since batch format 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_package: bool,
}

/// A declared output: a path or glob pattern in the task directory, and the local directory to download it to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeclaredOutput {
    pub pattern: OutputPattern,
    /// The local destination directory. Empty for the batch's base directory, which relative paths are resolved
    /// against.
    pub local_dir: PathBuf,
    /// Whether the task may leave the output out.
    pub is_optional: bool,
}

/// A declared path that cannot be mapped into the task directory. The variants hold the path, escaped for display.
#[derive(Debug, thiserror::Error)]
pub enum PathError {
    #[error("the path is empty")]
    Empty,
    #[error("an empty value turns the path into '{0}'")]
    EmptyCell(String),
    #[error("an empty placeholder makes the path absolute: '{0}'")]
    AccidentallyAbsolute(String),
    #[error(
        "a value that comes from another job leads to '{0}', which is outside the project and the directories that the \
         batch file names"
    )]
    UntrustedValue(String),
    #[error("'{0}' is not a valid file name")]
    NoFileName(String),
    #[error("'{0}' is the whole directory: name the files in it")]
    EntireDirectory(String),
    #[error("'{0}': the path must not contain '..'")]
    ParentComponent(String),
    #[error("'{0}': the part after '/./' must be a relative path that stays inside the directory before it")]
    OutsideAnchor(String),
    #[error("'{0}' is not a path inside the task directory")]
    NotInTaskDir(String),
}

impl Diagnostic for PathError {}

impl DeclaredInput {
    /// Parses a declared input. Fails if it has no place in the task directory.
    pub fn new(text: &[u8], is_glob: bool) -> Result<Self, PathError> {
        let (local_dir, path) = split_at_anchor(text);
        validate(text, &path)?;
        let local_path = if local_dir.is_empty() { path.clone() } else { [local_dir, b"/", &path].concat() };
        Ok(Self { prefix_len: local_path.len() - path.len(), local_path, is_glob, ..Self::default() })
    }

    /// Parses an input that all tasks share. Unlike other inputs, it may have an empty task path (`.` or `DIR/./`), in
    /// which case the directory's contents fill the task directory.
    pub fn new_shared(text: &[u8], is_glob: bool) -> Result<Self, PathError> {
        let (local_dir, task_path) = split_at_anchor(text);
        if text.is_empty() || !task_path.is_empty() {
            return Self::new(text, is_glob);
        }
        let local_path = if local_dir.is_empty() { b".".to_vec() } else { local_dir.to_vec() };
        Ok(Self { prefix_len: local_path.len(), local_path, ..Self::default() })
    }

    /// Creates an input for a file at any local path, even an absolute one or one that contains `..`.
    ///
    /// If the path is outside the project and has no anchor, its last component becomes the task path. Fails if the
    /// path does not end in a file name.
    pub fn from_any_path(text: &[u8]) -> Result<Self, PathError> {
        if let Ok(input) = Self::new(text, false)
            && !input.is_mirrored()
        {
            return Ok(input);
        }
        let path = Path::new(OsStr::from_bytes(text));
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(PathError::NoFileName(printable_path(text)));
        };
        Self::new(&[parent.as_os_str().as_bytes(), ANCHOR, name.as_bytes()].concat(), false)
    }

    /// Returns the input's path in the task directory. The input must not be a glob pattern.
    pub fn task_path(&self) -> Cow<'_, [u8]> {
        self.destination.as_deref().map_or_else(|| task_path_of(&self.local_path, self.prefix_len), Cow::Borrowed)
    }

    /// Returns `true` if the input is outside the project, and has no anchor.
    pub fn is_mirrored(&self) -> bool {
        self.prefix_len == 0 && outside::is_outside(&self.local_path)
    }
}

impl DeclaredOutput {
    /// Parses a declared output. Fails if it has no place in the task directory.
    pub fn new(text: &[u8], is_glob: bool) -> Result<Self, PathError> {
        let (local_dir, path) = split_at_anchor(text);
        validate(text, &path)?;
        let local_dir = if is_glob { unescape_glob(local_dir) } else { local_dir.to_vec() };
        let local_dir = PathBuf::from(OsStr::from_bytes(&local_dir));
        let pattern = OutputPattern { text: outside::to_task_path(&path).into_owned(), is_glob };
        Ok(Self { pattern, local_dir, is_optional: false })
    }

    /// Returns an output that matches every file in the task directory. This is the default for a `--sync` job that
    /// declares no outputs.
    pub fn all_files() -> Self {
        Self { pattern: OutputPattern::everything(), local_dir: PathBuf::new(), is_optional: false }
    }

    /// Returns the local path that the user declared. For a glob pattern, returns the directory before the first
    /// wildcard.
    pub fn declared_path(&self) -> PathBuf {
        let OutputPattern { text, is_glob } = &self.pattern;
        self.local_path(&if *is_glob { self.pattern.base_dir() } else { text.clone() })
    }

    /// Returns a glob pattern for the local paths of the output.
    pub fn local_pattern(&self) -> Vec<u8> {
        let OutputPattern { text, is_glob } = &self.pattern;
        let escaped_dir = escape_glob(path_to_bytes(&self.local_path(b"")));
        let text = if escaped_dir.is_empty() { outside::to_local_path(text) } else { Cow::Borrowed(&text[..]) };
        [escaped_dir, if *is_glob { text.into_owned() } else { escape_glob(&text) }].concat()
    }

    /// Maps a path in the task directory to its local destination.
    pub fn local_path(&self, task_path: &[u8]) -> PathBuf {
        if self.local_dir.is_empty() {
            path_from_bytes(&outside::to_local_path(task_path)).to_owned()
        } else {
            self.local_dir.join(path_from_bytes(task_path))
        }
    }

    /// Returns the number of bytes that precede the anchor in the output's local paths.
    pub fn prefix_len(&self) -> u32 {
        self.local_dir.join("").as_os_str().len() as u32
    }
}

/// Returns the task path of a local path whose first `prefix_len` bytes came before the anchor.
pub fn task_path_of(local_path: &[u8], prefix_len: usize) -> Cow<'_, [u8]> {
    if prefix_len == 0 {
        outside::to_task_path(local_path)
    } else {
        Cow::Borrowed(&local_path[prefix_len.min(local_path.len())..])
    }
}

/// Returns the text that declares a local path whose first `prefix_len` bytes come before the anchor.
pub(crate) fn declaration_of(local_path: &[u8], prefix_len: usize) -> Vec<u8> {
    let (local_dir, rest) = local_path.split_at(prefix_len);
    if outside::is_outside(rest) { rest.to_vec() } else { [local_dir, b"./", rest].concat() }
}

/// Parses a path that must be inside the task directory, such as the destination of a renamed input.
pub fn parse_task_path(text: &[u8]) -> Result<Vec<u8>, PathError> {
    match DeclaredInput::new(text, false) {
        Ok(input) if !input.is_mirrored() && input.prefix_len == 0 => Ok(input.local_path),
        _ => Err(PathError::NotInTaskDir(printable_path(text))),
    }
}

pub fn path_from_bytes(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

pub fn path_to_bytes(path: &Path) -> &[u8] {
    path.as_os_str().as_bytes()
}

/// Formats a path for use in messages, escaping unprintable characters.
pub fn printable_path(path: &[u8]) -> String {
    printable(&String::from_utf8_lossy(path))
}

/// Splits a declared path at its anchor into the local directory and the normalized task path.
///
/// The directory is empty if there is no anchor. A leading anchor yields the file system root, written as `/.`.
fn split_at_anchor(text: &[u8]) -> (&[u8], Vec<u8>) {
    let anchor_offset = text.windows(ANCHOR.len()).position(|window| window == ANCHOR);
    let (local_dir, task_path) = match anchor_offset {
        Some(0) => (&b"/."[..], &text[ANCHOR.len()..]),
        Some(offset) => (&text[..offset], &text[offset + ANCHOR.len()..]),
        // A task may have listed its copies of files, and the list may have become another job's values.
        None => return (b"", outside::to_local_path(&normalize(text)).into_owned()),
    };
    (local_dir, normalize(task_path))
}

/// Returns `true` if the path contains the `/./` anchor.
pub fn contains_slash_dot_slash(text: &[u8]) -> bool {
    text.windows(ANCHOR.len()).any(|window| window == ANCHOR)
}

/// Removes empty and `.` components from a path.
pub(crate) fn normalize(task_path: &[u8]) -> Vec<u8> {
    let is_absolute = task_path.starts_with(b"/");
    let components =
        task_path.split(|byte| *byte == b'/').filter(|component| !component.is_empty() && *component != b".");
    let normalized = components.collect::<Vec<_>>().join(&b'/');
    if is_absolute { [b"/", &normalized[..]].concat() } else { normalized }
}

/// Checks that the normalized `path` has a place in the task directory. Errors quote `text`, the original declaration.
fn validate(text: &[u8], path: &[u8]) -> Result<(), PathError> {
    let has_anchor = contains_slash_dot_slash(text);
    let task_path = if has_anchor { Cow::Borrowed(path) } else { outside::to_task_path(path) };
    if is_safe_relative_path(&task_path) && path != b"/" {
        return Ok(());
    }
    let display_path = printable_path(text);
    let has_inner_parent_component =
        task_path.split(|byte| *byte == b'/').any(|component| component == b"..") && !task_path.starts_with(b"../");
    Err(match text {
        b"" => PathError::Empty,
        _ if path.is_empty() => PathError::EntireDirectory(display_path),
        _ if has_inner_parent_component => PathError::ParentComponent(display_path),
        _ if has_anchor => PathError::OutsideAnchor(display_path),
        _ => PathError::NoFileName(display_path),
    })
}

/// The size and modification time of a file, used to detect changes.
///
/// Uploading a file to the hosts of a detached batch preserves both, so the uploaded copy has the same version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileVersion {
    #[serde(rename = "bytes")]
    size_bytes: u64,
    /// Seconds and nanoseconds since the Unix epoch.
    modified: (i64, i64),
}

impl FileVersion {
    pub fn from_metadata(metadata: &Metadata) -> Self {
        Self { size_bytes: metadata.len(), modified: (metadata.mtime(), metadata.mtime_nsec()) }
    }

    /// Fails if `metadata` shows that the file has changed since this version was recorded.
    pub fn ensure_unchanged(self, path: &Path, metadata: &Metadata) -> Result<(), FileChanged> {
        let current = Self::from_metadata(metadata);
        // Copying the file to another file system may have truncated the timestamp to seconds.
        if current == self || current == (Self { modified: (self.modified.0, 0), ..self }) {
            return Ok(());
        }
        Err(FileChanged { path: path.to_owned() })
    }
}

/// A file that tasks read in chunks was modified after its [`FileVersion`] was recorded.
#[derive(Debug, thiserror::Error)]
#[error("'{}' has changed since it was split into chunks", printable_path(path_to_bytes(path)))]
pub struct FileChanged {
    path: PathBuf,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot read input '{}': {source}", printable_path(path_to_bytes(path)))]
pub struct UnreadableInput {
    pub path: PathBuf,
    pub source: io::Error,
}

impl Diagnostic for UnreadableInput {}

#[cfg(test)]
mod tests {
    use super::*;

    const NOT_GLOB: bool = false;

    #[test]
    fn anchor_separates_local_dir_from_task_path() {
        for (text, local_path, task_path) in [
            ("a/b", "a/b", "a/b"),
            ("./a", "a", "a"),
            ("/data/./x/y", "/data/x/y", "x/y"),
            ("../p/./q", "../p/q", "q"),
            ("dir/", "dir", "dir"),
            ("/./etc/hosts", "/./etc/hosts", "etc/hosts"),
        ] {
            let input = DeclaredInput::new(text.as_bytes(), NOT_GLOB).unwrap();
            assert_eq!(
                (&input.local_path[..], &input.local_path[input.prefix_len..]),
                (local_path.as_bytes(), task_path.as_bytes()),
                "{text}"
            );
        }
        let output = DeclaredOutput::new(b"/out/./a/b", NOT_GLOB).unwrap();
        assert_eq!(output.local_path(b"a/b"), PathBuf::from("/out/a/b"));
    }

    #[test]
    fn outside_path_is_mirrored_unless_it_is_only_read_by_titan() {
        let output = DeclaredOutput::new(b"/out//a*", /* is_glob */ true).unwrap();
        assert_eq!(output.pattern.text, b".titan-outside/root/out/a*");
        assert_eq!((output.local_pattern(), output.declared_path()), (b"/out/a*".to_vec(), PathBuf::from("/out")));
        assert_eq!(&*DeclaredInput::new(b"../a", NOT_GLOB).unwrap().task_path(), b".titan-outside/parent-1/a");
        assert_eq!(&*DeclaredInput::from_any_path(b"/data/a").unwrap().task_path(), b"a");
    }

    #[test]
    fn paths_without_a_place_in_the_task_directory_are_rejected() {
        for text in ["/", "/data/../a", "../a/../b"] {
            assert!(DeclaredInput::new(text.as_bytes(), NOT_GLOB).is_err(), "{text}");
        }
        assert!(
            DeclaredInput::new(b"/data/./../a", NOT_GLOB).unwrap_err().to_string().contains("the part after '/./'")
        );
        assert_eq!(DeclaredInput::new(b"", NOT_GLOB).unwrap_err().to_string(), "the path is empty");
    }
}
