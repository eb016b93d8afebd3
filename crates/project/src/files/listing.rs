//! Expands declared inputs into files, directories and symlinks.
//!
//! Each of them has a *task path*, which is relative to the task's working directory. Its *matched path* is the local
//! path as the user wrote it, with any wildcards expanded.
//!
//! A symlink that is declared directly is followed. A symlink inside a declared directory is preserved, provided that
//! its target is within the uploaded files.
//!
//! Other processes may write to the directories during a scan. Titan's own temporary output files are skipped, and the
//! scan restarts if a discovered file disappears.

use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{io, thread};

use serde::{Deserialize, Serialize};
use titan_agent::files::archive::relative_symlink_target;
use titan_collections::{SortedMap, SortedSet};
use titan_config::paths::{is_temp_file_name, parent_dir, resolve_path};
use titan_manager::journal::FileAttributes;
use titan_platform::timestamps;
use titan_proto::files::{is_safe_symlink, parent_dirs, time_from_unix_nanos};
use titan_spec::glob::expand;
use titan_spec::paths::{DeclaredInput, path_from_bytes, printable_path};

use super::InputError;
use super::companions::existing_journals;

/// Timestamp resolution assumed if a file's time has a sub-millisecond part. A file that changed more recently than
/// this can change again without getting a new timestamp.
const FINE_RESOLUTION_NS: i64 = 20_000_000;
/// Timestamp resolution assumed if a file's time is a whole number of milliseconds.
const COARSE_RESOLUTION_NS: i64 = 2_000_000_000;

/// A local file, directory or symlink to copy into a task directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InputFile {
    /// The path relative to the task directory.
    pub task_path: Vec<u8>,
    /// The absolute path on this machine.
    pub local_path: PathBuf,
    pub mode: u32,
    pub mtime_ns: i64,
    pub kind: InputFileKind,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InputFileKind {
    File { stamp: FileStamp },
    Directory,
    Symlink { target: Vec<u8> },
}

/// The metadata used to detect whether a file has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileStamp {
    device: u64,
    inode: u64,
    pub size_bytes: u64,
    /// The status change time (`ctime`).
    pub(crate) ctime_ns: i64,
}

/// How to handle a symlink that points outside the listed files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExternalSymlinkPolicy {
    Reject,
    /// Send the symlink with an absolute target, which may exist on the host too.
    Preserve,
}

impl InputFile {
    /// Describes a path without following symlinks. Returns `None` for a special file.
    pub(super) fn new(task_path: Vec<u8>, local_path: PathBuf, metadata: &Metadata) -> io::Result<Option<Self>> {
        let kind = if metadata.is_dir() {
            InputFileKind::Directory
        } else if metadata.is_symlink() {
            let target = fs::read_link(&local_path)?;
            // The local directory that corresponds to the task directory, if the two paths end alike.
            let task_root = local_path
                .ancestors()
                .nth(parent_dirs(&task_path).count() + 1)
                .filter(|_| local_path.ends_with(OsStr::from_bytes(&task_path)));
            let target = match task_root.and_then(|task_root| relative_symlink_target(task_root, &task_path, &target)) {
                Some(relative_target) => relative_target,
                None if is_safe_symlink(&task_path, target.as_os_str().as_bytes()) => {
                    target.into_os_string().into_vec()
                }
                None => parent_dir(&local_path).join(target).into_os_string().into_vec(),
            };
            InputFileKind::Symlink { target }
        } else if metadata.is_file() {
            InputFileKind::File { stamp: FileStamp::from_metadata(metadata) }
        } else {
            return Ok(None);
        };
        Ok(Some(Self { task_path, local_path, mode: metadata.mode() & 0o7777, mtime_ns: mtime_ns(metadata), kind }))
    }

    /// Returns `true` for a symlink whose target is outside the uploaded files.
    pub fn is_external_symlink(&self) -> bool {
        matches!(&self.kind, InputFileKind::Symlink { target } if !is_safe_symlink(&self.task_path, target))
    }
}

impl FileStamp {
    pub(crate) fn from_metadata(metadata: &Metadata) -> Self {
        let ctime_ns = to_nanos(metadata.ctime(), metadata.ctime_nsec());
        Self { device: metadata.dev(), inode: metadata.ino(), size_bytes: metadata.len(), ctime_ns }
    }

    /// Returns `true` if any future write is certain to change the file's stamp, so that its hash can be cached by
    /// stamp.
    pub(crate) fn detects_writes(self, path: &Path) -> bool {
        let resolution_ns = if self.ctime_ns % 1_000_000 == 0 { COARSE_RESOLUTION_NS } else { FINE_RESOLUTION_NS };
        #[expect(clippy::disallowed_methods, reason = "file times follow the system clock")]
        let now = SystemTime::now();
        time_from_unix_nanos(self.ctime_ns.saturating_add(resolution_ns)) < now && !timestamps::can_miss_writes(path)
    }
}

/// Returns the permission bits and the modification time.
pub(crate) fn file_attributes(metadata: &Metadata) -> FileAttributes {
    FileAttributes { mode: metadata.mode() & 0o777, mtime_ns: mtime_ns(metadata) }
}

/// Returns the modification time in nanoseconds since the Unix epoch.
pub(crate) fn mtime_ns(metadata: &Metadata) -> i64 {
    to_nanos(metadata.mtime(), metadata.mtime_nsec())
}

fn to_nanos(seconds: i64, subsec_nanos: i64) -> i64 {
    seconds.saturating_mul(1_000_000_000).saturating_add(subsec_nanos)
}

/// Maximum number of scans, if concurrent renames keep removing files during the scan.
const MAX_SCAN_ATTEMPTS: u32 = 20;
const RESCAN_DELAY: Duration = Duration::from_millis(5);

/// Lists all files that `inputs` refer to, deduplicated and sorted by task path, so that each directory precedes its
/// contents.
///
/// Fails if an input is missing or cannot be uploaded.
pub fn list(root: &Path, inputs: &[DeclaredInput]) -> Result<Vec<InputFile>, InputError> {
    retry_scan(|| scan_once(root, inputs, ExternalSymlinkPolicy::Reject))
}

/// Like [`list`], but for the inputs that all tasks of a job share, whose symlinks may point anywhere.
pub(crate) fn list_shared(root: &Path, inputs: &[DeclaredInput]) -> Result<Vec<InputFile>, InputError> {
    retry_scan(|| scan_once(root, inputs, ExternalSymlinkPolicy::Preserve))
}

/// Like [`list`], but for directories that are being written continuously.
///
/// Returns only the files that are present in two scans `settle_delay` apart. This excludes short-lived files that are
/// about to be renamed.
pub fn list_settled(
    root: &Path,
    inputs: &[DeclaredInput],
    settle_delay: Duration,
) -> Result<Vec<InputFile>, InputError> {
    let initial_paths: SortedSet<Vec<u8>> = list(root, inputs)?.into_iter().map(|file| file.task_path).collect();
    thread::sleep(settle_delay);
    let mut current_files = list(root, inputs)?;
    current_files.retain(|file| initial_paths.contains(&file.task_path));
    Ok(current_files)
}

/// Repeats `scan` while discovered files keep disappearing, up to [`MAX_SCAN_ATTEMPTS`] times.
fn retry_scan<T>(mut scan: impl FnMut() -> Result<T, InputError>) -> Result<T, InputError> {
    for _ in 1..MAX_SCAN_ATTEMPTS {
        match scan() {
            Err(InputError::Missing { was_discovered: true, .. }) => thread::sleep(RESCAN_DELAY),
            result => return result,
        }
    }
    scan()
}

/// Returns the local paths that `inputs` refer to, including the journals of databases. Directories are not expanded.
pub fn resolve_inputs(root: &Path, inputs: &[DeclaredInput]) -> Result<Vec<PathBuf>, InputError> {
    let mut resolved_paths = Vec::new();
    for input in inputs {
        resolved_paths.extend(
            expand_input(root, input)?.iter().map(|matched_path| resolve_path(root, path_from_bytes(matched_path))),
        );
    }
    Ok(resolved_paths
        .iter()
        .flat_map(|path| existing_journals(path))
        .map(|(_, journal)| journal)
        .chain(resolved_paths.clone())
        .collect())
}

fn scan_once(
    root: &Path,
    inputs: &[DeclaredInput],
    symlink_policy: ExternalSymlinkPolicy,
) -> Result<Vec<InputFile>, InputError> {
    let mut walker = InputWalker { symlink_policy, files: SortedMap::new() };
    for input in inputs {
        for matched_path in expand_input(root, input)? {
            let task_path = task_path_of(input, &matched_path);
            // A symlink that the user declared directly is followed.
            let path = fs::canonicalize(resolve_path(root, OsStr::from_bytes(&matched_path)));
            let path = path.map_err(|error| to_input_error(&matched_path, error, input.is_glob))?;
            for (suffix, journal) in existing_journals(&path) {
                // A database journal counts as discovered, because it can disappear at any time.
                walker.add(&journal, &[&matched_path, suffix].concat(), [&task_path, suffix].concat(), true)?;
            }
            walker.add(&path, &matched_path, task_path, input.is_glob)?;
        }
    }
    Ok(walker.files.into_values().collect())
}

/// Returns the number of regular files in `files`, and their total size.
pub fn count_files_and_bytes(files: &[InputFile]) -> (usize, u64) {
    let sizes = files.iter().filter_map(|file| match &file.kind {
        InputFileKind::File { stamp } => Some(stamp.size_bytes),
        _ => None,
    });
    (sizes.clone().count(), sizes.sum())
}

/// Returns the task path of `matched_path`, which is one of the local paths that `input` matches.
pub(super) fn task_path_of(input: &DeclaredInput, matched_path: &[u8]) -> Vec<u8> {
    match &input.destination {
        None => matched_path[input.prefix_len.min(matched_path.len())..].to_vec(),
        Some(task_path) if !input.is_glob => task_path.clone(),
        Some(directory) => {
            let name_start = matched_path.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
            [directory, &b"/"[..], &matched_path[name_start..]].concat()
        }
    }
}

fn to_input_error(matched_path: &[u8], error: io::Error, was_discovered: bool) -> InputError {
    match error.kind() {
        io::ErrorKind::NotFound => InputError::Missing { path: printable_path(matched_path), was_discovered },
        _ => InputError::unreadable(path_from_bytes(matched_path), error),
    }
}

/// Returns the local paths that `input` matches.
fn expand_input(root: &Path, input: &DeclaredInput) -> Result<Vec<Vec<u8>>, InputError> {
    if !input.is_glob {
        return Ok(vec![input.local_path.clone()]);
    }
    // Each match starts with the same `prefix_len` bytes as the pattern, so `task_path_of` can strip them.
    let matches = expand(root, &input.local_path);
    if matches.is_empty() {
        return Err(InputError::NoMatch(printable_path(&input.local_path)));
    }
    Ok(matches)
}

struct InputWalker {
    symlink_policy: ExternalSymlinkPolicy,
    files: SortedMap<Vec<u8>, InputFile>,
}

impl InputWalker {
    /// Adds `path` and, recursively, its contents.
    ///
    /// `was_discovered` is set if the path came from a directory listing or a glob, rather than being declared
    /// directly.
    fn add(
        &mut self,
        path: &Path,
        matched_path: &[u8],
        task_path: Vec<u8>,
        was_discovered: bool,
    ) -> Result<(), InputError> {
        let to_error = |error| to_input_error(matched_path, error, was_discovered);
        let metadata = fs::symlink_metadata(path).map_err(to_error)?;
        let Some(file) = InputFile::new(task_path, path.to_owned(), &metadata).map_err(to_error)? else {
            return Err(InputError::SpecialFile(printable_path(matched_path)));
        };
        if self.symlink_policy == ExternalSymlinkPolicy::Reject && file.is_external_symlink() {
            let link = printable_path(matched_path);
            let target = printable_path(fs::read_link(path).map_err(to_error)?.as_os_str().as_bytes());
            return Err(InputError::ExternalSymlink { link, target });
        }
        if file.kind == InputFileKind::Directory {
            for entry in fs::read_dir(path).map_err(to_error)? {
                let name = entry.map_err(to_error)?.file_name();
                let child_path = |parent: &[u8]| {
                    if parent.is_empty() { name.as_bytes().to_vec() } else { [parent, b"/", name.as_bytes()].concat() }
                };
                if !is_temp_file_name(name.as_bytes()) {
                    self.add(&path.join(&name), &child_path(matched_path), child_path(&file.task_path), true)?;
                }
            }
        }
        if !file.task_path.is_empty() {
            self.files.insert(file.task_path.clone(), file);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn sample_dir() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("d/e")).unwrap();
        for name in ["a.txt", "b.txt", ".hidden.txt", "d/c.txt", "d/e/f.txt", "odd[1].txt"] {
            fs::write(dir.path().join(name), name).unwrap();
        }
        dir
    }

    fn task_paths(root: &Path, input: DeclaredInput) -> Result<Vec<String>, String> {
        let files = list(root, &[input]).map_err(|error| error.to_string())?;
        Ok(files.into_iter().map(|file| String::from_utf8(file.task_path).unwrap()).collect())
    }

    fn literal(path: &str) -> DeclaredInput {
        DeclaredInput::new(path.as_bytes(), false).unwrap()
    }

    fn glob(pattern: &str) -> DeclaredInput {
        DeclaredInput::new(pattern.as_bytes(), true).unwrap()
    }

    #[test]
    fn lists_files_directories_and_globs() {
        let dir = sample_dir();
        let root = dir.path();
        assert_eq!(task_paths(root, literal("a.txt")).unwrap(), ["a.txt"]);
        assert_eq!(task_paths(root, literal("d")).unwrap(), ["d", "d/c.txt", "d/e", "d/e/f.txt"]);
        assert_eq!(task_paths(root, glob("*.txt")).unwrap(), ["a.txt", "b.txt", "odd[1].txt"]);
        assert_eq!(
            task_paths(root, glob("**/*.txt")).unwrap(),
            ["a.txt", "b.txt", "d/c.txt", "d/e/f.txt", "odd[1].txt"]
        );
        assert_eq!(task_paths(root, glob("d/*/f*")).unwrap(), ["d/e/f.txt"]);
        assert_eq!(task_paths(root, literal("odd[1].txt")).unwrap(), ["odd[1].txt"]);
        assert_eq!(task_paths(root, glob("odd\\[1\\].*")).unwrap(), ["odd[1].txt"]);
        // The part before `/./` is omitted from the task path.
        let pattern_with_prefix = format!("{}/./d/*.txt", root.display());
        assert_eq!(task_paths(Path::new("/"), glob(&pattern_with_prefix)).unwrap(), ["d/c.txt"]);
    }

    #[test]
    fn missing_input_is_reported() {
        let dir = sample_dir();
        assert_eq!(
            task_paths(dir.path(), literal("no.txt")).unwrap_err(),
            "input 'no.txt' does not exist on the local machine"
        );
        assert_eq!(task_paths(dir.path(), glob("no*")).unwrap_err(), "input 'no*' does not match any file");
    }

    #[test]
    fn temporary_output_files_are_not_listed() {
        let dir = sample_dir();
        let root = dir.path();
        for target in ["d/04.png", "d/e/f.txt", "a.txt"] {
            fs::write(titan_config::paths::sibling_temp_path(&root.join(target), "yp4a", "-0-1"), "half").unwrap();
        }
        assert_eq!(task_paths(root, literal("d")).unwrap(), ["d", "d/c.txt", "d/e", "d/e/f.txt"]);
        assert_eq!(task_paths(root, glob(".*")).unwrap(), [".hidden.txt"]);
        assert_eq!(task_paths(root, glob("d/.*")).unwrap_err(), "input 'd/.*' does not match any file");
    }

    #[test]
    fn concurrent_rename_triggers_bounded_rescans() {
        let missing_error = |was_discovered| InputError::Missing { path: "gone".to_owned(), was_discovered };
        let mut attempts = 0;
        let result = retry_scan(|| {
            attempts += 1;
            if attempts < 4 { Err(missing_error(true)) } else { Ok(attempts) }
        });
        assert_eq!(result.unwrap(), 4);
        for (was_discovered, expected) in [(true, MAX_SCAN_ATTEMPTS), (false, 1)] {
            let mut attempts = 0;
            let result = retry_scan(|| -> Result<(), InputError> {
                attempts += 1;
                Err(missing_error(was_discovered))
            });
            assert_eq!(
                (result.unwrap_err().to_string(), attempts),
                (missing_error(was_discovered).to_string(), expected)
            );
        }
    }

    #[test]
    fn symlinks_are_followed_only_when_declared() {
        let dir = sample_dir();
        let root = dir.path();
        symlink("c.txt", root.join("d/link")).unwrap();
        symlink("/etc/passwd", root.join("named")).unwrap();
        let files = list(root, &[literal("d")]).unwrap();
        let link = files.iter().find(|file| file.task_path == b"d/link").unwrap();
        assert_eq!(link.kind, InputFileKind::Symlink { target: b"c.txt".to_vec() });
        let files = list(root, &[literal("named")]).unwrap();
        assert!(matches!(files[0].kind, InputFileKind::File { .. }));
        symlink("../../x", root.join("d/out")).unwrap();
        let error = task_paths(root, literal("d")).unwrap_err();
        assert_eq!(error, "input 'd/out' is a symlink to '../../x', which is outside the uploaded files");
    }
}
