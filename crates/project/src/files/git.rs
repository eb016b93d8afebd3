//! Finds the files that git tracks, the ignore files that it reads, and how it matches them.

use std::collections::BTreeSet;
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

/// How git compares paths with its ignore patterns and its index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum CaseSensitivity {
    #[default]
    Sensitive,
    /// `core.ignoreCase`, which git sets on macOS. It applies only to ASCII letters.
    Insensitive,
}

/// A set of paths, each of which is compared as its repository does.
#[derive(Default)]
pub(super) struct PathSet {
    exact: BTreeSet<Vec<u8>>,
    lowercase: BTreeSet<Vec<u8>>,
}

impl PathSet {
    pub(super) fn insert(&mut self, path: &[u8], case: CaseSensitivity) {
        match case {
            CaseSensitivity::Sensitive => self.exact.insert(path.to_vec()),
            CaseSensitivity::Insensitive => self.lowercase.insert(path.to_ascii_lowercase()),
        };
    }

    pub(super) fn contains(&self, path: &[u8]) -> bool {
        self.exact.contains(path) || (!self.lowercase.is_empty() && self.lowercase.contains(&path.to_ascii_lowercase()))
    }
}

/// A repository, worktree or submodule.
pub(super) struct GitRepository {
    top_level_dir: PathBuf,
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
        Some(Self { top_level_dir: directory.to_owned(), git_dir: linked_git_dir.unwrap_or(dot_git) })
    }

    /// Returns the ignore files outside the working tree, in order of increasing precedence: `core.excludesFile` or its
    /// default, then `.git/info/exclude`.
    pub(super) fn external_ignore_files(&self) -> impl Iterator<Item = PathBuf> {
        // A worktree uses the `info/exclude` of the main repository, whose git directory is named in the file
        // `commondir`. Other repositories have no such file, so `common_dir` is empty.
        let common_dir = fs::read(self.git_dir.join("commondir")).unwrap_or_default();
        let repository_ignore_file = self.git_dir.join(path_from_bytes(common_dir.trim_ascii())).join("info/exclude");
        let configured_file = self
            .read_setting("core.excludesFile", "--path")
            .map(|path| self.top_level_dir.join(path_from_bytes(&path)));
        configured_file.or_else(gitconfig_excludes_path).into_iter().chain([repository_ignore_file])
    }

    pub(super) fn case_sensitivity(&self) -> CaseSensitivity {
        match self.read_setting("core.ignoreCase", "--bool").as_deref() {
            Some(b"true") => CaseSensitivity::Insensitive,
            _ => CaseSensitivity::Sensitive,
        }
    }

    /// Returns `None` if the setting is missing or git fails. [`Self::tracked_paths`] reports such a failure.
    fn read_setting(&self, name: &str, type_option: &str) -> Option<Vec<u8>> {
        let stdout = run_git(&self.top_level_dir, &["config", "-z", type_option, "--get", name]).ok()?;
        stdout.strip_suffix(b"\0").map(<[u8]>::to_vec)
    }

    /// Returns the tracked paths under `directory`, relative to that directory.
    pub(super) fn tracked_paths(&self, directory: &Path) -> Result<Vec<Vec<u8>>, GitError> {
        if !self.git_dir.join("index").exists() {
            return Ok(Vec::new());
        }
        let stdout = run_git(directory, &["ls-files", "-z"])?;
        Ok(stdout.split(|byte| *byte == 0).filter(|path| !path.is_empty()).map(<[u8]>::to_vec).collect())
    }
}

/// Runs git in `directory`, and returns its stdout.
fn run_git(directory: &Path, args: &[&str]) -> Result<Vec<u8>, GitError> {
    let mut git = Command::new("git");
    // Disable `core.fsmonitor`, so that the configuration of an untrusted repository cannot run a program.
    git.args(["-c", "core.fsmonitor="]).args(args).current_dir(directory).stdin(Stdio::null());
    // When Titan runs in a git hook, these variables point to the hook's repository.
    git.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
    let output = git.output()?;
    if output.status.success() { Ok(output.stdout) } else { Err(GitError::Failed { stderr: output.stderr }) }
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
