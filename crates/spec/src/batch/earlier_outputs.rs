//! The local files that a job must not get, because they are from earlier runs.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use titan_config::as_text;
use titan_proto::files::LocalPath;

/// The outputs that a job's predecessors have had in earlier runs, as far as they are optional.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlierOutputs {
    /// Globs for the local paths that the job gets only if a predecessor writes them: the old outputs that no task may
    /// declare in this run, and the optional outputs of the jobs that `--only` skips.
    #[serde(with = "as_text")]
    pub omitted_patterns: BTreeSet<Vec<u8>>,
    /// The local paths that the skipped jobs wrote when they last ran.
    #[serde(with = "as_text")]
    pub written_paths: BTreeSet<LocalPath>,
}

impl EarlierOutputs {
    pub fn is_empty(&self) -> bool {
        self.omitted_patterns.is_empty() && self.written_paths.is_empty()
    }

    /// Returns `true` if `path`, or a file inside it, was written.
    pub fn has_written(&self, path: &LocalPath) -> bool {
        let dir = [path, &b"/"[..]].concat();
        self.written_paths.contains(path)
            || self
                .written_paths
                .range(LocalPath::lower_bound(&dir)..)
                .next()
                .is_some_and(|path| path.starts_with(&dir))
    }
}
