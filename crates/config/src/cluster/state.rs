//! The `[state]` table: how long Titan retains the on-disk state of finished batches.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::toml_file::{SectionReader, SectionSchema};

/// The keys of `[state]`.
pub(super) const SCHEMA: SectionSchema = SectionSchema {
    name: "[state]",
    keys: &["keep"],
    suggestions: &[("keep_for", "keep"), ("ttl", "keep"), ("days", "keep")],
};

/// Retention settings for finished batches: the `[state]` table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StateOptions {
    /// Retention period for COMPLETED batches.
    pub keep: Duration,
}

impl Default for StateOptions {
    fn default() -> Self {
        Self { keep: Duration::from_secs(7 * 24 * 3600) }
    }
}

pub(super) fn read(section: &mut SectionReader<'_, '_>) -> StateOptions {
    StateOptions { keep: section.duration("keep").unwrap_or(StateOptions::default().keep) }
}
