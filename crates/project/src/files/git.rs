//! What git tracks and ignores.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{fs, io};

use ignore::gitignore::gitconfig_excludes_path;
use titan_spec::paths::path_of;

/// The character classes that git knows and the `ignore` crate does not.
const CLASSES: [(&str, &str); 6] = [
    ("[:alnum:]", "0-9A-Za-z"),
    ("[:alpha:]", "A-Za-z"),
    ("[:digit:]", "0-9"),
    ("[:lower:]", "a-z"),
    ("[:upper:]", "A-Z"),
    ("[:xdigit:]", "0-9A-Fa-f"),
];

#[derive(Debug, thiserror::Error)]
pub enum GitError {
    #[error("cannot run git: {0}")]
    Spawn(#[from] io::Error),
    #[error("git: {}", String::from_utf8_lossy(stderr).lines().next().unwrap_or("failed"))]
    Failed { stderr: Vec<u8> },
}

/// A repository, worktree or submodule.
pub(super) struct Repository {
    git_directory: PathBuf,
}

impl Repository {
    /// Returns the repository whose top-level directory this is.
    pub(super) fn at(directory: &Path) -> Option<Self> {
        let git = Some(directory.join(".git")).filter(|git| git.exists())?;
        let pointer = fs::read(&git).unwrap_or_default();
        let elsewhere = pointer.strip_prefix(b"gitdir:").map(|path| directory.join(path_of(path.trim_ascii())));
        Some(Self { git_directory: elsewhere.unwrap_or(git) })
    }

    /// Returns the ignore files outside the working tree, the weakest first.
    pub(super) fn exclude_files(&self) -> impl Iterator<Item = PathBuf> {
        let common = fs::read(self.git_directory.join("commondir")).unwrap_or_default();
        let own = self.git_directory.join(path_of(common.trim_ascii())).join("info/exclude");
        gitconfig_excludes_path().into_iter().chain([own])
    }

    /// Returns the tracked paths below a directory of the working tree, relative to it.
    pub(super) fn tracked(&self, directory: &Path) -> Result<Vec<Vec<u8>>, GitError> {
        if !self.git_directory.join("index").exists() {
            return Ok(Vec::new());
        }
        let mut git = Command::new("git");
        // The configuration of a downloaded repository must not start a program.
        git.args(["-c", "core.fsmonitor=", "ls-files", "-z"]).current_dir(directory).stdin(Stdio::null());
        // A hook has these set for its own repository.
        git.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
        let output = git.output()?;
        if !output.status.success() {
            return Err(GitError::Failed { stderr: output.stderr });
        }
        Ok(output.stdout.split(|byte| *byte == 0).filter(|path| !path.is_empty()).map(<[u8]>::to_vec).collect())
    }
}

/// Translates a line of a `.gitignore` for the `ignore` crate, which would read braces as alternatives.
pub(super) fn translate_pattern(line: &str) -> String {
    let line = CLASSES.iter().fold(line.to_owned(), |line, (class, range)| line.replace(class, range));
    let mut pattern = String::new();
    let mut is_escaped = false;
    for character in line.chars() {
        if !is_escaped && matches!(character, '{' | '}') {
            pattern.push('\\');
        }
        is_escaped = !is_escaped && character == '\\';
        pattern.push(character);
    }
    pattern
}
