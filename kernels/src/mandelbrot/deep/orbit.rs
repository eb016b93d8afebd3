//! The reference orbit: the orbit of the image's center, computed in full precision and stored as `f64`.
//!
//! The precision falls along the orbit. A rounding error in z is equivalent to moving c by that error divided by
//! |dz/dc|, so each doubling of the derivative makes one more bit of z irrelevant.
//!
//! Each agent computes the orbit itself, once, because transferring it would often take longer. Only agents on the
//! machine that planned the render reuse the orbit that was computed during planning.

use std::sync::{Arc, Mutex, PoisonError};

use serde::{Deserialize, Serialize};

use super::fixed_point::FixedPoint;
use super::scaled_complex::ScaledComplex;
use crate::kernel::{CancelFlag, Cancelled};
use crate::mandelbrot::escape::BAILOUT_SQUARED;
use crate::mandelbrot::rules::Arithmetic;

/// Number of iterations between cancellation checks.
pub(super) const CANCEL_CHECK_ITERATIONS: usize = 1 << 10;

/// 2^-450. Smaller numbers need the extended exponent range of [`ScaledComplex`], because their squares come close to
/// underflowing `f64`.
pub(super) const TINY_THRESHOLD: f64 = f64::from_bits((1023 - 450) << 52);

/// The orbit ends early if a minibrot's nucleus (a c whose orbit returns to exactly 0) lies within
/// `2^NUCLEUS_DISTANCE_LOG2` pixels of the center. See [`ReferenceOrbit::is_complete`].
const NUCLEUS_DISTANCE_LOG2: i32 = 8;

/// The orbit ends once |z|² exceeds this value. Closer to the escape circle, pixels with tiny deltas may not have
/// escaped yet, and the end of the orbit would round those deltas away.
const ORBIT_BAILOUT_SQUARED: f64 = 4.0625;

/// 2^-20. For a point that is closer to ±2, the offset from ±2 is stored too.
const TIP_THRESHOLD: f64 = f64::from_bits((1023 - 20) << 52);

/// Bits that are kept when the precision is reduced, because the errors of all iterations add up.
const ACCUMULATION_BITS: i32 = 32;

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

    /// Sets the precision of the next iteration to the lowest whose error is equivalent to the rounding error of c.
    fn adapt_precision(&mut self) {
        // The next derivative is 2·z·dz/dc + 1.
        let irrelevant_bits = self.derivative.exponent() + self.rounded_z.exponent() - ACCUMULATION_BITS;
        let limb_count = self.c[0].limb_count().saturating_sub(irrelevant_bits.max(0) as usize / 64).max(2);
        if limb_count != self.z[0].limb_count() {
            for number in self.z.iter_mut().chain(&mut self.scratch) {
                number.resize(limb_count);
            }
        }
    }

    pub(super) fn has_escaped(&self) -> bool {
        self.magnitude_squared() > BAILOUT_SQUARED
    }

    pub(super) fn magnitude_squared(&self) -> f64 {
        let (re, im) = self.rounded_z.to_f64_parts();
        re * re + im * im
    }

    /// Returns ±z - 2, where the sign is that of Re z.
    fn tip_offset(&self) -> ScaledComplex {
        let [x, y] = &self.z;
        let sign = self.rounded_z.real_mantissa().signum();
        x.abs_minus(2).to_scaled_complex().add(y.to_scaled_complex().mul_parts(0.0, sign))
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
    /// The [tip offsets](Self::tip_offset) of the points within [`TIP_THRESHOLD`] of ±2, sorted by orbit index.
    tip_offsets: Vec<(usize, ScaledComplex)>,
    pub(super) arithmetic: Arithmetic,
    /// The full-precision state at the last point.
    precise: PreciseOrbit,
    /// The binary exponent of the pixel spacing.
    spacing_log2: i32,
    /// A point and its index, saved at every power-of-two index for Brent's cycle detection. `None` once the orbit has
    /// hit a repelling cycle.
    checkpoint: Option<([FixedPoint; 2], usize)>,
    /// The earlier index whose point equals the last one, if the orbit has converged to a cycle.
    pub(super) cycle_start: Option<usize>,
}

impl ReferenceOrbit {
    /// Creates an orbit that contains only the initial point 0.
    pub(super) fn new(center: &[FixedPoint; 2], spacing_log2: i32, arithmetic: Arithmetic) -> Self {
        let precise = PreciseOrbit::new(center);
        Self {
            points: vec![[0.0; 2]],
            tiny_points: Vec::new(),
            tip_offsets: Vec::new(),
            arithmetic,
            checkpoint: Some((precise.z.clone(), 0)),
            precise,
            spacing_log2,
            cycle_start: None,
        }
    }

    /// Returns true if both orbits were created with the same arguments.
    pub(super) fn extends(&self, other: &Self) -> bool {
        (&self.precise.c, self.spacing_log2, self.arithmetic)
            == (&other.precise.c, other.spacing_log2, other.arithmetic)
    }

    /// Serializes the orbit for [`PreloadedOrbit::set`] in another process of the same executable.
    pub(in crate::mandelbrot) fn encode(&self) -> Option<Vec<u8>> {
        postcard::to_vec(self).ok()
    }

    /// Extends the orbit to `max_iterations`, stopping early if it is complete.
    pub(super) fn extend(&mut self, max_iterations: u32, cancel: &CancelFlag) -> Result<(), Cancelled> {
        while self.last_index() < max_iterations as usize && !self.is_complete() {
            if self.points.len().is_multiple_of(CANCEL_CHECK_ITERATIONS) && cancel.is_set() {
                return Err(Cancelled);
            }
            if self.arithmetic == Arithmetic::Current {
                self.precise.adapt_precision();
            }
            self.precise.advance();
            let point = self.precise.rounded_z;
            if point.max_norm() < TINY_THRESHOLD {
                self.tiny_points.push((self.points.len(), point));
            }
            let rounded_point = point.to_f64_parts().into();
            if is_near_tip(rounded_point) {
                self.tip_offsets.push((self.points.len(), self.precise.tip_offset()));
            }
            self.points.push(rounded_point);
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
        let bailout_squared = match self.arithmetic {
            Arithmetic::Format3 => BAILOUT_SQUARED,
            Arithmetic::Current => ORBIT_BAILOUT_SQUARED,
        };
        is_near_nucleus || self.precise.magnitude_squared() > bailout_squared || self.cycle_start.is_some()
    }

    /// Ends the orbit if it has converged to an attracting cycle.
    ///
    /// A center such as i hits a repelling cycle exactly. Its pixels move away from the cycle over thousands of
    /// iterations, which they can skip only if the orbit is that long, so the orbit continues.
    fn detect_cycle(&mut self) {
        let Some((checkpoint_z, start)) = &self.checkpoint else { return };
        let z = &self.precise.z;
        if self.points.last() == self.points.get(*start)
            && z.iter().zip(checkpoint_z).all(|(z, checkpoint)| z.approx_eq(checkpoint))
        {
            let factors = (*start..self.last_index()).map(|index| self.scaled_point(index).mul_pow2(1));
            let multiplier = factors.fold(ScaledComplex::ONE, ScaledComplex::mul);
            if self.arithmetic == Arithmetic::Current && ScaledComplex::ONE.is_smaller_than(multiplier) {
                self.checkpoint = None;
            } else {
                self.cycle_start = Some(*start);
            }
        } else if self.last_index().is_power_of_two() {
            self.checkpoint = Some((z.clone(), self.last_index()));
        }
    }

    /// Returns ±Z - 2 for the point Z at `index`, where the sign is that of Re Z.
    pub(super) fn tip_offset(&self, index: usize) -> ScaledComplex {
        let [re, im] = self.points[index];
        if is_near_tip([re, im]) {
            find_by_index(&self.tip_offsets, index)
        } else {
            ScaledComplex::new(re.abs() - 2.0, im * re.signum(), 0)
        }
    }

    /// Returns the point at `index` with an extended exponent.
    pub(super) fn scaled_point(&self, index: usize) -> ScaledComplex {
        let [re, im] = self.points[index];
        if re.abs().max(im.abs()) >= TINY_THRESHOLD {
            return ScaledComplex::new(re, im, 0);
        }
        find_by_index(&self.tiny_points, index)
    }

    pub(super) fn last_index(&self) -> usize {
        self.points.len() - 1
    }
}

fn is_near_tip([re, im]: [f64; 2]) -> bool {
    (re.abs() - 2.0).abs().max(im.abs()) < TIP_THRESHOLD
}

/// Returns the value for an orbit index from a sorted list, or 0 if it is not listed.
fn find_by_index(values: &[(usize, ScaledComplex)], index: usize) -> ScaledComplex {
    values.binary_search_by_key(&index, |(index, _)| *index).map_or(ScaledComplex::ZERO, |position| values[position].1)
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
