//! Finds *stale files*: local files that match a declared output, but that no task of the batch wrote.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use titan_config::paths::resolve_path;
use titan_proto::files::{LocalPath, LocalPattern, is_cache_or_git_name};

use crate::files::version_index::VersionIndex;

/// Maximum number of paths that are compared with a pattern, which limits the search to about a second.
const MAX_COMPARISONS: usize = 2_000_000;

pub(super) struct StaleSearch<'a> {
    root: &'a Path,
    version_index: &'a VersionIndex,
    /// Caches the result of [`list_candidates`] for each directory, so that no directory is read twice.
    candidates_by_dir: BTreeMap<LocalPath, BTreeMap<LocalPath, bool>>,
    comparison_count: usize,
    pub(super) stale_paths: BTreeSet<LocalPath>,
}

impl<'a> StaleSearch<'a> {
    pub(super) fn new(root: &'a Path, version_index: &'a VersionIndex) -> Self {
        Self {
            root,
            version_index,
            candidates_by_dir: BTreeMap::new(),
            comparison_count: 0,
            stale_paths: BTreeSet::new(),
        }
    }

    /// Adds the stale files that a glob pattern covers to `stale_paths`. A pattern covers its matches and everything
    /// inside matching directories: `out/*` covers both `out/a` and `out/dir/b`.
    pub(super) fn scan(&mut self, pattern: &[u8]) {
        let depth = |path: &[u8]| path.split(|byte| *byte == b'/').count();
        let max_depth = if pattern.windows(2).any(|pair| pair == b"**") { usize::MAX } else { depth(pattern) };
        let pattern = LocalPattern::from_glob(pattern);
        // Start in `out` both for the glob `out/*.png` and for the literal path `out`.
        let start_dir = pattern.as_literal().cloned().unwrap_or_else(|| pattern.split_at_base_dir().0);
        // An optional output that its task has left out may be a file.
        let is_file = !pattern.is_glob() && resolve_path(self.root, &start_dir).is_file();
        if is_file && !self.version_index.has_authored_commit_at(&start_dir) {
            self.stale_paths.insert(start_dir);
            return;
        }
        let literal_prefix = pattern.literal_prefix();
        let mut pending_dirs = vec![start_dir];
        while self.comparison_count < MAX_COMPARISONS
            && let Some(directory) = pending_dirs.pop()
        {
            let read_candidates = || list_candidates(self.root, &directory, self.version_index);
            let candidates = self
                .candidates_by_dir
                .entry(directory.clone())
                .or_insert_with(read_candidates)
                .range(LocalPath::lower_bound(literal_prefix)..);
            for (path, is_directory) in candidates.take_while(|(path, _)| path.starts_with(literal_prefix)) {
                self.comparison_count += 1;
                let is_output_path = pattern.covers_output(path);
                if *is_directory && (is_output_path || depth(path) < max_depth) {
                    pending_dirs.push(path.clone());
                } else if is_output_path {
                    self.stale_paths.insert(path.clone());
                }
            }
        }
    }
}

/// Returns the entries of `directory` that could be stale or contain stale files. The map's key is the entry's path,
/// and its value is `true` for a directory.
///
/// Omits the files that tasks of the batch wrote. Also omits cache directories and hidden files such as `.gitkeep`,
/// because neither can be mistaken for results.
fn list_candidates(root: &Path, directory: &LocalPath, version_index: &VersionIndex) -> BTreeMap<LocalPath, bool> {
    let entries = fs::read_dir(resolve_path(root, directory)).into_iter().flatten().flatten();
    let to_candidate = |entry: fs::DirEntry| {
        let name = entry.file_name();
        let path = directory.join(name.as_bytes());
        let is_skipped = name.as_bytes().starts_with(b".")
            || is_cache_or_git_name(name.as_bytes())
            || version_index.has_authored_commit_at(&path);
        (!is_skipped).then(|| (path, entry.file_type().is_ok_and(|kind| kind.is_dir())))
    };
    entries.filter_map(to_candidate).collect()
}
