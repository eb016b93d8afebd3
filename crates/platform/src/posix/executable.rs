//! Locates the current executable in the portable implementation.
//!
//! The program re-executes itself by path, so if the file is replaced, running batches start the new version.

use std::env;
use std::ffi::{OsStr, OsString};
use std::io;
use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;

static EXECUTABLE_PATH: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| env::current_exe().ok().or_else(find_from_argv0)?.canonicalize().ok());

/// Resolves `argv[0]` as a shell would, searching `PATH` if it has no directory component.
fn find_from_argv0() -> Option<PathBuf> {
    let name = PathBuf::from(env::args_os().next()?);
    if name.components().count() > 1 {
        return Some(name);
    }
    env::split_paths(&env::var_os("PATH")?).map(|directory| directory.join(&name)).find(|path| path.is_file())
}

/// Returns the path of this program.
pub fn path() -> io::Result<PathBuf> {
    EXECUTABLE_PATH.clone().ok_or_else(|| io::Error::other("cannot determine the path of this program"))
}

/// Returns `None`, because this build cannot be uploaded as the agent for Linux hosts.
pub fn linux_agent_binary() -> Option<PathBuf> {
    None
}

/// Returns the command line that another process can use to start this program.
pub fn command_line() -> io::Result<Vec<OsString>> {
    Ok(vec![path()?.into()])
}

/// Returns a command that re-executes this program. `_name` is ignored, because the child may need the real `argv[0]`
/// to locate its executable.
pub fn command(_name: Option<&OsStr>) -> io::Result<Command> {
    path().map(Command::new)
}

/// Returns the shared libraries to upload with this program. The list is empty, because this build is never uploaded to
/// a host.
pub fn libraries() -> Vec<(OsString, PathBuf)> {
    Vec::new()
}
