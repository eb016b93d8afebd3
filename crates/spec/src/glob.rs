//! Path patterns: globs of inputs, and excludes in the syntax of `.gitignore`.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use ignore::gitignore::{Gitignore, GitignoreBuilder};
use titan_config::Diagnostic;
use titan_config::paths::{at, is_temporary};
use titan_proto::files::{has_glob, without_escapes};

/// Returns all paths that match a pattern, sorted by their bytes. Hidden names match only where the pattern says so.
pub fn expand(root: &Path, pattern: &[u8]) -> Vec<Vec<u8>> {
    let names: Vec<&[u8]> = pattern.split(|byte| *byte == b'/').collect();
    let known = names.iter().take_while(|name| !has_glob(name)).count().min(names.len() - 1);
    let first = without_escapes(&names[..known].join(&b'/'));
    let first = if known == 1 && first.is_empty() { b"/".to_vec() } else { first };
    let mut found = Vec::new();
    search(root, &first, &names[known..], &mut found);
    titan_collections::sort(&mut found);
    found.dedup();
    found
}

fn search(root: &Path, folder: &[u8], names: &[&[u8]], found: &mut Vec<Vec<u8>>) {
    let Some((name, rest)) = names.split_first() else { return };
    let is_deep = *name == b"**";
    if is_deep && !rest.is_empty() {
        search(root, folder, rest, found);
    }
    let path = if folder.is_empty() { root.to_owned() } else { at(root, OsStr::from_bytes(folder)) };
    for entry in fs::read_dir(path).into_iter().flatten().flatten() {
        let own = entry.file_name();
        let own = own.as_bytes();
        let is_hidden = own.starts_with(b".") && !name.starts_with(b".");
        if is_hidden || is_temporary(own) || !(is_deep || fast_glob::glob_match(name, own)) {
            continue;
        }
        let path = match folder {
            b"" => own.to_vec(),
            b"/" => [b"/", own].concat(),
            _ => [folder, b"/", own].concat(),
        };
        // Only `**` goes down by itself, and never through a link, since links may go round in circles.
        let is_folder = entry.file_type().is_ok_and(|kind| kind.is_dir());
        if rest.is_empty() && !is_deep {
            found.push(path);
        } else if is_deep && is_folder {
            search(root, &path, names, found);
        } else if is_deep && rest.is_empty() {
            found.push(path);
        } else if !is_deep {
            search(root, &path, rest, found);
        }
    }
}

/// A valid pattern in the syntax of `.gitignore`.
#[derive(Debug, Clone)]
pub struct Exclude(pub(crate) String);

impl Exclude {
    pub fn new(pattern: String) -> Result<Self, ExcludeError> {
        compile_excludes(Path::new(""), std::slice::from_ref(&pattern)).map(|_| Self(pattern))
    }
}

#[derive(Debug, thiserror::Error)]
#[error("invalid exclude pattern: {0}")]
pub struct ExcludeError(#[from] ignore::Error);

impl Diagnostic for ExcludeError {}

/// Compiles patterns in the syntax of `.gitignore`.
pub fn compile_excludes(root: &Path, patterns: &[String]) -> Result<Gitignore, ExcludeError> {
    let mut builder = GitignoreBuilder::new(root);
    for pattern in patterns {
        let pattern = pattern.strip_prefix("./").map_or_else(|| pattern.clone(), |below| format!("/{below}"));
        builder.add_line(None, &pattern)?;
    }
    Ok(builder.build()?)
}
