//! An ordered map and set with the interface, iteration order and serialized form of `BTreeMap` and `BTreeSet`.
//!
//! Titan iterates in key order so that its decisions are deterministic, and has well over a hundred types of maps. The compiler
//! generates a whole B-tree for each of them, which would be a fifth of Titan's code and build time. These collections are sorted
//! vectors of bounded length, and need a fraction of that code.
//!
//! A lookup is two binary searches. An insertion or a removal moves at most one chunk's entries, and the list of chunks when a chunk
//! is split or emptied. With a million entries, that list has about 20,000 elements.
//!
//! The public API and the agent protocol use the standard types.
//!
//! [`sort()`], [`sort_by`] and [`sort_by_key`] save code in the same way.

#![forbid(unsafe_code)]

mod iter;
mod map;
mod serialization;
mod set;
mod sort;
#[cfg(test)]
mod tests;

pub use iter::{Iter, Keys};
pub use map::{Entry, OccupiedEntry, SortedMap, VacantEntry};
pub use set::SortedSet;
pub use sort::{sort, sort_by, sort_by_key};
