//! The map: a sorted list of sorted chunks.

mod entry;

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::iter::Flatten;
use std::ops::{Bound, Index, RangeBounds};
use std::{fmt, mem, vec};

use crate::iter::{Iter, Keys};
pub use entry::{Entry, OccupiedEntry, VacantEntry};

/// Maximum number of entries in a chunk. Tests use a small one to reach the boundaries between chunks.
pub(crate) const MAX_CHUNK_ENTRIES: usize = if cfg!(test) { 4 } else { 64 };

/// A map that iterates in the order of its keys.
#[derive(Clone)]
pub struct SortedMap<K, V> {
    /// No chunk is empty, and the keys ascend within and across chunks.
    pub(crate) chunks: Vec<Vec<(K, V)>>,
    len: usize,
}

/// The location of an entry, or of the gap before it. The offset may be the length of the chunk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    chunk: usize,
    offset: usize,
}

impl<K, V> SortedMap<K, V> {
    /// Creates an empty map, without allocating.
    pub const fn new() -> Self {
        Self { chunks: Vec::new(), len: 0 }
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns true if there is no entry.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        *self = Self::new();
    }

    /// Iterates over the entries.
    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter::new(&[], &self.chunks, &[])
    }

    /// Iterates over the entries, with mutable values.
    pub fn iter_mut(&mut self) -> impl DoubleEndedIterator<Item = (&K, &mut V)> {
        self.chunks.iter_mut().flatten().map(|(key, value)| (&*key, value))
    }

    /// Iterates over the keys.
    pub fn keys(&self) -> Keys<'_, K, V> {
        Keys(self.iter())
    }

    /// Iterates over the values.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }

    /// Iterates over the mutable values.
    pub fn values_mut(&mut self) -> impl DoubleEndedIterator<Item = &mut V> {
        self.chunks.iter_mut().flatten().map(|(_, value)| value)
    }

    /// Turns the map into its keys.
    pub fn into_keys(self) -> impl DoubleEndedIterator<Item = K> {
        self.into_iter().map(|(key, _)| key)
    }

    /// Turns the map into its values.
    pub fn into_values(self) -> impl DoubleEndedIterator<Item = V> {
        self.into_iter().map(|(_, value)| value)
    }

    /// Returns the entry with the lowest key.
    pub fn first_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next()
    }

    /// Returns the entry with the highest key.
    pub fn last_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next_back()
    }

    /// Returns the entry with the lowest key, to change or remove it.
    pub fn first_entry(&mut self) -> Option<OccupiedEntry<'_, K, V>> {
        if self.is_empty() { None } else { Some(OccupiedEntry { map: self, position: Position::default() }) }
    }

    /// Removes the entry with the lowest key.
    pub fn pop_first(&mut self) -> Option<(K, V)> {
        if self.is_empty() { None } else { Some(self.remove_at(Position::default())) }
    }

    /// Removes the entries for which `keep` returns false.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        self.retain_dyn(&mut keep);
    }

    /// Compiled once per map type, not once per closure.
    fn retain_dyn(&mut self, keep: &mut dyn FnMut(&K, &mut V) -> bool) {
        for mut chunk in mem::take(self).chunks {
            chunk.retain_mut(|(key, value)| keep(key, value));
            if !chunk.is_empty() {
                shrink(&mut chunk);
                self.len += chunk.len();
                self.chunks.push(chunk);
            }
        }
    }

    fn at(&self, Position { chunk, offset }: Position) -> &(K, V) {
        &self.chunks[chunk][offset]
    }

    fn value_at_mut(&mut self, Position { chunk, offset }: Position) -> &mut V {
        &mut self.chunks[chunk][offset].1
    }

    fn insert_at(&mut self, mut position: Position, key: K, value: V) -> &mut V {
        if self.chunks.is_empty() {
            self.chunks.push(Vec::new());
        } else if self.chunks[position.chunk].len() == MAX_CHUNK_ENTRIES {
            // Most keys arrive in ascending order. Splitting at the end then leaves the chunks full.
            let split = if position.offset == MAX_CHUNK_ENTRIES { MAX_CHUNK_ENTRIES } else { MAX_CHUNK_ENTRIES / 2 };
            let upper = self.chunks[position.chunk].split_off(split);
            self.chunks.insert(position.chunk + 1, upper);
            if position.offset >= split {
                position = Position { chunk: position.chunk + 1, offset: position.offset - split };
            }
        }
        self.chunks[position.chunk].insert(position.offset, (key, value));
        self.len += 1;
        self.value_at_mut(position)
    }

    fn remove_at(&mut self, position: Position) -> (K, V) {
        let chunk = &mut self.chunks[position.chunk];
        let entry = chunk.remove(position.offset);
        if chunk.is_empty() {
            self.chunks.remove(position.chunk);
        } else {
            shrink(chunk);
        }
        self.len -= 1;
        entry
    }
}

impl<K: Ord, V> SortedMap<K, V> {
    /// Returns the value of a key.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        Some(&self.at(self.search(key).ok()?).1)
    }

    /// Returns the mutable value of a key.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let position = self.search(key).ok()?;
        Some(self.value_at_mut(position))
    }

    /// Returns true if the key has a value.
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.search(key).is_ok()
    }

    /// Sets the value of a key, and returns the previous one.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.search(&key) {
            Ok(position) => Some(mem::replace(self.value_at_mut(position), value)),
            Err(position) => {
                self.insert_at(position, key, value);
                None
            }
        }
    }

    /// Removes a key, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let position = self.search(key).ok()?;
        Some(self.remove_at(position).1)
    }

    /// Returns the entry of a key, whether or not it has a value.
    pub fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        match self.search(&key) {
            Ok(position) => Entry::Occupied(OccupiedEntry { map: self, position }),
            Err(position) => Entry::Vacant(VacantEntry { map: self, position, key }),
        }
    }

    /// Iterates over the entries whose keys are in a range. There are none if the range is reversed.
    pub fn range(&self, range: impl RangeBounds<K>) -> Iter<'_, K, V> {
        let (start, end) = self.positions(range.start_bound(), range.end_bound());
        if start >= end {
            Iter::new(&[], &[], &[])
        } else if start.chunk == end.chunk {
            Iter::new(&self.chunks[start.chunk][start.offset..end.offset], &[], &[])
        } else {
            let front = &self.chunks[start.chunk][start.offset..];
            let back = &self.chunks[end.chunk][..end.offset];
            Iter::new(front, &self.chunks[start.chunk + 1..end.chunk], back)
        }
    }

    /// Removes and returns the entries of a range for which `is_extracted` returns true.
    pub fn extract(
        &mut self,
        range: impl RangeBounds<K>,
        mut is_extracted: impl FnMut(&K, &mut V) -> bool,
    ) -> Vec<(K, V)> {
        let (start, end) = self.positions(range.start_bound(), range.end_bound());
        self.extract_between(start, end, &mut is_extracted)
    }

    /// Compiled once per map type, not once per closure.
    fn extract_between(
        &mut self,
        start: Position,
        end: Position,
        is_extracted: &mut dyn FnMut(&K, &mut V) -> bool,
    ) -> Vec<(K, V)> {
        let mut extracted = Vec::new();
        if start >= end {
            return extracted;
        }
        for index in start.chunk..=end.chunk {
            let chunk = &mut self.chunks[index];
            let from = if index == start.chunk { start.offset } else { 0 };
            let to = if index == end.chunk { end.offset } else { chunk.len() };
            extracted.extend(chunk.extract_if(from..to, |(key, value)| is_extracted(key, value)));
            shrink(chunk);
        }
        self.chunks.extract_if(start.chunk..=end.chunk, |chunk| chunk.is_empty()).for_each(drop);
        self.len -= extracted.len();
        extracted
    }

    fn positions(&self, start: Bound<&K>, end: Bound<&K>) -> (Position, Position) {
        let before = |key: &K| self.search(key).unwrap_or_else(|gap| gap);
        let after = |key: &K| self.search(key).map_or_else(|gap| gap, |it| Position { offset: it.offset + 1, ..it });
        let start = match start {
            Bound::Included(key) => before(key),
            Bound::Excluded(key) => after(key),
            Bound::Unbounded => Position::default(),
        };
        let end = match end {
            Bound::Included(key) => after(key),
            Bound::Excluded(key) => before(key),
            Bound::Unbounded => {
                Position { chunk: self.chunks.len().saturating_sub(1), offset: self.chunks.last().map_or(0, Vec::len) }
            }
        };
        (start, end)
    }

    /// Returns the position of a key, or as the error the position at which to insert it.
    fn search<Q: Ord + ?Sized>(&self, key: &Q) -> Result<Position, Position>
    where
        K: Borrow<Q>,
    {
        let Some((last, earlier)) = self.chunks.split_last() else { return Err(Position::default()) };
        // Most maps are used like queues: new keys are the highest, and the lowest is the next to be needed.
        match self.at(Position::default()).0.borrow().cmp(key) {
            Ordering::Equal => return Ok(Position::default()),
            Ordering::Greater => return Err(Position::default()),
            Ordering::Less if last[last.len() - 1].0.borrow() < key => {
                return Err(Position { chunk: earlier.len(), offset: last.len() });
            }
            Ordering::Less => {}
        }
        // The first chunk whose last key is not lower, or else the last chunk.
        let chunk = earlier.partition_point(|entries| entries[entries.len() - 1].0.borrow() < key);
        match self.chunks[chunk].binary_search_by(|(other, _)| other.borrow().cmp(key)) {
            Ok(offset) => Ok(Position { chunk, offset }),
            Err(offset) => Err(Position { chunk, offset }),
        }
    }
}

/// Keeps a chunk's memory in proportion to its entries, since chunks are never merged.
fn shrink<T>(chunk: &mut Vec<T>) {
    if chunk.capacity() > 8 * chunk.len() {
        chunk.shrink_to(2 * chunk.len());
    }
}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SortedMap<K, V> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_map().entries(self).finish()
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for SortedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().eq(other)
    }
}

impl<K: Eq, V: Eq> Eq for SortedMap<K, V> {}

impl<K: Ord + Borrow<Q>, Q: Ord + ?Sized, V> Index<&Q> for SortedMap<K, V> {
    type Output = V;

    #[track_caller]
    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("the key is in the map")
    }
}

impl<K: Ord, V> Extend<(K, V)> for SortedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SortedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for SortedMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        Self::from_iter(entries)
    }
}

impl<K, V> IntoIterator for SortedMap<K, V> {
    type Item = (K, V);
    type IntoIter = Flatten<vec::IntoIter<Vec<(K, V)>>>;

    fn into_iter(self) -> Self::IntoIter {
        self.chunks.into_iter().flatten()
    }
}

impl<'a, K, V> IntoIterator for &'a SortedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}
