//! Bivariate linear approximation (BLA), extended to third order, which skips many iterations in one step.
//!
//! Let Z be the reference orbit, z a pixel's delta from it, and c the pixel's offset from the image's center. One
//! iteration is z <- 2Zz + z² + c. While z⁴ is negligible, any number of iterations combine into a single *step*:
//! z <- w + Qw² + Sw³ + Bc, where w = Az. The coefficients A, B, Q and S depend only on the reference orbit.

use super::orbit::{ReferenceOrbit, TINY_THRESHOLD};
use super::scaled_complex::ScaledComplex;

/// The shortest step covers `2^MIN_LEVEL` iterations. Shorter steps would cost more than they save.
const MIN_LEVEL: u32 = 2;

/// Size of the table per iteration of the reference orbit. The first level has one step per `2^MIN_LEVEL` iterations.
/// Each further level has half as many steps as the previous one, so the table is twice the size of the first level.
pub(super) const TABLE_BYTES_PER_ITERATION: u64 = (2 * size_of::<BlaStep>() as u64) >> MIN_LEVEL;

/// Maximum relative error of a step.
const MAX_RELATIVE_ERROR: f64 = 1.0 / (1u64 << 48) as f64;

/// Maximum ratio of a step's quadratic term to its linear term.
///
/// With a larger ratio, Z + z may come close to 0 partway through the step. The polynomial would still hold, but the
/// pixel would lose precision, because it would skip the iteration at which it must restart at the orbit's first point.
const MAX_QUADRATIC_RATIO: f64 = 1.0 / 16.0;

/// 2^900, the limit on the coefficients of a usable step. Larger coefficients would overflow `f64`.
const MAX_COEFFICIENT: f64 = f64::from_bits((1023 + 900) << 52);

/// The coefficients A, B, Q and S of one BLA step, each as `[re, im]`.
#[derive(Debug, Clone, Copy)]
pub(in crate::mandelbrot) struct BlaStep {
    pub(in crate::mandelbrot) a: [f64; 2],
    pub(in crate::mandelbrot) b: [f64; 2],
    pub(in crate::mandelbrot) q: [f64; 2],
    pub(in crate::mandelbrot) s: [f64; 2],
    /// The step can be applied only if |z| is below this radius. An unusable step has a radius of 0.
    pub(in crate::mandelbrot) radius: f64,
}

/// The BLA steps for a reference orbit, grouped by length.
#[derive(Debug)]
pub(super) struct BlaTable {
    /// Level n holds consecutive steps of 2^(n + [`MIN_LEVEL`]) iterations each, starting at orbit index 1.
    levels: Vec<Vec<BlaStep>>,
    /// The last orbit index that a step can reach.
    pub(super) last_index: usize,
}

impl BlaTable {
    /// Builds the table for pixels that are within `max_offset` of the center and run for at most `max_iterations`.
    pub(super) fn new(orbit: &ReferenceOrbit, max_iterations: usize, max_offset: ScaledComplex) -> Self {
        // The maximum |c| may be too small for one `f64`, so represent it as the product of two factors.
        let max_offset_factors = max_offset.max_norm_factors();
        let last_index = orbit.last_index().min(max_iterations);
        let (chunks, _) = orbit.points[1..last_index].as_chunks::<{ 1 << MIN_LEVEL }>();
        let merge_chunk = |points: &[[f64; 2]; 1 << MIN_LEVEL]| {
            points[1..].iter().fold(BlaStep::for_iteration(points[0]), |step, point| {
                step.merge(&BlaStep::for_iteration(*point), max_offset_factors)
            })
        };
        let mut level: Vec<BlaStep> = chunks.iter().map(merge_chunk).collect();
        let mut levels = Vec::new();
        while !level.is_empty() {
            let next_level =
                level.as_chunks().0.iter().map(|[first, second]| first.merge(second, max_offset_factors)).collect();
            levels.push(std::mem::replace(&mut level, next_level));
        }
        Self { levels, last_index }
    }

    /// Returns the steps that start at orbit index `index` with their lengths in iterations, shortest first.
    #[inline(always)]
    pub(super) fn steps_at(&self, index: usize) -> impl Iterator<Item = (&BlaStep, usize)> {
        // A step of 2^k iterations starts only where `index - 1` is a multiple of 2^k.
        let table_position = index.wrapping_sub(1);
        (MIN_LEVEL..table_position.trailing_zeros() + 1)
            .zip(&self.levels)
            .map_while(move |(log2_len, level)| Some((level.get(table_position >> log2_len)?, 1 << log2_len)))
    }
}

impl BlaStep {
    /// Applies the step to the delta `z` of the pixel at offset `c`. Both may be too small for `f64`.
    pub(super) fn apply(&self, z: ScaledComplex, c: ScaledComplex) -> ScaledComplex {
        let Self { a, b, q, s, .. } = *self;
        let w = z.mul_parts(a[0], a[1]);
        let linear = w.add(c.mul_parts(b[0], b[1]));
        // If w is this small, w² is negligible even when multiplied by the largest allowed coefficient.
        if w.exponent() < -1000 {
            return linear;
        }
        let factor = ScaledComplex::new(q[0], q[1], 0).add(w.mul_parts(s[0], s[1]));
        linear.add(w.mul(w).mul(factor))
    }

    /// Returns the step for a single iteration at the given reference point.
    fn for_iteration([re, im]: [f64; 2]) -> Self {
        let a = [re + re, im + im];
        let inverse_a = complex_inverse(a);
        let radius = if a[0].abs().max(a[1].abs()) < TINY_THRESHOLD { 0.0 } else { f64::INFINITY };
        Self { a, b: [1.0, 0.0], q: complex_mul(inverse_a, inverse_a), s: [0.0; 2], radius }
    }

    /// Returns the step that applies `self` and then `next`. The product of `max_offset_factors` is the maximum |c|.
    fn merge(&self, next: &Self, max_offset_factors: [f64; 2]) -> Self {
        let [a, b] = [self.a, self.b].map(|coefficient| complex_mul(next.a, coefficient));
        let b = [b[0] + next.b[0], b[1] + next.b[1]];
        let l1_norm = |[re, im]: [f64; 2]| re.abs() + im.abs();
        let inverse_next_a = complex_inverse(next.a);
        let q = complex_mul(self.q, inverse_next_a);
        let [q_product, s] = [complex_mul(q, next.q), complex_mul(complex_mul(self.s, inverse_next_a), inverse_next_a)];
        let s = [0, 1].map(|i| s[i] + 2.0 * q_product[i] + next.s[i]);
        let q = [q[0] + next.q[0], q[1] + next.q[1]];
        // Multiplying in this order avoids intermediate overflow and underflow.
        let max_c_term = l1_norm(self.b) * max_offset_factors[0] * max_offset_factors[1];
        // Bound the two terms that the merged step omits: 2·Q₂·A₂·B₁·c·z and the z⁴ term. Subscript 1 refers to `self`,
        // and subscript 2 to `next`.
        let q2_a2_norm = l1_norm(next.q) * l1_norm(next.a);
        let q_norm = l1_norm(self.q);
        let quartic_bound = q2_a2_norm * (q_norm * q_norm + 2.0 * l1_norm(self.s))
            + 3.0 * l1_norm(next.s) * l1_norm(next.a) * l1_norm(next.a) * q_norm;
        let next_radius = next.radius - max_c_term;
        let next_radius = if quartic_bound * next_radius * next_radius * next_radius <= MAX_RELATIVE_ERROR {
            next_radius
        } else {
            libm::cbrt(MAX_RELATIVE_ERROR / quartic_bound).min(next_radius)
        };
        let radius = (next_radius / l1_norm(self.a)).min(MAX_QUADRATIC_RATIO / (l1_norm(q) * l1_norm(a)));
        let is_usable = [a, b, q, s].into_iter().all(|coefficient| l1_norm(coefficient) < MAX_COEFFICIENT)
            && 2.0 * q2_a2_norm * max_c_term <= MAX_RELATIVE_ERROR;
        Self { a, b, q, s, radius: if is_usable { radius.min(self.radius).max(0.0) } else { 0.0 } }
    }
}

fn complex_inverse([re, im]: [f64; 2]) -> [f64; 2] {
    let norm_squared = re * re + im * im;
    [re / norm_squared, -im / norm_squared]
}

#[inline(always)]
fn complex_mul([a, b]: [f64; 2], [c, d]: [f64; 2]) -> [f64; 2] {
    [a * c - b * d, a * d + b * c]
}
