//! Makes a program that can be spawned from an attempt's words, environment and folder.

use std::ffi::{CStr, CString, OsStr};
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use titan_platform::spawn::{Goes, Program};
use titan_proto::command::{Word, Workdir};
use titan_proto::message::Outcome;

use super::attempt::Attempt;
use super::environment::Environment;
use super::line;
use super::search::Missing;

/// Folders in which programs are looked for if there is no PATH.
const USUAL_PATH: &str = "/usr/local/bin:/usr/bin:/bin";

/// Builds a program of the attempt, ready to be spawned in that folder and in no cgroup. `by_shell`: sh runs it, as a script that
/// doesn't name its interpreter.
pub(super) fn build<'e>(
    attempt: &Attempt,
    words: &[Word],
    environment: &'e Environment,
    folder: Option<&Path>,
    by_shell: bool,
) -> Result<Program<'e>, Outcome> {
    let word = |word: &Word| {
        let filled = word.filled(|blank| attempt.fill(blank))?;
        CString::new(filled).map_err(|_| Outcome::failed("a command argument contains a NUL byte"))
    };
    let mut words: Vec<CString> = words.iter().map(word).collect::<Result<_, _>>()?;
    let mut path = find(attempt, &mut words, environment, folder.unwrap_or(Path::new("")))?;
    if by_shell {
        let shell = CString::from(c"/bin/sh");
        words.splice(..1, [shell.clone(), std::mem::replace(&mut path, shell)]);
    }
    Ok(Program {
        path,
        words,
        environment: environment.entries().map_err(|error| Outcome::failed(error.to_string()))?,
        folder: folder.map(c_string),
        stdin: stdin(attempt, folder)?,
        writes: match attempt.job.spec.captures {
            true => [Goes::Captured, Goes::Captured],
            false => [Goes::Nowhere, Goes::Nowhere],
        },
        open_files: attempt.host.open_files,
        nice: attempt.job.spec.nice,
        cgroup: None,
    })
}

/// Converts a path, which comes from the system or from words without NUL.
fn c_string(path: impl Into<PathBuf>) -> CString {
    CString::new(path.into().into_os_string().into_vec()).expect("no path has a NUL byte")
}

fn stdin(attempt: &Attempt, folder: Option<&Path>) -> Result<Option<File>, Outcome> {
    let Some(path) = &attempt.command.stdin else { return Ok(None) };
    let path = folder.unwrap_or(Path::new("")).join(OsStr::from_bytes(path));
    let host = &attempt.host.name;
    let problem =
        |error| Outcome::failed_by_host(format!("cannot open stdin file {} on {host}: {error}", path.display()));
    File::open(&path).map(Some).map_err(problem)
}

/// Returns the existing directory that the attempt runs in. `None`: the agent's own, or a scratch directory.
pub(super) fn folder(attempt: &Attempt) -> Result<Option<PathBuf>, Outcome> {
    let host = &attempt.host.name;
    let own = attempt.command.folder.clone().map(Workdir::Folder);
    match own.as_ref().unwrap_or(&attempt.job.spec.workdir) {
        Workdir::Inherited | Workdir::Scratch => Ok(None),
        Workdir::Folder(path) => {
            let path = from_home(Path::new(OsStr::from_bytes(path)));
            match fs::metadata(&path) {
                Ok(data) if data.is_dir() => Ok(Some(path)),
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Outcome::failed_by_host(format!(
                    "cannot change to directory {} on {host}: {error}",
                    path.display()
                ))),
                _ => Err(Outcome::failed_by_host(format!("directory {} does not exist on {host}", path.display()))),
            }
        }
    }
}

/// Replaces a leading `~/` by the home of the user who runs the agent.
fn from_home(path: &Path) -> PathBuf {
    // The home is asked for only where it is needed: without HOME the system searches its list of users.
    let in_home = path.strip_prefix("~").ok().and_then(|below| Some(std::env::home_dir()?.join(below)));
    in_home.unwrap_or_else(|| path.to_owned())
}

/// Returns true if a folder is made for the attempt alone.
pub(super) fn has_scratch(attempt: &Attempt) -> bool {
    attempt.command.folder.is_none() && attempt.job.spec.workdir == Workdir::Scratch
}

/// Finds the program of the words, as the task itself would call it in its folder. If the words call a function that the user's bash
/// has exported (`export -f`), they are changed to run bash: only that knows such functions, which travel in the environment.
fn find(
    attempt: &Attempt,
    words: &mut Vec<CString>,
    environment: &Environment,
    folder: &Path,
) -> Result<CString, Outcome> {
    let path = environment.get("PATH").unwrap_or(OsStr::new(USUAL_PATH));
    let find = |name: &CStr| {
        let name = OsStr::from_bytes(name.to_bytes());
        match name.as_bytes().contains(&b'/') {
            true if folder.join(name).exists() => Ok(c_string(name)),
            true => Err(Missing::Nowhere),
            false => attempt.job.found.find(name, path, folder).map(c_string),
        }
    };
    let is_in_line = line::of(words.iter().map(CString::as_bytes)).is_some_and(|line| {
        environment.functions().any(|function| line::commands(line).any(|command| command == function))
    });
    if is_in_line && let Ok(bash) = find(c"bash") {
        words[0] = c"bash".into();
        return Ok(bash);
    }
    let Some(name) = words.first() else { return Err(Outcome::failed("the command is empty")) };
    let missing = match find(name) {
        Ok(program) => return Ok(program),
        Err(missing) => missing,
    };
    if environment.functions().any(|function| function == name.as_bytes())
        && let Ok(bash) = find(c"bash")
    {
        // This script calls the function with its arguments, whatever bytes they consist of.
        words.splice(..0, [c"bash", c"-c", c"\"$0\" \"$@\""].map(CString::from));
        return Ok(bash);
    }
    Err(not_found(&name.to_string_lossy(), &missing, path, &attempt.host.name))
}

fn not_found(name: &str, missing: &Missing, path: &OsStr, host: &str) -> Outcome {
    Outcome::failed_by_host(match missing {
        Missing::Nowhere if name.contains('/') => format!("{name}: command not found on {host}"),
        Missing::Nowhere => format!("{name}: command not found on {host} (PATH={})", path.display()),
        Missing::Forbidden(file) => {
            let file = file.display();
            format!("cannot start {name} on {host}: {file} is not executable: permission denied (chmod +x {file})")
        }
    })
}
