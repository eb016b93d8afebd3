//! Draws random numbers, bytes and text from bolero's current driver: the source of randomness for one fuzz input,
//! which is either a seeded generator or a finite buffer from the fuzzer.

use bolero::{Any, any};

/// Values at the limits of integer types and encodings, where code often changes its behavior.
const BOUNDARY_VALUES: [u64; 12] =
    [0, 1, 2, 127, 255, 256, 65_535, 1 << 20, u32::MAX as u64, 1 << 32, i64::MAX as u64, u64::MAX];

/// Draws a number in `0..limit`. `limit` must not be 0.
pub fn below(limit: usize) -> usize {
    (0..limit).any()
}

/// Returns `true` with a probability of 1 in `n`.
pub fn one_in(n: usize) -> bool {
    // Compare with `n - 1` rather than 0: a driver that has run out of bytes always draws 0, and that should yield
    // `false`.
    below(n) == n - 1
}

/// Draws one of the choices.
pub fn pick<T: Copy>(choices: &[T]) -> T {
    choices[below(choices.len())]
}

/// Draws a number, biased toward small values and boundary values.
pub fn number() -> u64 {
    match below(4) {
        0 | 1 => below(8) as u64,
        2 => pick(&BOUNDARY_VALUES),
        _ => any(),
    }
}

/// Draws fewer than `limit` bytes.
pub fn bytes(limit: usize) -> Vec<u8> {
    (0..below(limit)).map(|_| any()).collect()
}

/// Draws fewer than `limit` fragments and concatenates them.
pub fn text(fragments: &[&str], limit: usize) -> String {
    (0..below(limit)).map(|_| pick(fragments)).collect()
}
