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
use titan_proto::files::{
    LocalPath, LocalPattern, OutputPattern, TaskPath, escape_glob, is_safe_relative_path, outside, parent_dirs,
    unescape_glob,
};

/// Marks where the task path starts within a local path, as in `rsync --relative`.
const ANCHOR: &[u8] = b"/./";

/// A declared input: a path or a glob pattern.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredInput", into = "StoredInput")]
pub struct DeclaredInput {
    /// The local files, without the anchor.
    pub pattern: LocalPattern,
    /// Length of the part of `pattern` that came before the anchor. See [`LocalPath::task_path`].
    pub prefix_len: usize,
    /// Overrides the default task path. For a glob pattern, this is the directory that receives the matches.
    pub destination: Option<TaskPath>,
    pub kind: InputKind,
}

/// Why a task has an input, and whether it can run without it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InputKind {
    Required,
    /// A shared package of an embedding program, which the user has not named. The ignore rules of `--sync` apply to
    /// its files.
    Package,
    Optional,
    /// An optional input whose path was still unknown when the files of a detached batch were uploaded.
    Unlisted,
    /// One of the task's outputs, which it gets only because it appends to it. The file need not exist.
    Appended,
}

/// A shared input in the specification of a batch. Other inputs are stored as templates.
#[derive(Serialize, Deserialize)]
struct StoredInput {
    #[serde(with = "as_text")]
    text: Vec<u8>,
    is_glob: bool,
    anchor: usize,
    #[serde(with = "as_text")]
    place: Option<Vec<u8>>,
    /// Since batch format 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_package: bool,
}

/// A declared output: a path or glob pattern in the task directory, and the local directory to download it to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeclaredOutput {
    pub pattern: OutputPattern,
    /// The directory before the anchor. Empty if there is no anchor.
    local_dir: LocalPath,
    /// `local_dir` as the user has spelled it, which is the form that stored signatures cover.
    pub spelled_dir: Vec<u8>,
    /// Whether the task may leave the output out.
    pub is_optional: bool,
    /// Whether the output is downloaded even if the task fails.
    pub is_always: bool,
}

/// A declared path that cannot be mapped into the task directory. The variants hold the path, escaped for display.
#[derive(Debug, thiserror::Error)]
pub enum PathError {
    #[error("the path is empty")]
    Empty,
    #[error("an empty value turns the path into '{0}'")]
    EmptyCell(String),
    #[error("an empty value turns an input into '{0}', which may match the files of other tasks")]
    WidenedGlob(String),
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
        let pattern = LocalPattern::new(&LocalPath::new(local_dir).join(&path), is_glob);
        Ok(Self::required(pattern.text().len() - path.len(), pattern))
    }

    /// Parses an input that all tasks share. Unlike other inputs, it may have an empty task path (`.` or `DIR/./`), in
    /// which case the directory's contents fill the task directory.
    pub fn new_shared(text: &[u8], is_glob: bool) -> Result<Self, PathError> {
        let (local_dir, task_path) = split_at_anchor(text);
        if text.is_empty() || !task_path.is_empty() {
            return Self::new(text, is_glob);
        }
        let local_dir = LocalPath::new(local_dir);
        Ok(Self::required(local_dir.len(), LocalPattern::Literal(local_dir)))
    }

    /// Creates an input that puts a local file or directory at `destination`.
    pub fn renamed(path: LocalPath, destination: TaskPath) -> Self {
        Self { destination: Some(destination), ..Self::required(0, LocalPattern::Literal(path)) }
    }

    fn required(prefix_len: usize, pattern: LocalPattern) -> Self {
        Self { pattern, prefix_len, destination: None, kind: InputKind::Required }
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

    /// Returns the input's path in the task directory, which has the wildcards of a glob pattern.
    pub fn task_path(&self) -> TaskPath {
        self.destination.clone().unwrap_or_else(|| LocalPath::new(self.pattern.text()).task_path(self.prefix_len))
    }

    /// Returns the task path for one of the paths that the input matches. For `/data/in/a.csv`, the result is:
    ///
    /// - `in/a.csv` if the input was declared as `/data/./in/*.csv`, and has no destination;
    /// - `dest` if the input is a literal path with the destination `dest`;
    /// - `dest/a.csv` if the input is a glob with the destination `dest`.
    pub fn task_path_of_match(&self, path: &LocalPath) -> TaskPath {
        match (&self.pattern, &self.destination) {
            (LocalPattern::Literal(_), _) => self.task_path(),
            (LocalPattern::Glob(_), Some(dir)) => dir.join(path.rsplit(|byte| *byte == b'/').next().unwrap_or(path)),
            (LocalPattern::Glob(_), None) if self.prefix_len == 0 => path.task_path(0),
            (LocalPattern::Glob(glob), None) => {
                // Escapes and wildcards give the prefix another length in the match, so count its components. A `**`
                // stands for as many as the rest of the glob leaves to it.
                let (prefix, rest) = glob.split_at(self.prefix_len);
                let min_depth = prefix.split(|byte| *byte == b'/').filter(|name| *name != b"**").count() - 1;
                let lengths = std::iter::once(0).chain(parent_dirs(path).map(|dir| dir.len() + 1));
                let lengths: Vec<usize> = lengths.skip(min_depth).collect();
                let rest = LocalPattern::new(rest, /* is_glob */ true);
                let length = lengths.iter().find(|length| rest.expands_to(&path[**length..])).or(lengths.first());
                path.task_path(length.copied().unwrap_or(0))
            }
        }
    }

    /// Returns the local path of a file in the task directory, if it comes from this input.
    pub fn local_path_of(&self, task_path: &TaskPath) -> Option<LocalPath> {
        let local_dir = &self.pattern.text()[..self.prefix_len];
        let local_dir = if self.pattern.is_glob() { unescape_glob(local_dir) } else { local_dir.to_vec() };
        if !local_dir.is_empty() && outside::is_mirrored(task_path) {
            return None;
        }
        let path = join_task_path(&LocalPath::new(local_dir), task_path);
        self.pattern.find_match(&path).is_some().then_some(path)
    }

    /// Returns `true` if the input is outside the project, and has no anchor.
    pub fn is_mirrored(&self) -> bool {
        self.prefix_len == 0 && outside::is_outside(self.pattern.text())
    }

    /// Returns `true` if the task runs without the input if it does not exist.
    pub fn is_optional(&self) -> bool {
        !matches!(self.kind, InputKind::Required | InputKind::Package)
    }
}

impl From<StoredInput> for DeclaredInput {
    fn from(StoredInput { text, is_glob, anchor, place, is_package }: StoredInput) -> Self {
        let (text, prefix_len) = LocalPath::with_prefix(&text, anchor.min(text.len()));
        let kind = if is_package { InputKind::Package } else { InputKind::Required };
        Self { pattern: LocalPattern::new(&text, is_glob), prefix_len, destination: place.map(TaskPath::new), kind }
    }
}

impl From<DeclaredInput> for StoredInput {
    fn from(DeclaredInput { pattern, prefix_len, destination, kind }: DeclaredInput) -> Self {
        let (text, anchor) = if pattern.text().is_empty() { (&b"."[..], 1) } else { (pattern.text(), prefix_len) };
        Self {
            text: text.to_vec(),
            is_glob: pattern.is_glob(),
            anchor,
            place: destination.map(Vec::from),
            is_package: kind == InputKind::Package,
        }
    }
}

impl DeclaredOutput {
    /// Parses a declared output. Fails if it has no place in the task directory.
    pub fn new(text: &[u8], is_glob: bool) -> Result<Self, PathError> {
        let (local_dir, path) = split_at_anchor(text);
        validate(text, &path)?;
        let spelled_dir = if is_glob { unescape_glob(local_dir) } else { local_dir.to_vec() };
        let pattern = OutputPattern { text: path.task_path(0).into(), is_glob };
        Ok(Self { pattern, local_dir: LocalPath::new(&spelled_dir), spelled_dir, is_optional: false, is_always: false })
    }

    /// Returns an output that matches every file in the task directory. This is the default for a `--sync` job that
    /// declares no outputs.
    pub fn all_files() -> Self {
        let pattern = OutputPattern::everything();
        Self { pattern, local_dir: LocalPath::default(), spelled_dir: Vec::new(), is_optional: false, is_always: false }
    }

    /// Returns the local path that the user declared. For a glob pattern, returns the directory before the first
    /// wildcard.
    pub fn declared_path(&self) -> LocalPath {
        let OutputPattern { text, is_glob } = &self.pattern;
        self.local_path(&if *is_glob { self.pattern.base_dir() } else { text.clone() })
    }

    /// Returns the path of an output that is not a glob, with the directory before the anchor as the user has spelled it.
    pub fn spelled_path(&self) -> PathBuf {
        if self.spelled_dir.is_empty() {
            return self.declared_path().as_path().to_owned();
        }
        path_from_bytes(&self.spelled_dir).join(path_from_bytes(&self.pattern.text))
    }

    /// Returns the pattern for the local paths of the output.
    pub fn local_pattern(&self) -> LocalPattern {
        let OutputPattern { text, is_glob } = &self.pattern;
        if !is_glob {
            return LocalPattern::Literal(self.local_path(text));
        }
        LocalPattern::from_glob(&join_task_path(&LocalPath::new(escape_glob(&self.local_dir)), text))
    }

    /// Returns [`Self::local_pattern`] as the journal stores it: a glob, in the place of a path.
    pub fn local_glob(&self) -> LocalPath {
        LocalPath::new(self.local_pattern().to_glob())
    }

    /// Maps a path in the task directory to its local destination.
    pub fn local_path(&self, task_path: &[u8]) -> LocalPath {
        join_task_path(&self.local_dir, task_path)
    }

    /// Returns the number of bytes that precede the anchor in the output's local paths.
    pub fn prefix_len(&self) -> u32 {
        self.local_dir.as_path().join("").as_os_str().len() as u32
    }

    /// Returns an input for the local files that the output covers, if there are any.
    pub fn to_optional_input(&self) -> DeclaredInput {
        let pattern = self.local_pattern();
        let prefix_len = if pattern.is_glob() { escape_glob(&self.local_dir).len() } else { self.local_dir.len() };
        let prefix_len = prefix_len + self.prefix_len() as usize - self.local_dir.len();
        DeclaredInput { pattern, prefix_len, destination: None, kind: InputKind::Optional }
    }

    /// Returns an input for the local file that the task's output at `task_path` replaces.
    pub(crate) fn to_appended_input(&self, task_path: &TaskPath) -> DeclaredInput {
        let pattern = LocalPattern::Literal(self.local_path(task_path));
        DeclaredInput { pattern, prefix_len: self.prefix_len() as usize, destination: None, kind: InputKind::Appended }
    }
}

/// Returns the local path or glob for one in the task directory, given the directory before the anchor.
fn join_task_path(local_dir: &LocalPath, task_path: &[u8]) -> LocalPath {
    if local_dir.is_empty() { LocalPath::new(outside::to_local_path(task_path)) } else { local_dir.join(task_path) }
}

/// Returns the text that declares a local path whose first `prefix_len` bytes come before the anchor.
pub(crate) fn declaration_of(local_path: &[u8], prefix_len: usize) -> Vec<u8> {
    let (local_dir, rest) = local_path.split_at(prefix_len);
    if outside::is_outside(rest) { rest.to_vec() } else { [local_dir, b"./", rest].concat() }
}

/// Parses a path that must be inside the task directory, such as the destination of a renamed input.
pub fn parse_task_path(text: &[u8]) -> Result<TaskPath, PathError> {
    match DeclaredInput::new(text, false) {
        Ok(input) if !input.is_mirrored() && !contains_slash_dot_slash(text) => Ok(input.task_path()),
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

/// Splits a declared path at its anchor into the local directory and the normalized rest.
///
/// The directory is empty if there is no anchor. A leading anchor yields the file system root, written as `/.`.
fn split_at_anchor(text: &[u8]) -> (&[u8], LocalPath) {
    let anchor_offset = text.windows(ANCHOR.len()).position(|window| window == ANCHOR);
    let (local_dir, task_path) = match anchor_offset {
        Some(0) => (&b"/."[..], &text[ANCHOR.len()..]),
        Some(offset) => (&text[..offset], &text[offset + ANCHOR.len()..]),
        // A task may have listed its copies of files, and the list may have become another job's values.
        None => return (b"", TaskPath::new(text).local_path()),
    };
    (local_dir, LocalPath::new(task_path))
}

/// Returns `true` if the path contains the `/./` anchor.
pub fn contains_slash_dot_slash(text: &[u8]) -> bool {
    text.windows(ANCHOR.len()).any(|window| window == ANCHOR)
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
            ("/./etc/hosts", "/etc/hosts", "etc/hosts"),
        ] {
            let input = DeclaredInput::new(text.as_bytes(), NOT_GLOB).unwrap();
            assert_eq!((input.pattern.text(), input.task_path()), (local_path.as_bytes(), task_path.into()), "{text}");
        }
        let output = DeclaredOutput::new(b"/out/./a/b", NOT_GLOB).unwrap();
        assert_eq!(output.local_path(b"a/b"), "/out/a/b".into());
        // The signature of a kernel's task covers these bytes.
        assert_eq!(DeclaredOutput::new(b"./r/./x", NOT_GLOB).unwrap().spelled_path().as_os_str(), "./r/x");
    }

    #[test]
    fn inputs_and_outputs_have_the_same_pattern_in_any_spelling() {
        for (text, is_glob) in [("./out//./a", false), ("out/a/", false), ("././out/a", false), ("./out/./a*", true)] {
            let expected = LocalPattern::from_glob(if is_glob { b"out/a*" } else { b"out/a" });
            assert_eq!(DeclaredInput::new(text.as_bytes(), is_glob).unwrap().pattern, expected, "{text}");
            assert_eq!(DeclaredOutput::new(text.as_bytes(), is_glob).unwrap().local_pattern(), expected, "{text}");
        }
    }

    #[test]
    fn match_loses_the_components_before_the_anchor() {
        for (glob, path, task_path) in [
            ("/data/./in/*", "/data/in/a", "in/a"),
            ("/./etc/*", "/etc/a", "etc/a"),
            (r"a\,b/./*.txt", "a,b/x.txt", "x.txt"),
            ("runs/*/./out/*", "runs/first/out/x", "out/x"),
            ("runs/**/./*.txt", "runs/a/b/x.txt", "x.txt"),
            ("runs/**/./*.txt", "runs/x.txt", "x.txt"),
            ("runs/./**/*.txt", "runs/a/x.txt", "a/x.txt"),
            ("../*", "../a", ".titan-outside/parent-1/a"),
        ] {
            let input = DeclaredInput::new(glob.as_bytes(), /* is_glob */ true).unwrap();
            assert_eq!(input.task_path_of_match(&path.into()), task_path.into(), "{glob}");
        }
    }

    #[test]
    fn shared_inputs_keep_their_stored_form() {
        for (text, stored) in [
            (".", r#"{"text":".","is_glob":false,"anchor":1,"place":null}"#),
            ("lib/./", r#"{"text":"lib","is_glob":false,"anchor":3,"place":null}"#),
            ("/data/./*.csv", r#"{"text":"/data/*.csv","is_glob":true,"anchor":6,"place":null}"#),
        ] {
            let input = DeclaredInput::new_shared(text.as_bytes(), text.contains('*')).unwrap();
            assert_eq!(serde_json::to_string(&input).unwrap(), stored);
            assert_eq!(serde_json::from_str::<DeclaredInput>(stored).unwrap(), input);
        }
        let old_spelling = r#"{"text":"./lib/a","is_glob":false,"anchor":6,"place":null}"#;
        assert_eq!(serde_json::from_str(old_spelling).ok(), DeclaredInput::new(b"lib/./a", NOT_GLOB).ok());
    }

    #[test]
    fn outside_path_is_mirrored_unless_it_is_only_read_by_titan() {
        let output = DeclaredOutput::new(b"/out//a*", /* is_glob */ true).unwrap();
        assert_eq!(output.pattern.text, b".titan-outside/root/out/a*");
        assert_eq!(
            (output.local_pattern(), output.declared_path()),
            (LocalPattern::from_glob(b"/out/a*"), "/out".into())
        );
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
