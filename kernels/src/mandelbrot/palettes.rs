//! The built-in palettes, and the conversion of iteration counts to colors.
//!
//! By default, a palette indexes a cyclic gradient with the logarithm of the smooth iteration count (see
//! [`smooth_count`]). The arithmetic uses neither fused operations nor a library's `log`, so colors are bit-identical
//! on every machine.

use super::escape::{PixelBatch, TWO_POW_52, round_to_u64};
use super::gradient::{self, ColorStop, GradientLut, LUT_SIZE};
use super::ramp::PaletteRamp;

/// Maximum number of samples that [`Palette::colorize`] handles per call.
pub(super) const MAX_BATCH_LEN: usize = 64;

/// Names of the built-in palettes, starting with the default. The order is part of the parameter encoding.
pub static BUILTIN_NAMES: &[&str] = &["ultra", "titan", "gray", "fire", "ice", "twilight", "ink", "relief"];

/// Number of palettes at the start of [`BUILTIN_NAMES`] that color each sample independently, as videos require. The
/// rest are shaded: they compare adjacent samples to darken points near the set.
const UNSHADED_PALETTE_COUNT: usize = 6;

/// Names of the palettes that videos support.
pub(super) static VIDEO_PALETTE_NAMES: &[&str] = BUILTIN_NAMES.split_at(UNSHADED_PALETTE_COUNT).0;

/// Gradient cycles per doubling of the iteration count.
pub(super) const CYCLES_PER_DOUBLING: f64 = 0.5;

/// Gradient cycles per unit of the square root of the iteration count, for [`Palette::LegacyVideoGradient`].
const CYCLES_PER_SQRT: f64 = 0.1;

/// Added to every gradient position, so that points far from the set, whose counts are close to 1, are dark.
pub(super) const BASE_OFFSET: f64 = 0.8125;

const ULTRA: &[ColorStop] = &[
    (0.0, [0, 7, 100]),
    (0.16, [32, 107, 203]),
    (0.42, [237, 255, 255]),
    (0.6425, [255, 170, 0]),
    (0.8575, [0, 2, 0]),
];
const GRAY: &[ColorStop] = &[(0.0, [16, 16, 16]), (0.5, [250, 250, 250])];
const FIRE: &[ColorStop] = &[
    (0.0, [20, 2, 6]),
    (0.25, [150, 14, 8]),
    (0.5, [246, 108, 12]),
    (0.68, [255, 214, 92]),
    (0.78, [255, 250, 220]),
    (0.9, [120, 50, 30]),
];
const ICE: &[ColorStop] =
    &[(0.0, [4, 10, 38]), (0.25, [14, 74, 140]), (0.5, [86, 186, 220]), (0.7, [240, 252, 255]), (0.86, [92, 120, 190])];
const TWILIGHT: &[ColorStop] = &[
    (0.0, [24, 12, 50]),
    (0.2, [84, 36, 122]),
    (0.4, [210, 84, 120]),
    (0.55, [255, 176, 120]),
    (0.65, [255, 232, 196]),
    (0.8, [80, 140, 176]),
    (0.92, [22, 44, 92]),
];

const INK: &[ColorStop] = &[(0.0, [255, 255, 255])];
const RELIEF: &[ColorStop] = &[
    (0.0, [250, 232, 196]),
    (0.25, [236, 170, 110]),
    (0.5, [196, 110, 110]),
    (0.7, [120, 140, 170]),
    (0.85, [196, 214, 214]),
];

/// The palette that the user selected.
#[derive(Debug, Clone, PartialEq)]
pub enum PaletteSource {
    /// The palette at this index in the list of built-in palettes.
    Builtin(usize),
    /// A gradient from a palette file.
    Custom(Vec<ColorStop>),
}

impl PaletteSource {
    /// Returns true if the palette uses distance shading, which darkens points near the set.
    pub(super) fn is_shaded(&self) -> bool {
        matches!(self, Self::Builtin(index) if *index >= UNSHADED_PALETTE_COUNT)
    }

    /// Returns true for the `titan` palette, which computes colors modulo 256 and has no gradient.
    pub(super) fn is_modulo(&self) -> bool {
        matches!(self, Self::Builtin(index) if BUILTIN_NAMES[*index] == "titan")
    }
}

/// The function that is applied to an iteration count to get a gradient position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TransferFunction {
    Logarithm,
    Linear,
    SquareRoot,
}

impl TransferFunction {
    /// All functions with their names. The order is part of the parameter encoding.
    pub(super) const ALL: [(Self, &str); 3] =
        [(Self::Logarithm, "log"), (Self::Linear, "linear"), (Self::SquareRoot, "sqrt")];
}

/// Maps an iteration count to the position `transfer(count) * density + offset + BASE_OFFSET` in a gradient, measured
/// in cycles.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct ColorMapping {
    pub(super) transfer: TransferFunction,
    pub(super) density: f64,
    pub(super) offset: f64,
}

impl ColorMapping {
    pub(super) const DEFAULT: Self = Self { transfer: TransferFunction::Logarithm, density: 1.0, offset: 0.0 };

    pub(super) fn is_valid(&self) -> bool {
        self.density > 0.0 && self.density.is_finite() && (0.0..=1.0).contains(&self.offset)
    }
}

/// A palette with its lookup table built, ready to color samples. The interior of the set is always black.
#[derive(Debug)]
pub(super) enum Palette {
    /// Maps the count n to RGB (5n, 13n, 23n) mod 256.
    Modulo,
    /// A gradient indexed by the mapping's transfer function.
    Gradient(GradientLut, ColorMapping),
    /// A video's gradient, indexed by a piecewise-linear function of the count instead of the mapping's transfer
    /// function.
    RampGradient(GradientLut, ColorMapping, PaletteRamp),
    /// The gradient that earlier releases of Titan used for videos, which is needed to resume their unfinished renders.
    /// It is indexed by the square root of the count, and has no configurable mapping.
    LegacyVideoGradient(GradientLut),
}

impl Palette {
    pub(super) fn new(source: &PaletteSource, mapping: ColorMapping) -> Self {
        let index = match source {
            PaletteSource::Builtin(index) => *index,
            PaletteSource::Custom(stops) => return Self::Gradient(gradient::build_lut(stops), mapping),
        };
        let stops = match BUILTIN_NAMES[index] {
            "titan" => return Self::Modulo,
            "gray" => GRAY,
            "fire" => FIRE,
            "ice" => ICE,
            "twilight" => TWILIGHT,
            "ink" => INK,
            "relief" => RELIEF,
            _ => ULTRA,
        };
        Self::Gradient(gradient::build_lut(stops), mapping)
    }

    /// Creates the palette of a video, in which a point keeps its color at every zoom depth.
    ///
    /// `ramp` maps counts to gradient positions. It is `None` only when resuming a render from an earlier release of
    /// Titan.
    pub(super) fn for_video(source: &PaletteSource, mapping: ColorMapping, ramp: Option<PaletteRamp>) -> Self {
        match (Self::new(source, mapping), ramp) {
            (Self::Gradient(lut, mapping), Some(ramp)) => Self::RampGradient(lut, mapping, ramp),
            (Self::Gradient(lut, _), None) => Self::LegacyVideoGradient(lut),
            (other, _) => other,
        }
    }

    /// Writes the color of each sample in `batch` to `colors`, packed as 0x00BBGGRR.
    ///
    /// The batch holds at most [`MAX_BATCH_LEN`] samples. A count of `max_iterations` means that the sample did not
    /// escape.
    #[inline(always)]
    pub(super) fn colorize(&self, batch: PixelBatch<'_>, max_iterations: u32, colors: &mut [u32]) {
        match self {
            Self::Modulo => {
                for (color, &count) in colors.iter_mut().zip(batch.counts) {
                    *color = if count < max_iterations { modulo_color(count) } else { 0 };
                }
            }
            Self::Gradient(lut, mapping) => match mapping.transfer {
                TransferFunction::Logarithm => {
                    colorize_smooth((lut, mapping), batch, max_iterations, colors, |count| {
                        log2(count) * CYCLES_PER_DOUBLING
                    });
                }
                TransferFunction::Linear => {
                    colorize_smooth((lut, mapping), batch, max_iterations, colors, |count| count);
                }
                TransferFunction::SquareRoot => {
                    colorize_smooth((lut, mapping), batch, max_iterations, colors, f64::sqrt);
                }
            },
            Self::LegacyVideoGradient(lut) => {
                colorize_smooth((lut, &ColorMapping::DEFAULT), batch, max_iterations, colors, |count| {
                    count.sqrt() * CYCLES_PER_SQRT
                });
            }
            Self::RampGradient(lut, mapping, ramp) => {
                let mut segment_hint = 0;
                colorize_smooth((lut, mapping), batch, max_iterations, colors, |count| {
                    ramp.position_at(count, &mut segment_hint)
                });
            }
        }
    }
}

fn modulo_color(count: u32) -> u32 {
    let channel = |factor: u32| count.wrapping_mul(factor) & 255;
    channel(5) | channel(13) << 8 | channel(23) << 16
}

/// Colors `batch` with the gradient in `lut`, applying `transfer` to each sample's smooth count.
#[inline(always)]
fn colorize_smooth(
    (lut, mapping): (&[u32; LUT_SIZE], &ColorMapping),
    batch: PixelBatch<'_>,
    max_iterations: u32,
    colors: &mut [u32],
    mut transfer: impl FnMut(f64) -> f64,
) {
    let density = mapping.density;
    let offset = mapping.offset + BASE_OFFSET;
    let mut lut_indices = [0u64; MAX_BATCH_LEN];
    // `total_iterations` is a sample's count plus the extra iterations that run after its escape for smooth coloring.
    for ((lut_index, &total_iterations), &magnitude_squared) in
        lut_indices.iter_mut().zip(batch.total_iterations).zip(batch.magnitudes_squared)
    {
        // The index is reduced modulo the table size in the next loop.
        *lut_index = round_to_u64(
            (transfer(smooth_count(total_iterations, magnitude_squared)) * density + offset) * LUT_SIZE as f64,
        );
    }
    for ((color, &lut_index), &count) in colors.iter_mut().zip(&lut_indices).zip(batch.counts) {
        *color = if count < max_iterations { lut[lut_index as usize % LUT_SIZE] } else { 0 };
    }
}

/// Returns the smooth iteration count: a continuous version of the count that avoids color banding. The result is at
/// least 1. `magnitude_squared` is the final |z|².
///
/// One more iteration squares |z|², which adds 1 to both `total_iterations` and log2(log2(|z|²)). Their difference is
/// therefore continuous across the image.
#[inline(always)]
pub(super) fn smooth_count(total_iterations: f64, magnitude_squared: f64) -> f64 {
    // The final |z|² is normally between 2^16 and 2^32, so the double logarithm is between 4 and 5. Adding 5 keeps the
    // result close to `total_iterations`.
    let count = total_iterations + 5.0 - log2(log2(magnitude_squared));
    if count > 1.0 { count } else { 1.0 }
}

/// Approximates log2 to within 5e-5, for normal numbers of at least 1. The result is exact and continuous at powers of
/// two.
///
/// The result is the exponent plus the logarithm of the mantissa 1 + t. That logarithm is approximated by the
/// polynomial t (1 + (1 - t) (a + b t + c t² + d t³)), fitted at Chebyshev nodes.
#[inline(always)]
fn log2(value: f64) -> f64 {
    const MANTISSA_MASK: u64 = (1 << 52) - 1;
    let bits = value.to_bits();
    // Convert the exponent bits to a float by placing them in the mantissa of 2^52, then remove 2^52 and the bias.
    let exponent = f64::from_bits(TWO_POW_52.to_bits() | bits >> 52) - (TWO_POW_52 + 1023.0);
    let t = f64::from_bits(bits & MANTISSA_MASK | 1f64.to_bits()) - 1.0;
    let cubic = 0.442_418_578_542 + t * (-0.269_578_014_949 + t * (0.150_533_196_599 + t * -0.044_873_955_263));
    exponent + t * (1.0 + (1.0 - t) * cubic)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const MAX_ITERATIONS: u32 = 1000;
    const TITAN_PALETTE_INDEX: usize = 1;

    proptest! {
        #[test]
        fn log2_matches_libm_within_tolerance(value in 1.0..1e12f64) {
            prop_assert!((log2(value) - libm::log2(value)).abs() < 6e-5);
        }

        #[test]
        fn smooth_count_is_bounded_for_any_magnitude(
            total_iterations in 1.0..4e9f64,
            magnitude_squared in 4.0..1e300f64,
        ) {
            let count = smooth_count(total_iterations, magnitude_squared);
            prop_assert!(count >= 1.0 && count < total_iterations + 5.0);
        }
    }

    fn sample_color(palette_index: usize, count: u32, magnitude_squared: f64) -> u32 {
        let mut colors = [0];
        let batch = PixelBatch {
            indices: &[0],
            counts: &[count],
            total_iterations: &[f64::from(count) + 2.0],
            magnitudes_squared: &[magnitude_squared],
        };
        Palette::new(&PaletteSource::Builtin(palette_index), ColorMapping::DEFAULT).colorize(
            batch,
            MAX_ITERATIONS,
            &mut colors,
        );
        colors[0]
    }

    #[test]
    fn log2_is_exact_at_powers_of_two() {
        assert_eq!([log2(1.0), log2(2.0), log2(65536.0)], [0.0, 1.0, 16.0]);
    }

    #[test]
    fn palettes_have_distinct_colors_and_black_interior() {
        // Black is reserved for the interior.
        let mut seen_colors = vec![0];
        for (palette_index, name) in BUILTIN_NAMES.iter().enumerate() {
            assert_eq!(sample_color(palette_index, MAX_ITERATIONS, 1.0), 0, "{name}");
            let exterior_color = sample_color(palette_index, 17, 70000.0);
            assert!(!seen_colors.contains(&exterior_color), "{name}");
            seen_colors.push(exterior_color);
        }
    }

    #[test]
    fn titan_palette_multiplies_count_modulo_256() {
        assert_eq!(sample_color(TITAN_PALETTE_INDEX, 100, 70000.0).to_le_bytes(), [244, 20, 252, 0]);
    }

    #[test]
    fn smooth_count_is_continuous_across_iterations() {
        let at_10_iterations = smooth_count(10.0, 65536.0 * 65536.0);
        let at_11_iterations = smooth_count(11.0, 65536.0 * 65536.0 * 65536.0 * 65536.0);
        assert!((at_10_iterations - at_11_iterations).abs() < 1e-9);
    }

    #[test]
    fn lut_indices_match_golden_values() {
        let lut_indices =
            [(3.0, 1e5), (77.0, 66000.5), (1500.0, 3e9), (1e6, 1e300)].map(|(total_iterations, magnitude_squared)| {
                round_to_u64(
                    (log2(smooth_count(total_iterations, magnitude_squared)) * CYCLES_PER_DOUBLING + BASE_OFFSET)
                        * LUT_SIZE as f64,
                ) & 0xffff_ffff
            });
        assert_eq!(lut_indices, [7384, 16201, 24936, 44148]);
    }
}
