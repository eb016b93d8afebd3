//! Property tests that compare the collections with `BTreeMap` and `BTreeSet`.

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::ops::{Bound, RangeBounds};

use proptest::collection::vec;
use proptest::prelude::*;

use crate::map::MAX_CHUNK_ENTRIES;
use crate::{MapEntry, SortedMap, SortedSet};

type KeyRange = (Bound<u8>, Bound<u8>);

#[derive(Debug, Clone)]
enum MapOperation {
    Insert(u8, u32),
    Remove(u8),
    Increment(u8),
    /// Uses the entry API to remove the key if present, and to insert it otherwise.
    Toggle(u8),
    PopFirst,
    /// Keeps the entries whose value is not a multiple of this divisor.
    RetainNonMultiples(u32),
    /// Extracts the entries in the key range whose value is a multiple of the divisor.
    ExtractMultiples(KeyRange, u32),
}

fn arbitrary_key() -> impl Strategy<Value = u8> {
    0..48_u8
}

fn arbitrary_range() -> impl Strategy<Value = KeyRange> {
    let bound = || {
        prop_oneof![
            Just(Bound::Unbounded),
            arbitrary_key().prop_map(Bound::Included),
            arbitrary_key().prop_map(Bound::Excluded)
        ]
    };
    (bound(), bound())
}

fn arbitrary_operation() -> impl Strategy<Value = MapOperation> {
    prop_oneof![
        12 => (arbitrary_key(), 0..1000_u32).prop_map(|(key, value)| MapOperation::Insert(key, value)),
        4 => arbitrary_key().prop_map(MapOperation::Remove),
        4 => arbitrary_key().prop_map(MapOperation::Increment),
        4 => arbitrary_key().prop_map(MapOperation::Toggle),
        2 => Just(MapOperation::PopFirst),
        1 => (2..6_u32).prop_map(MapOperation::RetainNonMultiples),
        1 => (arbitrary_range(), 1..4_u32).prop_map(|(range, divisor)| MapOperation::ExtractMultiples(range, divisor)),
    ]
}

fn apply(operation: &MapOperation, map: &mut SortedMap<u8, u32>, oracle: &mut BTreeMap<u8, u32>) {
    match *operation {
        MapOperation::Insert(key, value) => assert_eq!(map.insert(key, value), oracle.insert(key, value)),
        MapOperation::Remove(key) => assert_eq!(map.remove(&key), oracle.remove(&key)),
        MapOperation::Increment(key) => {
            *map.entry(key).or_default() += 1;
            *oracle.entry(key).or_default() += 1;
        }
        MapOperation::Toggle(key) => match (map.entry(key), oracle.entry(key)) {
            (MapEntry::Occupied(entry), btree_map::Entry::Occupied(expected)) => {
                assert_eq!((entry.key(), entry.get()), (expected.key(), expected.get()));
                assert_eq!(entry.remove(), expected.remove());
            }
            (MapEntry::Vacant(entry), btree_map::Entry::Vacant(expected)) => {
                assert_eq!(entry.insert(7), expected.insert(7));
            }
            _ => panic!("only one of the maps has the key {key}"),
        },
        MapOperation::PopFirst => assert_eq!(map.pop_first(), oracle.pop_first()),
        MapOperation::RetainNonMultiples(divisor) => {
            map.retain(|_, value| *value % divisor != 0);
            oracle.retain(|_, value| *value % divisor != 0);
        }
        MapOperation::ExtractMultiples(range, divisor) => {
            let expected = oracle.extract_if(.., |key, value| range.contains(key) && *value % divisor == 0);
            assert_eq!(map.extract(range, |_, value| *value % divisor == 0), expected.collect::<Vec<_>>());
        }
    }
}

proptest! {
    #[test]
    fn map_matches_btree_map(
        steps in vec((arbitrary_operation(), arbitrary_key(), arbitrary_range(), any::<u64>()), 0..120),
    ) {
        let mut map = SortedMap::new();
        let mut oracle = BTreeMap::new();
        for (operation, key, range, direction_bits) in steps {
            apply(&operation, &mut map, &mut oracle);
            prop_assert!(map.chunks.iter().all(|chunk| (1..=MAX_CHUNK_ENTRIES).contains(&chunk.len())));
            prop_assert!(map.iter().eq(&oracle) && map.values_mut().rev().eq(oracle.values_mut().rev()));
            prop_assert_eq!((map.len(), map.get(&key)), (oracle.len(), oracle.get(&key)));
            prop_assert_eq!(map.last_key_value(), oracle.last_key_value());

            // Consume the range from both ends. Each bit of `direction_bits` selects the end for one step.
            let mut entries = map.range(range);
            let mut expected = oracle.iter().filter(|(key, _)| range.contains(*key));
            for step in 0..=oracle.len() {
                if direction_bits >> step & 1 == 0 {
                    prop_assert_eq!(entries.next(), expected.next());
                } else {
                    prop_assert_eq!(entries.next_back(), expected.next_back());
                }
            }
        }
        prop_assert_eq!(format!("{map:?}"), format!("{oracle:?}"));
        prop_assert!(map.into_iter().eq(oracle));
    }

    #[test]
    fn set_matches_btree_set(
        elements in vec(arbitrary_key(), 0..60),
        elements_to_remove in vec(arbitrary_key(), 0..30),
    ) {
        let mut set = SortedSet::new();
        let mut oracle = BTreeSet::new();
        for element in elements {
            prop_assert_eq!(set.insert(element), oracle.insert(element));
        }
        let other_set: SortedSet<u8> = elements_to_remove.iter().copied().collect();
        prop_assert!(set.difference(&other_set).eq(oracle.difference(&elements_to_remove.iter().copied().collect())));
        for element in elements_to_remove {
            prop_assert_eq!(set.remove(&element), oracle.remove(&element));
        }
        prop_assert_eq!((set.first(), set.last()), (oracle.first(), oracle.last()));
        prop_assert!(set.into_iter().eq(oracle));
    }

    #[test]
    fn serialization_matches_std_collections(entries in vec((arbitrary_key(), any::<u32>()), 0..40)) {
        let map: SortedMap<u8, u32> = entries.iter().copied().collect();
        let set: SortedSet<u8> = map.keys().copied().collect();
        let oracle: BTreeMap<u8, u32> = entries.into_iter().collect();
        let bytes = postcard::to_allocvec(&(&oracle, oracle.keys().collect::<BTreeSet<_>>())).unwrap();
        prop_assert_eq!(&postcard::to_allocvec(&(&map, &set)).unwrap(), &bytes);
        prop_assert_eq!(postcard::from_bytes::<(SortedMap<u8, u32>, SortedSet<u8>)>(&bytes).unwrap(), (map, set));
    }
}

#[test]
fn sequential_insertions_leave_chunks_at_least_half_full() {
    let ascending: SortedMap<u32, ()> = (0..400).map(|key| (key, ())).collect();
    assert_eq!(ascending.chunks.len(), 400 / MAX_CHUNK_ENTRIES);
    let descending: SortedMap<u32, ()> = (0..4).chain((4..400).rev()).map(|key| (key, ())).collect();
    assert!(descending.chunks.len() <= 2 * 400 / MAX_CHUNK_ENTRIES);
}
