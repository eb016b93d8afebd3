//! What the jobs that `--only` skips have produced when they last ran.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use titan_config::as_text;
use titan_proto::files::LocalPath;

/// What a job that `--only` selects takes over from the last runs of the other jobs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlierOutputs {
    /// Globs for the local paths that the job gets only if a predecessor writes them: the optional outputs of the
    /// skipped predecessors. Batch format 6 also lists the outputs of rows that no longer exist.
    #[serde(with = "as_text")]
    pub omitted_patterns: BTreeSet<Vec<u8>>,
    /// The local paths that the skipped jobs wrote when they last ran.
    #[serde(with = "as_text")]
    pub written_paths: BTreeSet<LocalPath>,
}

impl EarlierOutputs {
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
