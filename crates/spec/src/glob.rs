//! Glob expansion for inputs, and exclude patterns in `.gitignore` syntax.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use ignore::gitignore::{Gitignore, GitignoreBuilder};
use rustix::io::Errno;
use titan_config::Diagnostic;
use titan_config::paths::resolve_path;
use titan_fs::temp_files::is_temp_file_name;
use titan_proto::files::{LocalPath, glob_matches, has_glob, unescape_glob};

use crate::paths::{path_from_bytes, printable_path};

/// The files that a glob is matched against. The empty path is the directory that relative paths start from.
pub trait FileTree {
    /// Returns the names in a directory, each with whether it is a directory itself, and not a symlink to one.
    fn list(&self, dir: &[u8]) -> io::Result<Vec<(Vec<u8>, bool)>>;

    /// Returns whether a path leads to a directory. Fails if the path does not exist.
    fn is_dir(&self, path: &[u8]) -> io::Result<bool>;

    fn open(&self, path: &[u8]) -> io::Result<fs::File>;
}

/// The local file system, seen from a base directory.
pub struct LocalFiles<'a>(pub &'a Path);

impl LocalFiles<'_> {
    fn resolve(&self, path: &[u8]) -> PathBuf {
        resolve_path(self.0, path_from_bytes(path))
    }
}

/// Local files, of which a glob does not match the given ones.
pub(crate) struct VisibleFiles<'a>(pub LocalFiles<'a>, pub &'a BTreeSet<LocalPath>);

impl FileTree for VisibleFiles<'_> {
    fn list(&self, dir: &[u8]) -> io::Result<Vec<(Vec<u8>, bool)>> {
        let (mut entries, dir) = (self.0.list(dir)?, LocalPath::new(dir));
        entries.retain(|(name, _)| !self.1.contains(&dir.join(name)));
        Ok(entries)
    }

    fn is_dir(&self, path: &[u8]) -> io::Result<bool> {
        if self.1.contains(&LocalPath::new(path)) { Err(io::ErrorKind::NotFound.into()) } else { self.0.is_dir(path) }
    }

    fn open(&self, path: &[u8]) -> io::Result<fs::File> {
        self.0.open(path)
    }
}

impl FileTree for LocalFiles<'_> {
    fn list(&self, dir: &[u8]) -> io::Result<Vec<(Vec<u8>, bool)>> {
        let describe =
            |entry: fs::DirEntry| (entry.file_name().into_vec(), entry.file_type().is_ok_and(|kind| kind.is_dir()));
        fs::read_dir(self.resolve(dir))?.map(|entry| entry.map(describe)).collect()
    }

    fn is_dir(&self, path: &[u8]) -> io::Result<bool> {
        let path = self.resolve(path);
        path.symlink_metadata().map(|_| path.is_dir())
    }

    fn open(&self, path: &[u8]) -> io::Result<fs::File> {
        fs::File::open(self.resolve(path))
    }
}

#[derive(Debug, thiserror::Error)]
#[error("cannot read directory '{}': {source}", printable_path(path))]
pub struct UnreadableDirectory {
    path: Vec<u8>,
    source: io::Error,
}

/// Returns all paths that match `pattern`, sorted bytewise and spelled like the pattern.
///
/// As in a shell, a hidden file matches only if the corresponding pattern component starts with a dot, and a trailing
/// slash selects directories. Titan's temporary files never match.
pub fn expand(tree: &dyn FileTree, pattern: &[u8]) -> Result<Vec<Vec<u8>>, UnreadableDirectory> {
    let components: Vec<&[u8]> = pattern.split(|byte| *byte == b'/').collect();
    let mut matches = Vec::new();
    collect_matches(tree, b"", &components, &mut matches)?;
    matches.sort();
    matches.dedup();
    Ok(matches)
}

/// Appends the paths under `dir` that match the remaining pattern `components` to `matches`. Unless `dir` is empty, it
/// ends with a slash.
fn collect_matches(
    tree: &dyn FileTree,
    dir: &[u8],
    components: &[&[u8]],
    matches: &mut Vec<Vec<u8>>,
) -> Result<(), UnreadableDirectory> {
    let Some((component, rest)) = components.split_first() else { return Ok(()) };
    if !has_glob(component) {
        let path = [dir, &unescape_glob(component)].concat();
        if !rest.is_empty() {
            return collect_matches(tree, &[&path[..], b"/"].concat(), rest, matches);
        }
        let is_match = none_if_absent(dir, tree.is_dir(&path))?.is_some_and(|is_dir| is_dir || !component.is_empty());
        matches.extend((is_match && !path.is_empty()).then_some(path));
        return Ok(());
    }
    let is_recursive = *component == b"**";
    if is_recursive {
        collect_matches(tree, dir, rest, matches)?;
    }
    for (name, is_dir) in none_if_absent(dir, tree.list(dir))?.unwrap_or_default() {
        let is_hidden = name.starts_with(b".") && !component.starts_with(b".");
        if is_hidden || is_temp_file_name(&name) || !glob_matches(component, &name) {
            continue;
        }
        // `**` does not follow symlinks, because they can form cycles.
        if is_recursive && is_dir {
            collect_matches(tree, &[dir, &name, b"/"].concat(), components, matches)?;
        } else if rest.is_empty() {
            matches.push([dir, &name].concat());
        } else if !is_recursive {
            collect_matches(tree, &[dir, &name, b"/"].concat(), rest, matches)?;
        }
    }
    Ok(())
}

/// Distinguishes a path that does not exist from one in `dir` that cannot be examined.
fn none_if_absent<T>(dir: &[u8], result: io::Result<T>) -> Result<Option<T>, UnreadableDirectory> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NOTDIR | Errno::LOOP)) => Ok(None),
        // Only root can read `lost+found`, which has none of the user's files.
        Err(error) if error.kind() == io::ErrorKind::NotFound || path_from_bytes(dir).ends_with("lost+found") => {
            Ok(None)
        }
        Err(source) => Err(UnreadableDirectory { path: if dir.is_empty() { b"." } else { dir }.to_vec(), source }),
    }
}

/// A validated exclude pattern in `.gitignore` syntax.
#[derive(Debug, Clone)]
pub struct ExcludePattern(pub(crate) String);

impl ExcludePattern {
    pub fn new(pattern: String) -> Result<Self, ExcludeError> {
        compile_excludes(Path::new(""), std::slice::from_ref(&pattern)).map(|_| Self(pattern))
    }
}

#[derive(Debug, thiserror::Error)]
#[error("invalid exclude pattern: {0}")]
pub struct ExcludeError(#[from] ignore::Error);

impl Diagnostic for ExcludeError {}

/// Compiles `.gitignore`-style patterns into a matcher. A leading `./` anchors a pattern at `root`.
pub fn compile_excludes(root: &Path, patterns: &[String]) -> Result<Gitignore, ExcludeError> {
    let mut builder = GitignoreBuilder::new(root);
    for pattern in patterns {
        let pattern = pattern.strip_prefix("./").map_or_else(|| pattern.clone(), |relative| format!("/{relative}"));
        builder.add_line(None, &pattern)?;
    }
    Ok(builder.build()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_are_those_of_the_shell() {
        let dir = tempfile::tempdir().unwrap();
        let sh = |script: &str| {
            let output =
                std::process::Command::new("sh").args(["-c", script]).env("LC_ALL", "C").current_dir(&dir).output();
            String::from_utf8(output.unwrap().stdout).unwrap()
        };
        sh("mkdir -p runs/a runs/b1 runs/.c; touch runs/a/in runs/notes; ln -s a runs/link; ln -s loop runs/loop");
        for pattern in
            ["runs/*/", "*/", "runs/*", "./runs/*/in", "runs/*/./in", "*/a/../n*", "runs/*[[:digit:]]", "runs/a/"]
        {
            let matches = expand(&LocalFiles(dir.path()), pattern.as_bytes()).unwrap().join(&b' ');
            assert_eq!(String::from_utf8(matches).unwrap(), sh(&format!("echo {pattern}")).trim(), "{pattern}");
        }
    }

    #[test]
    fn unreadable_directory_is_named() {
        struct Locked;
        impl FileTree for Locked {
            fn list(&self, dir: &[u8]) -> io::Result<Vec<(Vec<u8>, bool)>> {
                if dir.is_empty() { Ok(vec![(b"locked".to_vec(), true)]) } else { Err(Errno::ACCESS.into()) }
            }
            fn is_dir(&self, _: &[u8]) -> io::Result<bool> {
                Err(Errno::ACCESS.into())
            }
            fn open(&self, _: &[u8]) -> io::Result<fs::File> {
                Err(Errno::ACCESS.into())
            }
        }
        for pattern in ["**/*.csv", "*/*.csv", "*/a.csv"] {
            assert_eq!(expand(&Locked, pattern.as_bytes()).unwrap_err().path, b"locked/");
        }
    }
}
