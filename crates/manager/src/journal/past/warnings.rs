//! The warnings in a journal, so that a change of manager neither loses nor repeats any.

use titan_collections::SortedSet;

use crate::event::HostId;
use crate::journal::Aside;

/// Maximum number of warnings from all hosts together.
const MAX_WARNINGS: usize = 100;

/// The warnings that have been logged.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Warnings {
    texts: SortedSet<(HostId, String)>,
    has_stray_processes: bool,
}

impl Warnings {
    /// Adds a warning. Returns false if it is a repetition, exceeds the limit, or is no warning.
    pub fn insert(&mut self, aside: &Aside) -> bool {
        match aside {
            Aside::Warning { host, text } => {
                self.texts.len() < MAX_WARNINGS && self.texts.insert((*host, text.clone()))
            }
            Aside::StrayProcesses { .. } => !std::mem::replace(&mut self.has_stray_processes, true),
            _ => false,
        }
    }
}
