//! Computes the iteration counts of pixels by perturbation.
//!
//! Each round advances every unfinished pixel: alone with an extended exponent while its delta is too small for f64, and otherwise
//! in a vector group (see `lanes`). The remaining pixels are then packed into full groups for the next round.

use super::Deep;
use super::bla::Bla;
use super::orbit::TINY;
use super::wide::Wide;
use crate::Cancel;
use crate::mandelbrot::escape::reference::Escape;
use crate::mandelbrot::escape::{self, Cancelled, SMOOTH_ESCAPE, SMOOTH_STEPS};
use crate::simd::Simd;

/// The widest group of any instruction set.
const MAX_GROUP: usize = 24;

/// Maximum number of iterations between two checks of `cancel`, not counting those that one BLA step skips.
pub(in crate::mandelbrot) const ITERATIONS_PER_CHECK: usize = 1 << 18;

/// The square of [`TINY`].
pub(in crate::mandelbrot) const TINY_SQUARED: f64 = TINY * TINY;

/// An unfinished pixel.
struct Pixel {
    /// Position in the caller's list.
    id: usize,
    /// Delta from the reference orbit.
    z: Wide,
    /// Delta from the center.
    c: Wide,
    /// Index into the reference orbit.
    index: usize,
    count: u64,
    /// Brent's cycle detection: `z` and `index` after the last power of two of `visits`.
    saved: (Wide, usize),
    visits: u32,
}

/// Pixels in the layout of the vector loop.
#[derive(Default)]
pub(in crate::mandelbrot) struct Group {
    pub(in crate::mandelbrot) length: usize,
    /// Delta from the reference orbit.
    pub(in crate::mandelbrot) x: [f64; MAX_GROUP],
    pub(in crate::mandelbrot) y: [f64; MAX_GROUP],
    /// Delta from the center.
    pub(in crate::mandelbrot) re: [f64; MAX_GROUP],
    pub(in crate::mandelbrot) im: [f64; MAX_GROUP],
    /// Index into the reference orbit.
    pub(in crate::mandelbrot) index: [f64; MAX_GROUP],
    /// The iteration count minus the index.
    pub(in crate::mandelbrot) base: [f64; MAX_GROUP],
    /// The lanes that have escaped, as bits.
    pub(in crate::mandelbrot) escaped: u64,
    /// The lanes that have reached the limit or a cycle, as bits.
    pub(in crate::mandelbrot) inside: u64,
}

impl Pixel {
    /// Records the current state, and returns true if the pixel has been in it before.
    fn repeats(&mut self) -> bool {
        let repeats = self.visits > 0 && (self.z, self.index) == self.saved;
        self.visits += 1;
        if self.visits.is_power_of_two() {
            self.saved = (self.z, self.index);
        }
        repeats
    }
}

impl Group {
    fn of(pixels: &[Pixel]) -> Self {
        let mut group = Self { length: pixels.len(), ..Self::default() };
        for (lane, pixel) in pixels.iter().enumerate() {
            (group.x[lane], group.y[lane]) = pixel.z.parts();
            (group.re[lane], group.im[lane]) = pixel.c.parts();
            group.index[lane] = pixel.index as f64;
            group.base[lane] = pixel.count as f64 - pixel.index as f64;
        }
        group
    }
}

impl Deep {
    /// Computes the pixels at these offsets from the center. This is fastest if consecutive pixels are close to each other.
    pub(in crate::mandelbrot) fn escapes(
        &self,
        simd: Simd,
        offsets: impl IntoIterator<Item = Wide>,
        limit: u32,
        cancel: &Cancel,
    ) -> Result<Vec<Escape>, Cancelled> {
        // The first iteration leads from 0 to c.
        let start = |(id, c)| Pixel { id, z: c, c, index: 1, count: 1, saved: (c, 0), visits: 0 };
        let mut pixels: Vec<Pixel> = offsets.into_iter().enumerate().map(start).collect();
        let mut escapes = vec![Escape { count: limit, steps: limit, magnitude: 0.0 }; pixels.len()];
        let mut finished = vec![false; pixels.len()];
        while !pixels.is_empty() {
            pixels.retain_mut(|pixel| !finished[pixel.id] && self.iterate_tiny(pixel, limit, cancel));
            for pixels in pixels.chunks_mut(escape::deep_group_width(simd)) {
                let mut group = Group::of(pixels);
                escape::iterate_deep_group(simd, self, &mut group, limit, cancel)?;
                for (lane, pixel) in pixels.iter_mut().enumerate() {
                    pixel.z = Wide::new(group.x[lane], group.y[lane], 0);
                    pixel.index = group.index[lane] as usize;
                    pixel.count = (group.base[lane] + group.index[lane]) as u64;
                    finished[pixel.id] = (group.escaped | group.inside) >> lane & 1 == 1;
                    if group.escaped >> lane & 1 == 1 {
                        escapes[pixel.id] = self.smoothed(pixel);
                    }
                }
            }
        }
        if cancel.is_set() { Err(Cancelled) } else { Ok(escapes) }
    }

    /// Iterates a pixel while its delta is too small for f64. Returns false if it is inside the set, or if `cancel` is set.
    fn iterate_tiny(&self, pixel: &mut Pixel, limit: u32, cancel: &Cancel) -> bool {
        let (last, cycle) = self.end();
        // A pixel may alternate between this loop and the vector loop, so that neither sees a whole cycle.
        if pixel.z.size() < TINY && pixel.repeats() {
            return false;
        }
        loop {
            let size = pixel.z.size();
            if size >= TINY {
                return true;
            }
            if pixel.count >= u64::from(limit) || cancel.is_set() {
                return false;
            }
            if let Some(restart) = self.restart(pixel, (last, cycle)) {
                (pixel.z, pixel.index) = restart;
                if pixel.repeats() {
                    return false;
                }
                continue;
            }
            let z = pixel.z;
            let c = pixel.c;
            let bla = self.blas_from(pixel.index).take_while(|(bla, _)| size < bla.radius).last();
            let (z, length) = match bla {
                Some((bla, length)) => (bla.apply(z, c), length),
                None => (self.orbit.wide(pixel.index).scaled(1).plus(z).product(z).plus(c), 1),
            };
            pixel.z = z;
            pixel.index += length;
            pixel.count += length as u64;
        }
    }

    /// Returns the new delta and index of a pixel with a tiny delta, if it has to return to an earlier point of the reference orbit.
    fn restart(&self, pixel: &Pixel, (last, cycle): (usize, Option<usize>)) -> Option<(Wide, usize)> {
        let [re, im] = self.orbit.points[pixel.index];
        if pixel.index != last && re.abs().max(im.abs()) > 4.0 * TINY {
            return None;
        }
        let sum = self.orbit.wide(pixel.index).plus(pixel.z);
        match cycle {
            _ if sum.is_nearer(pixel.z) => Some((sum, 0)),
            _ if pixel.index != last => None,
            Some(start) => Some((pixel.z, start)),
            None => Some((sum, 0)),
        }
    }

    /// The points of the reference orbit.
    #[inline(always)]
    pub(in crate::mandelbrot) fn points(&self) -> &[[f64; 2]] {
        &self.orbit.points
    }

    /// Returns the last index that pixels reach, and the earlier index with the same point if the orbit is periodic.
    #[inline(always)]
    pub(in crate::mandelbrot) fn end(&self) -> (usize, Option<usize>) {
        let last = self.blas.last_index;
        (last, self.orbit.cycle.filter(|_| last == self.orbit.last()))
    }

    /// Returns the BLA steps that start at an index, with their lengths, from the shortest to the longest.
    #[inline(always)]
    pub(in crate::mandelbrot) fn blas_from(&self, index: usize) -> impl Iterator<Item = (&Bla, usize)> {
        self.blas.starting_at(index)
    }

    /// Iterates an escaped pixel a little further, for smooth colors.
    fn smoothed(&self, pixel: &Pixel) -> Escape {
        let [[x, y], center] = [pixel.index, 1].map(|index| self.orbit.points[index]);
        let z = pixel.z.parts();
        let c = pixel.c.parts();
        let count = pixel.count as u32;
        let mut x = x + z.0;
        let mut y = y + z.1;
        let re = center[0] + c.0;
        let im = center[1] + c.1;
        let mut steps = count;
        while steps < count.saturating_add(SMOOTH_STEPS) && x * x + y * y <= SMOOTH_ESCAPE {
            (x, y) = (x * x - y * y + re, 2.0 * x * y + im);
            steps += 1;
        }
        Escape { count, steps, magnitude: x * x + y * y }
    }
}
