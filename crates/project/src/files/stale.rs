//! Finds the local files that a declared output covers and that no task of the batch has written.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use titan_collections::{SortedMap, SortedSet};
use titan_config::paths::at;
use titan_proto::files::{OutputPattern, has_glob, is_cache_name, without_escapes};
use titan_spec::paths::{bytes_of, path_of};

use super::committed::Versions;

/// Maximum number of comparisons of a pattern with a path: about a second.
const MAX_COMPARISONS: usize = 2_000_000;

pub(super) struct StaleSearch<'a> {
    root: &'a Path,
    versions: &'a Versions,
    /// The entries of each directory that no task has written, and whether they are directories. Each is read once.
    listings: SortedMap<Vec<u8>, SortedMap<Vec<u8>, bool>>,
    comparisons: usize,
    pub(super) found: SortedSet<Vec<u8>>,
}

impl<'a> StaleSearch<'a> {
    pub(super) fn new(root: &'a Path, versions: &'a Versions) -> Self {
        Self { root, versions, listings: SortedMap::new(), comparisons: 0, found: SortedSet::new() }
    }

    /// Searches the paths that a glob pattern covers.
    pub(super) fn add(&mut self, pattern: &[u8]) {
        let depth = |path: &[u8]| path.split(|byte| *byte == b'/').count();
        let max_depth = if pattern.windows(2).any(|pair| pair == b"**") { usize::MAX } else { depth(pattern) };
        let pattern = OutputPattern { text: pattern.to_vec(), is_glob: true };
        let top = match has_glob(&pattern.text) {
            true => pattern.known_folder(),
            false => without_escapes(&pattern.text),
        };
        let prefix = pattern.literal_prefix();
        let mut directories = vec![top];
        while let Some(directory) = directories.pop().filter(|_| self.comparisons < MAX_COMPARISONS) {
            let list = || unwritten_entries(self.root, &directory, self.versions);
            let entries = self.listings.entry(directory.clone()).or_insert_with(list).range(prefix.to_vec()..);
            for (path, is_directory) in entries.take_while(|(path, _)| path.starts_with(prefix)) {
                self.comparisons += 1;
                let is_covered = pattern.covers(path);
                if *is_directory && (is_covered || depth(path) < max_depth) {
                    directories.push(path.clone());
                } else if is_covered {
                    self.found.insert(path.clone());
                }
            }
        }
    }
}

/// Leaves out caches and hidden files such as `.gitkeep`, which pass for nobody's results.
fn unwritten_entries(root: &Path, directory: &[u8], versions: &Versions) -> SortedMap<Vec<u8>, bool> {
    let entries = fs::read_dir(at(root, path_of(directory))).into_iter().flatten().flatten();
    let unwritten = |entry: fs::DirEntry| {
        let name = entry.file_name();
        let path = bytes_of(&path_of(directory).join(&name)).to_vec();
        let is_skipped =
            name.as_bytes().starts_with(b".") || is_cache_name(name.as_bytes()) || versions.is_written(&path);
        (!is_skipped).then(|| (path, entry.file_type().is_ok_and(|kind| kind.is_dir())))
    };
    entries.filter_map(unwritten).collect()
}
