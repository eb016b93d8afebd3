//! Expands declared inputs into files, directories and symlinks.
//!
//! Each listed file has three paths. With the declared input `/data/./in/*.csv`, for example:
//!
//! - The *matched path* is the declared path with its wildcards expanded: `/data/in/a.csv`. Error messages show it.
//! - The *local path* is the absolute path from which the file is read, after following a declared symlink:
//!   `/mnt/data/in/a.csv` if `/data` links to `/mnt/data`.
//! - The *task path* is the file's path in the task's working directory. It omits the part before `/./`: `in/a.csv`.
//!
//! A symlink that is declared directly is followed. A symlink inside a declared directory is sent as a symlink, and
//! [`links`](super::links) checks its target.
//!
//! Other processes may write to the directories during a scan. Titan's own temporary output files are therefore
//! skipped, and the scan restarts if a file disappears after it was *discovered* (found in a directory or through a
//! glob).

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{io, thread};

use serde::{Deserialize, Serialize};
use titan_blobs::archive::relative_symlink_target;
use titan_config::paths::resolve_path;
use titan_fs::parent_dir;
use titan_fs::temp_files::is_temp_file_name;
use titan_manager::journal::FileAttributes;
use titan_platform::timestamps;
use titan_proto::files::{
    LocalPath, LocalPattern, TaskPath, is_safe_symlink, outside, parent_dirs, time_from_unix_nanos,
};
use titan_spec::glob::{LocalFiles, expand};
use titan_spec::paths::{DeclaredInput, path_from_bytes, printable_path};

use super::InputError;
use super::companions::existing_journals;
use super::contents::content_at;

/// The file system's assumed timestamp resolution, if a file's `ctime` has a sub-millisecond part. Two writes that are
/// closer together than the resolution can get the same timestamp.
const FINE_CTIME_RESOLUTION_NS: i64 = 20_000_000;
/// The file system's assumed timestamp resolution, if a file's `ctime` is a whole number of milliseconds.
const COARSE_CTIME_RESOLUTION_NS: i64 = 2_000_000_000;

/// A local file, directory or symlink to copy into a task directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InputFile {
    /// The path relative to the task directory.
    pub task_path: TaskPath,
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

impl InputFile {
    /// Creates an input file from `metadata`, reading the target if it is a symlink. Returns `None` for a special file,
    /// such as a socket.
    pub(crate) fn new(task_path: TaskPath, local_path: PathBuf, metadata: &Metadata) -> io::Result<Option<Self>> {
        let kind = if metadata.is_dir() {
            InputFileKind::Directory
        } else if metadata.is_symlink() {
            let target = fs::read_link(&local_path)?;
            // Find the local directory that corresponds to the task directory, by removing the task path from the end
            // of the local path: `/data/in/link` with the task path `in/link` yields `/data`.
            // Outside the project, only the symlink's own directory is likely to be sent with it.
            let name = task_path.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
            let link_path = if outside::is_mirrored(&task_path) { name } else { &task_path };
            let is_renamed = !local_path.ends_with(OsStr::from_bytes(link_path));
            let local_root =
                if is_renamed { None } else { local_path.ancestors().nth(parent_dirs(link_path).count() + 1) };
            // Rewrite a target inside `local_root` relative to the symlink: for `/data/in/link`, the target
            // `/data/in/a.csv` becomes `a.csv`. Keep any other target that stays inside the task directory, and make
            // the remaining ones absolute.
            let target = match local_root.and_then(|local_root| relative_symlink_target(local_root, link_path, &target))
            {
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

    /// Returns `true` for a symlink whose target is outside the task directory.
    pub fn is_external_symlink(&self) -> bool {
        matches!(&self.kind, InputFileKind::Symlink { target } if !is_safe_symlink(&self.task_path, target))
    }
}

impl FileStamp {
    pub(crate) fn from_metadata(metadata: &Metadata) -> Self {
        let ctime_ns = to_nanos(metadata.ctime(), metadata.ctime_nsec());
        Self { device: metadata.dev(), inode: metadata.ino(), size_bytes: metadata.len(), ctime_ns }
    }

    /// Returns `true` if any future write to the file at `path` is certain to change its stamp. Only then is the stamp
    /// a safe cache key for the file's hash.
    pub(crate) fn will_change_on_write(self, path: &Path) -> bool {
        let resolution_ns =
            if self.ctime_ns % 1_000_000 == 0 { COARSE_CTIME_RESOLUTION_NS } else { FINE_CTIME_RESOLUTION_NS };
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
pub fn mtime_ns(metadata: &Metadata) -> i64 {
    to_nanos(metadata.mtime(), metadata.mtime_nsec())
}

fn to_nanos(seconds: i64, subsec_nanos: i64) -> i64 {
    seconds.saturating_mul(1_000_000_000).saturating_add(subsec_nanos)
}

/// Maximum number of scans. A scan is repeated if a discovered file disappears while it runs.
const MAX_SCAN_ATTEMPTS: u32 = 20;
const RESCAN_DELAY: Duration = Duration::from_millis(5);

/// Lists all files that `inputs` refer to, deduplicated and sorted by task path, so that each directory precedes its
/// contents.
///
/// Fails if an input is missing or cannot be uploaded, or if two inputs have different files for one task path.
pub fn list<'i>(
    root: &Path,
    inputs: impl IntoIterator<Item = &'i DeclaredInput>,
) -> Result<Vec<InputFile>, InputError> {
    scan(root, &Vec::from_iter(inputs.into_iter().cloned()), &|_| false)
}

/// Selects the local paths that a scan skips. A directory is skipped only if all of its contents are.
type PathFilter<'a> = &'a dyn Fn(&Path) -> bool;

/// Like [`list`], without the hidden paths. Fails if a required input has no others.
pub fn scan(root: &Path, inputs: &[DeclaredInput], is_hidden: PathFilter<'_>) -> Result<Vec<InputFile>, InputError> {
    retry_scan(|| scan_once(root, inputs, is_hidden))
}

/// Like [`scan`], but returns only the files that are present in two scans `scan_interval` apart.
///
/// In a directory that another process keeps writing to, this omits temporary files that are about to be renamed.
pub fn scan_without_transient_files(
    root: &Path,
    inputs: &[DeclaredInput],
    is_hidden: PathFilter<'_>,
    scan_interval: Duration,
) -> Result<Vec<InputFile>, InputError> {
    let initial_paths: BTreeSet<TaskPath> =
        scan(root, inputs, is_hidden)?.into_iter().map(|file| file.task_path).collect();
    thread::sleep(scan_interval);
    let mut current = scan(root, inputs, is_hidden)?;
    current.retain(|file| initial_paths.contains(&file.task_path));
    Ok(current)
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

/// Returns the paths that `inputs` match, resolved against `root`. A database also yields its journal files, such as
/// `a.db-wal` for `a.db`. The contents of directories are not included.
pub fn resolve_inputs(root: &Path, inputs: &[DeclaredInput]) -> Result<Vec<PathBuf>, InputError> {
    let mut resolved_paths = Vec::new();
    for input in inputs {
        resolved_paths
            .extend(find_matched_paths(root, input)?.iter().map(|matched_path| resolve_path(root, matched_path)));
    }
    Ok(resolved_paths
        .iter()
        .flat_map(|path| existing_journals(path))
        .map(|(_, db_journal)| db_journal)
        .chain(resolved_paths.clone())
        .collect())
}

fn scan_once(root: &Path, inputs: &[DeclaredInput], is_hidden: PathFilter<'_>) -> Result<Vec<InputFile>, InputError> {
    let mut walker = InputWalker { is_hidden, files: BTreeMap::new() };
    for input in inputs {
        let matched_paths = find_matched_paths(root, input)?;
        let mut has_visible_match = false;
        for matched_path in &matched_paths {
            let task_path = input.task_path_of_match(matched_path);
            // A symlink that the user declared directly is followed.
            let canonical_path = fs::canonicalize(resolve_path(root, matched_path));
            let canonical_path =
                canonical_path.map_err(|error| to_input_error(matched_path, error, input.pattern.is_glob()))?;
            for (suffix, db_journal) in existing_journals(&canonical_path) {
                // A database is sent with its journal files, such as `a.db-wal`. Those can disappear at any time, so
                // treat them as discovered: a missing one then restarts the scan instead of failing it.
                walker.add_recursively(
                    &db_journal,
                    &LocalPath::new([matched_path, suffix].concat()),
                    TaskPath::new([&task_path, suffix].concat()),
                    /* was_discovered */ true,
                )?;
            }
            let was_discovered = input.pattern.is_glob();
            has_visible_match |= walker.add_recursively(&canonical_path, matched_path, task_path, was_discovered)?;
            // A glob also matches a symlink whose target is hidden.
            has_visible_match |= was_discovered && !is_hidden(matched_path.as_path());
        }
        if !has_visible_match && !input.is_optional() {
            return Err(InputError::Hidden(matched_paths[0].as_path().to_owned()));
        }
    }
    Ok(walker.files.into_values().map(|found| found.file).collect())
}

/// Returns the number of regular files in `files`, and their total size.
pub fn count_files_and_bytes(files: &[InputFile]) -> (usize, u64) {
    let sizes = files.iter().filter_map(|file| match &file.kind {
        InputFileKind::File { stamp } => Some(stamp.size_bytes),
        _ => None,
    });
    (sizes.clone().count(), sizes.sum())
}

fn to_input_error(matched_path: &[u8], error: io::Error, was_discovered: bool) -> InputError {
    match error.kind() {
        io::ErrorKind::NotFound => InputError::Missing { path: printable_path(matched_path), was_discovered },
        _ => InputError::unreadable(path_from_bytes(matched_path), error),
    }
}

/// Returns the matched paths of `input`: the path itself if it is literal, or all matches if it is a glob. An
/// optional input may have none.
fn find_matched_paths(root: &Path, input: &DeclaredInput) -> Result<Vec<LocalPath>, InputError> {
    match &input.pattern {
        LocalPattern::Literal(path) => {
            // A dangling symlink is a mistake, and not an absent file.
            let metadata = || resolve_path(root, path).symlink_metadata();
            let is_skipped =
                input.is_optional() && metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
            Ok(if is_skipped { Vec::new() } else { vec![path.clone()] })
        }
        LocalPattern::Glob(glob) => {
            let matches = expand(&LocalFiles(root), glob)?;
            if matches.is_empty() && !input.is_optional() {
                return Err(InputError::UnmatchedGlob(printable_path(glob)));
            }
            Ok(matches.into_iter().map(LocalPath::new).collect())
        }
    }
}

/// Collects the files of one scan.
struct InputWalker<'a> {
    is_hidden: PathFilter<'a>,
    files: BTreeMap<TaskPath, FoundFile>,
}

struct FoundFile {
    file: InputFile,
    matched_path: LocalPath,
    /// Whether the path came from a directory listing or a glob, rather than being declared directly.
    was_discovered: bool,
}

impl InputWalker<'_> {
    /// Adds `path` and, recursively, its contents. Returns `false` if all of that is hidden.
    fn add_recursively(
        &mut self,
        path: &Path,
        matched_path: &LocalPath,
        task_path: TaskPath,
        was_discovered: bool,
    ) -> Result<bool, InputError> {
        let to_error = |error| to_input_error(matched_path, error, was_discovered);
        let metadata = fs::symlink_metadata(path).map_err(to_error)?;
        let mut is_visible = !(self.is_hidden)(path) && !(self.is_hidden)(matched_path.as_path());
        if metadata.is_dir() {
            for entry in fs::read_dir(path).map_err(to_error)? {
                let name = entry.map_err(to_error)?.file_name();
                if !is_temp_file_name(name.as_bytes()) {
                    is_visible |= self.add_recursively(
                        &path.join(&name),
                        &matched_path.join(name.as_bytes()),
                        task_path.join(name.as_bytes()),
                        /* was_discovered */ true,
                    )?;
                }
            }
        }
        // An empty task path stands for the task directory itself, which needs no entry.
        if is_visible && !task_path.is_empty() {
            let file = InputFile::new(task_path, path.to_owned(), &metadata).map_err(to_error)?;
            let file = file.ok_or_else(|| InputError::SpecialFile(printable_path(matched_path)))?;
            self.insert(FoundFile { file, matched_path: matched_path.clone(), was_discovered })?;
        }
        Ok(is_visible)
    }

    /// Adds one file. One that was declared directly takes precedence over one that was discovered.
    fn insert(&mut self, new: FoundFile) -> Result<(), InputError> {
        if let Some(earlier) = self.files.get(&new.file.task_path) {
            let are_directories = [earlier, &new].iter().all(|found| found.file.kind == InputFileKind::Directory);
            let is_different_file = !are_directories && earlier.file.local_path != new.file.local_path;
            let content = |found: &FoundFile| content_at(&found.file.local_path).ok();
            let is_conflict = match (earlier.was_discovered, new.was_discovered) {
                (false, false) => is_different_file,
                (true, true) => is_different_file && content(earlier) != content(&new),
                (false, true) if !are_directories => return Ok(()),
                _ => false,
            };
            if is_conflict {
                let paths = [&earlier.matched_path[..], &new.matched_path, &new.file.task_path];
                let [first, second, destination] = paths.map(printable_path);
                return Err(InputError::SameDestination { first, second, destination });
            }
        }
        self.files.insert(new.file.task_path.clone(), new);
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
        Ok(files.into_iter().map(|file| String::from_utf8(file.task_path.into()).unwrap()).collect())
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
        assert_eq!(
            task_paths(dir.path(), glob("no*")).unwrap_err(),
            "input 'no*' does not match any file on the local machine"
        );
    }

    #[test]
    fn temporary_output_files_are_not_listed() {
        let dir = sample_dir();
        let root = dir.path();
        for target in ["d/04.png", "d/e/f.txt", "a.txt"] {
            fs::write(titan_fs::temp_files::sibling_temp_path(&root.join(target), "yp4a", "-0-1"), "half").unwrap();
        }
        assert_eq!(task_paths(root, literal("d")).unwrap(), ["d", "d/c.txt", "d/e", "d/e/f.txt"]);
        assert_eq!(task_paths(root, glob(".*")).unwrap(), [".hidden.txt"]);
        assert_eq!(
            task_paths(root, glob("d/.*")).unwrap_err(),
            "input 'd/.*' does not match any file on the local machine"
        );
    }

    #[test]
    fn concurrent_rename_triggers_bounded_rescans() {
        let missing_error = |was_discovered| InputError::Missing { path: "gone".to_owned(), was_discovered };
        let mut attempts = 0;
        let result = retry_scan(|| {
            attempts += 1;
            if attempts < 4 {
                Err(missing_error(/* was_discovered */ true))
            } else {
                Ok(attempts)
            }
        });
        assert_eq!(result.unwrap(), 4);
        for (was_discovered, expected_attempts) in [(true, MAX_SCAN_ATTEMPTS), (false, 1)] {
            let mut attempts = 0;
            let result = retry_scan(|| -> Result<(), InputError> {
                attempts += 1;
                Err(missing_error(was_discovered))
            });
            assert_eq!(
                (result.unwrap_err().to_string(), attempts),
                (missing_error(was_discovered).to_string(), expected_attempts)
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
        let link = files.iter().find(|file| file.task_path == "d/link".into()).unwrap();
        assert_eq!(link.kind, InputFileKind::Symlink { target: b"c.txt".to_vec() });
        let files = list(root, &[literal("named")]).unwrap();
        assert!(matches!(files[0].kind, InputFileKind::File { .. }));
    }

    #[test]
    fn symlink_needs_its_target_unless_it_dangles() {
        let dir = sample_dir();
        let link = dir.path().join("d/e/link");
        for (target, is_accepted) in [
            ("../c.txt", true),
            ("..", true),
            ("../../nowhere", true),
            ("/nowhere", true),
            ("../../b.txt", true),
            ("../../a.txt", false),
            (dir.path().join("a.txt").to_str().unwrap(), false),
            ("/etc/passwd", false),
        ] {
            symlink(target, &link).unwrap();
            let files = list(dir.path(), &[literal("d")]).unwrap();
            let result = crate::files::links::require_targets(&files, &files, &|path| **path == *b"b.txt");
            assert_eq!(result.is_ok(), is_accepted, "{target}");
            fs::remove_file(&link).unwrap();
        }
    }
}
