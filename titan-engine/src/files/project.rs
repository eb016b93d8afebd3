//! Lists the files of a project that `--sync` sends.

use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ignore::WalkBuilder;
use ignore::gitignore::{Gitignore, GitignoreBuilder};
use titan_collections::SortedMap;
use titan_config::paths::is_temporary;
use titan_proto::files::{CACHE_MARKERS, is_cache_name};

use super::listing::{Local, LocalKind, list_shared};
use super::{Input, shown};

/// Name of the ignore files that only Titan reads. They override `.gitignore`.
pub const IGNORE_FILE: &str = ".titanignore";
/// Maximum number of files and directories of a project.
const MAX_FILES: usize = 1_000_000;

/// The inputs that all tasks of a job share.
#[derive(Debug, Default)]
pub struct SharedFiles {
    /// Sorted by their paths in the task directory.
    pub files: Vec<Local>,
    /// The outermost paths of the project that are not sent. Those of directories end in `/`.
    pub left_out: Vec<Vec<u8>>,
}

/// Compiles patterns in the syntax of `.gitignore`.
pub fn compile_excludes(root: &Path, patterns: &[String]) -> Result<Gitignore, String> {
    let mut builder = GitignoreBuilder::new(root);
    for pattern in patterns {
        let pattern = pattern.strip_prefix("./").map_or_else(|| pattern.clone(), |below| format!("/{below}"));
        builder.add_line(None, &pattern).map_err(|error| format!("invalid exclude pattern: {error}"))?;
    }
    builder.build().map_err(|error| format!("invalid exclude pattern: {error}"))
}

/// Lists the project in `root` if there are `excludes`, and adds `base`. Titan's `own` directories are never sent.
pub fn list(root: &Path, excludes: Option<&[String]>, base: &[Input], own: &[PathBuf]) -> Result<SharedFiles, String> {
    let (mut files, mut left_out) = match excludes {
        Some(excludes) => list_project(root, compile_excludes(root, excludes)?, own)?,
        None => Default::default(),
    };
    for local in list_shared(root, base)? {
        // A named input replaces a symlink on its path.
        for parent in titan_proto::files::parents(&local.place) {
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
    left_out.sort();
    Ok(SharedFiles { files: files.into_values().collect(), left_out })
}

fn is_utf16(path: &Path) -> bool {
    path.is_file() && fs::read(path).is_ok_and(|text| matches!(text[..], [0xff, 0xfe, ..] | [0xfe, 0xff, ..]))
}

type Listed = (SortedMap<Vec<u8>, Local>, Vec<Vec<u8>>);

fn list_project(root: &Path, excludes: Gitignore, own: &[PathBuf]) -> Result<Listed, String> {
    let root = fs::canonicalize(root).map_err(|error| format!("cannot read {}: {error}", root.display()))?;
    let own: Vec<PathBuf> = own.iter().flat_map(fs::canonicalize).collect();
    let top = root.clone();
    let is_wanted = Arc::new(move |path: &Path, is_directory: bool| {
        let name = path.file_name().unwrap_or_default().as_bytes();
        let is_cache =
            || own.iter().any(|own| own == path) || CACHE_MARKERS.iter().any(|marker| path.join(marker).exists());
        let is_excluded = excludes.matched(path.strip_prefix(&top).unwrap_or(path), is_directory).is_ignore();
        !(is_cache_name(name) || is_temporary(name) || is_excluded || (is_directory && is_cache()))
    });
    // Outside a repository, only the ignore files of the project itself count.
    let is_in_repository = root.ancestors().any(|above| above.join(".git").exists());
    let (mut walk, filter) = (WalkBuilder::new(&root), Arc::clone(&is_wanted));
    walk.hidden(false)
        .ignore(false)
        .require_git(is_in_repository)
        .parents(is_in_repository)
        .git_global(is_in_repository);
    walk.add_custom_ignore_filename(IGNORE_FILE);
    walk.filter_entry(move |entry| filter(entry.path(), entry.file_type().is_some_and(|kind| kind.is_dir())));

    let place_of = |path: &Path| path.strip_prefix(&root).unwrap_or(path).as_os_str().as_bytes().to_vec();
    let describe = |path: &Path| match fs::symlink_metadata(path)
        .and_then(|it| Local::new(place_of(path), path.to_owned(), &it))
    {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        local => local.map_err(|error| format!("cannot read '{}': {error}", shown(&place_of(path)))),
    };
    let (mut files, mut directories) = (SortedMap::new(), vec![root.clone()]);
    for entry in walk.build() {
        let entry = match entry {
            Ok(entry) if entry.depth() > 0 => entry,
            Err(error) if error.io_error().is_some_and(|cause| cause.kind() != io::ErrorKind::NotFound) => {
                return Err(format!("cannot read the project: {error} (to skip the path, add it to {IGNORE_FILE})"));
            }
            // Like git, Titan skips a pattern that is invalid.
            _ => continue,
        };
        if [IGNORE_FILE, ".gitignore"].iter().any(|name| entry.file_name() == *name) && is_utf16(entry.path()) {
            return Err(format!(
                "'{}' is encoded in UTF-16, so its patterns have no effect: save it as UTF-8",
                shown(&place_of(entry.path()))
            ));
        }
        let Some(local) = describe(entry.path())? else { continue };
        directories.extend((local.kind == LocalKind::Folder).then(|| local.path.clone()));
        files.insert(local.place.clone(), local);
        if files.len() > MAX_FILES {
            return Err(format!("{} has more than {MAX_FILES} files: exclude some in {IGNORE_FILE}", root.display()));
        }
    }
    let mut left_out = Vec::new();
    for entry in directories.iter().flat_map(fs::read_dir).flatten().flatten() {
        let (path, is_directory) = (entry.path(), entry.file_type().is_ok_and(|kind| kind.is_dir()));
        let place = place_of(&path);
        if files.contains_key(&place) {
            continue;
        }
        left_out.push([&place[..], if is_directory { b"/" } else { b"" }].concat());
        // A command may rely on an ignored directory, such as `results`, to exist.
        if is_directory && is_wanted(&path, true) {
            files.extend(describe(&path)?.map(|local| (place, Local { mode: local.mode | 0o700, ..local })));
        }
    }
    Ok((files, left_out))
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
        let SharedFiles { files, left_out } =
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
