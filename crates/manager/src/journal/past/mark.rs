//! Marks by which a resumed batch notices that its input has changed.

use std::hash::{DefaultHasher, Hash, Hasher};

/// Hash that tells values from others. It holds only as long as this program runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ValuesMark(u64);

impl ValuesMark {
    /// Makes the mark of these values.
    pub fn of(values: &[Vec<u8>]) -> Self {
        let mut hasher = DefaultHasher::new();
        values.hash(&mut hasher);
        Self(hasher.finish())
    }
}
