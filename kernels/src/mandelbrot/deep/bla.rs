//! Approximation steps (BLA) of third order. The delta z between a pixel's orbit and the reference orbit Z changes by
//! z <- 2Zz + z² + c. While z⁴ is negligible, any number of iterations combine to z <- w + Qw² + Sw³ + Bc, where w = Az.

use super::orbit::{Orbit, TINY};
use super::wide::Wide;

/// The shortest step has 2^this iterations. For shorter ones, the table would cost more than it saves.
const MIN_LEVEL: u32 = 2;

/// Bytes of the table per iteration. Each level has half as many entries as the previous one.
pub(super) const BYTES_PER_STEP: u64 = (2 * size_of::<Bla>() as u64) >> MIN_LEVEL;

/// Maximum relative error of a step.
const ERROR: f64 = 1.0 / (1u64 << 48) as f64;

/// Maximum ratio of a step's quadratic term to its linear term. A delta with a larger one may cancel a reference point within the step.
/// The polynomial would still hold, but the pixel would miss its rebase and lose precision.
const MAX_QUADRATIC: f64 = 1.0 / 16.0;

/// Maximum coefficient of a usable step. Larger ones would overflow f64.
const MAX_COEFFICIENT: f64 = f64::from_bits((1023 + 900) << 52);

/// The coefficients of one approximation step.
#[derive(Debug, Clone, Copy)]
pub(in crate::mandelbrot) struct Bla {
    pub(in crate::mandelbrot) a: [f64; 2],
    pub(in crate::mandelbrot) b: [f64; 2],
    pub(in crate::mandelbrot) q: [f64; 2],
    pub(in crate::mandelbrot) s: [f64; 2],
    /// The step is valid while |z| is below this.
    pub(in crate::mandelbrot) radius: f64,
}

/// All steps along a reference orbit.
#[derive(Debug)]
pub(super) struct BlaTable {
    /// The steps of level n are 2^(n + [`MIN_LEVEL`]) iterations long, and follow each other from index 1 on.
    levels: Vec<Vec<Bla>>,
    /// No step leads beyond this index.
    pub(super) last_index: usize,
}

impl BlaTable {
    /// Builds the table for pixels that are at most `reach` from the center and make at most `limit` iterations.
    pub(super) fn of(orbit: &Orbit, limit: usize, reach: Wide) -> Self {
        let reach = reach.factors();
        let last_index = orbit.last().min(limit);
        let (chunks, _) = orbit.points[1..last_index].as_chunks::<{ 1 << MIN_LEVEL }>();
        let shortest = |points: &[[f64; 2]; 1 << MIN_LEVEL]| {
            points[1..].iter().fold(Bla::single(points[0]), |bla, point| bla.then(&Bla::single(*point), reach))
        };
        let mut level: Vec<Bla> = chunks.iter().map(shortest).collect();
        let mut levels = Vec::new();
        while !level.is_empty() {
            let next = level.as_chunks().0.iter().map(|[first, second]| first.then(second, reach)).collect();
            levels.push(std::mem::replace(&mut level, next));
        }
        Self { levels, last_index }
    }

    /// Returns the steps that start at an index, with their lengths, from the shortest to the longest.
    #[inline(always)]
    pub(super) fn starting_at(&self, index: usize) -> impl Iterator<Item = (&Bla, usize)> {
        let offset = index.wrapping_sub(1);
        (MIN_LEVEL..offset.trailing_zeros() + 1)
            .zip(&self.levels)
            .map_while(move |(power, level)| Some((level.get(offset >> power)?, 1 << power)))
    }
}

impl Bla {
    /// Applies the step to a delta with an extended exponent.
    pub(super) fn apply(&self, z: Wide, c: Wide) -> Wide {
        let Self { a, b, q, s, .. } = *self;
        let w = z.times(a[0], a[1]);
        let linear = w.plus(c.times(b[0], b[1]));
        // No coefficient is large enough to make the square of such a number matter.
        if w.exponent() < -1000 {
            return linear;
        }
        let factor = Wide::new(q[0], q[1], 0).plus(w.times(s[0], s[1]));
        linear.plus(w.product(w).product(factor))
    }

    fn single([re, im]: [f64; 2]) -> Self {
        let a = [re + re, im + im];
        let inverse = inverse(a);
        let radius = if a[0].abs().max(a[1].abs()) < TINY { 0.0 } else { f64::INFINITY };
        Self { a, b: [1.0, 0.0], q: product(inverse, inverse), s: [0.0; 2], radius }
    }

    /// Joins this and the next.
    fn then(&self, next: &Self, reach: [f64; 2]) -> Self {
        let [a, b] = [self.a, self.b].map(|factor| product(next.a, factor));
        let b = [b[0] + next.b[0], b[1] + next.b[1]];
        let size = |[re, im]: [f64; 2]| re.abs() + im.abs();
        let inverse = inverse(next.a);
        let q = product(self.q, inverse);
        let [both, s] = [product(q, next.q), product(product(self.s, inverse), inverse)];
        let s = [0, 1].map(|i| s[i] + 2.0 * both[i] + next.s[i]);
        let q = [q[0] + next.q[0], q[1] + next.q[1]];
        // In this order no product leaves the range of numbers.
        let moved = size(self.b) * reach[0] * reach[1];
        // Bounds what is left out: 2·Q₂·A₂·B₁·c for each z, and the fourth power of z.
        let bend = size(next.q) * size(next.a);
        let own = size(self.q);
        let fourth = bend * (own * own + 2.0 * size(self.s)) + 3.0 * size(next.s) * size(next.a) * size(next.a) * own;
        let near = next.radius - moved;
        let near = if fourth * near * near * near <= ERROR { near } else { libm::cbrt(ERROR / fourth).min(near) };
        let radius = (near / size(self.a)).min(MAX_QUADRATIC / (size(q) * size(a)));
        let is_small =
            [a, b, q, s].into_iter().all(|factor| size(factor) < MAX_COEFFICIENT) && 2.0 * bend * moved <= ERROR;
        Self { a, b, q, s, radius: if is_small { radius.min(self.radius).max(0.0) } else { 0.0 } }
    }
}

fn inverse([re, im]: [f64; 2]) -> [f64; 2] {
    let square = re * re + im * im;
    [re / square, -im / square]
}

#[inline(always)]
fn product([a, b]: [f64; 2], [c, d]: [f64; 2]) -> [f64; 2] {
    [a * c - b * d, a * d + b * c]
}
