//! A random order of tasks that takes no memory.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

const ROUNDS: usize = 6;
/// A narrower network produces only some of the possible orders.
const MIN_HALF_BITS: u32 = 4;

/// Returns each number below `count` once. The order for a seed must never change, because a resumed batch shuffles its
/// values again.
///
/// A Feistel network permutes the numbers below the next power of four, and those that are too large are skipped.
pub(super) fn permutation(count: u64, seed: u64) -> impl Iterator<Item = u64> {
    let mut rng = SplitMix64::seed_from_u64(seed);
    let keys: [u64; ROUNDS] = std::array::from_fn(|_| rng.next_u64());
    let half_bits = count.bit_width().div_ceil(2).max(MIN_HALF_BITS);
    let mask = (1 << half_bits) - 1;
    let permute = move |number: u64| {
        let (mut left, mut right) = (number >> half_bits, number & mask);
        for key in keys {
            (left, right) = (right, left ^ (SplitMix64::seed_from_u64(key ^ right).next_u64() & mask));
        }
        (left << half_bits) | right
    };
    (0..=(mask << half_bits) | mask).map(permute).filter(move |number| *number < count)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn each_number_appears_once() {
        for count in [0, 1, 2, 255, 256, 257, 5_000] {
            let mut numbers: Vec<u64> = permutation(count, count).collect();
            numbers.sort_unstable();
            assert!(numbers.into_iter().eq(0..count), "{count}");
        }
        assert!(permutation(u64::MAX, 0).next().is_some());
    }

    #[test]
    fn orders_are_equally_likely() {
        let mut counts = BTreeMap::<Vec<u64>, u32>::new();
        for seed in 0..1_200 {
            *counts.entry(permutation(3, seed).collect()).or_default() += 1;
        }
        assert!(counts.len() == 6 && counts.values().all(|count| (150..250).contains(count)), "{counts:?}");
    }

    #[test]
    fn order_is_stable_across_releases() {
        assert_eq!(permutation(10, 42).collect::<Vec<_>>(), [1, 3, 9, 6, 5, 7, 2, 8, 4, 0]);
    }
}
