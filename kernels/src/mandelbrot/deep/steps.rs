//! Many steps at once. The difference z between a pixel's orbit and the centre's changes by z <- 2Zz + z² + c. Any number of steps together is
//! z <- w + Qw² + Sw³ + Bc with w = Az, while z is so small that its fourth power doesn't matter.

use super::orbit::{Orbit, TINY};
use super::wide::Wide;

/// The fewest steps that are joined, as a power of two: for fewer the table would cost more than it saves.
const LEAST: u32 = 2;

/// Bytes of all leaps for each step: those of a row take half of the room that the row before takes.
pub(super) const BYTES_PER_STEP: u64 = (2 * size_of::<Leap>() as u64) >> LEAST;

/// Largest error of a step, as a part of its result.
const ERROR: f64 = 1.0 / (1u64 << 48) as f64;

/// Largest factors that are joined: beyond them numbers leave the range of f64.
const MOST_FACTOR: f64 = f64::from_bits((1023 + 900) << 52);

/// Some steps at once.
#[derive(Debug, Clone, Copy)]
pub(in crate::mandelbrot) struct Leap {
    /// Factor of z.
    pub(in crate::mandelbrot) a: [f64; 2],
    /// Factor of c.
    pub(in crate::mandelbrot) b: [f64; 2],
    /// Factor of the square of a·z.
    pub(in crate::mandelbrot) q: [f64; 2],
    /// Factor of its third power.
    pub(in crate::mandelbrot) s: [f64; 2],
    /// Size below which z may take it.
    pub(super) radius: f64,
}

/// All leaps along an orbit. Those of row r are 2^(r + [`LEAST`]) steps long and follow each other from point 1 on.
#[derive(Debug)]
pub(super) struct Leaps(Vec<Vec<Leap>>);

impl Leaps {
    /// Joins an orbit's first steps, for pixels whose c is at most `reach`.
    pub(super) fn of(orbit: &Orbit, steps: usize, reach: Wide) -> Self {
        let reach = reach.factors();
        let join = |row: &[Leap]| row.as_chunks().0.iter().map(|[one, next]| one.then(next, reach)).collect::<Vec<_>>();
        let (steps, _) = orbit.points[1..orbit.last().min(steps.saturating_add(1))].as_chunks::<{ 1 << LEAST }>();
        let leap = |steps: &[[f64; 2]]| {
            let leaps = steps.iter().map(|&point| Leap::single(point));
            leaps.reduce(|leap, next| leap.then(&next, reach)).expect("there are some")
        };
        let mut row: Vec<Leap> = steps.iter().map(|steps| leap(steps)).collect();
        let mut rows = Vec::new();
        while !row.is_empty() {
            let next = join(&row);
            rows.push(row);
            row = next;
        }
        Self(rows)
    }

    /// Returns the longest leap from a point that may be taken, and its number of steps. `is_within` tells whether all differences are smaller
    /// than a radius.
    #[inline(always)]
    pub(super) fn longest(&self, point: usize, most: u32, is_within: impl Fn(f64) -> bool) -> Option<(&Leap, u32)> {
        if !begins_leaps(point) {
            return None;
        }
        let mut number = (point - 1) >> LEAST;
        let mut found = None;
        for (row, steps) in self.0.iter().zip((LEAST..).map(|power| 1 << power)) {
            let Some(leap) = row.get(number).filter(|leap| steps <= most && is_within(leap.radius)) else { break };
            found = Some((leap, steps));
            if number % 2 == 1 {
                break;
            }
            number /= 2;
        }
        found
    }
}

/// True if leaps begin at a point of the orbit.
#[inline(always)]
pub(in crate::mandelbrot) fn begins_leaps(point: usize) -> bool {
    point % (1 << LEAST) == 1
}

impl Leap {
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
        let (bend, own) = (size(next.q) * size(next.a), size(self.q));
        let fourth = bend * (own * own + 2.0 * size(self.s)) + 3.0 * size(next.s) * size(next.a) * size(next.a) * own;
        let near = next.radius - moved;
        let near = if fourth * near * near * near <= ERROR { near } else { libm::cbrt(ERROR / fourth).min(near) };
        let radius = near / size(self.a);
        let is_small = [a, b, q, s].into_iter().all(|factor| size(factor) < MOST_FACTOR) && 2.0 * bend * moved <= ERROR;
        Self { a, b, q, s, radius: if is_small { radius.min(self.radius).max(0.0) } else { 0.0 } }
    }
}

fn inverse([re, im]: [f64; 2]) -> [f64; 2] {
    let square = re * re + im * im;
    [re / square, -im / square]
}

#[inline(always)]
pub(super) fn product([a, b]: [f64; 2], [c, d]: [f64; 2]) -> [f64; 2] {
    [a * c - b * d, a * d + b * c]
}
