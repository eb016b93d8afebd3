//! Collects the warnings that the command line would print.

use std::sync::Mutex;

use titan_lifecycle::Frontend;
use titan_platform::sync::lock;

/// Later warnings are dropped.
const MAX_WARNINGS: usize = 1_000;

#[derive(Debug, Default)]
pub(super) struct Warnings(Mutex<Vec<String>>);

impl Warnings {
    pub(super) fn all(&self) -> Vec<String> {
        lock(&self.0).clone()
    }
}

impl Frontend for Warnings {
    fn warn(&self, message: &str) {
        let mut warnings = lock(&self.0);
        if warnings.len() < MAX_WARNINGS {
            warnings.push(message.to_owned());
        }
    }
}
