//! Fingerprints with which a resumed batch detects that its input has changed.

use std::hash::{DefaultHasher, Hash, Hasher};

/// A hash of a task's parameter values. It is only valid within one process, so it must not be stored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ValuesFingerprint(u64);

impl ValuesFingerprint {
    /// Hashes the values.
    pub fn new(values: &[Vec<u8>]) -> Self {
        let mut hasher = DefaultHasher::new();
        values.hash(&mut hasher);
        Self(hasher.finish())
    }
}
