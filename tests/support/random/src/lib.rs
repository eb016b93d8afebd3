//! Seeded random numbers for tests and the simulation.
//!
//! A seed must produce the same sequence on every machine and in every version, because regression tests hard-code the
//! seeds that exposed rare races. The output of `rand_xoshiro` is stable, but the distributions in `rand` may change in
//! any minor version. This crate therefore implements the few distributions that tests need.

use std::time::Duration;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng};

/// A seeded random number generator.
#[derive(Debug, Clone)]
pub struct SeededRng(SplitMix64);

impl SeededRng {
    /// Creates a generator from a seed.
    pub fn new(seed: u64) -> Self {
        Self(SplitMix64::seed_from_u64(seed))
    }

    /// Returns a uniformly distributed `u64`.
    pub fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns random bytes.
    pub fn bytes(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length.next_multiple_of(8)];
        self.0.fill_bytes(&mut bytes);
        bytes.truncate(length);
        bytes
    }

    /// Returns a number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.next_u64() % (high - low + 1)
    }

    /// Returns `true` with a probability of `percent` percent.
    pub fn percent_chance(&mut self, percent: u64) -> bool {
        self.between(0, 99) < percent
    }

    /// Returns a duration of `low..=high` whole milliseconds. Tokio's timers have millisecond resolution.
    pub fn millis_between(&mut self, low: u64, high: u64) -> Duration {
        Duration::from_millis(self.between(low, high))
    }

    /// Returns one of the choices.
    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.between(0, choices.len() as u64 - 1) as usize]
    }

    /// Derives an independent generator, so that drawing more values from one does not affect the other.
    pub fn fork(&mut self) -> Self {
        Self::new(self.next_u64())
    }
}

#[test]
fn sequence_is_stable_for_fixed_seed() {
    let mut rng = SeededRng::new(0);
    assert_eq!(rng.next_u64(), 0xe220_a839_7b1d_cdaf);
    assert_eq!(rng.bytes(3), [0xf4, 0x65, 0xb9]);
    assert_eq!(rng.between(1, 100), 80);
}
