//! Seeded random numbers for tests and the simulation.
//!
//! A seed must give the same draws on every machine and in every version, because regression tests name the seeds that found rare races.
//! `rand_xoshiro` keeps its streams stable. The distributions of `rand` may change in any minor version, so the few that tests need are here.

use std::time::Duration;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{RngCore, SeedableRng};

/// A seeded random number generator.
#[derive(Debug, Clone)]
pub struct Random(SplitMix64);

impl Random {
    /// Creates the generator for a seed.
    pub fn new(seed: u64) -> Self {
        Self(SplitMix64::seed_from_u64(seed))
    }

    /// Returns the next number.
    pub fn draw(&mut self) -> u64 {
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
        low + self.draw() % (high - low + 1)
    }

    /// Returns true with the given probability.
    pub fn chance(&mut self, percent: u64) -> bool {
        self.between(0, 99) < percent
    }

    /// Returns a duration of `low..=high` milliseconds, the resolution of tokio's timers.
    pub fn millis(&mut self, low: u64, high: u64) -> Duration {
        Duration::from_millis(self.between(low, high))
    }

    /// Returns one of the choices.
    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.between(0, choices.len() as u64 - 1) as usize]
    }

    /// Splits off an independent generator, so that extra draws from one do not change the other.
    pub fn fork(&mut self) -> Self {
        Self::new(self.draw())
    }
}

#[test]
fn a_seed_always_gives_the_same_draws() {
    let mut random = Random::new(0);
    assert_eq!(random.draw(), 0xe220_a839_7b1d_cdaf);
    assert_eq!(random.bytes(3), [0xf4, 0x65, 0xb9]);
    assert_eq!(random.between(1, 100), 80);
}
