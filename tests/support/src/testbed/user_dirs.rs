//! The directories and environment variables of the simulated user who runs the programs under test.

use std::env;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A user's home, XDG, temporary and working directories, all under one root.
#[derive(Clone, Debug)]
pub struct UserDirs {
    root: PathBuf,
}

impl UserDirs {
    /// Creates the directories under `root`.
    pub(super) fn create(root: PathBuf) -> Self {
        let user_dirs = Self { root };
        for dir in [
            user_dirs.ssh_dir(),
            user_dirs.config_dir(),
            user_dirs.tmp_dir(),
            user_dirs.work_dir(),
            user_dirs.runtime_dir(),
        ] {
            fs::create_dir_all(&dir).expect("the testbed directory is writable");
        }
        for private_dir in [user_dirs.ssh_dir(), user_dirs.runtime_dir()] {
            fs::set_permissions(private_dir, fs::Permissions::from_mode(0o700)).expect("failed to set permissions");
        }
        user_dirs
    }

    /// Returns `$HOME`.
    pub fn home(&self) -> PathBuf {
        self.root.join("home")
    }

    /// Returns `~/.ssh`.
    pub fn ssh_dir(&self) -> PathBuf {
        self.home().join(".ssh")
    }

    /// Returns `$XDG_CONFIG_HOME`.
    pub fn config_dir(&self) -> PathBuf {
        self.home().join(".config")
    }

    /// Returns `$XDG_STATE_HOME`.
    pub fn state_dir(&self) -> PathBuf {
        self.home().join(".local/state")
    }

    /// Returns `$XDG_CACHE_HOME`.
    pub fn cache_dir(&self) -> PathBuf {
        self.home().join(".cache")
    }

    /// Returns `$XDG_RUNTIME_DIR`. The path is short because Unix socket paths are limited to 104 bytes.
    pub fn runtime_dir(&self) -> PathBuf {
        self.root.join("run")
    }

    /// Returns `$TMPDIR`.
    pub fn tmp_dir(&self) -> PathBuf {
        self.root.join("tmp")
    }

    /// Returns the directory for a test's own inputs and outputs. It is not checked for leftover files.
    pub fn work_dir(&self) -> PathBuf {
        self.root.join("work")
    }

    /// Returns the directories that a [`TestbedSnapshot`](super::TestbedSnapshot) checks for leftover files.
    pub(super) fn watched_dirs(&self) -> [PathBuf; 3] {
        [self.home(), self.runtime_dir(), self.tmp_dir()]
    }

    /// Sets this user's environment variables on `command`, and removes inherited variables that could point to the
    /// real user's ssh or titan configuration.
    pub(super) fn apply_env(&self, command: &mut Command) {
        for (name, _) in env::vars_os() {
            let name_text = name.to_string_lossy();
            if name_text.starts_with("SSH_") || name_text.starts_with("TITAN_") || name_text.starts_with("XDG_") {
                command.env_remove(&name);
            }
        }
        command.envs(self.env_vars());
    }

    /// Returns the environment variables that point to these directories.
    pub(super) fn env_vars(&self) -> [(&'static str, PathBuf); 7] {
        [
            ("HOME", self.home()),
            ("XDG_CONFIG_HOME", self.config_dir()),
            ("XDG_STATE_HOME", self.state_dir()),
            ("XDG_CACHE_HOME", self.cache_dir()),
            ("XDG_DATA_HOME", self.home().join(".local/share")),
            ("XDG_RUNTIME_DIR", self.runtime_dir()),
            ("TMPDIR", self.tmp_dir()),
        ]
    }

    /// Prepends `text` to `~/.ssh/config`. ssh uses the first value of each option, so `text` takes precedence.
    pub fn prepend_ssh_config(&self, text: &str) {
        let path = self.ssh_dir().join("config");
        let existing_config = fs::read_to_string(&path).unwrap_or_default();
        write_file(&path, &format!("{}\n{existing_config}", text.trim_end()));
    }
}

/// Writes a file, and panics with its path on failure.
#[track_caller]
pub(super) fn write_file(path: &Path, text: &str) {
    if let Err(error) = fs::write(path, text) {
        panic!("cannot write {}: {error}", path.display());
    }
}
