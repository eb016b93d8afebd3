//! Collects the warnings that the command line would print.

use std::sync::Mutex;

use titan_lifecycle::Frontend;
use titan_platform::sync::lock;

/// Maximum number of stored warnings. Any further warnings are dropped.
const MAX_WARNINGS: usize = 1_000;

/// Stores the warnings that `titan_lifecycle` reports, so that the program can read them later.
#[derive(Debug, Default)]
pub(super) struct WarningCollector(Mutex<Vec<String>>);

impl WarningCollector {
    pub(super) fn to_vec(&self) -> Vec<String> {
        lock(&self.0).clone()
    }
}

impl Frontend for WarningCollector {
    fn warn(&self, message: &str) {
        let mut warnings = lock(&self.0);
        if warnings.len() < MAX_WARNINGS {
            warnings.push(message.to_owned());
        }
    }
}
