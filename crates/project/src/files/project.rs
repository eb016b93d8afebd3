//! Lists the files of a project that `--sync` sends.
//!
//! The first rule that applies to a path decides: `--exclude`, `.titanignore`, git's index, the built-in list of caches,
//! and git's ignore files.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::{fs, io};

use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder};
use titan_collections::{SortedMap, SortedSet};
use titan_config::paths::is_temporary;
use titan_proto::files::{CACHE_MARKERS, has_glob, is_cache_name, parents};
use titan_spec::glob::compile_excludes;
use titan_spec::paths::{Input, bytes_of, path_of, shown};

use super::git::{GitError, Repository, translate_pattern};
use super::listing::{Local, LocalKind, list_shared};
use super::{InputError, companions};

/// Name of the ignore files that only Titan reads. They override `.gitignore`.
pub(crate) const IGNORE_FILE: &str = ".titanignore";
/// Maximum number of files and directories of a project.
pub(super) const MAX_FILES: usize = 1_000_000;

/// The inputs that all tasks of a job share.
#[derive(Debug, Default)]
pub struct SharedFiles {
    /// Sorted by their paths in the task directory.
    pub files: Vec<Local>,
    /// The outermost paths of the project that are not sent. Those of directories end in `/`.
    pub left_out: Vec<Vec<u8>>,
    /// Why the tracked files are unknown, so that those that match an ignore pattern are left out.
    pub git_problem: Option<GitError>,
}

/// Lists the project in `root` if there are `excludes`, and adds `base`. Titan's `own` directories are never sent.
pub(crate) fn list(
    root: &Path,
    excludes: Option<&[String]>,
    base: &[Input],
    own: &[PathBuf],
) -> Result<SharedFiles, InputError> {
    let Listed { mut files, mut left_out, git_problem } = match excludes {
        Some(excludes) => list_project(root, compile_excludes(root, excludes)?, own)?,
        None => Listed::default(),
    };
    for local in list_shared(root, base)? {
        // A named input replaces a symlink on its path.
        for parent in parents(&local.place) {
            if files.get(parent).is_some_and(|above: &Local| above.kind != LocalKind::Folder) {
                files.remove(parent);
            }
        }
        files.insert(local.place.clone(), local);
    }
    let is_added = |place: &Vec<u8>| match place.strip_suffix(b"/") {
        Some(_) => files.range(place.clone()..).next().is_some_and(|(next, _)| next.starts_with(place)),
        None => files.contains_key(place),
    };
    left_out.retain(|place| !is_added(place));
    titan_collections::sort(&mut left_out);
    Ok(SharedFiles { files: files.into_values().collect(), left_out, git_problem })
}

#[derive(Default)]
struct Listed {
    files: SortedMap<Vec<u8>, Local>,
    left_out: Vec<Vec<u8>>,
    git_problem: Option<GitError>,
}

/// What becomes of a path. For a directory, it is also the default for its contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Sent,
    /// `.titanignore` has brought it back from where it would be left out, and only that file applies below it.
    Forced,
    /// Only tracked paths below it are sent, and those that `.titanignore` names.
    Ignored,
    /// Like `Ignored`, but tasks do not get an empty directory in its place.
    Cache,
    /// `.titanignore` leaves it out, with everything below it.
    Withheld,
    /// Like `Withheld`, but tasks do not get an empty directory in its place.
    Excluded,
}

/// The ignore files that apply in a directory, the strongest last.
#[derive(Clone, Default)]
struct Rules {
    git: Vec<Rc<Gitignore>>,
    titan: Vec<Rc<Gitignore>>,
}

struct Walk {
    root: PathBuf,
    excludes: Gitignore,
    own: Vec<PathBuf>,
    tracked: SortedSet<Vec<u8>>,
    /// The directories above tracked paths, and above those that `.titanignore` brings back.
    needed: SortedSet<Vec<u8>>,
    listed: Listed,
}

fn list_project(root: &Path, excludes: Gitignore, own: &[PathBuf]) -> Result<Listed, InputError> {
    let root = fs::canonicalize(root).map_err(|source| InputError::ProjectRoot { path: root.to_owned(), source })?;
    let own = own.iter().flat_map(fs::canonicalize).collect();
    let (tracked, needed, listed) = Default::default();
    let mut walk = Walk { root: root.clone(), excludes, own, tracked, needed, listed };
    // Outside a repository, only the ignore files of the project itself count.
    let levels = root.ancestors().position(|above| Repository::at(above).is_some()).unwrap_or(0);
    let mut rules = Rules::default();
    for above in root.ancestors().skip(1).take(levels).collect::<Vec<_>>().into_iter().rev() {
        walk.read_rules(above, &mut rules)?;
    }
    let mut pending = vec![(root, Verdict::Sent, rules)];
    while let Some((directory, verdict, mut rules)) = pending.pop() {
        walk.read_rules(&directory, &mut rules)?;
        let entries = fs::read_dir(&directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        for entry in walk.unless_gone(&directory, entries)?.unwrap_or_default() {
            pending.extend(walk.visit(&entry, verdict, &rules)?.map(|verdict| (entry.path(), verdict, rules.clone())));
        }
    }
    Ok(walk.listed)
}

impl Walk {
    fn place_of<'p>(&self, path: &'p Path) -> &'p [u8] {
        bytes_of(path.strip_prefix(&self.root).unwrap_or(path))
    }

    fn unless_gone<T>(&self, path: &Path, result: io::Result<T>) -> Result<Option<T>, InputError> {
        match result {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(InputError::ProjectFile { path: shown(self.place_of(path)), source }),
            Ok(value) => Ok(Some(value)),
        }
    }

    /// Adds the ignore files of a directory to `rules`, and reads the index if it is a repository.
    fn read_rules(&mut self, directory: &Path, rules: &mut Rules) -> Result<(), InputError> {
        let mut git_files = Vec::new();
        if let Some(repository) = Repository::at(directory) {
            rules.git.clear();
            git_files.extend(repository.exclude_files());
            self.read_index(&repository, directory);
        }
        for file in git_files.into_iter().chain([directory.join(".gitignore")]) {
            rules.git.extend(compile(directory, self.read_patterns(&file)?.lines().map(translate_pattern)));
        }
        let patterns = self.read_patterns(&directory.join(IGNORE_FILE))?;
        rules.titan.extend(compile(directory, patterns.lines().map(str::to_owned)));
        for pattern in patterns.lines().filter_map(|line| line.trim_end().strip_prefix('!')) {
            for above in parents(pattern.trim_matches('/').as_bytes()).take_while(|above| !has_glob(above)) {
                self.needed.insert(self.place_of(&directory.join(path_of(above))).to_vec());
            }
        }
        Ok(())
    }

    fn read_index(&mut self, repository: &Repository, top: &Path) {
        let below = top.strip_prefix(&self.root).unwrap_or(Path::new(""));
        let tracked = repository.tracked(&self.root.join(below));
        for path in tracked.map_err(|problem| self.listed.git_problem = Some(problem)).unwrap_or_default() {
            let place = bytes_of(&below.join(path_of(&path))).to_vec();
            self.needed.extend(parents(&place).map(<[u8]>::to_vec));
            self.tracked.insert(place);
        }
    }

    fn read_patterns(&self, file: &Path) -> Result<String, InputError> {
        let text = file.is_file().then(|| fs::read(file).ok()).flatten().unwrap_or_default();
        if matches!(text[..], [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) && file.starts_with(&self.root) {
            return Err(InputError::Utf16Patterns(shown(self.place_of(file))));
        }
        Ok(String::from_utf8_lossy(&text).trim_start_matches('\u{feff}').to_owned())
    }

    fn judge(&self, path: &Path, is_directory: bool, parent: Verdict, rules: &Rules) -> Verdict {
        let place = self.place_of(path);
        let name = path.file_name().unwrap_or_default().as_bytes();
        let is_own = is_temporary(name) || self.own.iter().any(|own| own == path);
        if is_own || self.excludes.matched(path_of(place), is_directory).is_ignore() {
            return Verdict::Excluded;
        }
        let matched = |files: &[Rc<Gitignore>]| {
            let mut matches = files.iter().rev().map(|file| file.matched(path, is_directory).map(drop));
            matches.find(|found| !found.is_none()).unwrap_or(Match::None)
        };
        let is_cache = is_cache_name(name) || (is_directory && CACHE_MARKERS.iter().any(|it| path.join(it).exists()));
        let is_sent_database =
            |it: &Path| companions::is_database(it) && self.judge(it, false, parent, rules) == Verdict::Sent;
        match matched(&rules.titan) {
            Match::Ignore(()) if is_cache => Verdict::Excluded,
            Match::Ignore(()) => Verdict::Withheld,
            Match::Whitelist(()) if is_cache || parent != Verdict::Sent => Verdict::Forced,
            Match::Whitelist(()) => Verdict::Sent,
            Match::None if parent == Verdict::Forced => Verdict::Forced,
            Match::None if self.tracked.contains(place) => Verdict::Sent,
            Match::None if companions::database(path).is_some_and(is_sent_database) => Verdict::Sent,
            Match::None if is_cache => Verdict::Cache,
            Match::None if parent == Verdict::Sent && matched(&rules.git).is_ignore() => Verdict::Ignored,
            Match::None => parent,
        }
    }

    /// Lists one entry of a directory. Returns its verdict if it is a directory that has to be read.
    fn visit(&mut self, entry: &fs::DirEntry, parent: Verdict, rules: &Rules) -> Result<Option<Verdict>, InputError> {
        let path = entry.path();
        let is_directory = entry.file_type().is_ok_and(|kind| kind.is_dir());
        let place = self.place_of(&path);
        let verdict = self.judge(&path, is_directory, parent, rules);
        let is_sent = match verdict {
            Verdict::Sent | Verdict::Forced => true,
            Verdict::Ignored | Verdict::Cache => is_directory && self.needed.contains(place),
            Verdict::Withheld | Verdict::Excluded => false,
        };
        // A command may rely on an ignored directory, such as `results`, to exist.
        let is_emptied = !is_sent && is_directory && matches!(verdict, Verdict::Ignored | Verdict::Withheld);
        let describe = || entry.metadata().and_then(|metadata| Local::new(place.to_vec(), path.clone(), &metadata));
        let local = if is_sent || is_emptied { self.unless_gone(&path, describe())?.flatten() } else { None };
        if local.is_none() || is_emptied {
            self.listed.left_out.push([place, if is_directory { b"/" } else { b"" }].concat());
        }
        let extra_mode = if is_emptied { 0o700 } else { 0 };
        self.listed.files.extend(local.map(|local| (place.to_vec(), Local { mode: local.mode | extra_mode, ..local })));
        if self.listed.files.len() > MAX_FILES {
            return Err(InputError::TooManyFiles(self.root.clone()));
        }
        Ok((is_sent && is_directory).then_some(verdict))
    }
}

/// Returns `None` if there are no patterns. Like git, this skips a pattern that is invalid.
fn compile(directory: &Path, lines: impl Iterator<Item = String>) -> Option<Rc<Gitignore>> {
    let mut builder = GitignoreBuilder::new(directory);
    let valid = lines.filter(|line| builder.add_line(None, line).is_ok()).count();
    (valid > 0).then(|| builder.build().ok()).flatten().map(Rc::new)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(script: &str, excludes: &[&str], base: &[&str]) -> (String, String) {
        let root = tempfile::tempdir().unwrap();
        assert!(
            std::process::Command::new("sh").args(["-ec", script]).current_dir(root.path()).status().unwrap().success()
        );
        let excludes: Vec<String> = excludes.iter().map(ToString::to_string).collect();
        let base: Vec<Input> = base.iter().map(|text| Input::shared(text.as_bytes(), false).unwrap()).collect();
        let SharedFiles { files, left_out, .. } =
            list(root.path(), Some(&excludes), &base, &[root.path().join("state")]).unwrap();
        let describe = |local: &Local| match &local.kind {
            LocalKind::Link { target } => format!("{}->{}", shown(&local.place), shown(target)),
            _ => shown(&local.place),
        };
        (
            files.iter().map(describe).collect::<Vec<_>>().join(" "),
            left_out.iter().map(|it| shown(it)).collect::<Vec<_>>().join(" "),
        )
    }

    #[test]
    fn ignore_files_apply_with_and_without_a_repository() {
        for repository in ["mkdir .git", "touch .git", "true"] {
            let script = format!(
                "{repository}; mkdir results pkg pkg/__pycache__ env state big; printf 'results/\\n.env\\n*.bin\\n' > .gitignore
                 printf '!keep.bin\\nnotes\\n' > .titanignore; mkfifo pipe
                 touch results/old .env a.bin keep.bin notes pkg/m.py pkg/x.tmp env/pyvenv.cfg state/journal big/data"
            );
            let (files, left_out) = listed(&script, &["*.tmp", "./big"], &[]);
            assert_eq!(files, ".gitignore .titanignore keep.bin pkg pkg/m.py results", "{repository}");
            assert!(
                left_out.ends_with("a.bin big/ env/ notes pipe pkg/__pycache__/ pkg/x.tmp results/ state/"),
                "{left_out}"
            );
        }
    }

    #[test]
    fn tracked_files_are_sent_whatever_git_would_ignore() {
        if !titan_prerequisites::has_programs(&["git"]) {
            return;
        }
        let script = "git init -q; printf '*.csv\\nout/\\n' > .gitignore; echo secret.csv > .titanignore; mkdir out node_modules sub
            touch a.csv secret.csv out/kept node_modules/vendored; git add -f .; touch b.csv out/new node_modules/new
            cd sub; git init -q; echo '*.bin' > .git/info/exclude; touch c.csv d.bin e.bin; git add -f d.bin";
        assert_eq!(
            listed(script, &[".*"], &[]).0,
            "a.csv node_modules node_modules/vendored out out/kept sub sub/c.csv sub/d.bin"
        );
    }

    #[test]
    fn gitignore_has_the_syntax_of_git() {
        let script = r"printf '\357\273\277*.{a,b}\r\n{{name}}\nrun[[:digit:]]\n' > .gitignore; touch x.a 'x.{a,b}' name '{{name}}' run1 runs";
        assert_eq!(listed(script, &[".*"], &[]).0, "name runs x.a");
    }

    #[test]
    fn titanignore_brings_back_whole_caches_and_paths_in_them() {
        let script = r"printf 'node_modules\ndist\n' > .gitignore; printf '!node_modules/\n*.md\n!env\n!target/release/\n' > .titanignore
            mkdir -p node_modules/dist env target/release target/debug; echo '*' > env/.gitignore
            touch node_modules/dist/a.js node_modules/a.md env/pyvenv.cfg target/CACHEDIR.TAG target/release/tool";
        assert_eq!(
            listed(script, &[".*"], &[]).0,
            "env env/pyvenv.cfg node_modules node_modules/dist node_modules/dist/a.js target target/release target/release/tool"
        );
    }

    #[test]
    fn named_inputs_add_ignored_files_and_replace_symlinks() {
        let script = "echo /data > .gitignore; mkdir data; touch data/a data/b f; ln -s $PWD/f inner; ln -s /bin/sh outer; ln -s data alias";
        assert_eq!(
            listed(script, &[], &[]),
            (".gitignore alias->data data f inner->f outer->/bin/sh".into(), "data/".into())
        );
        assert_eq!(
            listed(script, &[], &["data/a", "alias/b"]).0,
            ".gitignore alias/b data data/a f inner->f outer->/bin/sh"
        );
    }
}
