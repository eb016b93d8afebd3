//! Turns a pixel's last state into its iteration count and the values for smooth coloring.
//!
//! The loops in `pixel` and `simd_loop` test |z|² > 4 in `f64`, and not at all within a bivariate linear approximation
//! (BLA) step. That finds the exact count unless the orbit stays within rounding error of the escape circle. Near
//! c = -2, the tip of the set, an orbit can do so for thousands of iterations, next to the repelling fixed point at 2.
//!
//! An escaped orbit never returns. A count is therefore certain if z is clearly outside the circle and the previous z
//! was clearly inside. Every other pixel is iterated again, with a test that works on z's *tip offset* ε = ±z - 2,
//! where the sign is that of Re z. The offset keeps its precision however close z is to ±2.

use super::PerturbationReference;
use super::pixel::DeepPixel;
use super::scaled_complex::ScaledComplex;
use crate::CancelFlag;
use crate::mandelbrot::escape::scalar::EscapeResult;
use crate::mandelbrot::escape::{BAILOUT_SQUARED, SMOOTH_BAILOUT_SQUARED};
use crate::mandelbrot::rules::{Arithmetic, IterationRules};

/// A value of |z|² that is farther than this from 4 is *clearly* inside or outside the escape circle.
const CIRCLE_TOLERANCE: f64 = 1.0 / (1_u64 << 36) as f64;

/// If c and z are closer to ±2 than this power of two, then z's distance from the fixed point grows linearly.
const LINEAR_RANGE_LOG2: i32 = -24;

/// A point's values of z and c, rounded to `f64`.
#[derive(Clone, Copy)]
struct RoundedPoint {
    z: (f64, f64),
    c: (f64, f64),
}

impl RoundedPoint {
    fn magnitude_squared(self) -> f64 {
        self.z.0 * self.z.0 + self.z.1 * self.z.1
    }

    /// Returns true if z was clearly inside the escape circle before the last iteration.
    fn was_clearly_inside(self) -> bool {
        // The square of the previous z is z - c.
        let (x, y) = (self.z.0 - self.c.0, self.z.1 - self.c.1);
        x * x + y * y < (BAILOUT_SQUARED - CIRCLE_TOLERANCE).powi(2)
    }
}

impl PerturbationReference {
    /// Returns the result of a pixel that has escaped according to the `f64` test.
    pub(super) fn finish_escaped(&self, pixel: &DeepPixel, max_iterations: u32, cancel: &CancelFlag) -> EscapeResult {
        let point = self.round(pixel);
        let is_certain = point.magnitude_squared() > BAILOUT_SQUARED + CIRCLE_TOLERANCE && point.was_clearly_inside();
        if is_certain || self.orbit.arithmetic == Arithmetic::Format3 {
            self.smooth(pixel, max_iterations)
        } else {
            self.iterate_with_precise_test(pixel.c, max_iterations, cancel)
        }
    }

    /// Returns the result of a pixel that has entered a cycle or reached the iteration limit. It may have escaped
    /// unnoticed.
    pub(super) fn finish_bounded(&self, pixel: &DeepPixel, max_iterations: u32, cancel: &CancelFlag) -> EscapeResult {
        let is_certain = self.round(pixel).was_clearly_inside() || !self.is_outside(pixel.z, pixel.orbit_index);
        if is_certain || self.orbit.arithmetic == Arithmetic::Format3 {
            EscapeResult::interior(max_iterations)
        } else {
            self.iterate_with_precise_test(pixel.c, max_iterations, cancel)
        }
    }

    /// Iterates the pixel at offset `c` from the start. The result is unspecified if `cancel` is set.
    fn iterate_with_precise_test(&self, c: ScaledComplex, max_iterations: u32, cancel: &CancelFlag) -> EscapeResult {
        let mut pixel = DeepPixel::new(0, c);
        let mut max_step_len = usize::MAX;
        while pixel.count < u64::from(max_iterations) && !cancel.is_set() {
            if self.is_outside(pixel.z, pixel.orbit_index) {
                return self.smooth(&pixel, max_iterations);
            }
            if let Some(new_state) = self.state_after_rebase_or_wrap(&pixel) {
                (pixel.z, pixel.orbit_index) = new_state;
            }
            let (z, step_len) = self.step(&pixel, max_step_len);
            if step_len > 1 && self.is_outside(z, pixel.orbit_index + step_len) {
                // The pixel escapes somewhere within this step, so bisect it.
                max_step_len = step_len / 2;
            } else {
                pixel.advance(z, step_len);
            }
        }
        EscapeResult::interior(max_iterations)
    }

    /// Returns true if the sum of `delta` and the reference point at `orbit_index` is outside the escape circle.
    fn is_outside(&self, delta: ScaledComplex, orbit_index: usize) -> bool {
        // |z|² - 4 = 4 Re ε + |ε|²
        let offset = self.tip_offset(delta, orbit_index);
        let [re, _] = offset.split_re_im();
        re.mul_pow2(2).add(offset.norm_squared()).is_positive()
    }

    /// Returns the tip offset of the sum of `delta` and the reference point at `orbit_index`, using the sign of the
    /// reference point.
    fn tip_offset(&self, delta: ScaledComplex, orbit_index: usize) -> ScaledComplex {
        let sign = self.orbit.points[orbit_index][0].signum();
        self.orbit.tip_offset(orbit_index).add(delta.mul_parts(sign, 0.0))
    }

    fn round(&self, pixel: &DeepPixel) -> RoundedPoint {
        let add_to_point = |delta: ScaledComplex, orbit_index: usize| {
            let ([x, y], delta) = (self.orbit.points[orbit_index], delta.to_f64_parts());
            (x + delta.0, y + delta.1)
        };
        // The orbit's point at index 1 is the image's center.
        RoundedPoint { z: add_to_point(pixel.z, pixel.orbit_index), c: add_to_point(pixel.c, 1) }
    }

    /// Runs the extra iterations that smooth coloring needs on an escaped pixel, and returns its result.
    fn smooth(&self, pixel: &DeepPixel, max_iterations: u32) -> EscapeResult {
        let count = pixel.count as u32;
        let mut point = self.round(pixel);
        let mut total_iterations = count;
        if let Some((z, iterations)) = self.leave_fixed_point(pixel, point) {
            point.z = z;
            total_iterations = count.saturating_add(iterations);
        }
        let rules = IterationRules { max_iterations, arithmetic: self.orbit.arithmetic };
        let last_iteration = total_iterations.saturating_add(rules.max_smoothing_iterations());
        while total_iterations < last_iteration && point.magnitude_squared() <= SMOOTH_BAILOUT_SQUARED {
            let RoundedPoint { z: (x, y), c: (re, im) } = point;
            point.z = (x * x - y * y + re, 2.0 * x * y + im);
            total_iterations += 1;
        }
        EscapeResult { count, total_iterations, magnitude_squared: point.magnitude_squared() }
    }

    /// Advances an escaped pixel that is too close to the fixed point for `f64`, until it no longer is. Returns its z
    /// and the number of iterations, or `None` if it is not that close.
    fn leave_fixed_point(&self, pixel: &DeepPixel, point: RoundedPoint) -> Option<((f64, f64), u32)> {
        let is_near_tip = (point.c.0 + 2.0).abs().max(point.c.1.abs()) < libm::ldexp(1.0, LINEAR_RANGE_LOG2);
        if !is_near_tip || self.orbit.arithmetic == Arithmetic::Format3 {
            return None;
        }
        // If c has the tip offset γ, the fixed point is at 2 + γ/3. Each iteration quadruples the distance from it.
        let fixed_point_offset = self.tip_offset(pixel.c, 1).mul_parts(1.0 / 3.0, 0.0);
        let distance = self.tip_offset(pixel.z, pixel.orbit_index).add(fixed_point_offset.mul_parts(-1.0, 0.0));
        let iterations = (LINEAR_RANGE_LOG2 - distance.exponent()) / 2;
        (iterations > 0).then(|| {
            let (x, y) = distance.mul_pow2(2 * iterations).add(fixed_point_offset).to_f64_parts();
            ((2.0 + x, y), iterations as u32)
        })
    }
}
