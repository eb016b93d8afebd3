//! Iterators over a map or a range of it.

use std::mem;

/// An iterator over the entries of a map, in key order.
pub struct Iter<'a, K, V> {
    /// The remaining entries are `front`, then those in the map's chunks (sorted vectors) in `middle`, then `back`.
    front: &'a [(K, V)],
    middle: &'a [Vec<(K, V)>],
    back: &'a [(K, V)],
}

impl<'a, K, V> Iter<'a, K, V> {
    pub(crate) fn new(front: &'a [(K, V)], middle: &'a [Vec<(K, V)>], back: &'a [(K, V)]) -> Self {
        Self { front, middle, back }
    }
}

impl<K, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        Self { ..*self }
    }
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.front.is_empty() {
            self.front = match self.middle.split_off_first() {
                Some(chunk) => chunk,
                None => mem::take(&mut self.back),
            };
        }
        let (key, value) = self.front.split_off_first()?;
        Some((key, value))
    }
}

impl<K, V> DoubleEndedIterator for Iter<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.back.is_empty() {
            self.back = match self.middle.split_off_last() {
                Some(chunk) => chunk,
                None => mem::take(&mut self.front),
            };
        }
        let (key, value) = self.back.split_off_last()?;
        Some((key, value))
    }
}

/// An iterator over the keys of a map or the elements of a set, in ascending order.
pub struct Keys<'a, K, V = ()>(pub(crate) Iter<'a, K, V>);

impl<K, V> Clone for Keys<'_, K, V> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<'a, K, V> Iterator for Keys<'a, K, V> {
    type Item = &'a K;

    fn next(&mut self) -> Option<Self::Item> {
        Some(self.0.next()?.0)
    }
}

impl<K, V> DoubleEndedIterator for Keys<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        Some(self.0.next_back()?.0)
    }
}
