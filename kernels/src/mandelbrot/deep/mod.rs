//! Pictures so narrow that 64-bit numbers can't tell their pixels apart.
//!
//! The centre's orbit is computed with as many bits as the picture needs ([`orbit`], in numbers of [`fixed`]). A pixel is followed by its
//! distance from that orbit, for which 64-bit numbers suffice ([`pixel`]), and takes many steps at once while it is near ([`steps`]). If it
//! comes nearer to 0 than to the centre's orbit, it is compared to the beginning of that orbit from then on. [`wide`] has the numbers below
//! 1e-308, and [`decimal`] reads what was typed.
//!
//! The centre of a small copy of the set goes round after some time. What is compared to it and comes back to an earlier place does too, and
//! never escapes.
//!
//! Every host computes the orbit itself: that takes less time than to send it.

mod decimal;
mod fixed;
#[macro_use]
mod neighbours;
mod orbit;
mod pixel;
mod steps;
#[cfg(test)]
mod tests;
mod wide;

use super::escape::{Batch, Cancelled, Paint};
use super::grid::Rect;
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::Cancel;
use crate::simd::Simd;
pub(super) use decimal::Decimal;
use fixed::Fixed;
pub(super) use orbit::Orbit;
pub(super) use pixel::{End, GROUP, NEARLY, Near, TINY_SQUARED, TURNS_PER_LOOK};
use steps::Leaps;
pub(super) use steps::{Leap, begins_leaps};
pub(super) use wide::Wide;

/// Bits beyond those that tell pixels apart.
const SPARE_BITS: i32 = 64;
/// Bytes that a step of the centre's orbit takes.
pub(super) const BYTES_PER_STEP: u64 = 16 + steps::BYTES_PER_STEP;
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

    /// Returns the place of a picture with this many columns, whose width is halved that many times, and of that has a part.
    pub(super) fn nearer(
        center: [&Decimal; 2],
        width: &Decimal,
        columns: u32,
        (halvings, part): (u32, f64),
    ) -> Option<Self> {
        let width = width.to_fixed(limbs_of_widths())?.to_wide().times(1.0 / f64::from(columns), 0.0);
        Self::at(center, width.product(Wide::new(part, 0.0, -i32::try_from(halvings).ok()?)))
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
    pub(super) fn reach(&self, (across, down): (u32, u32)) -> Wide {
        self.step.times((f64::from(across) + f64::from(down)) / 2.0, 0.0)
    }

    /// Computes the orbit of the centre.
    pub(super) fn orbit(&self, limit: u32, cancel: &Cancel) -> Result<Orbit, Cancelled> {
        let mut orbit = Orbit::begin(&self.center);
        orbit.follow(&self.center, limit, cancel)?;
        Ok(orbit)
    }

    /// Returns the distance of a pixel from the centre.
    pub(super) fn distance(&self, (column, row): (u32, u32), size: (u32, u32)) -> Wide {
        let offset = |pixel: u32, pixels: u32| f64::from(pixel) + 0.5 - f64::from(pixels) / 2.0;
        self.step.times(offset(column, size.0), -offset(row, size.1))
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

/// The centre's orbit, and all leaps along it.
#[derive(Debug)]
pub(super) struct Deep {
    orbit: Arc<Orbit>,
    leaps: Leaps,
}

impl Deep {
    /// Computes the orbit of the centre of a picture with this many points across and down.
    pub(super) fn of(place: &Place, size: (u32, u32), limit: u32, cancel: &Cancel) -> Result<Self, Cancelled> {
        Ok(Self::along(Arc::new(place.orbit(limit, cancel)?), place.reach(size), limit))
    }

    /// Prepares leaps along an orbit for points that are at most `reach` away from it and make at most so many steps.
    pub(super) fn along(orbit: Arc<Orbit>, reach: Wide, limit: u32) -> Self {
        let leaps = Leaps::of(&orbit, limit as usize, reach);
        Self { orbit, leaps }
    }

    /// Follows the same orbit up to a higher limit.
    pub(super) fn further(
        self,
        place: &Place,
        size: (u32, u32),
        limit: u32,
        cancel: &Cancel,
    ) -> Result<Self, Cancelled> {
        let mut orbit = self.orbit;
        Arc::make_mut(&mut orbit).follow(&place.center, limit, cancel)?;
        Ok(Self::along(orbit, place.reach(size), limit))
    }
}

/// A rectangle of a picture of this size, and the limit of steps.
#[derive(Debug, Clone, Copy)]
pub(super) struct Part {
    pub(super) size: (u32, u32),
    pub(super) rect: Rect,
    pub(super) limit: u32,
}

/// Computes every pixel of the part with an instruction set: the same to the bit with each.
///
/// Groups begin at the same columns whatever the rectangle is: so a pixel doesn't depend on its tile.
pub(super) fn compute<P: Paint>(
    simd: Simd,
    deep: &Deep,
    place: &Place,
    Part { size, rect, limit }: Part,
    paint: &mut P,
    cancel: &Cancel,
) -> Result<(), Cancelled> {
    let columns = rect.left..rect.left + rect.width;
    for row in 0..rect.height {
        for first in (rect.left / GROUP as u32 * GROUP as u32..columns.end).step_by(GROUP) {
            let c = std::array::from_fn(|i| place.distance((first + i as u32, rect.top + row), size));
            let escapes = deep.escapes(simd, c, GROUP, limit, cancel)?;
            let part =
                (columns.start.max(first) - first) as usize..(columns.end.min(first + GROUP as u32) - first) as usize;
            let begin = u64::from(row) * u64::from(rect.width) + u64::from(first.max(rect.left) - rect.left);
            let index: [u64; GROUP] = std::array::from_fn(|i| begin + i as u64);
            paint.batch(Batch {
                index: &index[..part.len()],
                count: &escapes.map(|escape| escape.count)[part.clone()],
                steps: &escapes.map(|escape| f64::from(escape.steps))[part.clone()],
                magnitude: &escapes.map(|escape| escape.magnitude)[part],
            });
        }
    }
    Ok(())
}
