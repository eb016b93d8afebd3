//! A desk that belongs to another user, for tests of what users can do to each other. Needs root.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::Desk;
use crate::program;

/// Parents of the folders in which an agent's socket may be.
const PARENTS: [&str; 3] = ["/tmp", "/var/tmp", "/dev/shm"];

/// A desk whose titan runs as a user of its own.
#[derive(Debug)]
pub struct OtherUser {
    /// The desk.
    pub desk: Desk,
    uid: u32,
}

impl OtherUser {
    /// Makes a desk for the user of that number. Returns None, after a loud line on stderr, if titan can't be run as
    /// that user.
    pub fn become_one(uid: u32) -> Option<Self> {
        if !titan_prerequisites::is_root() {
            return None;
        }
        let desk = Desk::new();
        let base = desk.home().parent().expect("a desk has a folder").to_owned();
        for folder in [base.clone(), desk.home(), desk.path(""), base.join("run"), base.join("tmp")] {
            chown(folder, Some(uid), Some(uid)).expect("root may give");
        }
        fs::set_permissions(base, fs::Permissions::from_mode(0o755)).expect("it is ours");
        let user = Self { desk, uid };
        user.remove_meetings();
        // The checkout may be in a directory that only its owner can enter.
        program::write(&user.executable(), &fs::read(program::titan()).expect("titan is built"));
        Some(user)
    }

    /// The copy of titan that this user can run.
    pub fn executable(&self) -> PathBuf {
        self.desk.home().with_file_name("titan")
    }

    /// A command that runs a program as that user.
    pub fn command(&self, program: impl AsRef<Path>) -> Command {
        let mut command = self.desk.command(program);
        command.uid(self.uid).gid(self.uid).env("titan", self.executable());
        command
    }

    /// A titan command with these arguments, as that user.
    pub fn titan(&self, words: &str) -> Command {
        let mut command = self.command(self.executable());
        command.args(words.split_whitespace());
        command
    }

    /// Folders in which an agent of that user may be met, in order.
    pub fn meetings(&self) -> [PathBuf; 3] {
        PARENTS.map(|parent| Path::new(parent).join(format!("titan-meet-{}", self.uid)))
    }

    /// Sockets at which agents of that user are met.
    pub fn sockets(&self) -> Vec<PathBuf> {
        let entries = self.meetings().into_iter().filter_map(|folder| fs::read_dir(folder).ok()).flatten().flatten();
        entries.map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|end| end == "sock")).collect()
    }

    fn remove_meetings(&self) {
        for folder in self.meetings() {
            let is_folder = fs::symlink_metadata(&folder).is_ok_and(|data| data.is_dir());
            let _ = if is_folder { fs::remove_dir_all(folder) } else { fs::remove_file(folder) };
        }
    }
}

impl Drop for OtherUser {
    fn drop(&mut self) {
        self.remove_meetings();
    }
}
