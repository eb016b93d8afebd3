//! The scalar escape loop, which defines the results that the SIMD code must reproduce.
//!
//! It also computes the few points with |c| very close to 2, which need an escape check after every iteration.

use super::{BAILOUT_SQUARED, Cancelled, SMOOTH_BAILOUT_SQUARED};
use crate::CancelFlag;
use crate::mandelbrot::rules::{Arithmetic, IterationRules, USUAL_SMOOTHING_ITERATIONS};

/// Number of iterations between cancellation checks. This many iterations take a few milliseconds if FMA is emulated in
/// software.
const CANCEL_CHECK_ITERATIONS: u32 = 1 << 16;

/// The result of iterating one point.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct EscapeResult {
    /// Number of iterations until the point escaped, or the iteration limit if it did not escape.
    pub(crate) count: u32,
    /// `count` plus the extra iterations for smooth coloring.
    pub(crate) total_iterations: u32,
    /// |z|² after the last iteration.
    pub(crate) magnitude_squared: f64,
}

impl EscapeResult {
    /// Returns the result of a point that did not escape.
    pub(crate) fn interior(max_iterations: u32) -> Self {
        Self { count: max_iterations, total_iterations: max_iterations, magnitude_squared: 0.0 }
    }

    /// Returns the count, plus any iterations beyond the usual that smooth coloring needed.
    ///
    /// Next to c = -2, the count jumps from 1 to the depth of the zoom while the colors are continuous. This value
    /// follows the colors, so it is the one to use for choosing a palette's start or an iteration limit.
    pub(crate) fn effective_count(&self) -> u32 {
        self.count.max(self.total_iterations.saturating_sub(USUAL_SMOOTHING_ITERATIONS))
    }
}

/// Iterates the point c = (re, im) until it escapes or reaches the iteration limit.
///
/// # Errors
/// Returns [`Cancelled`] if `cancel` is set.
#[inline(always)]
pub(crate) fn iterate_point(
    re: f64,
    im: f64,
    rules: IterationRules,
    cancel: &CancelFlag,
) -> Result<EscapeResult, Cancelled> {
    // |c|² - 4, in a form that does not cancel near c = -2.
    if rules.arithmetic == Arithmetic::Current && (re - 2.0).mul_add(re + 2.0, im * im) > 0.0 {
        return Ok(run_smoothing_iterations((re, im), (re, im), 1, rules));
    }
    let mut x = 0.0;
    let mut y = 0.0;
    let mut count = 0;
    while count < rules.max_iterations && magnitude_squared(x, y) <= BAILOUT_SQUARED {
        (x, y) = iterate_once(x, y, re, im);
        count += 1;
        if count % CANCEL_CHECK_ITERATIONS == 0 && cancel.is_set() {
            return Err(Cancelled);
        }
    }
    Ok(run_smoothing_iterations((x, y), (re, im), count, rules))
}

/// Runs the extra iterations for smooth coloring if the point has escaped, and returns the final result.
#[inline(always)]
fn run_smoothing_iterations(
    (mut x, mut y): (f64, f64),
    (re, im): (f64, f64),
    count: u32,
    rules: IterationRules,
) -> EscapeResult {
    let mut total_iterations = count;
    while count < rules.max_iterations
        && total_iterations < count.saturating_add(rules.max_smoothing_iterations())
        && magnitude_squared(x, y) <= SMOOTH_BAILOUT_SQUARED
    {
        (x, y) = iterate_once(x, y, re, im);
        total_iterations += 1;
    }
    EscapeResult { count, total_iterations, magnitude_squared: magnitude_squared(x, y) }
}

#[inline(always)]
fn magnitude_squared(x: f64, y: f64) -> f64 {
    x.mul_add(x, y * y)
}

#[inline(always)]
fn iterate_once(x: f64, y: f64, re: f64, im: f64) -> (f64, f64) {
    (x.mul_add(x, (-y).mul_add(y, re)), (x + x).mul_add(y, im))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn iteration_count(re: f64, im: f64, max_iterations: u32) -> u32 {
        iterate_point(re, im, IterationRules::new(max_iterations), &CancelFlag::default()).unwrap().count
    }

    #[test]
    fn counts_match_hand_computed_orbits() {
        assert_eq!(iteration_count(0.0, 0.0, 1000), 1000);
        assert_eq!(iteration_count(-2.0, 0.0, 1000), 1000);
        assert_eq!(iteration_count(3.0, 0.0, 1000), 1);
        assert_eq!(iteration_count(1.0, 0.0, 1000), 3); // 0, 1, 2, 5
        assert_eq!(iteration_count(3.0, 0.0, 1), 1);
        assert_eq!(iteration_count(-2.0, 1e-11, 1000), 1);
    }

    #[test]
    fn smoothing_applies_only_to_escaped_points() {
        let escaped = iterate_point(1.0, 0.0, IterationRules::new(1000), &CancelFlag::default()).unwrap();
        // After the escape, z takes the values 5, 26 and 677.
        assert_eq!((escaped.count, escaped.total_iterations, escaped.magnitude_squared), (3, 5, 677.0 * 677.0));
        let interior = iterate_point(0.0, 0.0, IterationRules::new(5), &CancelFlag::default()).unwrap();
        assert_eq!((interior.count, interior.total_iterations), (5, 5));
    }

    #[test]
    fn cancellation_stops_long_orbit() {
        let cancel = CancelFlag::default();
        cancel.set();
        assert_eq!(iterate_point(0.0, 0.0, IterationRules::new(u32::MAX - 1), &cancel), Err(Cancelled));
    }
}
