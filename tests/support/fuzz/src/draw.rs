//! Draws the parts of an input from bolero's current driver.

use bolero::{Any, any};

/// Numbers at the limits of types and encodings, where code often changes its behavior.
const EDGES: [u64; 12] = [0, 1, 2, 127, 255, 256, 65_535, 1 << 20, u32::MAX as u64, 1 << 32, i64::MAX as u64, u64::MAX];

/// Draws a number below `end`, which must not be 0.
pub fn below(end: usize) -> usize {
    (0..end).any()
}

/// Returns true in one of `cases` draws, on average.
pub fn one_in(cases: usize) -> bool {
    // A driver that has run out of bytes draws zeros, which must not select the rare case.
    below(cases) == cases - 1
}

/// Draws one of the choices.
pub fn pick<T: Copy>(choices: &[T]) -> T {
    choices[below(choices.len())]
}

/// Draws a number that is often small or at a limit.
pub fn number() -> u64 {
    match below(4) {
        0 | 1 => below(8) as u64,
        2 => pick(&EDGES),
        _ => any(),
    }
}

/// Draws fewer than `end` bytes.
pub fn bytes(end: usize) -> Vec<u8> {
    (0..below(end)).map(|_| any()).collect()
}

/// Draws fewer than `end` pieces, and joins them.
pub fn text(pieces: &[&str], end: usize) -> String {
    (0..below(end)).map(|_| pick(pieces)).collect()
}
