//! Lists the files of a project that `--sync` sends.
//!
//! The first matching rule decides whether a path is sent. In order of precedence, the rules are: `--exclude`,
//! `.titanignore`, git's index, the built-in detection of cache directories, and git's ignore files.
//!
//! An ignored directory is sent as an empty *placeholder*, because a command may rely on a directory such as `results`
//! to exist.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::{fs, io};

use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder};
use titan_collections::{SortedMap, SortedSet};
use titan_config::paths::is_temp_file_name;
use titan_proto::files::{CACHE_MARKER_FILES, has_glob, is_cache_or_git_name, parent_dirs};
use titan_spec::glob::compile_excludes;
use titan_spec::paths::{DeclaredInput, path_from_bytes, path_to_bytes, printable_path};

use super::git::{GitError, GitRepository, translate_pattern};
use super::listing::{InputFile, InputFileKind, list_shared};
use super::{InputError, companions};

/// Name of the ignore files that only Titan reads. They override `.gitignore`.
pub(crate) const IGNORE_FILE: &str = ".titanignore";
/// Maximum number of files and directories of a project.
pub(super) const MAX_FILES: usize = 1_000_000;

/// The inputs that all tasks of a job share.
#[derive(Debug, Default)]
pub struct SharedFiles {
    /// Sorted by their path in the task directory.
    pub files: Vec<InputFile>,
    /// The project paths that are not sent, without the contents of directories. Directory paths end in `/`.
    pub excluded_paths: Vec<Vec<u8>>,
    /// The error from listing git's tracked files, if any. Tracked files that match an ignore pattern are then
    /// excluded.
    pub git_error: Option<GitError>,
}

/// Lists a job's shared inputs: `declared_inputs`, plus the project in `root` if the job uses `--sync`.
///
/// `excludes` holds the job's `--exclude` patterns, and is `None` without `--sync`. `titan_dirs` are Titan's own state
/// and cache directories, which are never listed as part of the project.
pub(crate) fn list(
    root: &Path,
    excludes: Option<&[String]>,
    declared_inputs: &[DeclaredInput],
    titan_dirs: &[PathBuf],
) -> Result<SharedFiles, InputError> {
    let ProjectListing { mut files, mut excluded_paths, git_error } = match excludes {
        Some(excludes) => list_project(root, compile_excludes(root, excludes)?, titan_dirs)?,
        None => ProjectListing::default(),
    };
    for file in list_shared(root, declared_inputs)? {
        // A declared input replaces any symlink among its parent directories.
        for parent in parent_dirs(&file.task_path) {
            if files.get(parent).is_some_and(|entry: &InputFile| entry.kind != InputFileKind::Directory) {
                files.remove(parent);
            }
        }
        files.insert(file.task_path.clone(), file);
    }
    let is_listed = |task_path: &Vec<u8>| match task_path.strip_suffix(b"/") {
        Some(_) => files.range(task_path.clone()..).next().is_some_and(|(next, _)| next.starts_with(task_path)),
        None => files.contains_key(task_path),
    };
    excluded_paths.retain(|task_path| !is_listed(task_path));
    titan_collections::sort(&mut excluded_paths);
    Ok(SharedFiles { files: files.into_values().collect(), excluded_paths, git_error })
}

#[derive(Default)]
struct ProjectListing {
    files: SortedMap<Vec<u8>, InputFile>,
    excluded_paths: Vec<Vec<u8>>,
    git_error: Option<GitError>,
}

/// Whether a path is sent. A directory's decision is also the default for its contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SyncDecision {
    Included,
    /// Re-included by a negated `.titanignore` pattern. Git's ignore files and the detection of caches do not apply
    /// below this path.
    ForceIncluded,
    /// Ignored by git. Below this path, only tracked files and those that `.titanignore` re-includes are sent.
    GitIgnored,
    /// A cache, such as `node_modules`. Treated like `GitIgnored`, but without a placeholder.
    Cache,
    /// Ignored by `.titanignore`, together with all of its contents.
    TitanIgnored,
    /// Matched by `--exclude`, one of Titan's own files, or a cache that `.titanignore` ignores. Treated like
    /// `TitanIgnored`, but without a placeholder.
    Excluded,
}

/// The ignore files that apply in a directory, in order of increasing precedence.
#[derive(Clone, Default)]
struct IgnoreRules {
    git_patterns: Vec<Rc<Gitignore>>,
    titan_patterns: Vec<Rc<Gitignore>>,
}

struct ProjectWalker {
    root: PathBuf,
    excludes: Gitignore,
    titan_dirs: Vec<PathBuf>,
    /// The paths in git's index, relative to `root`.
    tracked_paths: SortedSet<Vec<u8>>,
    /// The ancestors of tracked or re-included paths, which must be traversed even if they are ignored.
    required_dirs: SortedSet<Vec<u8>>,
    listing: ProjectListing,
}

fn list_project(root: &Path, excludes: Gitignore, titan_dirs: &[PathBuf]) -> Result<ProjectListing, InputError> {
    let root = fs::canonicalize(root).map_err(|source| InputError::ProjectRoot { path: root.to_owned(), source })?;
    let titan_dirs = titan_dirs.iter().flat_map(fs::canonicalize).collect();
    let (tracked_paths, required_dirs, listing) = Default::default();
    let mut walker = ProjectWalker { root: root.clone(), excludes, titan_dirs, tracked_paths, required_dirs, listing };
    // Outside a repository, ignore files above the project do not apply.
    let repository_depth = root.ancestors().position(|ancestor| GitRepository::open(ancestor).is_some()).unwrap_or(0);
    let mut rules = IgnoreRules::default();
    for ancestor in root.ancestors().skip(1).take(repository_depth).collect::<Vec<_>>().into_iter().rev() {
        walker.read_rules(ancestor, &mut rules)?;
    }
    let mut pending_dirs = vec![(root, SyncDecision::Included, rules)];
    while let Some((directory, decision, mut rules)) = pending_dirs.pop() {
        walker.read_rules(&directory, &mut rules)?;
        let entries = fs::read_dir(&directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        for entry in walker.ignore_not_found(&directory, entries)?.unwrap_or_default() {
            pending_dirs.extend(
                walker.visit(&entry, decision, &rules)?.map(|decision| (entry.path(), decision, rules.clone())),
            );
        }
    }
    Ok(walker.listing)
}

impl ProjectWalker {
    fn relative_path<'p>(&self, path: &'p Path) -> &'p [u8] {
        path_to_bytes(path.strip_prefix(&self.root).unwrap_or(path))
    }

    fn ignore_not_found<T>(&self, path: &Path, result: io::Result<T>) -> Result<Option<T>, InputError> {
        match result {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(InputError::ProjectFile { path: printable_path(self.relative_path(path)), source }),
            Ok(value) => Ok(Some(value)),
        }
    }

    /// Adds the ignore files of a directory to `rules`. If the directory is the top level of a repository, also reads
    /// git's index.
    fn read_rules(&mut self, directory: &Path, rules: &mut IgnoreRules) -> Result<(), InputError> {
        let mut exclude_files = Vec::new();
        if let Some(repository) = GitRepository::open(directory) {
            rules.git_patterns.clear();
            exclude_files.extend(repository.exclude_files());
            self.read_git_index(&repository, directory);
        }
        for file in exclude_files.into_iter().chain([directory.join(".gitignore")]) {
            rules
                .git_patterns
                .extend(compile_patterns(directory, self.read_patterns(&file)?.lines().map(translate_pattern)));
        }
        let patterns = self.read_patterns(&directory.join(IGNORE_FILE))?;
        rules.titan_patterns.extend(compile_patterns(directory, patterns.lines().map(str::to_owned)));
        // The walk must descend into the parents of each path that a negated pattern re-includes.
        for pattern in patterns.lines().filter_map(|line| line.trim_end().strip_prefix('!')) {
            for ancestor in parent_dirs(pattern.trim_matches('/').as_bytes()).take_while(|ancestor| !has_glob(ancestor))
            {
                self.required_dirs.insert(self.relative_path(&directory.join(path_from_bytes(ancestor))).to_vec());
            }
        }
        Ok(())
    }

    fn read_git_index(&mut self, repository: &GitRepository, repository_root: &Path) {
        let prefix = repository_root.strip_prefix(&self.root).unwrap_or(Path::new(""));
        let listed_paths = repository.tracked_paths(&self.root.join(prefix));
        for path in listed_paths.map_err(|error| self.listing.git_error = Some(error)).unwrap_or_default() {
            let task_path = path_to_bytes(&prefix.join(path_from_bytes(&path))).to_vec();
            self.required_dirs.extend(parent_dirs(&task_path).map(<[u8]>::to_vec));
            self.tracked_paths.insert(task_path);
        }
    }

    fn read_patterns(&self, file: &Path) -> Result<String, InputError> {
        let text = file.is_file().then(|| fs::read(file).ok()).flatten().unwrap_or_default();
        if matches!(text[..], [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) && file.starts_with(&self.root) {
            return Err(InputError::Utf16Patterns(printable_path(self.relative_path(file))));
        }
        Ok(String::from_utf8_lossy(&text).trim_start_matches('\u{feff}').to_owned())
    }

    fn classify(
        &self,
        path: &Path,
        is_directory: bool,
        parent_decision: SyncDecision,
        rules: &IgnoreRules,
    ) -> SyncDecision {
        let task_path = self.relative_path(path);
        let name = path.file_name().unwrap_or_default().as_bytes();
        let is_titan_file = is_temp_file_name(name) || self.titan_dirs.iter().any(|dir| dir == path);
        if is_titan_file || self.excludes.matched(path_from_bytes(task_path), is_directory).is_ignore() {
            return SyncDecision::Excluded;
        }
        let last_match = |pattern_sets: &[Rc<Gitignore>]| {
            let mut matches = pattern_sets.iter().rev().map(|patterns| patterns.matched(path, is_directory).map(drop));
            matches.find(|result| !result.is_none()).unwrap_or(Match::None)
        };
        let is_cache = is_cache_or_git_name(name)
            || (is_directory && CACHE_MARKER_FILES.iter().any(|marker| path.join(marker).exists()));
        // The journal of a database, such as `a.db-wal`, is sent whenever the database is.
        let is_included_database = |database: &Path| {
            companions::is_database(database)
                && self.classify(database, false, parent_decision, rules) == SyncDecision::Included
        };
        match last_match(&rules.titan_patterns) {
            Match::Ignore(()) if is_cache => SyncDecision::Excluded,
            Match::Ignore(()) => SyncDecision::TitanIgnored,
            Match::Whitelist(()) if is_cache || parent_decision != SyncDecision::Included => {
                SyncDecision::ForceIncluded
            }
            Match::Whitelist(()) => SyncDecision::Included,
            Match::None if parent_decision == SyncDecision::ForceIncluded => SyncDecision::ForceIncluded,
            Match::None if self.tracked_paths.contains(task_path) => SyncDecision::Included,
            Match::None if companions::database_path(path).is_some_and(is_included_database) => SyncDecision::Included,
            Match::None if is_cache => SyncDecision::Cache,
            Match::None if parent_decision == SyncDecision::Included && last_match(&rules.git_patterns).is_ignore() => {
                SyncDecision::GitIgnored
            }
            Match::None => parent_decision,
        }
    }

    /// Adds one directory entry to the listing. Returns its decision if it is a directory to descend into.
    fn visit(
        &mut self,
        entry: &fs::DirEntry,
        parent_decision: SyncDecision,
        rules: &IgnoreRules,
    ) -> Result<Option<SyncDecision>, InputError> {
        let path = entry.path();
        let is_directory = entry.file_type().is_ok_and(|kind| kind.is_dir());
        let task_path = self.relative_path(&path);
        let decision = self.classify(&path, is_directory, parent_decision, rules);
        let is_included = match decision {
            SyncDecision::Included | SyncDecision::ForceIncluded => true,
            SyncDecision::GitIgnored | SyncDecision::Cache => is_directory && self.required_dirs.contains(task_path),
            SyncDecision::TitanIgnored | SyncDecision::Excluded => false,
        };
        let is_placeholder =
            !is_included && is_directory && matches!(decision, SyncDecision::GitIgnored | SyncDecision::TitanIgnored);
        let describe_entry =
            || entry.metadata().and_then(|metadata| InputFile::new(task_path.to_vec(), path.clone(), &metadata));
        let file = if is_included || is_placeholder {
            self.ignore_not_found(&path, describe_entry())?.flatten()
        } else {
            None
        };
        if file.is_none() || is_placeholder {
            self.listing.excluded_paths.push([task_path, if is_directory { b"/" } else { b"" }].concat());
        }
        let placeholder_mode_bits = if is_placeholder { 0o700 } else { 0 };
        self.listing.files.extend(
            file.map(|file| (task_path.to_vec(), InputFile { mode: file.mode | placeholder_mode_bits, ..file })),
        );
        if self.listing.files.len() > MAX_FILES {
            return Err(InputError::TooManyFiles(self.root.clone()));
        }
        Ok((is_included && is_directory).then_some(decision))
    }
}

/// Compiles ignore patterns, skipping invalid ones as git does. Returns `None` if no patterns remain.
fn compile_patterns(directory: &Path, lines: impl Iterator<Item = String>) -> Option<Rc<Gitignore>> {
    let mut builder = GitignoreBuilder::new(directory);
    let valid_count = lines.filter(|line| builder.add_line(None, line).is_ok()).count();
    (valid_count > 0).then(|| builder.build().ok()).flatten().map(Rc::new)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `script` in a new directory and lists it. Returns the included and the excluded paths, space-separated.
    fn list_after_script(script: &str, excludes: &[&str], declared_inputs: &[&str]) -> (String, String) {
        let root = tempfile::tempdir().unwrap();
        assert!(
            std::process::Command::new("sh").args(["-ec", script]).current_dir(root.path()).status().unwrap().success()
        );
        let excludes: Vec<String> = excludes.iter().map(ToString::to_string).collect();
        let declared_inputs: Vec<DeclaredInput> =
            declared_inputs.iter().map(|text| DeclaredInput::new_shared(text.as_bytes(), false).unwrap()).collect();
        let SharedFiles { files, excluded_paths, .. } =
            list(root.path(), Some(&excludes), &declared_inputs, &[root.path().join("state")]).unwrap();
        let describe = |file: &InputFile| match &file.kind {
            InputFileKind::Symlink { target } => {
                format!("{}->{}", printable_path(&file.task_path), printable_path(target))
            }
            _ => printable_path(&file.task_path),
        };
        (
            files.iter().map(describe).collect::<Vec<_>>().join(" "),
            excluded_paths.iter().map(|path| printable_path(path)).collect::<Vec<_>>().join(" "),
        )
    }

    #[test]
    fn ignore_files_apply_with_and_without_repository() {
        for git_setup in ["mkdir .git", "touch .git", "true"] {
            let script = format!(
                "{git_setup}; mkdir results pkg pkg/__pycache__ env state big; printf 'results/\\n.env\\n*.bin\\n' > .gitignore
                 printf '!keep.bin\\nnotes\\n' > .titanignore; mkfifo pipe
                 touch results/old .env a.bin keep.bin notes pkg/m.py pkg/x.tmp env/pyvenv.cfg state/journal big/data"
            );
            let (files, excluded_paths) = list_after_script(&script, &["*.tmp", "./big"], &[]);
            assert_eq!(files, ".gitignore .titanignore keep.bin pkg pkg/m.py results", "{git_setup}");
            assert!(
                excluded_paths.ends_with("a.bin big/ env/ notes pipe pkg/__pycache__/ pkg/x.tmp results/ state/"),
                "{excluded_paths}"
            );
        }
    }

    #[test]
    fn tracked_files_override_gitignore() {
        if !titan_prerequisites::has_programs(&["git"]) {
            return;
        }
        let script = "git init -q; printf '*.csv\\nout/\\n' > .gitignore; echo secret.csv > .titanignore; mkdir out node_modules sub
            touch a.csv secret.csv out/kept node_modules/vendored; git add -f .; touch b.csv out/new node_modules/new
            cd sub; git init -q; echo '*.bin' > .git/info/exclude; touch c.csv d.bin e.bin; git add -f d.bin";
        assert_eq!(
            list_after_script(script, &[".*"], &[]).0,
            "a.csv node_modules node_modules/vendored out out/kept sub sub/c.csv sub/d.bin"
        );
    }

    #[test]
    fn gitignore_patterns_follow_git_syntax() {
        let script = r"printf '\357\273\277*.{a,b}\r\n{{name}}\nrun[[:digit:]]\n' > .gitignore; touch x.a 'x.{a,b}' name '{{name}}' run1 runs";
        assert_eq!(list_after_script(script, &[".*"], &[]).0, "name runs x.a");
    }

    #[test]
    fn titanignore_reincludes_caches_and_their_subpaths() {
        let script = r"printf 'node_modules\ndist\n' > .gitignore; printf '!node_modules/\n*.md\n!env\n!target/release/\n' > .titanignore
            mkdir -p node_modules/dist env target/release target/debug; echo '*' > env/.gitignore
            touch node_modules/dist/a.js node_modules/a.md env/pyvenv.cfg target/CACHEDIR.TAG target/release/tool";
        assert_eq!(
            list_after_script(script, &[".*"], &[]).0,
            "env env/pyvenv.cfg node_modules node_modules/dist node_modules/dist/a.js target target/release target/release/tool"
        );
    }

    #[test]
    fn declared_inputs_add_ignored_files_and_replace_symlinks() {
        let script = "echo /data > .gitignore; mkdir data; touch data/a data/b f; ln -s $PWD/f inner; ln -s /bin/sh outer; ln -s data alias";
        assert_eq!(
            list_after_script(script, &[], &[]),
            (".gitignore alias->data data f inner->f outer->/bin/sh".into(), "data/".into())
        );
        assert_eq!(
            list_after_script(script, &[], &["data/a", "alias/b"]).0,
            ".gitignore alias/b data data/a f inner->f outer->/bin/sh"
        );
    }
}
