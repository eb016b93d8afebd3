//! Looks up a program in a task's `PATH`, like a shell does.
//!
//! Directories and non-executable files are skipped. Relative `PATH` entries are resolved against the task's working
//! directory.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use rustix::fs::{Access, access};
use titan_platform::sync::lock;

/// How long a lookup stays cached. The result expires because a program with the same name may later be installed in a
/// directory that comes earlier in `PATH`.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// Caches a job's most recent program lookup, because consecutive tasks usually run the same program.
#[derive(Debug, Default)]
pub(crate) struct ProgramCache(Mutex<Option<CachedProgram>>);

#[derive(Debug)]
struct CachedProgram {
    name: OsString,
    /// The value of `PATH` that was searched.
    search_path: OsString,
    /// The task's working directory. Set only if `search_path` has relative entries, which make the result depend on
    /// it.
    working_dir: Option<PathBuf>,
    program_path: PathBuf,
    resolved_at: Instant,
}

/// The reason that a program lookup failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ProgramLookupError {
    NotFound,
    /// Files with that name exist, but none is executable. Contains the path of the first one.
    NotExecutable(PathBuf),
}

impl ProgramCache {
    /// Searches `search_path` for the program `name`, or uses the cached result if it is still valid. The returned path
    /// is either absolute or relative to `working_dir`.
    pub(super) fn lookup(
        &self,
        name: &OsStr,
        search_path: &OsStr,
        working_dir: &Path,
    ) -> Result<PathBuf, ProgramLookupError> {
        let mut cache = lock(&self.0);
        let is_cache_hit = |cached: &&CachedProgram| {
            let dir_matches = cached.working_dir.as_ref().is_none_or(|cached_dir| cached_dir == working_dir);
            cached.name == name
                && cached.search_path == search_path
                && dir_matches
                && cached.resolved_at.elapsed() < CACHE_TTL
        };
        if let Some(cached) =
            cache.as_ref().filter(is_cache_hit).filter(|cached| is_executable(&working_dir.join(&cached.program_path)))
        {
            return Ok(cached.program_path.clone());
        }
        let program = search(name, search_path, working_dir)?;
        *cache = Some(CachedProgram {
            name: name.to_owned(),
            search_path: search_path.to_owned(),
            working_dir: search_dirs(search_path).any(Path::is_relative).then(|| working_dir.to_owned()),
            program_path: program.clone(),
            resolved_at: Instant::now(),
        });
        Ok(program)
    }
}

fn search(name: &OsStr, search_path: &OsStr, working_dir: &Path) -> Result<PathBuf, ProgramLookupError> {
    let mut first_non_executable = None;
    for program in search_dirs(search_path).map(|entry| entry.join(name)) {
        let file = working_dir.join(&program);
        if !fs::metadata(&file).is_ok_and(|metadata| metadata.is_file()) {
            continue;
        }
        if is_executable(&file) {
            return Ok(program);
        }
        first_non_executable.get_or_insert(program);
    }
    Err(first_non_executable.map_or(ProgramLookupError::NotFound, ProgramLookupError::NotExecutable))
}

/// Splits a `PATH` value into directories. An empty entry means the working directory.
fn search_dirs(search_path: &OsStr) -> impl Iterator<Item = &Path> {
    let entries = search_path.as_bytes().split(|byte| *byte == b':');
    entries.map(|entry| Path::new(OsStr::from_bytes(if entry.is_empty() { b"." } else { entry })))
}

/// Returns true if the current user can execute `file`, according to its mode, ACL and mount options.
pub(super) fn is_executable(file: &Path) -> bool {
    access(file, Access::EXEC_OK).is_ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// Creates a temporary directory that contains empty files with the given paths and modes.
    fn dir_with_files(files: &[(&str, u32)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (name, mode) in files {
            let file = dir.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(&file, "").unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(*mode)).unwrap();
        }
        dir
    }

    fn lookup_tool(cache: &ProgramCache, search_path: &str, working_dir: &Path) -> Result<PathBuf, ProgramLookupError> {
        cache.lookup(OsStr::new("tool"), OsStr::new(search_path), working_dir)
    }

    #[test]
    fn search_skips_directories_and_non_executable_files() {
        let dir = dir_with_files(&[
            ("folder/tool/x", 0o755),
            ("text/tool", 0o644),
            ("late/tool", 0o644),
            ("bin/tool", 0o755),
        ]);
        let absolute_search_path = |search_path: &str| {
            search_path.split(':').map(|name| format!("{}/{name}", dir.path().display())).collect::<Vec<_>>().join(":")
        };
        let lookup = |search_path: &str| {
            lookup_tool(&ProgramCache::default(), &absolute_search_path(search_path), Path::new(""))
        };
        assert_eq!(lookup("none:folder:text:bin").unwrap(), dir.path().join("bin/tool"));
        assert_eq!(
            lookup("folder:text:late").unwrap_err(),
            ProgramLookupError::NotExecutable(dir.path().join("text/tool"))
        );
        assert_eq!(lookup("none:folder").unwrap_err(), ProgramLookupError::NotFound);
    }

    #[test]
    fn relative_and_empty_entries_resolve_against_working_dir() {
        let first_dir = dir_with_files(&[("bin/tool", 0o755), ("tool", 0o755)]);
        let second_dir = dir_with_files(&[("tool", 0o755)]);
        for search_path in ["none::bin", ":none", "none:", "", "."] {
            assert_eq!(
                lookup_tool(&ProgramCache::default(), search_path, first_dir.path()).unwrap(),
                Path::new("./tool"),
                "{search_path}"
            );
        }
        let cache = ProgramCache::default();
        assert_eq!(lookup_tool(&cache, "bin:/bin:", first_dir.path()).unwrap(), Path::new("bin/tool"));
        // The cached result is for a different working directory, so it must not be reused.
        assert_eq!(lookup_tool(&cache, "bin:/bin:", second_dir.path()).unwrap(), Path::new("./tool"));
    }

    #[test]
    fn deleted_program_invalidates_cache() {
        let dir = dir_with_files(&[("a/tool", 0o755), ("b/tool", 0o755)]);
        let cache = ProgramCache::default();
        assert_eq!(lookup_tool(&cache, "a:b", dir.path()).unwrap(), Path::new("a/tool"));
        fs::remove_file(dir.path().join("a/tool")).unwrap();
        assert_eq!(lookup_tool(&cache, "a:b", dir.path()).unwrap(), Path::new("b/tool"));
    }
}
