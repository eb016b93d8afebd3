//! Escapes of pixels, by their distances from the centre.
//!
//! Neighbours stay near each other for most of their way, so they are followed together, with the same steps and leaps. One that escapes leaves
//! the others. When some have to be compared to another point of the centre's orbit than the others, they become two groups.

use super::Deep;
use super::orbit::TINY;
use super::steps::Leap;
use super::wide::Wide;
use crate::Cancel;
use crate::mandelbrot::escape::reference::Escape;
use crate::mandelbrot::escape::{self, Cancelled, SMOOTH_ESCAPE, SMOOTH_STEPS};
use crate::simd::Simd;

/// Neighbours that are followed together.
pub(in crate::mandelbrot) const GROUP: usize = 8;

/// Steps or leaps between two looks at `cancel`.
pub(in crate::mandelbrot) const TURNS_PER_LOOK: u32 = 1 << 16;

/// How much nearer to 0 than to the centre's orbit others have to be nearly, as a factor of |z|², to be compared to its beginning with one
/// that has to be.
pub(in crate::mandelbrot) const NEARLY: f64 = 16.0;

/// The square of [`TINY`].
pub(in crate::mandelbrot) const TINY_SQUARED: f64 = TINY * TINY;

/// Neighbours that are on the same way.
#[derive(Clone)]
struct Group {
    /// Numbers of the pixels. Behind them are copies of the first.
    pixels: [usize; GROUP],
    length: usize,
    /// Distances from the centre's orbit.
    z: [Wide; GROUP],
    /// Distances from the centre.
    c: [Wide; GROUP],
    /// Steps so far.
    count: u32,
    /// Point of the centre's orbit to which they are compared.
    point: usize,
}

/// Neighbours in numbers of 64 bits, for the instruction sets to follow.
pub(in crate::mandelbrot) struct Near {
    pub(in crate::mandelbrot) length: usize,
    pub(in crate::mandelbrot) x: [f64; GROUP],
    pub(in crate::mandelbrot) y: [f64; GROUP],
    pub(in crate::mandelbrot) re: [f64; GROUP],
    pub(in crate::mandelbrot) im: [f64; GROUP],
    pub(in crate::mandelbrot) count: u32,
    pub(in crate::mandelbrot) point: usize,
}

/// Reason why a group isn't followed any further.
pub(in crate::mandelbrot) enum End {
    /// The limit was reached.
    Limit,
    /// These have escaped.
    Escaped(u64),
    /// These have to be compared to the beginning of the centre's orbit, and the others not.
    Parted(u64),
    /// The distances became too small for f64.
    Tiny,
}

impl Group {
    /// Returns a group of those that are named by bits.
    fn only(&self, lanes: u64) -> Self {
        let mut from = [0; GROUP];
        let mut length = 0;
        for lane in (0..self.length).filter(|lane| lanes >> lane & 1 == 1) {
            from[length] = lane;
            length += 1;
        }
        let first = from[0];
        from[length..].fill(first);
        let (pixels, z, c) =
            (from.map(|lane| self.pixels[lane]), from.map(|lane| self.z[lane]), from.map(|lane| self.c[lane]));
        Self { pixels, length, z, c, ..*self }
    }
}

impl Deep {
    /// Computes the escapes of neighbours at these distances from the centre. Only so many are wanted, and the others are copies.
    pub(in crate::mandelbrot) fn escapes(
        &self,
        simd: Simd,
        c: [Wide; GROUP],
        length: usize,
        limit: u32,
        cancel: &Cancel,
    ) -> Result<[Escape; GROUP], Cancelled> {
        let mut escapes = [Escape { count: limit, steps: limit, magnitude: 0.0 }; GROUP];
        // The first step leads from 0 to c.
        let pixels = std::array::from_fn(|pixel| pixel);
        let mut groups = vec![Group { pixels, length, z: c, c, count: 1, point: 1 }];
        while let Some(mut group) = groups.pop() {
            if group.length == 0 {
                continue;
            }
            match self.follow(simd, &mut group, limit, cancel)? {
                End::Escaped(lanes) => {
                    for lane in (0..group.length).filter(|lane| lanes >> lane & 1 == 1) {
                        escapes[group.pixels[lane]] = self.colour(&group, lane);
                    }
                    groups.push(group.only(!lanes));
                }
                End::Parted(lanes) => {
                    let mut nearer = group.only(lanes);
                    nearer.z = nearer.z.map(|z| self.orbit.wide(group.point).plus(z));
                    nearer.point = 0;
                    groups.extend([group.only(!lanes), nearer]);
                }
                End::Limit | End::Tiny => {}
            }
        }
        Ok(escapes)
    }

    /// Computes the escape of one point.
    pub(in crate::mandelbrot) fn escape(&self, c: Wide, limit: u32, cancel: &Cancel) -> Result<Escape, Cancelled> {
        let [escape, ..] = self.escapes(Simd::chosen(), [c; GROUP], 1, limit, cancel)?;
        Ok(escape)
    }

    fn follow(&self, simd: Simd, group: &mut Group, limit: u32, cancel: &Cancel) -> Result<End, Cancelled> {
        loop {
            if let Some(end) = self.follow_tiny(group, limit) {
                return Ok(end);
            }
            let part =
                |of: &[Wide; GROUP], imaginary: bool| of.map(|z| if imaginary { z.parts().1 } else { z.parts().0 });
            let Group { z, c, count, point, length, .. } = &mut *group;
            let mut near = Near {
                length: *length,
                x: part(z, false),
                y: part(z, true),
                re: part(c, false),
                im: part(c, true),
                count: *count,
                point: *point,
            };
            let end = escape::follow_neighbours(simd, self, &mut near, limit, cancel)?;
            // The copies may not have been followed.
            let from = |lane: usize| if lane < *length { lane } else { 0 };
            *z = std::array::from_fn(|lane| Wide::new(near.x[from(lane)], near.y[from(lane)], 0));
            (*count, *point) = (near.count, near.point);
            if !matches!(end, End::Tiny) {
                return Ok(end);
            }
        }
    }

    /// Follows distances that may be too small for f64, until they no longer are.
    fn follow_tiny(&self, group: &mut Group, limit: u32) -> Option<End> {
        let Group { z, c, count, point, .. } = group;
        // As in `neighbours`.
        let (mut saved, mut returns) = ((*z, *point), 0_u32);
        while *count < limit {
            let size = z.iter().fold(0.0, |size: f64, z| size.max(z.size()));
            if size >= TINY {
                return None;
            }
            if let Some((leap, steps)) = self.leaps.longest(*point, limit - *count, |radius| size < radius) {
                let Leap { a, b, q, s, .. } = leap;
                z.iter_mut().zip(&*c).for_each(|(z, c)| {
                    let w = z.times(a[0], a[1]);
                    let bend = Wide::new(q[0], q[1], 0).plus(w.times(s[0], s[1]));
                    *z = w.plus(w.product(w).product(bend)).plus(c.times(b[0], b[1]));
                });
                *count += steps;
                *point += steps as usize;
            } else {
                let reference = self.orbit.wide(*point).times(2.0, 0.0);
                z.iter_mut().zip(&*c).for_each(|(z, c)| *z = reference.plus(*z).product(*z).plus(*c));
                *count += 1;
                *point += 1;
            }
            let before = *point;
            if let Some(start) = self.orbit.cycle.filter(|_| before == self.orbit.last()) {
                *point = start;
            }
            let whole = z.map(|z| self.orbit.wide(*point).plus(z));
            let nearer = |lane: usize| u64::from(whole[lane].is_nearer(z[lane])) << lane;
            let nearer = (0..GROUP).map(nearer).sum::<u64>();
            if nearer == (1 << GROUP) - 1 || *point == self.orbit.last() {
                (*z, *point) = (whole, 0);
            } else if nearer > 0 {
                return Some(End::Parted(nearer));
            }
            if *point < before {
                if returns > 0 && (*z, *point) == saved {
                    return Some(End::Limit);
                }
                returns += 1;
                if returns.is_power_of_two() {
                    saved = (*z, *point);
                }
            }
        }
        Some(End::Limit)
    }

    /// Points of the centre's orbit, the number of the last one, and that of the earlier one at the same place, if there is one.
    #[inline(always)]
    pub(in crate::mandelbrot) fn points(&self) -> (&[[f64; 2]], usize, Option<usize>) {
        (&self.orbit.points, self.orbit.last(), self.orbit.cycle)
    }

    /// Returns the longest leap from a point for distances of which this is the largest, squared, and its number of steps.
    #[inline(always)]
    pub(in crate::mandelbrot) fn leap(&self, point: usize, distance: f64, most: u32) -> Option<(&Leap, u32)> {
        self.leaps.longest(point, most, |radius| distance < radius * radius)
    }

    /// Goes on after an escape, for colours.
    fn colour(&self, group: &Group, lane: usize) -> Escape {
        let [[x, y], center] = [group.point, 1].map(|point| self.orbit.points[point]);
        let (z, c, count) = (group.z[lane].parts(), group.c[lane].parts(), group.count);
        let (mut x, mut y, re, im) = (x + z.0, y + z.1, center[0] + c.0, center[1] + c.1);
        let mut steps = count;
        while steps < count + SMOOTH_STEPS && x * x + y * y <= SMOOTH_ESCAPE {
            (x, y) = (x * x - y * y + re, 2.0 * x * y + im);
            steps += 1;
        }
        Escape { count, steps, magnitude: x * x + y * y }
    }
}
