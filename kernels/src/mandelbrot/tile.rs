//! The binary layout of a tile's result, and [`TilePainter`], which colors samples and stores them in that layout.
//!
//! A result has three sections. Numbers are little-endian, and pixels are in row-major order.
//!
//! 1. A header: the sum of the tile's iteration counts (u64).
//! 2. Each pixel's iteration count (u32), if counts were requested.
//! 3. Each pixel's red, green and blue.
//!
//! Shading and supersampling use the same layout for their scratch buffers, in which each sample counts as a pixel.

use std::ops::Range;

use super::escape::{Painter, PixelBatch};
use super::palettes::{MAX_BATCH_LEN, Palette, smooth_count};

/// Size of a result's header.
pub(super) const HEADER_BYTES: u64 = 8;

/// Size of a pixel's iteration count.
pub(super) const COUNT_BYTES: u64 = 4;

/// Size of a pixel's color.
pub(crate) const RGB_BYTES: u64 = 3;

/// Computes the byte offsets of the sections in a tile's result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TileLayout {
    pub(super) pixel_count: u64,
    /// True if the result includes each pixel's iteration count.
    pub(super) has_counts: bool,
}

impl TileLayout {
    /// Returns the offset of a pixel's iteration count. Valid only if `has_counts` is set.
    pub(super) fn count_offset(&self, pixel: u64) -> u64 {
        HEADER_BYTES + pixel * COUNT_BYTES
    }

    /// Returns the offset of a pixel's color.
    pub(super) fn rgb_offset(&self, pixel: u64) -> u64 {
        let counts_bytes = if self.has_counts { self.pixel_count * COUNT_BYTES } else { 0 };
        HEADER_BYTES + counts_bytes + pixel * RGB_BYTES
    }

    /// Returns the size of the result.
    pub(super) fn total_bytes(&self) -> u64 {
        self.rgb_offset(self.pixel_count)
    }
}

/// Converts iteration results to colors and writes them to a tile's result.
pub(super) struct TilePainter<'a> {
    palette: &'a Palette,
    max_iterations: u32,
    /// Iteration count at which the palette starts.
    palette_start: f64,
    count_sum: u64,
    /// The result's section of iteration counts, which is empty if counts were not requested.
    counts: &'a mut [[u8; COUNT_BYTES as usize]],
    rgb: &'a mut [[u8; RGB_BYTES as usize]],
    /// Smooth (continuous) iteration counts, from which shading estimates the distance to the set. Empty if the palette
    /// is not shaded.
    smooth_counts: &'a mut [f64],
}

impl<'a> TilePainter<'a> {
    /// Creates a painter that writes to `result`, which must be zeroed and have the size of `layout`.
    ///
    /// `count_range` extends from the count at which the palette starts to the iteration limit. Unless `smooth_counts`
    /// is empty, it receives each sample's smooth count, which is infinite inside the set.
    pub(super) fn new(
        palette: &'a Palette,
        count_range: Range<u32>,
        layout: TileLayout,
        result: &'a mut [u8],
        smooth_counts: &'a mut [f64],
    ) -> Self {
        let Range { start: palette_start, end: max_iterations } = count_range;
        let (header_and_counts, rgb) = result.split_at_mut(layout.rgb_offset(0) as usize);
        let (counts, _) = header_and_counts[HEADER_BYTES as usize..].as_chunks_mut();
        Self {
            palette,
            max_iterations,
            palette_start: f64::from(palette_start),
            count_sum: 0,
            counts,
            rgb: rgb.as_chunks_mut().0,
            smooth_counts,
        }
    }

    /// Returns the sum of the iteration counts painted so far.
    pub(super) fn count_sum(&self) -> u64 {
        self.count_sum
    }

    fn store_smooth_counts(
        &mut self,
        PixelBatch { indices, counts, total_iterations, magnitudes_squared }: PixelBatch<'_>,
    ) {
        for (((&index, &count), &total_iterations), &magnitude_squared) in
            indices.iter().zip(counts).zip(total_iterations).zip(magnitudes_squared)
        {
            let value = if count < self.max_iterations {
                smooth_count(total_iterations, magnitude_squared)
            } else {
                f64::INFINITY
            };
            self.smooth_counts[index as usize] = value;
        }
    }

    /// Paints at most [`MAX_BATCH_LEN`] samples.
    #[inline(always)]
    fn paint_chunk(&mut self, batch: PixelBatch<'_>) {
        // Colors depend on the number of iterations beyond `palette_start`.
        let mut shifted_totals = [0.0; MAX_BATCH_LEN];
        for (shifted, total) in shifted_totals.iter_mut().zip(batch.total_iterations) {
            *shifted = total - self.palette_start;
        }
        let batch = PixelBatch { total_iterations: &shifted_totals[..batch.total_iterations.len()], ..batch };
        if !self.smooth_counts.is_empty() {
            self.store_smooth_counts(batch);
        }
        let mut colors = [0; MAX_BATCH_LEN];
        self.palette.colorize(batch, self.max_iterations, &mut colors);
        for ((&index, &count), color) in batch.indices.iter().zip(batch.counts).zip(colors) {
            let index = index as usize;
            self.count_sum += u64::from(count);
            let [red, green, blue, _] = color.to_le_bytes();
            self.rgb[index] = [red, green, blue];
            if let Some(stored_count) = self.counts.get_mut(index) {
                *stored_count = count.to_le_bytes();
            }
        }
    }
}

impl Painter for TilePainter<'_> {
    const NEEDS_MAGNITUDE: bool = true;

    #[inline(always)]
    fn paint_batch(&mut self, batch: PixelBatch<'_>) {
        for start in (0..batch.indices.len()).step_by(MAX_BATCH_LEN) {
            let range = start..batch.indices.len().min(start + MAX_BATCH_LEN);
            self.paint_chunk(PixelBatch {
                indices: &batch.indices[range.clone()],
                counts: &batch.counts[range.clone()],
                total_iterations: &batch.total_iterations[range.clone()],
                magnitudes_squared: &batch.magnitudes_squared[range],
            });
        }
    }

    #[inline(always)]
    fn paint_interior(&mut self, index: u64) {
        // The interior is black, and the RGB data is already zeroed.
        self.count_sum += u64::from(self.max_iterations);
        if let Some(stored_count) = self.counts.get_mut(index as usize) {
            *stored_count = self.max_iterations.to_le_bytes();
        }
        if let Some(stored_smooth_count) = self.smooth_counts.get_mut(index as usize) {
            *stored_smooth_count = f64::INFINITY;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_sections_are_contiguous() {
        let without_counts = TileLayout { pixel_count: 10, has_counts: false };
        assert_eq!((without_counts.rgb_offset(0), without_counts.total_bytes()), (8, 38));
        let with_counts = TileLayout { pixel_count: 10, has_counts: true };
        assert_eq!((with_counts.count_offset(1), with_counts.rgb_offset(1), with_counts.total_bytes()), (12, 51, 78));
    }

    #[test]
    fn painter_writes_samples_at_their_offsets() {
        let palette = Palette::Modulo;
        let layout = TileLayout { pixel_count: 3, has_counts: true };
        let mut result = vec![0; layout.total_bytes() as usize];
        let mut painter = TilePainter::new(&palette, 0..9, layout, &mut result, &mut []);
        painter.paint_interior(0);
        painter.paint_batch(PixelBatch {
            indices: &[2],
            counts: &[3],
            total_iterations: &[4.0],
            magnitudes_squared: &[1e6],
        });
        assert_eq!(painter.count_sum(), 12);
        assert_eq!(result[8..20], [9, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0]);
        assert_eq!(result[20..], [0, 0, 0, 0, 0, 0, 15, 39, 69]);
    }
}
