//! Computes the iteration counts of pixels by perturbation: each pixel is iterated as a delta from a reference orbit.
//!
//! The pixels are processed in rounds. In each round, a pixel whose delta is *tiny* (too small for `f64`) is first
//! iterated in scalar code with an extended exponent. All unfinished pixels are then packed into groups, one pixel per
//! SIMD lane, for the loop in `simd_loop`.

use super::PerturbationReference;
use super::bla::BlaStep;
use super::orbit::TINY_THRESHOLD;
use super::scaled_complex::ScaledComplex;
use crate::CancelFlag;
use crate::mandelbrot::escape::scalar::EscapeResult;
use crate::mandelbrot::escape::{self, Cancelled};
use crate::simd::Simd;

/// Maximum number of lanes in a group, over all instruction sets.
const MAX_GROUP_LANES: usize = 24;

/// Maximum number of iterations between cancellation checks. A single bivariate linear approximation (BLA) step, which
/// skips many iterations at once, may overshoot this limit.
pub(in crate::mandelbrot) const CANCEL_CHECK_ITERATIONS: usize = 1 << 18;

/// The square of [`TINY_THRESHOLD`].
pub(in crate::mandelbrot) const TINY_THRESHOLD_SQUARED: f64 = TINY_THRESHOLD * TINY_THRESHOLD;

/// The iteration state of an unfinished pixel.
pub(super) struct DeepPixel {
    /// Index of the pixel in the caller's list of offsets, and in the results.
    result_index: usize,
    /// Delta from the reference orbit.
    pub(super) z: ScaledComplex,
    /// Offset from the image's center.
    pub(super) c: ScaledComplex,
    /// Index of the reference point that `z` is relative to.
    pub(super) orbit_index: usize,
    /// Number of iterations so far.
    pub(super) count: u64,
    /// The values of `z` and `orbit_index` when `cycle_check_count` was last a power of two, for Brent's cycle
    /// detection.
    checkpoint: (ScaledComplex, usize),
    cycle_check_count: u32,
}

/// A group of pixels in structure-of-arrays layout, for the SIMD loop.
#[derive(Default)]
pub(in crate::mandelbrot) struct DeepPixelGroup {
    pub(in crate::mandelbrot) len: usize,
    /// Delta from the reference orbit: x + y·i.
    pub(in crate::mandelbrot) x: [f64; MAX_GROUP_LANES],
    pub(in crate::mandelbrot) y: [f64; MAX_GROUP_LANES],
    /// Offset from the image's center: re + im·i.
    pub(in crate::mandelbrot) re: [f64; MAX_GROUP_LANES],
    pub(in crate::mandelbrot) im: [f64; MAX_GROUP_LANES],
    pub(in crate::mandelbrot) orbit_index: [f64; MAX_GROUP_LANES],
    /// The iteration count minus `orbit_index`.
    pub(in crate::mandelbrot) count_offset: [f64; MAX_GROUP_LANES],
    /// Bitmask of the lanes that have escaped.
    pub(in crate::mandelbrot) escaped_lanes: u64,
    /// Bitmask of the lanes that have reached the iteration limit or entered a cycle.
    pub(in crate::mandelbrot) interior_lanes: u64,
}

impl DeepPixel {
    /// Returns the state after the first iteration, which always maps 0 to c.
    pub(super) fn new(result_index: usize, c: ScaledComplex) -> Self {
        Self { result_index, z: c, c, orbit_index: 1, count: 1, checkpoint: (c, 0), cycle_check_count: 0 }
    }

    /// Sets the delta to `z`, its value after `iterations` more iterations.
    pub(super) fn advance(&mut self, z: ScaledComplex, iterations: usize) {
        self.z = z;
        self.orbit_index += iterations;
        self.count += iterations as u64;
    }

    /// Returns true if the pixel's state equals its checkpoint, which means that it is in a cycle. Updates the
    /// checkpoint when it is due.
    fn detect_cycle(&mut self) -> bool {
        let is_repeat = self.cycle_check_count > 0 && (self.z, self.orbit_index) == self.checkpoint;
        self.cycle_check_count += 1;
        if self.cycle_check_count.is_power_of_two() {
            self.checkpoint = (self.z, self.orbit_index);
        }
        is_repeat
    }
}

impl DeepPixelGroup {
    fn from_pixels(pixels: &[DeepPixel]) -> Self {
        let mut group = Self { len: pixels.len(), ..Self::default() };
        for (lane, pixel) in pixels.iter().enumerate() {
            (group.x[lane], group.y[lane]) = pixel.z.to_f64_parts();
            (group.re[lane], group.im[lane]) = pixel.c.to_f64_parts();
            group.orbit_index[lane] = pixel.orbit_index as f64;
            group.count_offset[lane] = pixel.count as f64 - pixel.orbit_index as f64;
        }
        group
    }
}

impl PerturbationReference {
    /// Iterates the pixels at the given offsets from the center. This is fastest if consecutive pixels are close
    /// together.
    pub(in crate::mandelbrot) fn iterate_pixels(
        &self,
        simd: Simd,
        offsets: impl IntoIterator<Item = ScaledComplex>,
        max_iterations: u32,
        cancel: &CancelFlag,
    ) -> Result<Vec<EscapeResult>, Cancelled> {
        let mut pixels: Vec<DeepPixel> = (0..).zip(offsets).map(|(index, c)| DeepPixel::new(index, c)).collect();
        let mut results: Vec<Option<EscapeResult>> = vec![None; pixels.len()];
        while !pixels.is_empty() {
            pixels.retain_mut(|pixel| {
                let result = &mut results[pixel.result_index];
                if result.is_none() && !self.iterate_while_tiny(pixel, max_iterations, cancel) {
                    *result = Some(self.finish_bounded(pixel, max_iterations, cancel));
                }
                result.is_none()
            });
            for chunk in pixels.chunks_mut(escape::deep_group_lane_count(simd)) {
                let mut group = DeepPixelGroup::from_pixels(chunk);
                escape::iterate_deep_group(simd, self, &mut group, max_iterations, cancel)?;
                for (lane, pixel) in chunk.iter_mut().enumerate() {
                    pixel.z = ScaledComplex::new(group.x[lane], group.y[lane], 0);
                    pixel.orbit_index = group.orbit_index[lane] as usize;
                    pixel.count = (group.count_offset[lane] + group.orbit_index[lane]) as u64;
                    if group.escaped_lanes >> lane & 1 == 1 {
                        results[pixel.result_index] = Some(self.finish_escaped(pixel, max_iterations, cancel));
                    } else if group.interior_lanes >> lane & 1 == 1 {
                        results[pixel.result_index] = Some(self.finish_bounded(pixel, max_iterations, cancel));
                    }
                }
            }
        }
        if cancel.is_set() { Err(Cancelled) } else { Ok(results.into_iter().flatten().collect()) }
    }

    /// Iterates a pixel for as long as its delta is too small for `f64`.
    ///
    /// Returns true if the pixel should continue in the SIMD loop, and false if it is inside the set or `cancel` is
    /// set.
    fn iterate_while_tiny(&self, pixel: &mut DeepPixel, max_iterations: u32, cancel: &CancelFlag) -> bool {
        // Check for a cycle on entry too. A pixel may alternate between this loop and the SIMD loop, in which case
        // neither loop sees a complete cycle.
        if pixel.z.max_norm() < TINY_THRESHOLD && pixel.detect_cycle() {
            return false;
        }
        loop {
            if pixel.z.max_norm() >= TINY_THRESHOLD {
                return true;
            }
            if pixel.count >= u64::from(max_iterations) || cancel.is_set() {
                return false;
            }
            if let Some(new_state) = self.state_after_rebase_or_wrap(pixel) {
                (pixel.z, pixel.orbit_index) = new_state;
                if pixel.detect_cycle() {
                    return false;
                }
                continue;
            }
            let (z, step_len) = self.step(pixel, usize::MAX);
            pixel.advance(z, step_len);
        }
    }

    /// Takes the longest valid BLA step of at most `max_len` iterations, or else a single iteration. Returns the
    /// pixel's new delta and the number of iterations.
    #[inline(always)]
    pub(super) fn step(&self, pixel: &DeepPixel, max_len: usize) -> (ScaledComplex, usize) {
        let DeepPixel { z, c, orbit_index, .. } = *pixel;
        let delta_norm = z.max_norm();
        let is_valid = |(step, step_len): &(&BlaStep, usize)| delta_norm < step.radius && *step_len <= max_len;
        match self.bla_steps_at(orbit_index).take_while(is_valid).last() {
            Some((step, step_len)) => (step.apply(z, c), step_len),
            None => (self.orbit.scaled_point(orbit_index).mul_pow2(1).add(z).mul(z).add(c), 1),
        }
    }

    /// Returns the new delta and orbit index of a pixel, or `None` if it can continue from its current index.
    ///
    /// A pixel that is closer to 0 than to the reference point is *rebased*: its full value of z becomes the delta at
    /// index 0. A pixel at the end of the orbit *wraps* to the start of the orbit's cycle, or is rebased if there is no
    /// cycle.
    #[inline(always)]
    pub(super) fn state_after_rebase_or_wrap(&self, pixel: &DeepPixel) -> Option<(ScaledComplex, usize)> {
        let (last_index, cycle_start) = self.last_index_and_cycle_start();
        let [re, im] = self.orbit.points[pixel.orbit_index];
        if pixel.orbit_index != last_index && re.abs().max(im.abs()) > 4.0 * pixel.z.max_norm().max(TINY_THRESHOLD) {
            return None;
        }
        let full_z = self.orbit.scaled_point(pixel.orbit_index).add(pixel.z);
        match cycle_start {
            _ if full_z.is_smaller_than(pixel.z) => Some((full_z, 0)),
            _ if pixel.orbit_index != last_index => None,
            Some(start) => Some((pixel.z, start)),
            None => Some((full_z, 0)),
        }
    }

    /// Returns the points of the reference orbit.
    #[inline(always)]
    pub(in crate::mandelbrot) fn orbit_points(&self) -> &[[f64; 2]] {
        &self.orbit.points
    }

    /// Returns the last orbit index that a pixel can reach and, if the orbit is periodic, the earlier index that has
    /// the same point.
    #[inline(always)]
    pub(in crate::mandelbrot) fn last_index_and_cycle_start(&self) -> (usize, Option<usize>) {
        let last_index = self.bla_table.last_index;
        let cycle_start = if last_index == self.orbit.last_index() { self.orbit.cycle_start } else { None };
        (last_index, cycle_start)
    }

    /// Returns the BLA steps that start at orbit index `index` with their lengths in iterations, shortest first.
    #[inline(always)]
    pub(in crate::mandelbrot) fn bla_steps_at(&self, index: usize) -> impl Iterator<Item = (&BlaStep, usize)> {
        self.bla_table.steps_at(index)
    }
}
