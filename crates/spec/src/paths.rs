//! The input and output paths that a job declares.

use std::ffi::OsStr;
use std::fs::Metadata;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use titan_config::text::printable;
use titan_config::{Diagnostic, as_text};
use titan_proto::files::{OutputPattern, escape_glob, is_inside, without_escapes};

/// Separator between the folder here and the place in a task's folder, as rsync has it.
const ANCHOR: &[u8] = b"/./";

/// A declared input: a path, or a pattern of paths.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Input {
    /// The path without its anchor. In a pattern, a backslash stands before each character that isn't meant as one.
    #[serde(with = "as_text")]
    pub text: Vec<u8>,
    /// True if `*`, `?` and so on have their special meaning in `text`.
    pub is_glob: bool,
    /// Length of the part of `text` that is only here. The rest is the place in the task's folder.
    pub anchor: usize,
    /// Another place in the task's folder. For a pattern, this is the folder for what it finds.
    #[serde(with = "as_text")]
    pub place: Option<Vec<u8>>,
}

/// A declared output: its place in a task's folder, and the folder here that it goes to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Output {
    pub pattern: OutputPattern,
    /// The folder here. Empty: the batch's own.
    pub folder: PathBuf,
}

/// A path that has no place in the task directory. The variants hold its printable text.
#[derive(Debug, thiserror::Error)]
pub enum PathError {
    #[error("the path is empty")]
    Empty,
    #[error("'{0}' is not a valid file name")]
    NoFileName(String),
    #[error("'{0}' is the whole directory: name the files in it, or use --sync to upload and download a project")]
    WholeDirectory(String),
    #[error("'{0}': the path must not contain '..'")]
    ParentComponent(String),
    #[error("'{0}': the part after '/./' must be a relative path that stays inside the directory before it")]
    OutsideAnchor(String),
    #[error(
        "'{path}' is outside the current directory: insert '/./' before the part of the path to recreate in the task \
         directory, as in {anchored}"
    )]
    Outside { path: String, anchored: String },
}

impl Diagnostic for PathError {}

impl Input {
    /// Makes a declared input. Fails if its place would be outside of the task's folder.
    pub fn new(text: &[u8], is_glob: bool) -> Result<Self, PathError> {
        let (folder, place) = split(text);
        check_place(text, &place)?;
        let text = if folder.is_empty() { place.clone() } else { [folder, b"/", &place].concat() };
        Ok(Self { anchor: text.len() - place.len(), text, is_glob, place: None })
    }

    /// Makes an input for all tasks. Unlike others, it may stand for the whole task directory: `.` or `DIR/./`.
    pub fn shared(text: &[u8], is_glob: bool) -> Result<Self, PathError> {
        let (directory, place) = split(text);
        if text.is_empty() || !place.is_empty() {
            return Self::new(text, is_glob);
        }
        let text = if directory.is_empty() { b".".to_vec() } else { directory.to_vec() };
        Ok(Self { anchor: text.len(), text, is_glob: false, place: None })
    }

    /// Makes an input of a file, wherever it is. If it is outside of the batch's folder, its place in the task's folder
    /// is its last name. Fails if the text names no file.
    pub fn from_anywhere(text: &[u8]) -> Result<Self, PathError> {
        if let Ok(input) = Self::new(text, false) {
            return Ok(input);
        }
        let path = Path::new(OsStr::from_bytes(text));
        let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(PathError::NoFileName(shown(text)));
        };
        Self::new(&[folder.as_os_str().as_bytes(), ANCHOR, name.as_bytes()].concat(), false)
    }

    /// Returns the place in the task's folder. The input must not be a pattern.
    pub fn own_place(&self) -> &[u8] {
        self.place.as_deref().unwrap_or(&self.text[self.anchor..])
    }
}

impl Output {
    /// Makes a declared output. Fails if its place would be outside of the task's folder.
    pub fn new(text: &[u8], is_glob: bool) -> Result<Self, PathError> {
        let (folder, place) = split(text);
        check_place(text, &place)?;
        let folder = if is_glob { without_escapes(folder) } else { folder.to_vec() };
        let folder = PathBuf::from(OsStr::from_bytes(&folder));
        Ok(Self { pattern: OutputPattern { text: place, is_glob }, folder })
    }

    /// Returns the output of a synced job that declares none.
    pub fn everything() -> Self {
        Self { pattern: OutputPattern::everything(), folder: PathBuf::new() }
    }

    /// Returns the part of the path here that a person has written: all of it, or what comes before a pattern.
    pub fn named(&self) -> PathBuf {
        let OutputPattern { text, is_glob } = &self.pattern;
        self.target(&if *is_glob { self.pattern.known_folder() } else { text.clone() })
    }

    /// Returns a glob pattern for the local paths of the output.
    pub fn local_pattern(&self) -> Vec<u8> {
        let OutputPattern { text, is_glob } = &self.pattern;
        let directory = escape_glob(bytes_of(&self.target(b"")));
        [directory, if *is_glob { text.clone() } else { escape_glob(text) }].concat()
    }

    /// Returns where a path of the task's folder goes.
    pub fn target(&self, place: &[u8]) -> PathBuf {
        self.folder.join(Path::new(OsStr::from_bytes(place)))
    }
}

pub fn path_of(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

pub fn bytes_of(path: &Path) -> &[u8] {
    path.as_os_str().as_bytes()
}

/// Returns a path as messages show it.
pub fn shown(path: &[u8]) -> String {
    printable(&String::from_utf8_lossy(path))
}

/// Splits a path into the folder here and the place there. Without an anchor the folder is empty. With one at the
/// beginning it is the root, written as `/.`.
fn split(text: &[u8]) -> (&[u8], Vec<u8>) {
    let anchor = text.windows(ANCHOR.len()).position(|window| window == ANCHOR);
    let (folder, place) = match anchor {
        Some(0) => (&b"/."[..], &text[ANCHOR.len()..]),
        Some(at) => (&text[..at], &text[at + ANCHOR.len()..]),
        None => (&b""[..], text),
    };
    (folder, tidy(place))
}

/// True if a path says what its place in the task's folder is.
pub fn has_anchor(text: &[u8]) -> bool {
    text.windows(ANCHOR.len()).any(|window| window == ANCHOR)
}

/// Removes from a path what changes nothing in it: empty names, and `.`.
fn tidy(place: &[u8]) -> Vec<u8> {
    let is_absolute = place.starts_with(b"/");
    let names = place.split(|byte| *byte == b'/').filter(|name| !name.is_empty() && *name != b".");
    let tidy = names.collect::<Vec<_>>().join(&b'/');
    if is_absolute { [b"/", &tidy[..]].concat() } else { tidy }
}

fn check_place(text: &[u8], place: &[u8]) -> Result<(), PathError> {
    if is_inside(place) {
        return Ok(());
    }
    let shown = shown(text);
    let climbs = place.split(|byte| *byte == b'/').any(|name| name == b"..") && !place.starts_with(b"../");
    Err(match text {
        b"" => PathError::Empty,
        _ if place.is_empty() => PathError::WholeDirectory(shown),
        _ if climbs => PathError::ParentComponent(shown),
        _ if has_anchor(text) => PathError::OutsideAnchor(shown),
        _ => {
            let (folder, name) = shown.rsplit_once('/').unwrap_or((".", &shown));
            PathError::Outside { anchored: format!("{folder}/./{name}"), path: shown }
        }
    })
}

/// The size and modification time of a file. Both survive the upload to a detached batch's hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileVersion {
    bytes: u64,
    modified: (i64, i64),
}

impl FileVersion {
    pub fn of(metadata: &Metadata) -> Self {
        Self { bytes: metadata.len(), modified: (metadata.mtime(), metadata.mtime_nsec()) }
    }

    /// Fails if a file is no longer this version.
    pub fn check(self, path: &Path, metadata: &Metadata) -> Result<(), FileChanged> {
        let now = Self::of(metadata);
        // A copy on another file system may have lost the fraction of a second.
        if now == self || now == (Self { modified: (self.modified.0, 0), ..self }) {
            return Ok(());
        }
        Err(FileChanged { path: path.to_owned() })
    }
}

#[derive(Debug, thiserror::Error)]
#[error("'{}' has changed since it was split into chunks", shown(bytes_of(path)))]
pub struct FileChanged {
    path: PathBuf,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot read input '{}': {source}", shown(bytes_of(path)))]
pub struct UnreadableInput {
    pub path: PathBuf,
    pub source: io::Error,
}

impl Diagnostic for UnreadableInput {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_anchor_splits_the_folder_here_from_the_place_there() {
        for (text, path, place) in [
            ("a/b", "a/b", "a/b"),
            ("./a", "a", "a"),
            ("/data/./x/y", "/data/x/y", "x/y"),
            ("../p/./q", "../p/q", "q"),
            ("dir/", "dir", "dir"),
            ("/./etc/hosts", "/./etc/hosts", "etc/hosts"),
        ] {
            let input = Input::new(text.as_bytes(), false).unwrap();
            assert_eq!((&input.text[..], &input.text[input.anchor..]), (path.as_bytes(), place.as_bytes()), "{text}");
        }
        let output = Output::new(b"/out/./a/b", false).unwrap();
        assert_eq!(output.target(b"a/b"), PathBuf::from("/out/a/b"));
    }

    #[test]
    fn paths_without_a_place_are_refused_with_the_way_out() {
        assert_eq!(
            Input::new(b"/data/a.mov", false).unwrap_err().to_string(),
            "'/data/a.mov' is outside the current directory: insert '/./' before the part of the path to recreate in \
             the task directory, as in /data/./a.mov"
        );
        assert!(Input::new(b"../a", false).unwrap_err().to_string().contains(".././a"));
        assert!(Input::new(b"/data/./../a", false).unwrap_err().to_string().contains("the part after '/./'"));
        assert_eq!(Input::new(b"", false).unwrap_err().to_string(), "the path is empty");
    }
}
