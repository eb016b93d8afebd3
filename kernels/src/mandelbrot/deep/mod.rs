//! Perturbation, for images whose pixels are too close together for f64.
//!
//! The center's orbit is computed once in full precision ([`orbit`], with the numbers of [`fixed`]). Each pixel is iterated as an f64
//! delta from that reference orbit ([`pixel`], `lanes`), and skips iterations while the delta is small ([`bla`]). A pixel that comes
//! closer to 0 than to the reference orbit is rebased to the orbit's start, so one reference is enough. A pixel whose state repeats is
//! inside the set. [`wide`] extends the exponent range, [`decimal`] parses coordinates, and [`minibrot`] locates minibrots.

mod bla;
mod decimal;
mod fixed;
#[macro_use]
mod lanes;
mod minibrot;
mod orbit;
mod pixel;
#[cfg(test)]
mod tests;
mod wide;

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::escape::{Batch, Cancelled, Paint};
use super::grid::{Rect, Rotation};
use crate::Cancel;
use crate::picture::Size;
use crate::simd::Simd;
pub(super) use bla::Bla;
use bla::BlaTable;
pub(super) use decimal::Decimal;
use fixed::Fixed;
pub use minibrot::Minibrot;
pub(super) use orbit::{Orbit, Preloaded};
pub(super) use pixel::{Group, ITERATIONS_PER_CHECK, TINY_SQUARED};
pub(super) use wide::Wide;

/// Width and height of the blocks of pixels that are computed together. They are listed column by column, so that the pixels of a
/// vector group are close to each other.
const BLOCK: (u32, u32) = (512, 4);
/// Bits beyond those that tell pixels apart.
const SPARE_BITS: i32 = 64;
/// Bytes that a step of the centre's orbit takes.
pub(super) const BYTES_PER_STEP: u64 = 16 + bla::BYTES_PER_STEP;
/// Exponents of 2 that the distance between pixels may have.
const EXPONENTS: RangeInclusive<i32> = -17_000..=20;

/// A place in the plane, as exactly as it was typed.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Place {
    center: [Fixed; 2],
    /// Distance between neighbouring pixels.
    step: Wide,
}

impl Place {
    /// Returns the place of a picture with this many columns, if it is within bounds.
    pub(super) fn of(center: [&Decimal; 2], width: &Decimal, columns: u32) -> Option<Self> {
        Self::at(center, width.to_fixed(limbs_of_widths())?.to_wide().times(1.0 / f64::from(columns), 0.0))
    }

    /// Like [`Place::of`], with the width multiplied by `scale`.
    pub(super) fn nearer(center: [&Decimal; 2], width: &Decimal, columns: u32, scale: Wide) -> Option<Self> {
        let step = width.to_fixed(limbs_of_widths())?.to_wide().times(1.0 / f64::from(columns), 0.0);
        Self::at(center, step.product(scale))
    }

    fn at(center: [&Decimal; 2], step: Wide) -> Option<Self> {
        if !EXPONENTS.contains(&step.exponent()) || !step.is_positive() {
            return None;
        }
        let [re, im] = center.map(|part| part.to_fixed(limbs(&step)));
        Some(Self { center: [re?, im?], step })
    }

    /// Returns the place with neighbours that are so many times as far apart.
    pub(super) fn coarser(&self, times: f64) -> Self {
        Self { center: self.center.clone(), step: self.step.times(times, 0.0) }
    }

    /// Returns the distance of the corners from the centre, in a picture with this many points across and down.
    pub(super) fn reach(&self, size: Size) -> Wide {
        self.step.times((f64::from(size.width) + f64::from(size.height)) / 2.0, 0.0)
    }

    /// Computes at most `limit` iterations of the reference orbit. If `known` is the start of that orbit, it is continued.
    pub(super) fn orbit(
        &self,
        known: Option<Arc<Orbit>>,
        limit: u32,
        cancel: &Cancel,
    ) -> Result<Arc<Orbit>, Cancelled> {
        let known = known.filter(|orbit| orbit.is_for(&self.center, self.step.exponent()));
        let mut orbit = known.unwrap_or_else(|| Arc::new(Orbit::new(&self.center, self.step.exponent())));
        Arc::make_mut(&mut orbit).extend(limit, cancel)?;
        Ok(orbit)
    }

    /// Returns the distance of a pixel from the centre.
    pub(super) fn distance(&self, column: u32, row: u32, size: Size, rotation: Rotation) -> Wide {
        let offset = |pixel: u32, pixels: u32| f64::from(pixel) + 0.5 - f64::from(pixels) / 2.0;
        let (re, im) = rotation.to_plane(offset(column, size.width), -offset(row, size.height));
        self.step.times(re, im)
    }

    /// Writes the place, as [`Place::decode`] reads it.
    pub(super) fn encode(&self) -> Vec<u8> {
        let parts = self.center.iter().flat_map(Fixed::encode);
        self.step.encode().into_iter().chain(parts).collect()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (step, parts) = bytes.split_first_chunk()?;
        let step = Wide::decode(*step).filter(|step| EXPONENTS.contains(&step.exponent()))?;
        let (re, im) = parts.split_at_checked(Fixed::encoded_bytes(limbs(&step)))?;
        (re.len() == im.len()).then_some(Self { center: [Fixed::decode(re)?, Fixed::decode(im)?], step })
    }
}

/// Limbs of the narrowest width.
fn limbs_of_widths() -> usize {
    (SPARE_BITS - EXPONENTS.start()) as usize / 64 + 1
}

/// Limbs of numbers that tell pixels at this distance apart.
fn limbs(step: &Wide) -> usize {
    ((SPARE_BITS - step.exponent()) as usize).div_ceil(64) + 1
}

/// A reference orbit and its approximation steps.
#[derive(Debug)]
pub(super) struct Deep {
    orbit: Arc<Orbit>,
    blas: BlaTable,
}

impl Deep {
    /// Computes at most `limit` iterations of the reference orbit of an image with this many points across and down.
    pub(super) fn of(place: &Place, size: Size, limit: u32, cancel: &Cancel) -> Result<Self, Cancelled> {
        Ok(Self::along(place.orbit(None, limit, cancel)?, place.reach(size), limit))
    }

    /// Prepares an orbit for points that are at most `reach` from the center and make at most `limit` iterations.
    pub(super) fn along(orbit: Arc<Orbit>, reach: Wide, limit: u32) -> Self {
        Self { blas: BlaTable::of(&orbit, limit as usize, reach), orbit }
    }
}

/// A rectangle within an image of this size and rotation, and the iteration limit.
#[derive(Debug, Clone, Copy)]
pub(super) struct Part {
    pub(super) size: Size,
    pub(super) rotation: Rotation,
    pub(super) rect: Rect,
    pub(super) limit: u32,
}

/// Computes every pixel of the part. All instruction sets give the same bits.
pub(super) fn compute<P: Paint>(
    simd: Simd,
    deep: &Deep,
    place: &Place,
    Part { size, rotation, rect, limit }: Part,
    paint: &mut P,
    cancel: &Cancel,
) -> Result<(), Cancelled> {
    let blocks =
        |length: u32, block: u32| (0..length).step_by(block as usize).map(move |at| at..length.min(at + block));
    for rows in blocks(rect.height, BLOCK.1) {
        for columns in blocks(rect.width, BLOCK.0) {
            let pixels = columns.flat_map(|column| rows.clone().map(move |row| (column, row)));
            let offset = |(column, row)| place.distance(rect.left + column, rect.top + row, size, rotation);
            let escapes = deep.escapes(simd, pixels.clone().map(offset), limit, cancel)?;
            let index = |(column, row)| u64::from(row) * u64::from(rect.width) + u64::from(column);
            paint.batch(Batch {
                index: &pixels.map(index).collect::<Vec<_>>(),
                count: &escapes.iter().map(|escape| escape.count).collect::<Vec<_>>(),
                steps: &escapes.iter().map(|escape| f64::from(escape.steps)).collect::<Vec<_>>(),
                magnitude: &escapes.iter().map(|escape| escape.magnitude).collect::<Vec<_>>(),
            });
        }
    }
    Ok(())
}
