//! A deterministic SplitMix64 random number generator with independent streams per seed.
//!
//! See Steele, Lea and Flood, *Fast Splittable Pseudorandom Number Generators*, OOPSLA 2014.

/// The state increment: the odd integer closest to 2^64 divided by the golden ratio.
const GOLDEN_GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

/// A random number generator whose output depends only on a seed and a stream index.
#[derive(Debug, Clone)]
pub(super) struct StreamRng {
    state: u64,
}

impl StreamRng {
    pub(super) fn new(seed: u64, stream: u64) -> Self {
        let seed_hash = mix(seed.wrapping_add(GOLDEN_GAMMA));
        Self { state: mix(seed_hash ^ mix(stream)) }
    }

    fn next_u64(&mut self) -> u64 {
        self.state = self.state.wrapping_add(GOLDEN_GAMMA);
        mix(self.state)
    }

    /// Returns a multiple of 2^-53 in `0.0..1.0`.
    pub(super) fn next_f64(&mut self) -> f64 {
        const SCALE: f64 = 1.0 / (1u64 << 53) as f64;
        (self.next_u64() >> 11) as f64 * SCALE
    }

    /// Returns a value in `low..high`. Rounding can also produce `high`.
    pub(super) fn next_in_range(&mut self, low: f64, high: f64) -> f64 {
        low + (high - low) * self.next_f64()
    }

    /// Returns an integer in `1..=max`.
    pub(super) fn next_from_one_to(&mut self, max: u32) -> u32 {
        1 + (self.next_u64() % u64::from(max)) as u32
    }
}

/// The SplitMix64 finalizer. Every input bit affects every output bit.
fn mix(value: u64) -> u64 {
    let value = (value ^ value >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ value >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ value >> 31
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_splitmix64_reference_values() {
        let mut rng = StreamRng { state: 1_234_567 };
        let samples = [rng.next_u64(), rng.next_u64(), rng.next_u64()];
        assert_eq!(samples, [6_457_827_717_110_365_317, 3_203_168_211_198_807_973, 9_817_491_932_198_370_423]);
    }

    #[test]
    fn samples_are_in_range_with_expected_mean() {
        let mut rng = StreamRng::new(1, 0);
        let samples: Vec<f64> = (0..10_000).map(|_| rng.next_f64()).collect();
        assert!(samples.iter().all(|x| (0.0..1.0).contains(x)));
        assert!((samples.iter().sum::<f64>() / 10_000.0 - 0.5).abs() < 0.02);
        assert!((0..100).all(|_| (1..=3).contains(&rng.next_from_one_to(3))));
    }

    #[test]
    fn seeds_and_streams_yield_distinct_values() {
        let first_value = |seed, stream| StreamRng::new(seed, stream).next_u64();
        let mut samples: Vec<u64> =
            (0..30).flat_map(|seed| (0..30).map(move |stream| first_value(seed, stream))).collect();
        samples.sort_unstable();
        samples.dedup();
        assert_eq!(samples.len(), 900);
    }
}
