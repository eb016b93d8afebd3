//! The input and output paths that a job declares.
//!
//! Each declared file has a *local path* on the user's machine, and a *task path* relative to the *task directory*, in
//! which the task runs on its host. The two paths are equal unless the declaration contains the marker `/./`, called
//! the *anchor*: `/data/./x/y` has the local path `/data/x/y` and the task path `x/y`.

use std::ffi::OsStr;
use std::fs::Metadata;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use titan_config::text::printable;
use titan_config::{Diagnostic, as_text};
use titan_proto::files::{OutputPattern, escape_glob, is_safe_relative_path, unescape_glob};

/// Marks where the task path starts within a local path, as in `rsync --relative`.
const ANCHOR: &[u8] = b"/./";

/// A declared input: a path or a glob pattern.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclaredInput {
    /// The local path, with the anchor removed. In a glob pattern, literal metacharacters are escaped with a backslash.
    #[serde(with = "as_text")]
    #[serde(rename = "text")]
    pub local_path: Vec<u8>,
    /// Whether `local_path` is a glob pattern.
    pub is_glob: bool,
    /// Length of the prefix of `local_path` that came before the anchor. The remainder is the default task path.
    #[serde(rename = "anchor")]
    pub prefix_len: usize,
    /// Overrides the default task path. For a glob pattern, this is the directory that receives the matches.
    #[serde(with = "as_text")]
    #[serde(rename = "place")]
    pub destination: Option<Vec<u8>>,
}

/// A declared output: a path or glob pattern in the task directory, and the local directory to download it to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeclaredOutput {
    pub pattern: OutputPattern,
    /// The local destination directory. Empty for the batch's base directory, which relative paths are resolved
    /// against.
    pub local_dir: PathBuf,
}

/// A declared path that cannot be mapped into the task directory. The variants hold the path, escaped for display.
#[derive(Debug, thiserror::Error)]
pub enum PathError {
    #[error("the path is empty")]
    Empty,
    #[error("'{0}' is not a valid file name")]
    NoFileName(String),
    #[error("'{0}' is the whole directory: name the files in it, or use --sync to upload and download a project")]
    EntireDirectory(String),
    #[error("'{0}': the path must not contain '..'")]
    ParentComponent(String),
    #[error("'{0}': the part after '/./' must be a relative path that stays inside the directory before it")]
    OutsideAnchor(String),
    #[error(
        "'{path}' is outside the current directory: insert '/./' before the part of the path to recreate in the task \
         directory, as in {suggestion}"
    )]
    OutsideCurrentDir { path: String, suggestion: String },
}

impl Diagnostic for PathError {}

impl DeclaredInput {
    /// Parses a declared input. Fails if its task path would be outside the task directory.
    pub fn new(text: &[u8], is_glob: bool) -> Result<Self, PathError> {
        let (local_dir, task_path) = split_at_anchor(text);
        validate_task_path(text, &task_path)?;
        let local_path = if local_dir.is_empty() { task_path.clone() } else { [local_dir, b"/", &task_path].concat() };
        Ok(Self { prefix_len: local_path.len() - task_path.len(), local_path, is_glob, destination: None })
    }

    /// Parses an input that all tasks share. Unlike other inputs, it may have an empty task path (`.` or `DIR/./`), in
    /// which case the directory's contents fill the task directory.
    pub fn new_shared(text: &[u8], is_glob: bool) -> Result<Self, PathError> {
        let (local_dir, task_path) = split_at_anchor(text);
        if text.is_empty() || !task_path.is_empty() {
            return Self::new(text, is_glob);
        }
        let local_path = if local_dir.is_empty() { b".".to_vec() } else { local_dir.to_vec() };
        Ok(Self { prefix_len: local_path.len(), local_path, is_glob: false, destination: None })
    }

    /// Creates an input for a file at any local path, even an absolute one or one that contains `..`.
    ///
    /// If the path cannot be mapped into the task directory, its last component becomes the task path. Fails if the
    /// path does not end in a file name.
    pub fn from_any_path(text: &[u8]) -> Result<Self, PathError> {
        if let Ok(input) = Self::new(text, false) {
            return Ok(input);
        }
        let path = Path::new(OsStr::from_bytes(text));
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(PathError::NoFileName(printable_path(text)));
        };
        Self::new(&[parent.as_os_str().as_bytes(), ANCHOR, name.as_bytes()].concat(), false)
    }

    /// Returns the input's path in the task directory. The input must not be a glob pattern.
    pub fn task_path(&self) -> &[u8] {
        self.destination.as_deref().unwrap_or(&self.local_path[self.prefix_len..])
    }
}

impl DeclaredOutput {
    /// Parses a declared output. Fails if its task path would be outside the task directory.
    pub fn new(text: &[u8], is_glob: bool) -> Result<Self, PathError> {
        let (local_dir, task_path) = split_at_anchor(text);
        validate_task_path(text, &task_path)?;
        let local_dir = if is_glob { unescape_glob(local_dir) } else { local_dir.to_vec() };
        let local_dir = PathBuf::from(OsStr::from_bytes(&local_dir));
        Ok(Self { pattern: OutputPattern { text: task_path, is_glob }, local_dir })
    }

    /// Returns an output that matches every file in the task directory. This is the default for a `--sync` job that
    /// declares no outputs.
    pub fn all_files() -> Self {
        Self { pattern: OutputPattern::everything(), local_dir: PathBuf::new() }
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
        [escaped_dir, if *is_glob { text.clone() } else { escape_glob(text) }].concat()
    }

    /// Maps a path in the task directory to its local destination.
    pub fn local_path(&self, task_path: &[u8]) -> PathBuf {
        self.local_dir.join(Path::new(OsStr::from_bytes(task_path)))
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
        None => (&b""[..], text),
    };
    (local_dir, normalize(task_path))
}

/// Returns `true` if the path contains the `/./` anchor.
pub fn contains_slash_dot_slash(text: &[u8]) -> bool {
    text.windows(ANCHOR.len()).any(|window| window == ANCHOR)
}

/// Removes empty and `.` components from a path.
fn normalize(task_path: &[u8]) -> Vec<u8> {
    let is_absolute = task_path.starts_with(b"/");
    let components =
        task_path.split(|byte| *byte == b'/').filter(|component| !component.is_empty() && *component != b".");
    let normalized = components.collect::<Vec<_>>().join(&b'/');
    if is_absolute { [b"/", &normalized[..]].concat() } else { normalized }
}

/// Checks that `task_path` stays inside the task directory. Errors quote `text`, the original declaration.
fn validate_task_path(text: &[u8], task_path: &[u8]) -> Result<(), PathError> {
    if is_safe_relative_path(task_path) {
        return Ok(());
    }
    let display_path = printable_path(text);
    let has_inner_parent_component =
        task_path.split(|byte| *byte == b'/').any(|component| component == b"..") && !task_path.starts_with(b"../");
    Err(match text {
        b"" => PathError::Empty,
        _ if task_path.is_empty() => PathError::EntireDirectory(display_path),
        _ if has_inner_parent_component => PathError::ParentComponent(display_path),
        _ if contains_slash_dot_slash(text) => PathError::OutsideAnchor(display_path),
        _ => {
            let (parent, name) = display_path.rsplit_once('/').unwrap_or((".", &display_path));
            PathError::OutsideCurrentDir { suggestion: format!("{parent}/./{name}"), path: display_path }
        }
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
    fn paths_outside_task_directory_are_rejected_with_hint() {
        assert_eq!(
            DeclaredInput::new(b"/data/a.mov", NOT_GLOB).unwrap_err().to_string(),
            "'/data/a.mov' is outside the current directory: insert '/./' before the part of the path to recreate in \
             the task directory, as in /data/./a.mov"
        );
        assert!(DeclaredInput::new(b"../a", NOT_GLOB).unwrap_err().to_string().contains(".././a"));
        assert!(
            DeclaredInput::new(b"/data/./../a", NOT_GLOB).unwrap_err().to_string().contains("the part after '/./'")
        );
        assert_eq!(DeclaredInput::new(b"", NOT_GLOB).unwrap_err().to_string(), "the path is empty");
    }
}
