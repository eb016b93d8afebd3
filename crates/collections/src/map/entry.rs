//! The entry API, which inspects and modifies a key's value with a single lookup.

use super::{EntryPosition, SortedMap};

/// A view into a single entry of a [`SortedMap`].
pub enum MapEntry<'a, K, V> {
    /// The key is present.
    Occupied(OccupiedEntry<'a, K, V>),
    /// The key is absent.
    Vacant(VacantEntry<'a, K, V>),
}

/// A view into an occupied entry of a [`SortedMap`].
pub struct OccupiedEntry<'a, K, V> {
    pub(super) map: &'a mut SortedMap<K, V>,
    pub(super) position: EntryPosition,
}

/// A view into a vacant entry of a [`SortedMap`].
pub struct VacantEntry<'a, K, V> {
    pub(super) map: &'a mut SortedMap<K, V>,
    pub(super) position: EntryPosition,
    pub(super) key: K,
}

impl<'a, K, V> MapEntry<'a, K, V> {
    /// Inserts `value` if the entry is vacant, and returns the entry's value.
    pub fn or_insert(self, value: V) -> &'a mut V {
        self.or_insert_with(|| value)
    }

    /// Inserts the result of `default` if the entry is vacant, and returns the entry's value.
    pub fn or_insert_with(self, default: impl FnOnce() -> V) -> &'a mut V {
        match self {
            Self::Occupied(entry) => entry.into_mut(),
            Self::Vacant(entry) => entry.insert(default()),
        }
    }

    /// Inserts the default value if the entry is vacant, and returns the entry's value.
    pub fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }
}

impl<'a, K, V> OccupiedEntry<'a, K, V> {
    /// Returns the key.
    pub fn key(&self) -> &K {
        &self.map.entry_at(self.position).0
    }

    /// Returns the value.
    pub fn get(&self) -> &V {
        &self.map.entry_at(self.position).1
    }

    /// Returns a mutable reference to the value.
    pub fn get_mut(&mut self) -> &mut V {
        self.map.value_at_mut(self.position)
    }

    /// Converts the entry into a mutable reference to its value, with the lifetime of the map borrow.
    pub fn into_mut(self) -> &'a mut V {
        self.map.value_at_mut(self.position)
    }

    /// Removes the entry, and returns its value.
    pub fn remove(self) -> V {
        self.map.remove_at(self.position).1
    }
}

impl<'a, K, V> VacantEntry<'a, K, V> {
    /// Inserts `value` under the entry's key, and returns a mutable reference to it.
    pub fn insert(self, value: V) -> &'a mut V {
        self.map.insert_at(self.position, self.key, value)
    }
}
