//! Finds the outputs that a task declared in its directory.

use std::path::{Path, PathBuf};
use std::{fs, io};

use titan_collections::SortedSet;
use titan_proto::files::{OutputPattern, has_glob, without_escapes};

use super::archive::{Obstacle, children, list, obstacle};
use super::place::{is_within, path};

/// Reason why an output is not sent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OutputError {
    #[error("the task did not create output {pattern}")]
    Missing { pattern: PathBuf },
    #[error("output {directory}: the directory is a symlink that points outside the task directory")]
    OutsideDirectory { directory: PathBuf },
    #[error("skipped output {path}: {source}")]
    Skipped { path: PathBuf, source: Obstacle },
    /// The cause starts with the path.
    #[error("output {0}")]
    Io(#[from] io::Error),
}

/// The paths that a task's outputs cover.
#[derive(Debug, Default)]
pub(crate) struct Found {
    pub(crate) places: SortedSet<Vec<u8>>,
    /// Warnings about paths that cannot be sent.
    pub(crate) skipped: Vec<OutputError>,
}

impl Found {
    /// Separates the paths that can be sent from those that cannot.
    pub(crate) fn of(root: &Path, mut places: SortedSet<Vec<u8>>) -> Self {
        let mut skipped = Vec::new();
        places.retain(|place| {
            let Some(source) = obstacle(root, place) else { return true };
            skipped.push(OutputError::Skipped { path: path(place).to_owned(), source });
            false
        });
        Self { places, skipped }
    }
}

/// Finds all declared outputs. The error is the reason why the task has failed.
pub(crate) fn find(root: &Path, outputs: &[OutputPattern]) -> Result<Found, OutputError> {
    let mut all = Found::default();
    for output in outputs {
        let known = output.known_folder();
        if !is_within(root, &root.join(path(&known))) {
            return Err(OutputError::OutsideDirectory { directory: path(&known).to_owned() });
        }
        let Found { places, skipped } = Found::of(root, matches(root, output)?);
        if places.is_empty() {
            let missing = || OutputError::Missing { pattern: path(&named(output)).to_owned() };
            return Err(skipped.into_iter().next().unwrap_or_else(missing));
        }
        all.places.extend(places);
        all.skipped.extend(skipped);
    }
    Ok(all)
}

fn named(output: &OutputPattern) -> Vec<u8> {
    if output.is_glob && !has_glob(&output.text) { without_escapes(&output.text) } else { output.text.clone() }
}

/// Returns all paths of one output.
fn matches(root: &Path, output: &OutputPattern) -> io::Result<SortedSet<Vec<u8>>> {
    let mut found = SortedSet::new();
    if !output.is_glob {
        return list(root, &output.text, &mut found).map(|()| found);
    }
    let mut directories = vec![output.known_folder()];
    while let Some(directory) = directories.pop() {
        for place in children(root, &directory)? {
            if output.matches(&place) {
                list(root, &place, &mut found)?;
            } else if fs::symlink_metadata(root.join(path(&place))).is_ok_and(|metadata| metadata.is_dir()) {
                directories.push(place);
            }
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests;
