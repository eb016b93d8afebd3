//! Antialiasing by supersampling: each pixel averages a square grid of samples in linear light.

use std::sync::LazyLock;

use super::grid::Rect;
use super::tile::{COUNT_BYTES, RGB_BYTES, TileLayout};
use crate::ComputeError;
use crate::raster::Size;

/// Maximum width and height of a pixel's sample grid.
pub(super) const MAX_SAMPLES_PER_AXIS: u32 = 16;

/// Maximum height of a *strip*: the samples that are rendered together. Shading computes two more rows for each strip,
/// so low strips waste time, whereas high ones need more memory.
const MAX_STRIP_SAMPLE_ROWS: u32 = 32;

/// Lookup table from an 8-bit sRGB channel to linear light, scaled to `0..=65535`.
pub(super) static SRGB_TO_LINEAR: LazyLock<[u32; 256]> = LazyLock::new(|| {
    std::array::from_fn(|value| {
        let value = value as f64 / 255.0;
        let linear = if value <= 0.04045 { value / 12.92 } else { pow_2_4((value + 0.055) / 1.055) };
        (linear * 65535.0 + 0.5) as u32
    })
});

/// Returns value^2.4, for values from 0.09 to 1. Avoids `powf`, whose last bits can differ between machines.
fn pow_2_4(value: f64) -> f64 {
    let square = value * value;
    // value^2.4 = square * square^(1/5). Find the fifth root by Newton's method.
    let root = (0..40).fold(1.0, |root: f64, _| root - (root - square / (root * root * root * root)) / 5.0);
    square * root
}

/// Returns the 8-bit sRGB value that is closest to `linear`.
pub(super) fn linear_to_srgb(linear: u32) -> u8 {
    let upper = SRGB_TO_LINEAR.partition_point(|&entry| entry < linear).min(255);
    let lower = upper.saturating_sub(1);
    (if linear - SRGB_TO_LINEAR[lower].min(linear) < SRGB_TO_LINEAR[upper].abs_diff(linear) { lower } else { upper })
        as u8
}

/// Returns the size in samples of the first strip of a rectangle of `size` pixels. A strip covers whole pixel rows.
pub(super) fn strip_size(samples_per_axis: u32, size: Size) -> Size {
    let pixel_rows = size.height.min(MAX_STRIP_SAMPLE_ROWS / samples_per_axis);
    Size::new(size.width * samples_per_axis, pixel_rows * samples_per_axis)
}

/// Renders a tile into `result` with `samples_per_axis`² samples per pixel. Returns the sum of the samples' iteration
/// counts. If the layout includes counts, each pixel gets the minimum count of its samples.
///
/// `paint` renders one strip into a scratch buffer, and returns the sum of its counts.
pub(super) fn supersample(
    samples_per_axis: u32,
    rect: Rect,
    layout: TileLayout,
    result: &mut [u8],
    mut paint: impl FnMut(Rect, TileLayout, &mut [u8]) -> Result<u64, ComputeError>,
) -> Result<u64, ComputeError> {
    let mut strip = Vec::new();
    let mut count_sum = 0;
    for first_row in (0..rect.height).step_by((MAX_STRIP_SAMPLE_ROWS / samples_per_axis) as usize) {
        let Size { width, height } = strip_size(samples_per_axis, Size::new(rect.width, rect.height - first_row));
        let strip_rect =
            Rect { left: rect.left * samples_per_axis, top: (rect.top + first_row) * samples_per_axis, width, height };
        let strip_layout = TileLayout { pixel_count: strip_rect.area(), ..layout };
        strip.clear();
        strip.resize(strip_layout.total_bytes() as usize, 0);
        count_sum += paint(strip_rect, strip_layout, &mut strip)?;
        let pixels = (0..height / samples_per_axis).flat_map(|row| (0..rect.width).map(move |column| (column, row)));
        for (column, row) in pixels {
            let pixel_index = u64::from(first_row + row) * u64::from(rect.width) + u64::from(column);
            let sample_indices = (0..samples_per_axis * samples_per_axis).map(|i| {
                let sample_row = row * samples_per_axis + i / samples_per_axis;
                let sample_column = column * samples_per_axis + i % samples_per_axis;
                u64::from(sample_row) * u64::from(width) + u64::from(sample_column)
            });
            let mut linear_sums = [0; RGB_BYTES as usize];
            let mut min_count_bytes = [u8::MAX; COUNT_BYTES as usize];
            for sample_index in sample_indices {
                let offset = strip_layout.rgb_offset(sample_index) as usize;
                for (sum, value) in linear_sums.iter_mut().zip(&strip[offset..]) {
                    *sum += SRGB_TO_LINEAR[usize::from(*value)];
                }
                if layout.has_counts {
                    let count_bytes = strip[strip_layout.count_offset(sample_index) as usize..]
                        .first_chunk()
                        .expect("every sample has a count");
                    min_count_bytes =
                        u32::from_le_bytes(min_count_bytes).min(u32::from_le_bytes(*count_bytes)).to_le_bytes();
                }
            }
            let color = linear_sums.map(|sum| {
                linear_to_srgb((sum + samples_per_axis * samples_per_axis / 2) / (samples_per_axis * samples_per_axis))
            });
            result[layout.rgb_offset(pixel_index) as usize..][..color.len()].copy_from_slice(&color);
            if layout.has_counts {
                result[layout.count_offset(pixel_index) as usize..][..min_count_bytes.len()]
                    .copy_from_slice(&min_count_bytes);
            }
        }
    }
    Ok(count_sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn srgb_round_trips_through_linear() {
        assert_eq!(
            [SRGB_TO_LINEAR[0], SRGB_TO_LINEAR[1], SRGB_TO_LINEAR[128], SRGB_TO_LINEAR[188], SRGB_TO_LINEAR[255]],
            [0, 20, 14146, 32957, 65535]
        );
        for value in 0..=255 {
            assert_eq!(linear_to_srgb(SRGB_TO_LINEAR[usize::from(value)]), value);
        }
        assert_eq!(
            [linear_to_srgb(32768), linear_to_srgb(32970), linear_to_srgb(9)],
            [188, 188, 0],
            "50% linear light is sRGB 188"
        );
    }
}
