//! An ordered map and set with the same iteration order and serialized form as `BTreeMap` and `BTreeSet`, and a similar
//! but smaller API.
//!
//! Titan iterates in key order to keep its decisions deterministic, and uses well over a hundred distinct map types.
//! Monomorphizing a B-tree for each would account for a fifth of Titan's code size and build time. These collections
//! store their entries in a list of small sorted vectors (chunks), which compiles to a fraction of that code.
//!
//! A lookup takes two binary searches. An insertion or removal shifts the entries of at most one chunk. If that chunk
//! is split or becomes empty, the chunk list shifts too. A map with a million entries has about 20,000 chunks.
//!
//! Titan's public API and the agent protocol use the standard collections instead.
//!
//! [`sort()`], [`sort_by`] and [`sort_by_key`] similarly avoid monomorphizing the standard library's sort.

#![forbid(unsafe_code)]

mod iter;
mod map;
mod serialization;
mod set;
mod sort;
#[cfg(test)]
mod tests;

pub use iter::{Iter, Keys};
pub use map::{MapEntry, OccupiedEntry, SortedMap, VacantEntry};
pub use set::SortedSet;
pub use sort::{sort, sort_by, sort_by_key};
