//! An ordered map, stored as a list of sorted chunks.

mod entry;

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::iter::Flatten;
use std::ops::{Bound, Index, RangeBounds};
use std::{fmt, mem, vec};

use crate::iter::{Iter, Keys};
pub use entry::{MapEntry, OccupiedEntry, VacantEntry};

/// Maximum number of entries in a chunk. Tests use a small value to exercise chunk boundaries.
pub(crate) const MAX_CHUNK_ENTRIES: usize = if cfg!(test) { 4 } else { 64 };

/// A map that iterates in key order.
#[derive(Clone)]
pub struct SortedMap<K, V> {
    /// Invariant: no chunk is empty, and keys ascend within and across chunks.
    pub(crate) chunks: Vec<Vec<(K, V)>>,
    len: usize,
}

/// The position of an entry, or an insertion point.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct EntryPosition {
    chunk_index: usize,
    /// Index within the chunk. For an insertion point, this may equal the chunk's length.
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

    /// Returns true if the map is empty.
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

    /// Iterates over mutable references to the values.
    pub fn values_mut(&mut self) -> impl DoubleEndedIterator<Item = &mut V> {
        self.chunks.iter_mut().flatten().map(|(_, value)| value)
    }

    /// Consumes the map and iterates over its keys.
    pub fn into_keys(self) -> impl DoubleEndedIterator<Item = K> {
        self.into_iter().map(|(key, _)| key)
    }

    /// Consumes the map and iterates over its values.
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

    /// Returns the entry with the lowest key, for in-place manipulation.
    pub fn first_entry(&mut self) -> Option<OccupiedEntry<'_, K, V>> {
        if self.is_empty() { None } else { Some(OccupiedEntry { map: self, position: EntryPosition::default() }) }
    }

    /// Removes and returns the entry with the lowest key.
    pub fn pop_first(&mut self) -> Option<(K, V)> {
        if self.is_empty() { None } else { Some(self.remove_at(EntryPosition::default())) }
    }

    /// Removes the entries for which `predicate` returns false.
    pub fn retain(&mut self, mut predicate: impl FnMut(&K, &mut V) -> bool) {
        self.retain_dyn(&mut predicate);
    }

    /// Implements [`Self::retain`]. Takes a trait object so that the body is compiled once per map type, not once per
    /// closure.
    fn retain_dyn(&mut self, predicate: &mut dyn FnMut(&K, &mut V) -> bool) {
        for mut chunk in mem::take(self).chunks {
            chunk.retain_mut(|(key, value)| predicate(key, value));
            if !chunk.is_empty() {
                shrink_if_sparse(&mut chunk);
                self.len += chunk.len();
                self.chunks.push(chunk);
            }
        }
    }

    fn entry_at(&self, EntryPosition { chunk_index, offset }: EntryPosition) -> &(K, V) {
        &self.chunks[chunk_index][offset]
    }

    fn value_at_mut(&mut self, EntryPosition { chunk_index, offset }: EntryPosition) -> &mut V {
        &mut self.chunks[chunk_index][offset].1
    }

    fn insert_at(&mut self, mut position: EntryPosition, key: K, value: V) -> &mut V {
        if self.chunks.is_empty() {
            self.chunks.push(Vec::new());
        } else if self.chunks[position.chunk_index].len() == MAX_CHUNK_ENTRIES {
            // Split the full chunk, normally in half. When inserting at its end, leave it full and start an empty chunk
            // instead, because keys are usually inserted in ascending order.
            let split_offset =
                if position.offset == MAX_CHUNK_ENTRIES { MAX_CHUNK_ENTRIES } else { MAX_CHUNK_ENTRIES / 2 };
            let upper_chunk = self.chunks[position.chunk_index].split_off(split_offset);
            self.chunks.insert(position.chunk_index + 1, upper_chunk);
            if position.offset >= split_offset {
                position =
                    EntryPosition { chunk_index: position.chunk_index + 1, offset: position.offset - split_offset };
            }
        }
        self.chunks[position.chunk_index].insert(position.offset, (key, value));
        self.len += 1;
        self.value_at_mut(position)
    }

    fn remove_at(&mut self, position: EntryPosition) -> (K, V) {
        let chunk = &mut self.chunks[position.chunk_index];
        let entry = chunk.remove(position.offset);
        if chunk.is_empty() {
            self.chunks.remove(position.chunk_index);
        } else {
            shrink_if_sparse(chunk);
        }
        self.len -= 1;
        entry
    }
}

impl<K: Ord, V> SortedMap<K, V> {
    /// Returns a reference to the value for `key`.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        Some(&self.entry_at(self.search(key).ok()?).1)
    }

    /// Returns a mutable reference to the value for `key`.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let position = self.search(key).ok()?;
        Some(self.value_at_mut(position))
    }

    /// Returns true if the map contains `key`.
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.search(key).is_ok()
    }

    /// Inserts a key-value pair, and returns the key's previous value, if any.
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

    /// Returns the entry for `key`, for in-place manipulation.
    pub fn entry(&mut self, key: K) -> MapEntry<'_, K, V> {
        match self.search(&key) {
            Ok(position) => MapEntry::Occupied(OccupiedEntry { map: self, position }),
            Err(position) => MapEntry::Vacant(VacantEntry { map: self, position, key }),
        }
    }

    /// Iterates over the entries whose keys are in `range`. A reversed range is treated as empty.
    pub fn range(&self, range: impl RangeBounds<K>) -> Iter<'_, K, V> {
        let (start, end) = self.resolve_bounds(range.start_bound(), range.end_bound());
        if start >= end {
            Iter::new(&[], &[], &[])
        } else if start.chunk_index == end.chunk_index {
            Iter::new(&self.chunks[start.chunk_index][start.offset..end.offset], &[], &[])
        } else {
            let front = &self.chunks[start.chunk_index][start.offset..];
            let back = &self.chunks[end.chunk_index][..end.offset];
            Iter::new(front, &self.chunks[start.chunk_index + 1..end.chunk_index], back)
        }
    }

    /// Removes and returns the entries in `range` for which `predicate` returns true.
    pub fn extract(
        &mut self,
        range: impl RangeBounds<K>,
        mut predicate: impl FnMut(&K, &mut V) -> bool,
    ) -> Vec<(K, V)> {
        let (start, end) = self.resolve_bounds(range.start_bound(), range.end_bound());
        self.extract_between(start, end, &mut predicate)
    }

    /// Implements [`Self::extract`]. Takes a trait object so that the body is compiled once per map type, not once per
    /// closure.
    fn extract_between(
        &mut self,
        start: EntryPosition,
        end: EntryPosition,
        predicate: &mut dyn FnMut(&K, &mut V) -> bool,
    ) -> Vec<(K, V)> {
        let mut extracted = Vec::new();
        if start >= end {
            return extracted;
        }
        for chunk_index in start.chunk_index..=end.chunk_index {
            let chunk = &mut self.chunks[chunk_index];
            let start_offset = if chunk_index == start.chunk_index { start.offset } else { 0 };
            let end_offset = if chunk_index == end.chunk_index { end.offset } else { chunk.len() };
            extracted.extend(chunk.extract_if(start_offset..end_offset, |(key, value)| predicate(key, value)));
            shrink_if_sparse(chunk);
        }
        self.chunks.extract_if(start.chunk_index..=end.chunk_index, |chunk| chunk.is_empty()).for_each(drop);
        self.len -= extracted.len();
        extracted
    }

    /// Converts key bounds to a half-open range of positions.
    fn resolve_bounds(&self, start: Bound<&K>, end: Bound<&K>) -> (EntryPosition, EntryPosition) {
        let position_before = |key: &K| self.search(key).unwrap_or_else(|vacant| vacant);
        let position_after = |key: &K| {
            self.search(key)
                .map_or_else(|vacant| vacant, |occupied| EntryPosition { offset: occupied.offset + 1, ..occupied })
        };
        let start = match start {
            Bound::Included(key) => position_before(key),
            Bound::Excluded(key) => position_after(key),
            Bound::Unbounded => EntryPosition::default(),
        };
        let end = match end {
            Bound::Included(key) => position_after(key),
            Bound::Excluded(key) => position_before(key),
            Bound::Unbounded => EntryPosition {
                chunk_index: self.chunks.len().saturating_sub(1),
                offset: self.chunks.last().map_or(0, Vec::len),
            },
        };
        (start, end)
    }

    /// Returns `Ok` with the position of `key`, or `Err` with the position at which to insert it.
    fn search<Q: Ord + ?Sized>(&self, key: &Q) -> Result<EntryPosition, EntryPosition>
    where
        K: Borrow<Q>,
    {
        let Some((last_chunk, preceding_chunks)) = self.chunks.split_last() else {
            return Err(EntryPosition::default());
        };
        // Most maps are used as queues, which insert the highest key and look up the lowest. Check both ends first.
        match self.entry_at(EntryPosition::default()).0.borrow().cmp(key) {
            Ordering::Equal => return Ok(EntryPosition::default()),
            Ordering::Greater => return Err(EntryPosition::default()),
            Ordering::Less if last_chunk[last_chunk.len() - 1].0.borrow() < key => {
                return Err(EntryPosition { chunk_index: preceding_chunks.len(), offset: last_chunk.len() });
            }
            Ordering::Less => {}
        }
        // Find the first chunk whose last key is at least `key`, defaulting to the last chunk.
        let chunk_index = preceding_chunks.partition_point(|entries| entries[entries.len() - 1].0.borrow() < key);
        match self.chunks[chunk_index].binary_search_by(|(other, _)| other.borrow().cmp(key)) {
            Ok(offset) => Ok(EntryPosition { chunk_index, offset }),
            Err(offset) => Err(EntryPosition { chunk_index, offset }),
        }
    }
}

/// Releases the excess capacity of a mostly empty chunk. Chunks are never merged, so removals would otherwise waste
/// memory.
fn shrink_if_sparse<T>(chunk: &mut Vec<T>) {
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
