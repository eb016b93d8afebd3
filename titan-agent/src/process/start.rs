//! Starts a program as a process. If that fails, a sentence says why, and the outcome whose fault it is.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use rustix::io::Errno;
use titan_platform::spawn::{Process, Program, SpawnError};
use titan_proto::message::Outcome;

use super::attempt::Attempt;
use super::interpreter::{Problem, RunBy, may_be_script};
use super::line;
use super::search::may_execute;
use crate::room;

/// Most tries to execute a file that another process still holds: it was written a moment ago.
const BUSY_TRIES: u32 = 20;
/// Time between two of these tries.
const BUSY_SPAN: Duration = Duration::from_millis(10);

/// Exit codes of a line of sh that couldn't start its last command.
const VAIN_CODES: [i32; 2] = [126, 127];
/// Most commands of a line of sh that are looked at.
const MAX_CALLED: usize = 64;

/// Reason why there is no process.
pub(super) enum Unspawned {
    /// The machine has too little for another process now.
    NoRoom(io::Error),
    /// The file is a script that names no interpreter.
    NoFormat(Outcome),
    Failed(Outcome),
}

impl From<Outcome> for Unspawned {
    fn from(outcome: Outcome) -> Self {
        Self::Failed(outcome)
    }
}

pub(super) fn start(program: &Program<'_>, attempt: &Attempt) -> Result<Process, Unspawned> {
    for _ in 0..BUSY_TRIES {
        match program.spawn() {
            Ok(process) => return Ok(process),
            Err(SpawnError::Program(error)) if error.kind() == io::ErrorKind::ExecutableFileBusy => {
                std::thread::sleep(BUSY_SPAN);
            }
            Err(error) => return Err(unspawned(program, attempt, error)),
        }
    }
    Err(Unspawned::Failed(Outcome::failed(format!(
        "cannot run {}: the file is open for writing (text file busy)",
        name(attempt)
    ))))
}

/// Returns the program's name as it was called.
fn name(attempt: &Attempt) -> String {
    let first = attempt.command.words.first().map(|word| &word.text[..]).unwrap_or_default();
    String::from_utf8_lossy(first).into_owned()
}

fn unspawned(program: &Program<'_>, attempt: &Attempt, error: SpawnError) -> Unspawned {
    let host = &attempt.host.name;
    let reason = |why: &str| format!("cannot start {} on {host}: {why}", name(attempt));
    Unspawned::Failed(match error {
        SpawnError::Folder(error) => {
            let folder = program.folder.as_deref().unwrap_or_default().to_string_lossy();
            Outcome::failed_by_host(format!("cannot change to directory {folder} on {host}: {error}"))
        }
        SpawnError::Process(error) | SpawnError::Program(error) if room::is_short(&error) => {
            return Unspawned::NoRoom(error);
        }
        SpawnError::Process(error) => Outcome::failed_by_host(reason(&error.to_string())),
        SpawnError::Program(error) => return unexecuted(program, &error, &name(attempt), reason),
    })
}

/// Finds out why a program's file can't be executed.
fn unexecuted(program: &Program<'_>, error: &io::Error, name: &str, reason: impl Fn(&str) -> String) -> Unspawned {
    let file = program.file();
    let said = reason(&error.to_string());
    let is_format = error.raw_os_error().map(Errno::from_raw_os_error) == Some(Errno::NOEXEC);
    Unspawned::Failed(match error.kind() {
        io::ErrorKind::ArgumentListTooLong => Outcome::failed("the argument list is too long for the operating system"),
        io::ErrorKind::PermissionDenied if !may_execute(&file) => Outcome::failed(format!("{said} (chmod +x {name})")),
        io::ErrorKind::PermissionDenied => Outcome::failed(said),
        _ if is_format && may_be_script(&file) => return Unspawned::NoFormat(Outcome::failed(said)),
        _ => match RunBy::of(&file).and_then(|by| by.problem(name)) {
            Some(Problem { why, is_its_own: true }) => Outcome::failed(reason(&why)),
            Some(Problem { why, is_its_own: false }) => Outcome::failed_by_host(reason(&why)),
            None => Outcome::failed_by_host(said),
        },
    })
}

/// Finds what may be behind an exit with that code. A shell that can't start a script blames the script, and an interpreter that
/// gets a carriage return as its option blames that.
pub(super) fn behind_exit(attempt: &Attempt, folder: &Path, code: i32) -> Option<String> {
    let words = || attempt.command.words.iter().map(|word| &word.text[..]);
    let called: Vec<&[u8]> = match line::of(words()) {
        Some(_) if !VAIN_CODES.contains(&code) => return None,
        Some(line) => line::commands(line).take(MAX_CALLED).collect(),
        None => words().take(1).collect(),
    };
    called.into_iter().filter(|name| name.contains(&b'/')).find_map(|name| {
        let problem = RunBy::of(&folder.join(OsStr::from_bytes(name)))?.problem(&String::from_utf8_lossy(name))?;
        Some(format!("{}: {}", String::from_utf8_lossy(name), problem.why))
    })
}
