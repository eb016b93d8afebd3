//! What a job must know about the optional outputs of the predecessors that `--only` skips.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use titan_config::as_text;

/// The results of the last run of those predecessors. It is empty if they have left out nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedOutputs {
    /// Globs for the local paths of the optional outputs.
    #[serde(with = "as_text")]
    pub omitted_patterns: BTreeSet<Vec<u8>>,
    /// The local paths of the outputs that were not left out.
    #[serde(with = "as_text")]
    pub written_paths: BTreeSet<Vec<u8>>,
}

impl SkippedOutputs {
    pub fn is_empty(&self) -> bool {
        self.omitted_patterns.is_empty()
    }

    /// Returns `true` if `path`, or a file inside it, was written.
    pub fn has_written(&self, path: &[u8]) -> bool {
        let dir = [path, b"/"].concat();
        self.written_paths.contains(path)
            || self.written_paths.range(dir.clone()..).next().is_some_and(|path| path.starts_with(&dir))
    }
}
