//! The reference orbit: the orbit of the image's center, computed in full precision and stored as `f64`.
//!
//! Each agent computes the orbit itself, once, because transferring it would often take longer. Only agents on the
//! machine that planned the render reuse the orbit that was computed during planning.

use std::sync::{Arc, Mutex, PoisonError};

use serde::{Deserialize, Serialize};

use super::fixed_point::FixedPoint;
use super::scaled_complex::ScaledComplex;
use crate::kernel::{CancelFlag, Cancelled};

/// Number of iterations between cancellation checks.
pub(super) const CANCEL_CHECK_ITERATIONS: usize = 1 << 10;

/// 2^-450. Smaller numbers need the extended exponent range of [`ScaledComplex`], because their squares come close to
/// underflowing `f64`.
pub(super) const TINY_THRESHOLD: f64 = f64::from_bits((1023 - 450) << 52);

/// The orbit ends early if a minibrot's nucleus (a c whose orbit returns to exactly 0) lies within
/// `2^NUCLEUS_DISTANCE_LOG2` pixels of the center. See [`ReferenceOrbit::is_complete`].
const NUCLEUS_DISTANCE_LOG2: i32 = 8;

/// The state of the iteration z <- z² + c in full precision, with the derivative dz/dc in 53-bit precision.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PreciseOrbit {
    c: [FixedPoint; 2],
    z: [FixedPoint; 2],
    /// Buffers for the squares of z's components, so that iterating does not allocate.
    scratch: [FixedPoint; 2],
    /// `z`, rounded to 53 bits.
    pub(super) rounded_z: ScaledComplex,
    /// dz/dc.
    pub(super) derivative: ScaledComplex,
}

impl PreciseOrbit {
    /// Starts at z = 0.
    pub(super) fn new(c: &[FixedPoint; 2]) -> Self {
        let zero = c.each_ref().map(FixedPoint::zero_like);
        Self {
            c: c.clone(),
            z: zero.clone(),
            scratch: zero,
            rounded_z: ScaledComplex::ZERO,
            derivative: ScaledComplex::ZERO,
        }
    }

    pub(super) fn advance(&mut self) {
        let Self { c: [re, im], z: [x, y], scratch: [xx, yy], .. } = self;
        // 2xy = (x + y)² - x² - y², and a square costs half as much as a product.
        xx.set_square(x);
        yy.set_square(y);
        x.add_or_subtract(y, false); // x + y
        y.set_square(x); // (x + y)²
        x.copy_from(xx);
        x.add_or_subtract(yy, true); // x² - y²
        x.add_or_subtract(re, false); // x² - y² + re
        xx.add_or_subtract(yy, false); // x² + y²
        y.add_or_subtract(xx, true); // 2xy
        y.add_or_subtract(im, false); // 2xy + im
        self.derivative = self.derivative.mul(self.rounded_z).mul_pow2(1).add(ScaledComplex::ONE);
        self.rounded_z = x.to_scaled_complex().add(y.to_scaled_complex().mul_parts(0.0, 1.0));
    }

    pub(super) fn has_escaped(&self) -> bool {
        let (re, im) = self.rounded_z.to_f64_parts();
        re * re + im * im > 4.0
    }

    /// Returns true if, to first order, z would be 0 for some c within `distance` of the current c.
    pub(super) fn has_root_within(&self, distance: ScaledComplex) -> bool {
        self.rounded_z.is_smaller_than(self.derivative.mul(distance))
    }
}

/// The points of a reference orbit, starting at 0, and the state needed to extend it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(in crate::mandelbrot) struct ReferenceOrbit {
    pub(super) points: Vec<[f64; 2]>,
    /// Extended-exponent copies of the points below [`TINY_THRESHOLD`], sorted by orbit index.
    tiny_points: Vec<(usize, ScaledComplex)>,
    /// The full-precision state at the last point.
    precise: PreciseOrbit,
    /// The binary exponent of the pixel spacing.
    spacing_log2: i32,
    /// A point and its index, saved at every power-of-two index for Brent's cycle detection.
    checkpoint: ([FixedPoint; 2], usize),
    /// The earlier index whose point equals the last one, if the orbit has converged to a cycle.
    pub(super) cycle_start: Option<usize>,
}

impl ReferenceOrbit {
    /// Creates an orbit that contains only the initial point 0.
    pub(super) fn new(center: &[FixedPoint; 2], spacing_log2: i32) -> Self {
        let precise = PreciseOrbit::new(center);
        let checkpoint = (precise.z.clone(), 0);
        Self { points: vec![[0.0; 2]], tiny_points: Vec::new(), precise, spacing_log2, checkpoint, cycle_start: None }
    }

    /// Returns true if the orbit was created with this center and pixel spacing.
    pub(super) fn matches(&self, center: &[FixedPoint; 2], spacing_log2: i32) -> bool {
        (&self.precise.c, self.spacing_log2) == (center, spacing_log2)
    }

    /// Serializes the orbit for [`PreloadedOrbit::set`] in another process of the same executable.
    pub(in crate::mandelbrot) fn encode(&self) -> Option<Vec<u8>> {
        postcard::to_allocvec(self).ok()
    }

    /// Extends the orbit to `max_iterations`, stopping early if it is complete.
    pub(super) fn extend(&mut self, max_iterations: u32, cancel: &CancelFlag) -> Result<(), Cancelled> {
        while self.last_index() < max_iterations as usize && !self.is_complete() {
            if self.points.len().is_multiple_of(CANCEL_CHECK_ITERATIONS) && cancel.is_set() {
                return Err(Cancelled);
            }
            self.precise.advance();
            let point = self.precise.rounded_z;
            if point.max_norm() < TINY_THRESHOLD {
                self.tiny_points.push((self.points.len(), point));
            }
            self.points.push(point.to_f64_parts().into());
            self.detect_cycle();
        }
        Ok(())
    }

    /// Returns true if no further points are needed: the orbit has escaped, entered a cycle or completed one period of
    /// a nearby minibrot.
    ///
    /// A pixel that reaches the end of the orbit adds the last point, rounded to 53 bits, to its delta and restarts at
    /// index 0. If a minibrot's nucleus is near the center, the last point is close to 0 and its rounding error is far
    /// smaller than a pixel, so one period is enough.
    fn is_complete(&self) -> bool {
        let is_near_nucleus =
            self.precise.has_root_within(ScaledComplex::ONE.mul_pow2(self.spacing_log2 + NUCLEUS_DISTANCE_LOG2));
        is_near_nucleus || self.precise.has_escaped() || self.cycle_start.is_some()
    }

    fn detect_cycle(&mut self) {
        let (checkpoint_z, checkpoint_index) = &self.checkpoint;
        let z = &self.precise.z;
        if self.points.last() == self.points.get(*checkpoint_index)
            && z.iter().zip(checkpoint_z).all(|(z, checkpoint)| z.approx_eq(checkpoint))
        {
            self.cycle_start = Some(*checkpoint_index);
        } else if self.last_index().is_power_of_two() {
            self.checkpoint = (z.clone(), self.last_index());
        }
    }

    /// Returns the point at `index` with an extended exponent.
    pub(super) fn scaled_point(&self, index: usize) -> ScaledComplex {
        let [re, im] = self.points[index];
        if re.abs().max(im.abs()) >= TINY_THRESHOLD {
            return ScaledComplex::new(re, im, 0);
        }
        self.tiny_points
            .binary_search_by_key(&index, |(index, _)| *index)
            .map_or(ScaledComplex::ZERO, |position| self.tiny_points[position].1)
    }

    pub(super) fn last_index(&self) -> usize {
        self.points.len() - 1
    }
}

/// Holds an orbit that was computed during planning on this machine, until a task takes it.
#[derive(Debug, Default)]
pub(in crate::mandelbrot) struct PreloadedOrbit(Mutex<Option<Arc<ReferenceOrbit>>>);

impl PreloadedOrbit {
    pub(in crate::mandelbrot) fn set(&self, bytes: &[u8]) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = postcard::from_bytes(bytes).ok().map(Arc::new);
    }

    pub(in crate::mandelbrot) fn take(&self) -> Option<Arc<ReferenceOrbit>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}
