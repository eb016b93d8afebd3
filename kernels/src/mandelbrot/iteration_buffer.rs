//! Stores the smooth iteration counts of a tile, so that the tile can be recolored without iterating again.
//!
//! A smooth count is a sample's integer iteration count plus a continuous correction that avoids color banding. To
//! color the samples, the buffer passes them to a `TilePainter`, which also colors still images.
//!
//! The encoding is little-endian and has three sections:
//!
//! 1. The minimum count (u32).
//! 2. Each sample's offset: `count - minimum + 1`, or 0 if the sample is inside the set.
//! 3. Each sample's residual: its smooth count minus its integer count, in fixed point.
//!
//! The last two sections each start with the size of their values, which is 1, 2 or 4 bytes depending on the largest.
//!
//! A tile that is entirely inside the set has an empty encoding.

use std::sync::Arc;

use super::coloring::ColorOptions;
use super::escape::{Painter, PixelBatch, SMOOTH_BAILOUT_SQUARED};
use super::grid::{ComplexPoint, Rect};
use super::palettes::{ColorMapping, MAX_BATCH_LEN, Palette, smooth_count};
use super::params::ImageParams;
use super::render::TileRenderer;
use super::rules::{Arithmetic, USUAL_SMOOTHING_ITERATIONS};
use super::supersampling;
use super::tile::{HEADER_BYTES, RGB_BYTES, TilePainter};
use super::tiling::Tiling;
use crate::raster::Size;
use crate::{CancelFlag, OptionError, PlanRequest};

/// Fixed-point scale of residuals: the number of units per iteration.
const RESIDUAL_SCALE: f64 = 4096.0;
/// Converts a stored smooth count back to a value for [`PixelBatch::total_iterations`].
///
/// The painter recomputes the smooth count with [`smooth_count`], which adds exactly 1 if the final |z|² is
/// [`SMOOTH_BAILOUT_SQUARED`]. This bias cancels that addition.
const ITERATION_BIAS: f64 = -1.0;
/// The final |z|² that is reported to the painter for every stored sample.
const FINAL_MAGNITUDES_SQUARED: [f64; MAX_BATCH_LEN] = [SMOOTH_BAILOUT_SQUARED; MAX_BATCH_LEN];

/// The smooth iteration counts of a square tile, in row-major order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IterationBuffer {
    /// Width and height in samples.
    side_samples: u32,
    /// The iteration limit, which is also the count of samples that did not escape.
    max_iterations: u32,
    counts: Vec<u32>,
    /// Each smooth count minus its integer count, multiplied by [`RESIDUAL_SCALE`].
    residuals: Vec<u32>,
}

impl IterationBuffer {
    /// Creates a buffer in which every sample is initially inside the set.
    pub(super) fn new(side_samples: u32, max_iterations: u32) -> Self {
        let sample_count = side_samples as usize * side_samples as usize;
        Self {
            side_samples,
            max_iterations,
            counts: vec![max_iterations; sample_count],
            residuals: vec![0; sample_count],
        }
    }

    /// Returns the width and height in samples.
    pub fn side_samples(&self) -> u32 {
        self.side_samples
    }

    /// Returns the iteration limit with which the buffer was computed.
    pub fn max_iterations(&self) -> u32 {
        self.max_iterations
    }

    /// Returns the counts of the samples that escaped, plus any iterations beyond the usual that their smooth counts
    /// needed. These values follow the colors even next to c = -2, where the counts alone do not.
    pub fn effective_counts(&self) -> impl Iterator<Item = u32> {
        let escaped = self.counts.iter().zip(&self.residuals).filter(|(count, _)| **count < self.max_iterations);
        escaped.map(|(count, residual)| {
            count.saturating_add((residual / RESIDUAL_SCALE as u32).saturating_sub(USUAL_SMOOTHING_ITERATIONS))
        })
    }

    /// Returns true if the buffer can be displayed with the limit `max_iterations` without being recomputed.
    ///
    /// A limit above the buffer's own is valid only if every sample has already escaped.
    pub fn is_valid_for_limit(&self, max_iterations: u32) -> bool {
        max_iterations <= self.max_iterations || self.counts.iter().all(|&count| count < self.max_iterations)
    }

    /// Returns the size of the samples in memory.
    pub fn memory_bytes(&self) -> usize {
        self.counts.len() * 2 * size_of::<u32>()
    }

    /// Encodes the buffer as a task result.
    pub(super) fn encode(&self) -> Vec<u8> {
        let Some(&min_count) = self.counts.iter().filter(|count| **count < self.max_iterations).min() else {
            return Vec::new();
        };
        // Offset 0 is reserved for samples inside the set.
        let to_offset = |&count: &u32| if count < self.max_iterations { count - min_count + 1 } else { 0 };
        let mut bytes = min_count.to_le_bytes().to_vec();
        append_section(&self.counts.iter().map(to_offset).collect::<Vec<u32>>(), &mut bytes);
        append_section(&self.residuals, &mut bytes);
        bytes
    }

    /// Decodes a task result. Returns `None` if `bytes` does not encode a buffer of `side_samples`² samples.
    pub fn decode(bytes: &[u8], side_samples: u32, max_iterations: u32) -> Option<Self> {
        let mut buffer = Self::new(side_samples, max_iterations);
        if bytes.is_empty() {
            return Some(buffer);
        }
        let (min_count, sections) = bytes.split_first_chunk()?;
        let min_count = u32::from_le_bytes(*min_count);
        let sections = read_section(sections, &mut buffer.counts)?;
        for count in &mut buffer.counts {
            let decoded = count.checked_sub(1).map_or(max_iterations, |delta| min_count.saturating_add(delta));
            *count = decoded.min(max_iterations);
        }
        read_section(sections, &mut buffer.residuals)?.is_empty().then_some(buffer)
    }

    /// Passes the samples in `rect` to `painter` as if they had just been computed.
    fn paint(&self, rect: Rect, painter: &mut TilePainter<'_>) {
        let mut indices = [0; MAX_BATCH_LEN];
        let mut counts = [0; MAX_BATCH_LEN];
        let mut total_iterations = [0.0; MAX_BATCH_LEN];
        let mut batch_len = 0;
        for row in 0..rect.height {
            let row_start = ((rect.top + row) * self.side_samples + rect.left) as usize;
            let row_samples =
                self.counts[row_start..].iter().zip(&self.residuals[row_start..]).take(rect.width as usize);
            for (index, (&count, &residual)) in (u64::from(row) * u64::from(rect.width)..).zip(row_samples) {
                if count == self.max_iterations {
                    painter.paint_interior(index);
                    continue;
                }
                indices[batch_len] = index;
                counts[batch_len] = count;
                total_iterations[batch_len] = f64::from(count) + f64::from(residual) / RESIDUAL_SCALE + ITERATION_BIAS;
                batch_len += 1;
                if batch_len == MAX_BATCH_LEN {
                    painter.paint_batch(PixelBatch {
                        indices: &indices,
                        counts: &counts,
                        total_iterations: &total_iterations,
                        magnitudes_squared: &FINAL_MAGNITUDES_SQUARED,
                    });
                    batch_len = 0;
                }
            }
        }
        painter.paint_batch(PixelBatch {
            indices: &indices[..batch_len],
            counts: &counts[..batch_len],
            total_iterations: &total_iterations[..batch_len],
            magnitudes_squared: &FINAL_MAGNITUDES_SQUARED[..batch_len],
        });
    }
}

/// Appends the smallest size in bytes that fits all `values`, and then the values in that size.
fn append_section(values: &[u32], bytes: &mut Vec<u8>) {
    match values.iter().max().copied().unwrap_or_default() {
        0..=0xff => bytes.extend([1].into_iter().chain(values.iter().map(|value| *value as u8))),
        0x100..=0xffff => bytes.extend([2].into_iter().chain(values.iter().flat_map(|v| (*v as u16).to_le_bytes()))),
        _ => bytes.extend([4].into_iter().chain(values.iter().flat_map(|value| value.to_le_bytes()))),
    }
}

/// Fills `values` from the output of [`append_section`], and returns the remaining bytes.
fn read_section<'b>(bytes: &'b [u8], values: &mut [u32]) -> Option<&'b [u8]> {
    let (&value_size, bytes) = bytes.split_first()?;
    let (section, rest) = bytes.split_at_checked(values.len() * usize::from(value_size))?;
    let values = values.iter_mut();
    match value_size {
        1 => {
            for (value, byte) in values.zip(section) {
                *value = u32::from(*byte);
            }
        }
        2 => {
            for (value, bytes) in values.zip(section.as_chunks().0) {
                *value = u16::from_le_bytes(*bytes).into();
            }
        }
        4 => {
            for (value, bytes) in values.zip(section.as_chunks().0) {
                *value = u32::from_le_bytes(*bytes);
            }
        }
        _ => return None,
    }
    Some(rest)
}

impl Painter for IterationBuffer {
    const NEEDS_MAGNITUDE: bool = true;

    #[inline(always)]
    fn paint_batch(&mut self, PixelBatch { indices, counts, total_iterations, magnitudes_squared }: PixelBatch<'_>) {
        for (((&index, &count), &total_iterations), &magnitude_squared) in
            indices.iter().zip(counts).zip(total_iterations).zip(magnitudes_squared)
        {
            if count < self.max_iterations {
                let residual = smooth_count(total_iterations, magnitude_squared) - f64::from(count);
                self.counts[index as usize] = count;
                self.residuals[index as usize] = (residual * RESIDUAL_SCALE + 0.5) as u32;
            }
        }
    }

    #[inline(always)]
    fn paint_interior(&mut self, _index: u64) {
        // Samples are initialized as inside the set.
    }
}

/// Colors an [`IterationBuffer`] like a still image with the same color options.
#[derive(Debug, Clone)]
pub struct Colorizer {
    options: ColorOptions,
    palette: Arc<Palette>,
    /// Samples with at least this count are colored as inside the set.
    max_iterations: u32,
    /// The iteration count at which the palette starts.
    palette_start: u32,
}

impl Colorizer {
    /// Creates a colorizer from the color options of `titan run mandelbrot`.
    ///
    /// # Errors
    /// Returns an error if an option is invalid.
    pub fn new(request: &PlanRequest) -> Result<Self, OptionError> {
        Ok(Self::from_options(ColorOptions::from_request(request)?))
    }

    fn from_options(options: ColorOptions) -> Self {
        let palette = Arc::new(Palette::new(&options.palette.source, options.image_mapping()));
        Self { options, palette, max_iterations: u32::MAX, palette_start: 0 }
    }

    /// Returns a colorizer whose color density is multiplied by `factor` and whose color offset is increased by
    /// `shift`, and the options of `titan run mandelbrot` that have the same effect. A palette without a gradient
    /// remains unchanged.
    pub fn adjusted(&self, factor: f64, shift: f64) -> (Self, Vec<(&'static str, f64)>) {
        let mut options = self.options.clone();
        let changed_values = options.adjust(factor, shift);
        (if changed_values.is_empty() { self.clone() } else { Self::from_options(options) }, changed_values)
    }

    /// Returns a copy whose palette starts at the count `palette_start`. Samples that reach `max_iterations` are black.
    #[must_use]
    pub fn with_count_range(&self, palette_start: u32, max_iterations: u32) -> Self {
        Self { max_iterations, palette_start, ..self.clone() }
    }

    /// Returns true if the palette darkens samples near the set. Videos do not support such palettes.
    pub fn is_shaded(&self) -> bool {
        self.options.palette.source.is_shaded()
    }

    /// Returns `color_count` evenly spaced colors of the gradient, or no colors if the palette has no gradient.
    pub fn swatch(&self, color_count: usize) -> Vec<[u8; 3]> {
        let Palette::Gradient(lut, _) = &*self.palette else { return Vec::new() };
        let drop_alpha = |[red, green, blue, _]: [u8; 4]| [red, green, blue];
        (0..color_count).map(|index| drop_alpha(lut[index * lut.len() / color_count].to_le_bytes())).collect()
    }

    /// Returns the tile as RGBA pixels. Each pixel averages `samples_per_axis`² samples in linear light.
    ///
    /// # Panics
    /// Panics if `samples_per_axis` is out of range or does not divide the buffer's width.
    pub fn colorize(&self, buffer: &IterationBuffer, samples_per_axis: u32) -> Vec<u8> {
        assert!(
            (1..=supersampling::MAX_SAMPLES_PER_AXIS).contains(&samples_per_axis)
                && buffer.side_samples.is_multiple_of(samples_per_axis)
        );
        let side_pixels = buffer.side_samples / samples_per_axis;
        // The center and width are placeholders, because the samples come from `buffer` instead of being iterated.
        let params = ImageParams {
            center: ComplexPoint::new(0.0, 0.0),
            width: 1.0,
            tiling: Tiling::single_tile(Size::square(side_pixels)),
            max_iterations: self.max_iterations,
            palette: self.options.palette.source.clone(),
            has_counts: false,
            deep_location: None,
            samples_per_axis,
            palette_start: Some(self.palette_start),
            rotation_degrees: 0.0,
            mapping: ColorMapping::DEFAULT,
            arithmetic: Arithmetic::Current,
        };
        let renderer = TileRenderer::with_palette(params, Arc::clone(&self.palette), None);
        let paint = |rect, painter: &mut TilePainter<'_>| {
            buffer.paint(rect, painter);
            Ok(())
        };
        let result =
            renderer.render_tile(0, &paint, &CancelFlag::default()).expect("coloring cannot fail or be cancelled");
        let rgb_pixels = result[HEADER_BYTES as usize..].as_chunks::<{ RGB_BYTES as usize }>().0;
        let mut rgba = vec![u8::MAX; rgb_pixels.len() * 4];
        for (pixel, rgb) in rgba.as_chunks_mut::<4>().0.iter_mut().zip(rgb_pixels) {
            pixel[..3].copy_from_slice(rgb);
        }
        rgba
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SIDE_SAMPLES: u32 = 4;
    const MAX_ITERATIONS: u32 = 1000;

    proptest! {
        #[test]
        fn encoding_round_trips_and_decode_never_panics(
            samples in proptest::collection::vec(
                (prop_oneof![0..9u32, 0..=MAX_ITERATIONS], prop_oneof![0..0x10000u32, any::<u32>()]),
                16,
            ),
            bytes in proptest::collection::vec(any::<u8>(), 0..120),
        ) {
            let decode = |bytes: &[u8]| IterationBuffer::decode(bytes, SIDE_SAMPLES, MAX_ITERATIONS);
            let mut buffer = IterationBuffer::new(SIDE_SAMPLES, MAX_ITERATIONS);
            for (index, (count, residual)) in samples.into_iter().enumerate() {
                buffer.counts[index] = count;
                buffer.residuals[index] = if count < MAX_ITERATIONS { residual } else { 0 };
            }
            let encoded = buffer.encode();
            prop_assert!(encoded.is_empty() || decode(&encoded[..encoded.len() - 1]).is_none());
            prop_assert_eq!(decode(&encoded), Some(buffer));
            if let Some(buffer) = decode(&bytes) {
                prop_assert!(buffer.counts.iter().all(|count| *count <= MAX_ITERATIONS));
            }
        }
    }

    #[test]
    fn residuals_keep_long_smoothing_near_tip() {
        let mut buffer = IterationBuffer::new(1, MAX_ITERATIONS);
        let magnitudes_squared = &[SMOOTH_BAILOUT_SQUARED];
        buffer.paint_batch(PixelBatch { indices: &[0], counts: &[1], total_iterations: &[700.0], magnitudes_squared });
        let decoded = IterationBuffer::decode(&buffer.encode(), 1, MAX_ITERATIONS).unwrap();
        assert_eq!((decoded.counts[0], decoded.effective_counts().next()), (1, Some(693)));
    }

    #[test]
    fn higher_limit_invalidates_only_buffers_with_interior_samples() {
        let mut buffer = IterationBuffer::new(1, 100);
        assert!(buffer.is_valid_for_limit(100) && buffer.is_valid_for_limit(7) && !buffer.is_valid_for_limit(101));
        buffer.counts[0] = 99;
        assert!(buffer.is_valid_for_limit(1000));
    }
}
