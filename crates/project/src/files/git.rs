//! Finds the files that git tracks, and the ignore files that it reads.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{fs, io};

use ignore::gitignore::gitconfig_excludes_path;
use titan_spec::paths::path_from_bytes;

/// The character classes that git supports and the `ignore` crate does not, with their expansions.
const POSIX_CLASSES: [(&str, &str); 6] = [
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
pub(super) struct GitRepository {
    /// The directory with git's own data, such as `project/.git`.
    git_dir: PathBuf,
}

impl GitRepository {
    /// Returns the repository whose top-level directory is `directory`, if any.
    pub(super) fn open(directory: &Path) -> Option<Self> {
        let dot_git = Some(directory.join(".git")).filter(|dot_git| dot_git.exists())?;
        // In a worktree or submodule, `.git` is a file that names the real git directory, as in
        // `gitdir: ../.git/modules/sub`.
        let dot_git_content = fs::read(&dot_git).unwrap_or_default();
        let linked_git_dir =
            dot_git_content.strip_prefix(b"gitdir:").map(|path| directory.join(path_from_bytes(path.trim_ascii())));
        Some(Self { git_dir: linked_git_dir.unwrap_or(dot_git) })
    }

    /// Returns the ignore files outside the working tree, in order of increasing precedence: the user's global ignore
    /// file, then `.git/info/exclude`.
    pub(super) fn external_ignore_files(&self) -> impl Iterator<Item = PathBuf> {
        // A worktree uses the `info/exclude` of the main repository, whose git directory is named in the file
        // `commondir`. Other repositories have no such file, so `common_dir` is empty.
        let common_dir = fs::read(self.git_dir.join("commondir")).unwrap_or_default();
        let repository_ignore_file = self.git_dir.join(path_from_bytes(common_dir.trim_ascii())).join("info/exclude");
        gitconfig_excludes_path().into_iter().chain([repository_ignore_file])
    }

    /// Returns the tracked paths under `directory`, relative to that directory.
    pub(super) fn tracked_paths(&self, directory: &Path) -> Result<Vec<Vec<u8>>, GitError> {
        if !self.git_dir.join("index").exists() {
            return Ok(Vec::new());
        }
        let mut git = Command::new("git");
        // Disable `core.fsmonitor`, so that the configuration of an untrusted repository cannot run a program.
        git.args(["-c", "core.fsmonitor=", "ls-files", "-z"]).current_dir(directory).stdin(Stdio::null());
        // When Titan runs in a git hook, these variables point to the hook's repository.
        git.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
        let output = git.output()?;
        if !output.status.success() {
            return Err(GitError::Failed { stderr: output.stderr });
        }
        Ok(output.stdout.split(|byte| *byte == 0).filter(|path| !path.is_empty()).map(<[u8]>::to_vec).collect())
    }
}

/// Translates a line of a `.gitignore` into the syntax of the `ignore` crate.
///
/// - POSIX character classes are expanded: `run[[:digit:]]` becomes `run[0-9]`.
/// - Braces are escaped, because they are literal in git but denote alternatives in the crate: `{a,b}` becomes
///   `\{a,b\}`.
pub(super) fn translate_pattern(line: &str) -> String {
    let line = POSIX_CLASSES.iter().fold(line.to_owned(), |line, (class, expansion)| line.replace(class, expansion));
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
