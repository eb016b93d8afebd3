//! Finds *stale files*: local files that match a declared output, but that no task of the batch wrote.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use titan_collections::{SortedMap, SortedSet};
use titan_config::paths::resolve_path;
use titan_proto::files::{OutputPattern, has_glob, is_cache_or_git_name, unescape_glob};
use titan_spec::paths::{path_from_bytes, path_to_bytes};

use super::version_index::VersionIndex;

/// Maximum number of paths that are compared with a pattern, which limits the search to about a second.
const MAX_COMPARISONS: usize = 2_000_000;

pub(super) struct StaleSearch<'a> {
    root: &'a Path,
    versions: &'a VersionIndex,
    /// Caches the result of [`unwritten_entries`] for each directory, so that it is read only once.
    entries_by_dir: SortedMap<Vec<u8>, SortedMap<Vec<u8>, bool>>,
    comparison_count: usize,
    pub(super) stale_paths: SortedSet<Vec<u8>>,
}

impl<'a> StaleSearch<'a> {
    pub(super) fn new(root: &'a Path, versions: &'a VersionIndex) -> Self {
        Self { root, versions, entries_by_dir: SortedMap::new(), comparison_count: 0, stale_paths: SortedSet::new() }
    }

    /// Adds the stale files that match a glob pattern, or lie in a directory that matches it, to `stale_paths`.
    pub(super) fn scan(&mut self, pattern: &[u8]) {
        let depth = |path: &[u8]| path.split(|byte| *byte == b'/').count();
        let max_depth = if pattern.windows(2).any(|pair| pair == b"**") { usize::MAX } else { depth(pattern) };
        let pattern = OutputPattern { text: pattern.to_vec(), is_glob: true };
        let start_dir = match has_glob(&pattern.text) {
            true => pattern.base_dir(),
            false => unescape_glob(&pattern.text),
        };
        let prefix = pattern.literal_prefix();
        let mut pending_dirs = vec![start_dir];
        while let Some(directory) = pending_dirs.pop().filter(|_| self.comparison_count < MAX_COMPARISONS) {
            let read_entries = || unwritten_entries(self.root, &directory, self.versions);
            let entries =
                self.entries_by_dir.entry(directory.clone()).or_insert_with(read_entries).range(prefix.to_vec()..);
            for (path, is_directory) in entries.take_while(|(path, _)| path.starts_with(prefix)) {
                self.comparison_count += 1;
                let is_covered = pattern.covers(path);
                if *is_directory && (is_covered || depth(path) < max_depth) {
                    pending_dirs.push(path.clone());
                } else if is_covered {
                    self.stale_paths.insert(path.clone());
                }
            }
        }
    }
}

/// Returns the entries of `directory` that no task wrote, each with whether it is a directory.
///
/// Skips cache directories, and hidden files such as `.gitkeep`, because neither can be mistaken for results.
fn unwritten_entries(root: &Path, directory: &[u8], versions: &VersionIndex) -> SortedMap<Vec<u8>, bool> {
    let entries = fs::read_dir(resolve_path(root, path_from_bytes(directory))).into_iter().flatten().flatten();
    let describe_if_unwritten = |entry: fs::DirEntry| {
        let name = entry.file_name();
        let path = path_to_bytes(&path_from_bytes(directory).join(&name)).to_vec();
        let is_skipped =
            name.as_bytes().starts_with(b".") || is_cache_or_git_name(name.as_bytes()) || versions.is_written(&path);
        (!is_skipped).then(|| (path, entry.file_type().is_ok_and(|kind| kind.is_dir())))
    };
    entries.filter_map(describe_if_unwritten).collect()
}
