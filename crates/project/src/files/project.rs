//! Lists the files of a project that `--sync` sends. Each file's *task path* (its path in the task's working directory)
//! equals its path relative to the project root.
//!
//! The first matching rule decides whether a path is sent. In order of precedence, the rules are: `--exclude`,
//! `.titanignore`, git's index, the built-in detection of cache directories, and git's ignore files.
//!
//! An ignored directory is sent as an empty *placeholder*, because a command may rely on a directory such as `results`
//! to exist. [`emptied_dirs`] has the exceptions.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::{fs, io};

use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder};
use titan_blobs::database::is_database;
use titan_config::encoding::decode_bom;
use titan_fs::parent_dir;
use titan_fs::temp_files::is_temp_file_name;
use titan_proto::files::{CACHE_MARKER_FILES, LocalPath, TaskPath, has_glob, is_cache_or_git_name, parent_dirs};
use titan_spec::glob::compile_excludes;
use titan_spec::paths::{DeclaredInput, InputKind, path_from_bytes, path_to_bytes, printable_path};

use super::credentials::is_python_module;
use super::git::{CaseSensitivity, GitError, GitRepository, PathSet, translate_pattern};
use super::listing::{InputFile, InputFileKind, list};
use super::{InputError, companions, emptied_dirs, links};

/// Name of the ignore files that only Titan reads. They override `.gitignore`.
pub(crate) const IGNORE_FILE: &str = ".titanignore";
/// Maximum number of files and directories of a project.
pub(super) const MAX_FILES: usize = 1_000_000;

/// The inputs that all tasks of a job share.
#[derive(Debug, Default)]
pub struct SharedFiles {
    /// The files, directories and symlinks to send, sorted by task path.
    pub files: Vec<InputFile>,
    /// The project paths that are not sent. A skipped directory is listed once, with a trailing slash: `target/` stands
    /// for everything below it.
    pub unsent_paths: Vec<Vec<u8>>,
    /// The task paths of the files that are sent although the user has not named them and git does not track them.
    pub unnamed_paths: BTreeSet<TaskPath>,
    /// The directories that have contents locally but arrive without any file, each with a trailing slash.
    pub emptied_dirs: Vec<Vec<u8>>,
    /// The error if git failed to list its tracked files. In that case, git's ignore patterns apply to tracked files
    /// too.
    pub git_error: Option<GitError>,
}

/// Lists a job's shared inputs: `declared_inputs`, plus the project in `root` if the job uses `--sync`.
///
/// `exclude_patterns` holds the job's `--exclude` patterns, and is `None` without `--sync`. `titan_dirs` are Titan's
/// own state and cache directories, which are never listed as part of the project. `may_be_produced` selects the targets
/// of symlinks that tasks may get in another way.
pub(crate) fn list_shared_files(
    root: &Path,
    exclude_patterns: Option<&[String]>,
    declared_inputs: &[DeclaredInput],
    titan_dirs: &[PathBuf],
    is_hidden: &dyn Fn(&InputFile) -> bool,
    may_be_produced: &dyn Fn(&LocalPath) -> bool,
) -> Result<SharedFiles, InputError> {
    let exclude_matcher = compile_excludes(root, exclude_patterns.unwrap_or_default())?;
    let ProjectListing { mut files, mut unsent_paths, mut unnamed_paths, git_error } = match exclude_patterns {
        Some(_) => list_project(root, None, exclude_matcher.clone(), titan_dirs)?,
        None => ProjectListing::default(),
    };
    let (packages, named_inputs): (Vec<_>, Vec<_>) =
        declared_inputs.iter().cloned().partition(|input| input.kind == InputKind::Package);
    let mut declared_files = Vec::new();
    for package in &packages {
        declared_files.extend(list_package(root, package, &exclude_matcher, titan_dirs, &mut unnamed_paths)?);
    }
    let mut declared_links = Vec::new();
    for file in list(root, &named_inputs)? {
        unnamed_paths.remove(&file.task_path);
        // The hosts check the external ones, because they may share a file system with this machine.
        if matches!(file.kind, InputFileKind::Symlink { .. }) && !file.is_external_symlink() {
            declared_links.push(file.clone());
        }
        declared_files.push(file);
    }
    for file in declared_files {
        // The parents of a declared input must be directories on the host. For the input `alias/b`, for example, drop
        // the project's symlink `alias`.
        for parent in parent_dirs(&file.task_path) {
            if files.get(parent).is_some_and(|entry: &InputFile| entry.kind != InputFileKind::Directory) {
                files.remove(parent);
            }
        }
        files.insert(file.task_path.to_vec(), file);
    }
    // Declared inputs are sent even if they are ignored, so remove them from `unsent_paths`. A directory such as
    // `data/` counts as sent if any path below it is.
    let is_sent = |task_path: &Vec<u8>| match task_path.strip_suffix(b"/") {
        Some(_) => {
            files.range(task_path.clone()..).next().is_some_and(|(next_path, _)| next_path.starts_with(task_path))
        }
        None => files.contains_key(task_path),
    };
    unsent_paths.retain(|task_path| !is_sent(task_path));
    unsent_paths.sort();
    remove_hidden(&mut files, is_hidden);
    let emptied_dirs = emptied_dirs::remove_or_list(&mut files, &unsent_paths);
    let files: Vec<InputFile> = files.into_values().collect();
    links::require_targets(&declared_links, &files, may_be_produced)?;
    let internal_files = files.iter().filter(|file| !file.is_external_symlink());
    links::require_targets(internal_files, &files, may_be_produced).map_err(|error| match error {
        InputError::UnsentTarget { link, target } => InputError::IgnoredTarget { link, target },
        error => error,
    })?;
    Ok(SharedFiles { files, unsent_paths, unnamed_paths, emptied_dirs, git_error })
}

/// Removes the hidden files, and the hidden directories that have no other contents.
fn remove_hidden(files: &mut BTreeMap<Vec<u8>, InputFile>, is_hidden: &dyn Fn(&InputFile) -> bool) {
    let hidden_paths: Vec<Vec<u8>> =
        files.iter().filter(|(_, file)| is_hidden(file)).map(|(path, _)| path.clone()).collect();
    for path in hidden_paths.into_iter().rev() {
        let prefix = [&path[..], b"/"].concat();
        if files.range(prefix.clone()..).next().is_none_or(|(next_path, _)| !next_path.starts_with(&prefix)) {
            files.remove(&path);
        }
    }
}

/// Lists the files of a package that `--sync` would send, and all its modules. Adds the untracked ones to
/// `unnamed_paths`.
fn list_package(
    root: &Path,
    package: &DeclaredInput,
    exclude_matcher: &Gitignore,
    titan_dirs: &[PathBuf],
    unnamed_paths: &mut BTreeSet<TaskPath>,
) -> Result<Vec<InputFile>, InputError> {
    let mut files = list(root, [package])?;
    let path = root.join(path_from_bytes(package.pattern.text()));
    if !path.is_dir() {
        return Ok(files);
    }
    let Some(name) = path.file_name() else { return Ok(files) };
    // The package's directory is like a project of which only the package is sent.
    let listing = list_project(parent_dir(&path), Some(name), exclude_matcher.clone(), titan_dirs)?;
    let parent_len = package.task_path().len() - name.len();
    files.retain(|file| {
        let listed_path = &file.task_path[parent_len..];
        if listing.unnamed_paths.contains(listed_path) {
            unnamed_paths.insert(file.task_path.clone());
        }
        listing.files.contains_key(listed_path) || is_python_module(&file.local_path)
    });
    Ok(files)
}

/// The result of walking the project. Like [`SharedFiles`], but without the declared inputs, and keyed by task path.
#[derive(Default)]
struct ProjectListing {
    files: BTreeMap<Vec<u8>, InputFile>,
    unsent_paths: Vec<Vec<u8>>,
    unnamed_paths: BTreeSet<TaskPath>,
    git_error: Option<GitError>,
}

/// Whether a path is sent. A directory's decision is also the default for its contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SyncDecision {
    Included,
    /// Would be ignored, but a negated `.titanignore` pattern such as `!node_modules/` includes it again. Git's ignore
    /// files and the detection of caches do not apply below this path.
    Reincluded,
    /// Ignored by git. Below this path, only tracked or reincluded files are sent.
    GitIgnored,
    /// A cache, such as `node_modules`. Treated like `GitIgnored`, but gets no placeholder.
    Cache,
    /// Ignored by `.titanignore`, together with all of its contents.
    TitanIgnored,
    /// Treated like `TitanIgnored`, but gets no placeholder. Applies to paths that match `--exclude`, to Titan's own
    /// files, and to caches that `.titanignore` ignores.
    ExcludedWithoutPlaceholder,
}

/// The ignore files that apply in a directory. Each list is in order of increasing precedence.
#[derive(Clone, Default)]
struct IgnoreRules {
    git_case: CaseSensitivity,
    git_patterns: Vec<Rc<Gitignore>>,
    titan_patterns: Vec<Rc<Gitignore>>,
}

struct ProjectWalker {
    root: PathBuf,
    /// The compiled `--exclude` patterns.
    exclude_matcher: Gitignore,
    titan_dirs: Vec<PathBuf>,
    /// The paths in git's index, relative to `root`.
    tracked_paths: PathSet,
    /// The parent directories of tracked or reincluded paths. The walk enters them even if git ignores them or they are
    /// caches.
    dirs_to_traverse: PathSet,
    listing: ProjectListing,
}

/// Walks the project, or only its directory `subdirectory`.
fn list_project(
    root: &Path,
    subdirectory: Option<&OsStr>,
    exclude_matcher: Gitignore,
    titan_dirs: &[PathBuf],
) -> Result<ProjectListing, InputError> {
    let root =
        fs::canonicalize(root).map_err(|source| InputError::UnreadableProjectRoot { path: root.to_owned(), source })?;
    let titan_dirs = titan_dirs.iter().flat_map(fs::canonicalize).collect();
    let mut walker = ProjectWalker {
        root: root.clone(),
        exclude_matcher,
        titan_dirs,
        tracked_paths: PathSet::default(),
        dirs_to_traverse: PathSet::default(),
        listing: ProjectListing::default(),
    };
    // If the project is a subdirectory of a repository, such as `repo/a/project`, the ignore files in `repo` and
    // `repo/a` apply too. Outside a repository, only the project's own ignore files apply.
    let levels_below_repository_root =
        root.ancestors().position(|ancestor| GitRepository::open(ancestor).is_some()).unwrap_or(0);
    let mut rules = IgnoreRules::default();
    for ancestor in root.ancestors().skip(1).take(levels_below_repository_root).collect::<Vec<_>>().into_iter().rev() {
        walker.add_rules_from_directory(ancestor, &mut rules);
    }
    let first_dir = match subdirectory {
        Some(name) => {
            walker.add_rules_from_directory(&root, &mut rules);
            root.join(name)
        }
        None => root,
    };
    let mut pending_dirs = vec![(first_dir, SyncDecision::Included, rules)];
    while let Some((directory, decision, mut rules)) = pending_dirs.pop() {
        walker.add_rules_from_directory(&directory, &mut rules);
        let entries = fs::read_dir(&directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        for entry in walker.none_if_not_found(&directory, entries)?.unwrap_or_default() {
            pending_dirs.extend(
                walker.visit(&entry, decision, &rules)?.map(|decision| (entry.path(), decision, rules.clone())),
            );
        }
    }
    Ok(walker.listing)
}

impl ProjectWalker {
    fn task_path_of<'p>(&self, path: &'p Path) -> &'p [u8] {
        // Comparing bytes is much faster than comparing components, and suffices for nearly all paths.
        match path_to_bytes(path).strip_prefix(path_to_bytes(&self.root)) {
            Some([b'/', task_path @ ..]) => task_path,
            _ => path_to_bytes(path.trim_prefix(&self.root)),
        }
    }

    fn none_if_not_found<T>(&self, path: &Path, result: io::Result<T>) -> Result<Option<T>, InputError> {
        match result {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => {
                Err(InputError::UnreadableProjectFile { path: printable_path(self.task_path_of(path)), source })
            }
            Ok(value) => Ok(Some(value)),
        }
    }

    /// Adds the ignore files of a directory to `rules`. If the directory is the top level of a repository, also reads
    /// git's index.
    fn add_rules_from_directory(&mut self, directory: &Path, rules: &mut IgnoreRules) {
        let mut external_ignore_files = Vec::new();
        if let Some(repository) = GitRepository::open(directory) {
            rules.git_patterns.clear();
            rules.git_case = repository.case_sensitivity();
            external_ignore_files.extend(repository.external_ignore_files());
            self.read_git_index(&repository, directory, rules.git_case);
        }
        for file in external_ignore_files.into_iter().chain([directory.join(".gitignore")]) {
            rules.git_patterns.extend(compile_patterns(
                directory,
                rules.git_case,
                read_ignore_file(&file).lines().map(translate_pattern),
            ));
        }
        let patterns = read_ignore_file(&directory.join(IGNORE_FILE));
        rules.titan_patterns.extend(compile_patterns(
            directory,
            CaseSensitivity::Sensitive,
            patterns.lines().map(str::to_owned),
        ));
        // The walk must enter the parents of each reincluded path, such as `target` for the pattern `!target/release/`.
        for pattern in patterns.lines().filter_map(|line| line.trim_end().strip_prefix('!')) {
            for ancestor in parent_dirs(pattern.trim_matches('/').as_bytes()).take_while(|ancestor| !has_glob(ancestor))
            {
                self.dirs_to_traverse
                    .insert(self.task_path_of(&directory.join(path_from_bytes(ancestor))), CaseSensitivity::Sensitive);
            }
        }
    }

    /// Adds the repository's tracked files that lie in the project to `tracked_paths`, and their parents to
    /// `dirs_to_traverse`.
    fn read_git_index(&mut self, repository: &GitRepository, repository_root: &Path, case: CaseSensitivity) {
        // The path is `sub` for a nested repository in `<root>/sub`. It is empty if the repository contains the whole
        // project.
        let repository_task_path = repository_root.strip_prefix(&self.root).unwrap_or(Path::new(""));
        let tracked_paths = repository.tracked_paths(&self.root.join(repository_task_path));
        for path in tracked_paths.map_err(|error| self.listing.git_error = Some(error)).unwrap_or_default() {
            let task_path = repository_task_path.join(path_from_bytes(&path));
            for parent in parent_dirs(path_to_bytes(&task_path)) {
                self.dirs_to_traverse.insert(parent, case);
            }
            self.tracked_paths.insert(path_to_bytes(&task_path), case);
        }
    }

    /// Decides whether `path` is sent, using the precedence in the module documentation.
    fn classify(
        &self,
        path: &Path,
        is_directory: bool,
        parent_decision: SyncDecision,
        rules: &IgnoreRules,
    ) -> SyncDecision {
        // The journal of a database, such as `a.db-wal`, is sent exactly if the database is. Either alone loses rows.
        let database = companions::database_path(path_to_bytes(path));
        let database = database.filter(|database| !is_directory && is_database(database.as_path()));
        let path = database.as_ref().map_or(path, LocalPath::as_path);
        let task_path = self.task_path_of(path);
        let name = path.file_name().unwrap_or_default().as_bytes();
        let is_titan_file = is_temp_file_name(name) || (is_directory && self.titan_dirs.iter().any(|dir| dir == path));
        if is_titan_file || self.exclude_matcher.matched(path_from_bytes(task_path), is_directory).is_ignore() {
            return SyncDecision::ExcludedWithoutPlaceholder;
        }
        let highest_precedence_match = |pattern_sets: &[Rc<Gitignore>]| {
            let mut matches = pattern_sets.iter().rev().map(|patterns| patterns.matched(path, is_directory).map(drop));
            matches.find(|result| !result.is_none()).unwrap_or(Match::None)
        };
        let is_cache = is_cache_or_git_name(name)
            || (is_directory && CACHE_MARKER_FILES.iter().any(|marker| path.join(marker).exists()));
        match highest_precedence_match(&rules.titan_patterns) {
            Match::Ignore(()) if is_cache => SyncDecision::ExcludedWithoutPlaceholder,
            Match::Ignore(()) => SyncDecision::TitanIgnored,
            Match::Whitelist(()) if is_cache || parent_decision != SyncDecision::Included => SyncDecision::Reincluded,
            Match::Whitelist(()) => SyncDecision::Included,
            Match::None if parent_decision == SyncDecision::Reincluded => SyncDecision::Reincluded,
            Match::None if self.tracked_paths.contains(task_path) => SyncDecision::Included,
            Match::None if is_cache => SyncDecision::Cache,
            Match::None
                if parent_decision == SyncDecision::Included
                    && highest_precedence_match(&rules.git_patterns).is_ignore() =>
            {
                SyncDecision::GitIgnored
            }
            Match::None => parent_decision,
        }
    }

    /// Records one directory entry as sent or unsent. If the walk must descend into the entry, returns the entry's
    /// decision.
    fn visit(
        &mut self,
        entry: &fs::DirEntry,
        parent_decision: SyncDecision,
        rules: &IgnoreRules,
    ) -> Result<Option<SyncDecision>, InputError> {
        let path = entry.path();
        let is_directory = entry.file_type().is_ok_and(|kind| kind.is_dir());
        let task_path = self.task_path_of(&path);
        let decision = self.classify(&path, is_directory, parent_decision, rules);
        let is_visited = match decision {
            SyncDecision::Included | SyncDecision::Reincluded => true,
            SyncDecision::GitIgnored | SyncDecision::Cache => is_directory && self.dirs_to_traverse.contains(task_path),
            SyncDecision::TitanIgnored | SyncDecision::ExcludedWithoutPlaceholder => false,
        };
        let is_placeholder =
            !is_visited && is_directory && matches!(decision, SyncDecision::GitIgnored | SyncDecision::TitanIgnored);
        let read_input_file =
            || entry.metadata().and_then(|metadata| InputFile::new(TaskPath::new(task_path), path.clone(), &metadata));
        let file = if is_visited || is_placeholder {
            self.none_if_not_found(&path, read_input_file())?.flatten()
        } else {
            None
        };
        if file.is_none() || is_placeholder {
            self.listing.unsent_paths.push([task_path, if is_directory { b"/" } else { b"" }].concat());
        }
        if file.is_some() && !is_directory && !self.tracked_paths.contains(task_path) {
            self.listing.unnamed_paths.insert(TaskPath::new(task_path));
        }
        // Give the owner full access to a placeholder, so that the task can write to it.
        let placeholder_mode_bits = if is_placeholder { 0o700 } else { 0 };
        self.listing.files.extend(
            file.map(|file| (task_path.to_vec(), InputFile { mode: file.mode | placeholder_mode_bits, ..file })),
        );
        if self.listing.files.len() > MAX_FILES {
            return Err(InputError::TooManyFiles(self.root.clone()));
        }
        Ok((is_visited && is_directory).then_some(decision))
    }
}

/// Compiles ignore patterns, skipping invalid ones as git does. Returns `None` if no patterns remain.
fn compile_patterns(
    directory: &Path,
    case: CaseSensitivity,
    lines: impl Iterator<Item = String>,
) -> Option<Rc<Gitignore>> {
    let mut builder = GitignoreBuilder::new(directory);
    builder.case_insensitive(case == CaseSensitivity::Insensitive).ok()?;
    let mut has_valid_line = false;
    for line in lines {
        has_valid_line |= builder.add_line(None, &line).is_ok();
    }
    if !has_valid_line {
        return None;
    }
    builder.build().ok().map(Rc::new)
}

/// Returns the text of an ignore file, or an empty string if it cannot be read. Line endings are left to the caller,
/// because the usual pattern for the `Icon` file of macOS ends in a CR.
fn read_ignore_file(file: &Path) -> String {
    let bytes = if file.is_file() { fs::read(file).unwrap_or_default() } else { Vec::new() };
    String::from_utf8_lossy_owned(decode_bom(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `script` in a new directory, and lists that directory. Returns the sent and the unsent paths, each as a
    /// space-separated string.
    fn list_after_script(script: &str, exclude_patterns: &[&str], declared_inputs: &[&str]) -> (String, String) {
        let root = tempfile::tempdir().unwrap();
        assert!(
            std::process::Command::new("sh").args(["-ec", script]).current_dir(root.path()).status().unwrap().success()
        );
        let exclude_patterns: Vec<String> = exclude_patterns.iter().map(ToString::to_string).collect();
        let declared_inputs: Vec<DeclaredInput> =
            declared_inputs.iter().map(|text| DeclaredInput::new_shared(text.as_bytes(), false).unwrap()).collect();
        let SharedFiles { files, unsent_paths, .. } = list_shared_files(
            root.path(),
            Some(&exclude_patterns),
            &declared_inputs,
            &[root.path().join("state")],
            &|_| false,
            &|_| false,
        )
        .unwrap();
        let format_file = |file: &InputFile| match &file.kind {
            InputFileKind::Symlink { target } => {
                format!("{}->{}", printable_path(&file.task_path), printable_path(target))
            }
            _ => printable_path(&file.task_path),
        };
        (
            files.iter().map(format_file).collect::<Vec<_>>().join(" "),
            unsent_paths.iter().map(|path| printable_path(path)).collect::<Vec<_>>().join(" "),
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
            let (files, unsent_paths) = list_after_script(&script, &["*.tmp", "./big"], &[]);
            assert_eq!(files, ".gitignore .titanignore keep.bin pkg pkg/m.py results", "{git_setup}");
            assert!(
                unsent_paths.ends_with("a.bin big/ env/ notes pipe pkg/__pycache__/ pkg/x.tmp results/ state/"),
                "{unsent_paths}"
            );
        }
    }

    #[test]
    fn tracked_files_override_gitignore() {
        if !titan_prerequisites::require_programs(&["git"]) {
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
