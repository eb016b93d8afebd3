//! Perturbation rendering, for deep zooms whose pixel spacing is too small for `f64`.
//!
//! The orbit of the image's center is computed once in full precision and serves as the reference orbit. Each pixel is
//! then iterated as an `f64` delta from that orbit. When a pixel's z gets closer to 0 than to the reference orbit, the
//! pixel is *rebased*: z becomes its new delta, relative to the start of the orbit. A single reference orbit is
//! therefore enough. Pixels inside the set are detected when their iteration enters a cycle.
//!
//! # Modules
//!
//! - [`orbit`] computes the reference orbit.
//! - [`bla`] builds the bivariate linear approximation (BLA) table, which skips iterations while a delta is small.
//! - [`pixel`] iterates pixels, using the vectorized loop in `simd_loop`.
//! - [`escape_count`] checks each pixel's count and computes the values for smooth coloring.
//! - [`minibrot`] locates minibrots, the small copies of the Mandelbrot set.
//! - [`decimal`], [`fixed_point`] and [`scaled_complex`] provide the number types.

mod bla;
mod decimal;
mod escape_count;
mod fixed_point;
#[macro_use]
mod simd_loop;
mod minibrot;
mod orbit;
mod pixel;
mod scaled_complex;
#[cfg(test)]
mod tests;

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::escape::{Cancelled, Painter, PixelBatch};
use super::grid::{Rect, Rotation};
use super::rules::IterationRules;
use crate::CancelFlag;
use crate::raster::Size;
use crate::simd::Simd;
pub(super) use bla::BlaStep;
use bla::BlaTable;
pub(super) use decimal::Decimal;
use fixed_point::FixedPoint;
pub use minibrot::Minibrot;
pub(super) use orbit::{PreloadedOrbit, ReferenceOrbit};
pub(super) use pixel::{CANCEL_CHECK_ITERATIONS, DeepPixelGroup, TINY_THRESHOLD_SQUARED};
pub(super) use scaled_complex::ScaledComplex;

/// Width and height of a block of pixels that are computed together. A block is traversed column by column, so that the
/// pixels of a SIMD group are close together.
const BLOCK_SIZE: (u32, u32) = (512, 4);
/// Extra bits of precision beyond those needed to distinguish adjacent pixels.
const GUARD_BITS: i32 = 64;
/// Memory per iteration of the reference orbit: one point (two `f64`s) plus its share of the BLA table.
pub(super) const BYTES_PER_ORBIT_ITERATION: u64 = 16 + bla::TABLE_BYTES_PER_ITERATION;
/// Supported binary exponents of the pixel spacing.
const SPACING_EXPONENT_RANGE: RangeInclusive<i32> = -17_000..=20;

/// The center and scale of a deep zoom, in arbitrary precision.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct DeepLocation {
    center: [FixedPoint; 2],
    /// Distance between adjacent pixels in the complex plane. The imaginary part is 0.
    pixel_spacing: ScaledComplex,
}

impl DeepLocation {
    /// Creates the location of an image that has `columns` pixels per row and spans `width` in the complex plane.
    /// Returns `None` if the center or width is out of range.
    pub(super) fn new(center: [&Decimal; 2], width: &Decimal, columns: u32) -> Option<Self> {
        Self::from_spacing(
            center,
            width.to_fixed_point(limbs_for_min_width())?.to_scaled_complex().mul_parts(1.0 / f64::from(columns), 0.0),
        )
    }

    /// Like [`DeepLocation::new`], but multiplies the width by `scale`.
    pub(super) fn with_scaled_width(
        center: [&Decimal; 2],
        width: &Decimal,
        columns: u32,
        scale: ScaledComplex,
    ) -> Option<Self> {
        let pixel_spacing =
            width.to_fixed_point(limbs_for_min_width())?.to_scaled_complex().mul_parts(1.0 / f64::from(columns), 0.0);
        Self::from_spacing(center, pixel_spacing.mul(scale))
    }

    fn from_spacing(center: [&Decimal; 2], pixel_spacing: ScaledComplex) -> Option<Self> {
        if !SPACING_EXPONENT_RANGE.contains(&pixel_spacing.exponent()) || !pixel_spacing.is_positive() {
            return None;
        }
        let [re, im] = center.map(|component| component.to_fixed_point(limbs_for_spacing(&pixel_spacing)));
        Some(Self { center: [re?, im?], pixel_spacing })
    }

    /// Returns a copy whose pixel spacing is multiplied by `factor`.
    pub(super) fn with_scaled_spacing(&self, factor: f64) -> Self {
        Self { center: self.center.clone(), pixel_spacing: self.pixel_spacing.mul_parts(factor, 0.0) }
    }

    /// Returns an upper bound on the distance from the center to any pixel of an image of the given size.
    pub(super) fn max_offset(&self, size: Size) -> ScaledComplex {
        self.pixel_spacing.mul_parts((f64::from(size.width) + f64::from(size.height)) / 2.0, 0.0)
    }

    /// Computes the reference orbit up to the iteration limit. Extends `cached_orbit` instead of starting over if it
    /// was computed for this location.
    pub(super) fn compute_orbit(
        &self,
        cached_orbit: Option<Arc<ReferenceOrbit>>,
        IterationRules { max_iterations, arithmetic }: IterationRules,
        cancel: &CancelFlag,
    ) -> Result<Arc<ReferenceOrbit>, Cancelled> {
        let new_orbit = ReferenceOrbit::new(&self.center, self.pixel_spacing.exponent(), arithmetic);
        let mut orbit = cached_orbit.filter(|orbit| orbit.extends(&new_orbit)).unwrap_or_else(|| Arc::new(new_orbit));
        Arc::make_mut(&mut orbit).extend(max_iterations, cancel)?;
        Ok(orbit)
    }

    /// Returns the offset of a pixel from the center, in the complex plane.
    pub(super) fn pixel_offset(&self, column: u32, row: u32, size: Size, rotation: Rotation) -> ScaledComplex {
        let from_center = |pixel: u32, extent: u32| f64::from(pixel) + 0.5 - f64::from(extent) / 2.0;
        let (re, im) = rotation.to_plane(from_center(column, size.width), -from_center(row, size.height));
        self.pixel_spacing.mul_parts(re, im)
    }

    /// Serializes the location for [`DeepLocation::decode`].
    pub(super) fn encode(&self) -> Vec<u8> {
        let center_bytes = self.center.iter().flat_map(FixedPoint::encode);
        self.pixel_spacing.encode().into_iter().chain(center_bytes).collect()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (pixel_spacing, center_bytes) = bytes.split_first_chunk()?;
        let pixel_spacing = ScaledComplex::decode(*pixel_spacing)
            .filter(|pixel_spacing| SPACING_EXPONENT_RANGE.contains(&pixel_spacing.exponent()))?;
        let (re, im) = center_bytes.split_at_checked(FixedPoint::encoded_len(limbs_for_spacing(&pixel_spacing)))?;
        if re.len() != im.len() {
            return None;
        }
        Some(Self { center: [FixedPoint::decode(re)?, FixedPoint::decode(im)?], pixel_spacing })
    }
}

/// Returns the number of 64-bit limbs that a [`FixedPoint`] needs to represent the smallest supported width.
fn limbs_for_min_width() -> usize {
    (GUARD_BITS - SPACING_EXPONENT_RANGE.start()) as usize / 64 + 1
}

/// Returns the number of 64-bit limbs that a [`FixedPoint`] needs to distinguish pixels that are `pixel_spacing` apart.
fn limbs_for_spacing(pixel_spacing: &ScaledComplex) -> usize {
    ((GUARD_BITS - pixel_spacing.exponent()) as usize).div_ceil(64) + 1
}

/// A reference orbit and its BLA table.
#[derive(Debug)]
pub(super) struct PerturbationReference {
    orbit: Arc<ReferenceOrbit>,
    bla_table: BlaTable,
}

impl PerturbationReference {
    /// Computes the reference orbit and BLA table for an image of the given size.
    pub(super) fn compute(
        location: &DeepLocation,
        size: Size,
        rules: IterationRules,
        cancel: &CancelFlag,
    ) -> Result<Self, Cancelled> {
        Ok(Self::from_orbit(
            location.compute_orbit(None, rules, cancel)?,
            location.max_offset(size),
            rules.max_iterations,
        ))
    }

    /// Builds the BLA table for pixels that are within `max_offset` of the center and run for at most `max_iterations`.
    pub(super) fn from_orbit(orbit: Arc<ReferenceOrbit>, max_offset: ScaledComplex, max_iterations: u32) -> Self {
        Self { bla_table: BlaTable::new(&orbit, max_iterations as usize, max_offset), orbit }
    }
}

/// The part of an image to render, and the iteration limit.
#[derive(Debug, Clone, Copy)]
pub(super) struct RenderRegion {
    /// Size of the full image.
    pub(super) size: Size,
    pub(super) rotation: Rotation,
    pub(super) rect: Rect,
    pub(super) max_iterations: u32,
}

/// Computes every pixel of a region and passes the results to `painter`. All instruction sets give bit-identical
/// results.
pub(super) fn compute<P: Painter>(
    simd: Simd,
    reference: &PerturbationReference,
    location: &DeepLocation,
    RenderRegion { size, rotation, rect, max_iterations }: RenderRegion,
    painter: &mut P,
    cancel: &CancelFlag,
) -> Result<(), Cancelled> {
    let split_into_blocks = |len: u32, block_len: u32| {
        (0..len).step_by(block_len as usize).map(move |start| start..len.min(start + block_len))
    };
    for rows in split_into_blocks(rect.height, BLOCK_SIZE.1) {
        for columns in split_into_blocks(rect.width, BLOCK_SIZE.0) {
            let pixels = columns.flat_map(|column| rows.clone().map(move |row| (column, row)));
            let offset = |(column, row)| location.pixel_offset(rect.left + column, rect.top + row, size, rotation);
            let results = reference.iterate_pixels(simd, pixels.clone().map(offset), max_iterations, cancel)?;
            let pixel_index = |(column, row)| u64::from(row) * u64::from(rect.width) + u64::from(column);
            painter.paint_batch(PixelBatch {
                indices: &pixels.map(pixel_index).collect::<Vec<_>>(),
                counts: &results.iter().map(|result| result.count).collect::<Vec<_>>(),
                total_iterations: &results.iter().map(|result| f64::from(result.total_iterations)).collect::<Vec<_>>(),
                magnitudes_squared: &results.iter().map(|result| result.magnitude_squared).collect::<Vec<_>>(),
            });
        }
    }
    Ok(())
}
