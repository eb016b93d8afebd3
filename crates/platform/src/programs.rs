//! Finds and starts other programs.

use std::path::Path;
use std::process::Command;

use crate::signals::start_new_session;

/// Returns `true` if `name` is a path to a file, or the name of a file on the `PATH`.
pub fn program_exists(name: &str) -> bool {
    let path_var = std::env::var_os("PATH").unwrap_or_default();
    if name.contains('/') {
        Path::new(name).is_file()
    } else {
        std::env::split_paths(&path_var).any(|dir| dir.join(name).is_file())
    }
}

/// Returns a command that runs `program` in a new session, where it can neither receive terminal signals nor prompt the
/// user.
pub fn detached_command(program: &str) -> Command {
    let mut command = Command::new(program);
    start_new_session(&mut command);
    crate::fd_limit::restore_in_child(&mut command);
    command.env("SSH_ASKPASS_REQUIRE", "never");
    command
}
