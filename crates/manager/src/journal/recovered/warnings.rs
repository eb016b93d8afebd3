//! Tracks the warnings in a journal, so that a new manager neither loses nor repeats any.

use std::collections::BTreeSet;

use crate::event::HostId;
use crate::journal::TimelineEvent;

/// Maximum number of warnings from all hosts together.
const MAX_WARNINGS: usize = 100;

/// The warnings that have been journaled.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecordedWarnings {
    texts: BTreeSet<(HostId, String)>,
    /// Whether the warning about processes that a task left running was recorded. It is given only once per batch.
    has_stray_processes: bool,
    /// The first report of a host that it has lost results of completed tasks.
    pub lost_results: Option<(HostId, String)>,
}

impl RecordedWarnings {
    /// Adds a warning. Returns false if the event is a duplicate, exceeds the limit, or is not a warning.
    pub fn insert(&mut self, event: &TimelineEvent) -> bool {
        match event {
            TimelineEvent::Warning { host, text } => {
                self.texts.len() < MAX_WARNINGS && self.texts.insert((*host, text.clone()))
            }
            TimelineEvent::StrayProcesses { .. } => !std::mem::replace(&mut self.has_stray_processes, true),
            TimelineEvent::ResultsLost { host, text } if self.lost_results.is_none() => {
                self.lost_results = Some((*host, text.clone()));
                true
            }
            _ => false,
        }
    }
}
