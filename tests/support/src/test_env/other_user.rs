//! A test environment owned by another user, for testing isolation between users. Requires root.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::TestEnv;
use crate::program;

/// Directories in which an agent may create the per-user directory for its Unix sockets.
const SOCKET_DIR_PARENTS: [&str; 3] = ["/tmp", "/var/tmp", "/dev/shm"];

/// A [`TestEnv`] whose commands run as a different user.
#[derive(Debug)]
pub struct OtherUserEnv {
    /// The underlying environment.
    pub env: TestEnv,
    uid: u32,
}

impl OtherUserEnv {
    /// Creates an environment owned by `uid`. Returns `None` if the test is skipped because it does not run as root.
    pub fn create(uid: u32) -> Option<Self> {
        if !titan_prerequisites::require_root() {
            return None;
        }
        let env = TestEnv::new();
        let root_dir = env.home().parent().expect("the home directory has a parent").to_owned();
        for dir in [root_dir.clone(), env.home(), env.path(""), root_dir.join("run"), root_dir.join("tmp")] {
            chown(dir, Some(uid), Some(uid)).expect("failed to change the owner");
        }
        fs::set_permissions(root_dir, fs::Permissions::from_mode(0o755)).expect("failed to set permissions");
        let user_env = Self { env, uid };
        user_env.remove_socket_dirs();
        // Copy the executable, because the checkout may be in a directory that the other user cannot access.
        program::write_executable(&user_env.executable(), &fs::read(program::titan_path()).expect("titan is built"));
        Some(user_env)
    }

    /// Returns the path of the copy of titan that this user can execute.
    pub fn executable(&self) -> PathBuf {
        self.env.home().with_file_name("titan")
    }

    /// Returns a command that runs `program` as this user.
    pub fn command(&self, program: impl AsRef<Path>) -> Command {
        let mut command = self.env.command(program);
        command.uid(self.uid).gid(self.uid).env("titan", self.executable());
        command
    }

    /// Returns a titan command that runs as this user. `args` is split on whitespace.
    pub fn titan_command(&self, args: &str) -> Command {
        let mut command = self.command(self.executable());
        command.args(args.split_whitespace());
        command
    }

    /// Returns the candidate directories for this user's agent sockets, in order of preference.
    pub fn socket_dirs(&self) -> [PathBuf; 3] {
        SOCKET_DIR_PARENTS.map(|parent| Path::new(parent).join(format!("titan-meet-{}", self.uid)))
    }

    /// Returns the paths of this user's existing agent sockets.
    pub fn sockets(&self) -> Vec<PathBuf> {
        let entries = self.socket_dirs().into_iter().filter_map(|dir| fs::read_dir(dir).ok()).flatten().flatten();
        entries
            .map(|entry| entry.path())
            .filter(|path| path.extension().is_some_and(|extension| extension == "sock"))
            .collect()
    }

    fn remove_socket_dirs(&self) {
        for dir in self.socket_dirs() {
            let is_dir = fs::symlink_metadata(&dir).is_ok_and(|metadata| metadata.is_dir());
            let _ = if is_dir { fs::remove_dir_all(dir) } else { fs::remove_file(dir) };
        }
    }
}

impl Drop for OtherUserEnv {
    fn drop(&mut self) {
        self.remove_socket_dirs();
    }
}
