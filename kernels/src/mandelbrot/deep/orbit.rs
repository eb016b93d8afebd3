//! The reference orbit: the orbit of the image's center in full precision, stored as f64.
//!
//! Each agent computes it once, because sending it would often take longer. Only local agents get the one from planning.

use std::sync::{Arc, Mutex, PoisonError};

use serde::{Deserialize, Serialize};

use super::fixed::Fixed;
use super::wide::Wide;
use crate::kernel::{Cancel, Cancelled};

/// Iterations between two checks of `cancel`.
pub(super) const ITERATIONS_PER_CHECK: usize = 1 << 10;

/// Numbers below this need an extended exponent, because their squares underflow.
pub(super) const TINY: f64 = f64::from_bits((1023 - 450) << 52);

/// The orbit ends when it is closer to 0 than to the orbit of a point 2^this pixels from the center.
const PERIOD_RADIUS_LOG2: i32 = 8;

/// Iterates z <- z² + c in full precision, and its derivative by c in 53 bits.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Iteration {
    c: [Fixed; 2],
    z: [Fixed; 2],
    scratch: [Fixed; 2],
    /// The current z, rounded.
    pub(super) point: Wide,
    pub(super) derivative: Wide,
}

impl Iteration {
    /// Starts at z = 0.
    pub(super) fn new(c: &[Fixed; 2]) -> Self {
        let zero = c.each_ref().map(Fixed::cleared);
        Self { c: c.clone(), z: zero.clone(), scratch: zero, point: Wide::ZERO, derivative: Wide::ZERO }
    }

    pub(super) fn advance(&mut self) {
        let Self { c: [re, im], z: [x, y], scratch: [xx, yy], .. } = self;
        // 2xy = (x + y)² - x² - y², and a square costs half as much as a product.
        xx.set_square(x);
        yy.set_square(y);
        x.add(y, false);
        y.set_square(x);
        x.set(xx);
        x.add(yy, true);
        x.add(re, false);
        xx.add(yy, false);
        y.add(xx, true);
        y.add(im, false);
        self.derivative = self.derivative.product(self.point).scaled(1).plus(Wide::ONE);
        self.point = x.to_wide().plus(y.to_wide().times(0.0, 1.0));
    }

    pub(super) fn has_escaped(&self) -> bool {
        let (re, im) = self.point.parts();
        re * re + im * im > 4.0
    }

    /// True if, to first order, z would be 0 for some c within this distance.
    pub(super) fn has_root_within(&self, distance: Wide) -> bool {
        self.point.is_nearer(self.derivative.product(distance))
    }
}

/// The points of an orbit, starting with 0.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(in crate::mandelbrot) struct Orbit {
    pub(super) points: Vec<[f64; 2]>,
    /// The points that are smaller than [`TINY`], by index.
    tiny: Vec<(usize, Wide)>,
    iteration: Iteration,
    /// The binary exponent of the distance between pixels.
    spacing_log2: i32,
    /// Brent's cycle detection: the point at the last index that was a power of two.
    saved: ([Fixed; 2], usize),
    /// The earlier index whose point equals the last one, if the orbit has converged to a cycle.
    pub(super) cycle: Option<usize>,
}

impl Orbit {
    /// Starts the orbit of an image with this center and pixel spacing.
    pub(super) fn new(center: &[Fixed; 2], spacing_log2: i32) -> Self {
        let iteration = Iteration::new(center);
        let saved = (iteration.z.clone(), 0);
        Self { points: vec![[0.0; 2]], tiny: Vec::new(), iteration, spacing_log2, saved, cycle: None }
    }

    /// True if [`Orbit::new`] was called with these arguments.
    pub(super) fn is_for(&self, center: &[Fixed; 2], spacing_log2: i32) -> bool {
        (&self.iteration.c, self.spacing_log2) == (center, spacing_log2)
    }

    /// Encodes the orbit for [`Preloaded::set`] in another process of the same program.
    pub(in crate::mandelbrot) fn encode(&self) -> Option<Vec<u8>> {
        postcard::to_allocvec(self).ok()
    }

    /// Extends the orbit to `limit` iterations, unless it is complete earlier.
    pub(super) fn extend(&mut self, limit: u32, cancel: &Cancel) -> Result<(), Cancelled> {
        while self.last() < limit as usize && !self.is_complete() {
            if self.points.len().is_multiple_of(ITERATIONS_PER_CHECK) && cancel.is_set() {
                return Err(Cancelled);
            }
            self.iteration.advance();
            let point = self.iteration.point;
            if point.size() < TINY {
                self.tiny.push((self.points.len(), point));
            }
            self.points.push(point.parts().into());
            self.detect_cycle();
        }
        Ok(())
    }

    /// True if more points would be of no use. Pixels rebase at the end of the orbit, which rounds the last point to 53 bits. Once a
    /// minibrot's nucleus is near the center, that error is far below a pixel, so one period of the orbit is enough.
    fn is_complete(&self) -> bool {
        let has_period = self.iteration.has_root_within(Wide::ONE.scaled(self.spacing_log2 + PERIOD_RADIUS_LOG2));
        has_period || self.iteration.has_escaped() || self.cycle.is_some()
    }

    fn detect_cycle(&mut self) {
        let (saved, index) = &self.saved;
        let z = &self.iteration.z;
        if self.points.last() == self.points.get(*index) && z.iter().zip(saved).all(|(z, saved)| z.is_at(saved)) {
            self.cycle = Some(*index);
        } else if self.last().is_power_of_two() {
            self.saved = (z.clone(), self.last());
        }
    }

    /// Returns a point with an extended exponent.
    pub(super) fn wide(&self, index: usize) -> Wide {
        let [re, im] = self.points[index];
        if re.abs().max(im.abs()) >= TINY {
            return Wide::new(re, im, 0);
        }
        self.tiny.binary_search_by_key(&index, |(index, _)| *index).map_or(Wide::ZERO, |found| self.tiny[found].1)
    }

    /// The index of the last point.
    pub(super) fn last(&self) -> usize {
        self.points.len() - 1
    }
}

/// An orbit that planning has already computed on this machine, until a task takes it.
#[derive(Debug, Default)]
pub(in crate::mandelbrot) struct Preloaded(Mutex<Option<Arc<Orbit>>>);

impl Preloaded {
    pub(in crate::mandelbrot) fn set(&self, bytes: &[u8]) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = postcard::from_bytes(bytes).ok().map(Arc::new);
    }

    pub(in crate::mandelbrot) fn take(&self) -> Option<Arc<Orbit>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}
