//! Finds a program's file by its name, as shells do: along the task's own PATH, past folders and past files that may not
//! be executed. Relative entries of PATH are relative to the task's folder.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use rustix::fs::{Access, access};
use titan_platform::sync::lock;

/// Time after which a program is looked for again: another one may come before it by then.
const FOUND_SPAN: Duration = Duration::from_secs(1);

/// Place where a job's program was found a moment ago. Tasks that follow each other run the same one.
#[derive(Debug, Default)]
pub(crate) struct Found(Mutex<Option<FoundProgram>>);

#[derive(Debug)]
struct FoundProgram {
    name: OsString,
    path: OsString,
    /// The task's folder, if another folder may have another program.
    folder: Option<PathBuf>,
    program: PathBuf,
    at: Instant,
}

/// Reason why there is no program of a name.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Missing {
    Nowhere,
    /// The first file of that name, which may not be executed.
    Forbidden(PathBuf),
}

impl Found {
    /// Returns the file that a name means for a task in that folder, as the task itself would call it. A result of
    /// a moment ago is used again.
    pub(super) fn find(&self, name: &OsStr, path: &OsStr, folder: &Path) -> Result<PathBuf, Missing> {
        let mut found = lock(&self.0);
        let is_it = |last: &&FoundProgram| {
            let is_here = last.folder.as_ref().is_none_or(|last| last == folder);
            last.name == name && last.path == path && is_here && last.at.elapsed() < FOUND_SPAN
        };
        if let Some(last) = found.as_ref().filter(is_it).filter(|last| may_execute(&folder.join(&last.program))) {
            return Ok(last.program.clone());
        }
        let program = search(name, path, folder)?;
        *found = Some(FoundProgram {
            name: name.to_owned(),
            path: path.to_owned(),
            folder: entries(path).any(Path::is_relative).then(|| folder.to_owned()),
            program: program.clone(),
            at: Instant::now(),
        });
        Ok(program)
    }
}

fn search(name: &OsStr, path: &OsStr, folder: &Path) -> Result<PathBuf, Missing> {
    let mut forbidden = None;
    for program in entries(path).map(|entry| entry.join(name)) {
        let file = folder.join(&program);
        if !fs::metadata(&file).is_ok_and(|data| data.is_file()) {
            continue;
        }
        if may_execute(&file) {
            return Ok(program);
        }
        forbidden.get_or_insert(program);
    }
    Err(forbidden.map_or(Missing::Nowhere, Missing::Forbidden))
}

/// Returns the folders of a PATH. An empty entry is the task's own folder.
fn entries(path: &OsStr) -> impl Iterator<Item = &Path> {
    let entries = path.as_bytes().split(|byte| *byte == b':');
    entries.map(|entry| Path::new(OsStr::from_bytes(if entry.is_empty() { b"." } else { entry })))
}

/// Returns true if this user may execute a file: its mode, its access list and its disk allow that.
pub(super) fn may_execute(file: &Path) -> bool {
    access(file, Access::EXEC_OK).is_ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// Makes a folder with files of these modes.
    fn folder(files: &[(&str, u32)]) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        for (name, mode) in files {
            let file = folder.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(&file, "").unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(*mode)).unwrap();
        }
        folder
    }

    fn find(found: &Found, path: &str, folder: &Path) -> Result<PathBuf, Missing> {
        found.find(OsStr::new("tool"), OsStr::new(path), folder)
    }

    #[test]
    fn folders_and_what_may_not_be_executed_do_not_end_the_search() {
        let here = folder(&[("folder/tool/x", 0o755), ("text/tool", 0o644), ("late/tool", 0o644), ("bin/tool", 0o755)]);
        let at = |path: &str| {
            path.split(':').map(|name| format!("{}/{name}", here.path().display())).collect::<Vec<_>>().join(":")
        };
        let find = |path: &str| find(&Found::default(), &at(path), Path::new(""));
        assert_eq!(find("none:folder:text:bin").unwrap(), here.path().join("bin/tool"));
        assert_eq!(find("folder:text:late").unwrap_err(), Missing::Forbidden(here.path().join("text/tool")));
        assert_eq!(find("none:folder").unwrap_err(), Missing::Nowhere);
    }

    #[test]
    fn relative_and_empty_entries_are_relative_to_the_tasks_folder() {
        let one = folder(&[("bin/tool", 0o755), ("tool", 0o755)]);
        let other = folder(&[("tool", 0o755)]);
        for path in ["none::bin", ":none", "none:", "", "."] {
            assert_eq!(find(&Found::default(), path, one.path()).unwrap(), Path::new("./tool"), "{path}");
        }
        let found = Found::default();
        assert_eq!(find(&found, "bin:/bin:", one.path()).unwrap(), Path::new("bin/tool"));
        // The program that was found a moment ago was for another folder.
        assert_eq!(find(&found, "bin:/bin:", other.path()).unwrap(), Path::new("./tool"));
    }

    #[test]
    fn a_program_that_went_is_looked_for_again() {
        let here = folder(&[("a/tool", 0o755), ("b/tool", 0o755)]);
        let found = Found::default();
        assert_eq!(find(&found, "a:b", here.path()).unwrap(), Path::new("a/tool"));
        fs::remove_file(here.path().join("a/tool")).unwrap();
        assert_eq!(find(&found, "a:b", here.path()).unwrap(), Path::new("b/tool"));
    }
}
