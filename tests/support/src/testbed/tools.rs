//! Finds and runs the system tools that a testbed needs.

use std::ffi::OsStr;
use std::path::Path;
use std::process::{Command, Output};

use titan_prerequisites::SYSTEM_DIRS;
pub(super) use titan_prerequisites::find_program;

/// Returns a `PATH` value that contains only the system directories.
pub(super) fn system_path() -> String {
    SYSTEM_DIRS.join(":")
}

/// Returns a command whose environment is empty except for the system `PATH`.
pub(crate) fn isolated_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("PATH", system_path());
    command
}

/// Runs a command, asserts that it succeeds, and returns its output.
#[track_caller]
pub(crate) fn run_checked(command: &mut Command) -> Output {
    let output = command.output().unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"));
    assert!(
        output.status.success(),
        "{command:?} failed ({}): {}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    output
}

/// Generates an ssh key pair at `key_path` and `key_path.pub`, replacing any existing pair. Returns the public key as
/// `ssh-ed25519 AAAA...`.
pub(super) fn generate_ssh_key(key_path: &Path) -> String {
    let public_key_path = key_path.with_extension("pub");
    for old_path in [key_path, &public_key_path] {
        let _ = std::fs::remove_file(old_path);
    }
    run_checked(
        isolated_command(find_program("ssh-keygen").expect("checked by should_skip()"))
            .args(["-q", "-t", "ed25519", "-N", "", "-C", "rig", "-f"])
            .arg(key_path),
    );
    let line = std::fs::read_to_string(public_key_path).expect("failed to read the public key");
    line.split_whitespace().take(2).collect::<Vec<_>>().join(" ")
}
