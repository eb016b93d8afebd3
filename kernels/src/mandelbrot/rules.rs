//! The rules by which points are iterated: the iteration limit and the version of the arithmetic.

use serde::{Deserialize, Serialize};

/// Number of extra iterations for smooth coloring that suffices for nearly every escaped point. Only an orbit that
/// escapes close to ±2 needs more, because it then stays near the repelling fixed point at 2.
pub(super) const USUAL_SMOOTHING_ITERATIONS: u32 = 8;

/// A version of the arithmetic. A render keeps the version that it was started with, so that tiles from before and
/// after an upgrade match.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Arithmetic {
    /// For batches that were stored in format 3 or older. Counts and smooth colors are inaccurate near c = -2, and
    /// shading misses a filament that passes between two samples.
    Format3,
    Current,
}

/// Everything except its position that determines the result of iterating a point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IterationRules {
    pub(super) max_iterations: u32,
    pub(super) arithmetic: Arithmetic,
}

impl IterationRules {
    /// Returns the rules of a new render.
    pub fn new(max_iterations: u32) -> Self {
        Self { max_iterations, arithmetic: Arithmetic::Current }
    }

    /// Returns the maximum number of extra `f64` iterations for smooth coloring after a point has escaped.
    pub(super) fn max_smoothing_iterations(self) -> u32 {
        match self.arithmetic {
            Arithmetic::Format3 => USUAL_SMOOTHING_ITERATIONS,
            // The distance from the fixed point quadruples in each iteration, so this is enough for 2^-120.
            Arithmetic::Current => 64,
        }
    }
}
