//! This process's own executable. It is started again by its path, so replacing the file affects a running batch.

use std::env;
use std::ffi::{OsStr, OsString};
use std::io;
use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;

static PATH: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| env::current_exe().ok().or_else(find_by_name)?.canonicalize().ok());

/// Finds this program as a shell would.
fn find_by_name() -> Option<PathBuf> {
    let name = PathBuf::from(env::args_os().next()?);
    if name.components().count() > 1 {
        return Some(name);
    }
    env::split_paths(&env::var_os("PATH")?).map(|directory| directory.join(&name)).find(|path| path.is_file())
}

/// Returns the path of this program.
pub fn path() -> io::Result<PathBuf> {
    PATH.clone().ok_or_else(|| io::Error::other("cannot determine the path of this program"))
}

/// Returns `None`: this program cannot serve as the agent of Linux hosts.
pub fn linux_image() -> Option<PathBuf> {
    None
}

/// Returns the arguments with which another program can start this one.
pub fn invocation() -> io::Result<Vec<OsString>> {
    Ok(vec![path()?.into()])
}

/// Returns a command that starts this program again. The name is not used, since the child may need its own to find itself.
pub fn command(_name: Option<&OsStr>) -> io::Result<Command> {
    path().map(Command::new)
}

/// Returns no libraries, since this program is never sent to a host.
pub fn libraries() -> Vec<(OsString, PathBuf)> {
    Vec::new()
}
