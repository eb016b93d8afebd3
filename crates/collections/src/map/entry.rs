//! The result of a lookup, through which the map can be changed without another search.

use super::{Position, SortedMap};

/// The entry of a key.
pub enum Entry<'a, K, V> {
    /// The key has a value.
    Occupied(OccupiedEntry<'a, K, V>),
    /// The key has no value.
    Vacant(VacantEntry<'a, K, V>),
}

/// The entry of a key that has a value.
pub struct OccupiedEntry<'a, K, V> {
    pub(super) map: &'a mut SortedMap<K, V>,
    pub(super) position: Position,
}

/// The entry of a key that has no value.
pub struct VacantEntry<'a, K, V> {
    pub(super) map: &'a mut SortedMap<K, V>,
    pub(super) position: Position,
    pub(super) key: K,
}

impl<'a, K, V> Entry<'a, K, V> {
    /// Returns the value, after inserting this one if there is none.
    pub fn or_insert(self, value: V) -> &'a mut V {
        self.or_insert_with(|| value)
    }

    /// Returns the value, after creating it if there is none.
    pub fn or_insert_with(self, create: impl FnOnce() -> V) -> &'a mut V {
        match self {
            Self::Occupied(entry) => entry.into_mut(),
            Self::Vacant(entry) => entry.insert(create()),
        }
    }

    /// Returns the value, after inserting the default if there is none.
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
        &self.map.at(self.position).0
    }

    /// Returns the value.
    pub fn get(&self) -> &V {
        &self.map.at(self.position).1
    }

    /// Returns the mutable value.
    pub fn get_mut(&mut self) -> &mut V {
        self.map.value_at_mut(self.position)
    }

    /// Returns the mutable value, for as long as the map is borrowed.
    pub fn into_mut(self) -> &'a mut V {
        self.map.value_at_mut(self.position)
    }

    /// Removes the entry, and returns its value.
    pub fn remove(self) -> V {
        self.map.remove_at(self.position).1
    }
}

impl<'a, K, V> VacantEntry<'a, K, V> {
    /// Gives the key a value.
    pub fn insert(self, value: V) -> &'a mut V {
        self.map.insert_at(self.position, self.key, value)
    }
}
