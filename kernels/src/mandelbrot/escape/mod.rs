//! The `f64` escape-time loop for z <- z² + c, with bit-identical results on every machine.
//!
//! # Definition
//!
//! For the point c = (re, im), z = (x, y) starts at 0, and one iteration is
//! `(x, y) <- (fma(x, x, fma(-y, y, re)), fma(x + x, y, im))`. A point's iteration count is the number of iterations
//! until `fma(x, x, y * y) > 4`, capped at the iteration limit. For smooth coloring, an escaped point then runs extra
//! iterations until |z|² > 2^16. These do not add to its count. The test after the first iteration is accurate even
//! where it would round to 4. The `scalar` module implements this definition directly.
//!
//! # SIMD implementation
//!
//! The SIMD algorithm is written once, as macros:
//!
//! - `lockstep` starts neighboring pixels together, and runs *blocks* of iterations with one escape check per block.
//! - `main_loop` continues the pixels that outlast their neighbors, and refills the lanes that finish.
//! - `exact_count` finds the iteration within a block at which a pixel escaped.
//! - `periodicity` and `interior` prove that a pixel never escapes, long before it reaches the limit.
//!
//! `portable`, `avx2`, `avx512` and `neon` each expand the macros and define the vector operations that the macros
//! call. `feed` supplies the pixels. To force an instruction set, set the environment variable `TITAN_SIMD` to its
//! name. The variable is read once per process.

#[macro_use]
mod main_loop;
#[macro_use]
mod exact_count;
#[macro_use]
mod interior;
#[macro_use]
mod lockstep;
#[macro_use]
mod periodicity;
#[cfg(target_arch = "x86_64")]
mod avx2;
#[cfg(target_arch = "x86_64")]
mod avx512;
mod feed;
#[cfg(target_arch = "aarch64")]
mod neon;
mod portable;
pub(crate) mod scalar;
#[cfg(test)]
mod tests;

pub use crate::kernel::Cancelled;
pub use crate::simd::Simd;

use super::deep::{DeepPixelGroup, PerturbationReference};
use super::grid::{Rect, SampleGrid};
use super::rules::IterationRules;
use crate::CancelFlag;
use feed::PixelFeed;

/// Rounds a value between 0 and 2^51 to the nearest integer.
///
/// Adding 2^52 leaves the integer in the low bits of the mantissa. This is faster than an `as` cast, which must also
/// handle NaN and out-of-range values.
#[inline(always)]
pub(super) fn round_to_u64(value: f64) -> u64 {
    (value + TWO_POW_52).to_bits() ^ TWO_POW_52.to_bits()
}

/// 2^52, the smallest `f64` whose unit in the last place is 1.
pub(super) const TWO_POW_52: f64 = 4_503_599_627_370_496.0;

/// A point has escaped once |z|² exceeds this value.
pub(super) const BAILOUT_SQUARED: f64 = 4.0;

/// The extra iterations for smooth coloring stop once |z|² exceeds this value.
pub(super) const SMOOTH_BAILOUT_SQUARED: f64 = 65536.0;

/// The results of a batch of finished pixels. All slices have the same length.
#[derive(Debug, Clone, Copy)]
pub struct PixelBatch<'a> {
    /// Row-major index of each pixel within its rectangle.
    pub indices: &'a [u64],
    /// Number of iterations until each pixel escaped, or the iteration limit if it did not escape.
    pub counts: &'a [u32],
    /// The count plus the extra iterations for smooth coloring.
    pub total_iterations: &'a [f64],
    /// |z|² after the last iteration. Unspecified for pixels that did not escape.
    pub magnitudes_squared: &'a [f64],
}

/// Receives finished pixels. Each pixel is passed exactly once, in no particular order.
///
/// Implementations should be `#[inline(always)]`, so that they are compiled with the caller's target features.
pub trait Painter {
    /// Whether the painter reads [`PixelBatch::total_iterations`] and [`PixelBatch::magnitudes_squared`]. If not, the
    /// extra iterations for smooth coloring are skipped.
    const NEEDS_MAGNITUDE: bool;

    /// Paints a batch of finished pixels.
    fn paint_batch(&mut self, batch: PixelBatch<'_>);

    /// Paints the pixel at `index`, which never escapes.
    fn paint_interior(&mut self, index: u64);
}

/// Calls `$function` in the module for `$simd`. Falls back to the fastest available instruction set if the CPU does not
/// support `$simd`.
macro_rules! dispatch {
    ($simd:expr, $function:ident($($argument:expr),*)) => {
        match $simd.or_fallback() {
            Simd::Portable => portable::$function($($argument),*),
            #[cfg(target_arch = "aarch64")]
            #[expect(unsafe_code, reason = "calls a `target_feature` function")]
            // SAFETY: every aarch64 CPU supports NEON.
            Simd::Neon => unsafe { neon::$function($($argument),*) },
            #[cfg(not(target_arch = "aarch64"))]
            Simd::Neon => unreachable!("`or_fallback` returns NEON only on aarch64"),
            #[cfg(target_arch = "x86_64")]
            #[expect(unsafe_code, reason = "calls a `target_feature` function")]
            // SAFETY: `or_fallback` returns only instruction sets that the CPU supports.
            Simd::Avx2 => unsafe { avx2::$function($($argument),*) },
            #[cfg(target_arch = "x86_64")]
            #[expect(unsafe_code, reason = "calls a `target_feature` function")]
            // SAFETY: `or_fallback` returns only instruction sets that the CPU supports.
            Simd::Avx512 => unsafe { avx512::$function($($argument),*) },
            #[cfg(not(target_arch = "x86_64"))]
            Simd::Avx2 | Simd::Avx512 => unreachable!("`or_fallback` returns AVX only on x86-64"),
        }
    };
}

/// Computes every pixel of `rect` and passes the results to `painter`. Checks `cancel` every few milliseconds.
///
/// # Errors
/// Returns [`Cancelled`] if `cancel` is set, in which case some pixels have not been painted.
pub fn compute<P: Painter>(
    simd: Simd,
    grid: &SampleGrid,
    rect: Rect,
    rules: IterationRules,
    painter: &mut P,
    cancel: &CancelFlag,
) -> Result<(), Cancelled> {
    let feed = PixelFeed::new(grid, rect, rules);
    dispatch!(simd, run_main_loop(feed, rules, painter, cancel))
}

/// Returns the number of pixels that the perturbation loop of `simd` iterates together.
pub(super) fn deep_group_lane_count(simd: Simd) -> usize {
    dispatch!(simd, deep_group_lane_count())
}

/// Iterates a group by perturbation until at least half of its pixels have finished or have a delta from the reference
/// orbit that is too small for `f64`.
pub(super) fn iterate_deep_group(
    simd: Simd,
    reference: &PerturbationReference,
    group: &mut DeepPixelGroup,
    max_iterations: u32,
    cancel: &CancelFlag,
) -> Result<(), Cancelled> {
    dispatch!(simd, iterate_deep_group(reference, group, max_iterations, cancel))
}

/// Runs z <- z² + c on independent vectors without escape checks, to measure the CPU's peak iteration rate.
///
/// Runs at least one iteration. Returns the total number of iterations over all lanes.
pub fn run_bare_iterations(simd: Simd, iterations: u32) -> u64 {
    let iterations = iterations.max(1);
    dispatch!(simd, run_bare_iterations(iterations))
}
