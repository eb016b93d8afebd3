//! Distance shading, which darkens samples near the set.
//!
//! The smooth iteration count, a continuous version of the count, rises more steeply toward the set. Its finite
//! difference between adjacent samples therefore estimates the distance at any zoom depth, without computing a
//! derivative.

use super::grid::Rect;
use super::params::ImageParams;
use super::tile::{COUNT_BYTES, HEADER_BYTES, RGB_BYTES, TileLayout};
use crate::ComputeError;
use crate::raster::Size;

/// Slope of the smooth count, per pixel, at which brightness is halved. This slope occurs about half a pixel from the
/// set.
const HALF_BRIGHTNESS_SLOPE: f64 = 3.0;

/// Renders the samples in `rect` into `result` with distance shading. Returns the sum of their iteration counts.
///
/// `paint_unshaded` renders the samples into a scratch buffer. It also stores their smooth counts, which are infinite
/// inside the set.
pub(super) fn shade(
    params: &ImageParams,
    rect: Rect,
    layout: TileLayout,
    result: &mut [u8],
    paint_unshaded: impl FnOnce(Rect, TileLayout, &mut [u8], &mut [f64]) -> Result<u64, ComputeError>,
) -> Result<u64, ComputeError> {
    let samples_per_axis = params.samples_per_axis;
    // A sample is compared only with neighbors in the same block. With supersampling, a block is one pixel's samples,
    // because those are always computed together. Otherwise the entire image is one block.
    let block = if samples_per_axis > 1 { Size::square(samples_per_axis) } else { params.sample_grid_size() };
    let (left, width) = expand_to_neighbors(rect.left, rect.width, block.width);
    let (top, height) = expand_to_neighbors(rect.top, rect.height, block.height);
    let padded_rect = Rect { left, top, width, height };
    let padded_layout = TileLayout { pixel_count: padded_rect.area(), has_counts: true };
    let mut unshaded = vec![0; padded_layout.total_bytes() as usize];
    let mut smooth_counts = vec![0.0; padded_rect.area() as usize];
    paint_unshaded(padded_rect, padded_layout, &mut unshaded, &mut smooth_counts)?;
    let index_of = |column: u32, row: u32| u64::from(row - top) * u64::from(width) + u64::from(column - left);
    let mut count_sum = 0;
    for row in rect.top..rect.top + rect.height {
        for column in rect.left..rect.left + rect.width {
            let sample_index = index_of(column, row);
            let difference_to =
                |other_index: u64| smooth_counts[other_index as usize] - smooth_counts[sample_index as usize];
            let dx = difference_to(index_of(neighbor(column, block.width), row));
            let dy = difference_to(index_of(column, neighbor(row, block.height)));
            // Multiplying by `samples_per_axis` converts the slope per sample to the slope per pixel.
            let brightness = HALF_BRIGHTNESS_SLOPE
                / (HALF_BRIGHTNESS_SLOPE + (dx * dx + dy * dy).sqrt() * f64::from(samples_per_axis));
            let result_index = u64::from(row - rect.top) * u64::from(rect.width) + u64::from(column - rect.left);
            let color = &unshaded[padded_layout.rgb_offset(sample_index) as usize..][..RGB_BYTES as usize];
            // Inside the set, the smooth count is infinite, so `brightness` can be NaN. That needs no special case: the
            // color there is black, and NaN casts to 0.
            let shaded = color.iter().map(|&value| (f64::from(value) * brightness + 0.5) as u8);
            result[layout.rgb_offset(result_index) as usize..]
                .iter_mut()
                .zip(shaded)
                .for_each(|(channel, value)| *channel = value);
            let count_bytes = &unshaded[padded_layout.count_offset(sample_index) as usize..][..COUNT_BYTES as usize];
            count_sum += u64::from(u32::from_le_bytes(count_bytes.try_into().expect("a count is 4 bytes long")));
            if layout.has_counts {
                result[layout.count_offset(result_index) as usize..][..count_bytes.len()].copy_from_slice(count_bytes);
            }
        }
    }
    Ok(count_sum)
}

/// Returns the size of the scratch buffers for shading `sample_count` samples.
pub(super) fn scratch_bytes(sample_count: u64) -> u64 {
    HEADER_BYTES + sample_count * (COUNT_BYTES + RGB_BYTES + size_of::<f64>() as u64)
}

/// Returns the coordinate of the sample to compare with along one axis: the next sample, or the previous one at the end
/// of a block.
fn neighbor(coordinate: u32, block_len: u32) -> u32 {
    match (coordinate + 1) % block_len {
        0 if block_len == 1 => coordinate,
        0 => coordinate - 1,
        _ => coordinate + 1,
    }
}

/// Expands a range of samples along one axis to include their neighbors. Returns the new start and length.
fn expand_to_neighbors(start: u32, length: u32, block_len: u32) -> (u32, u32) {
    let last = start + length - 1;
    let first = start.min(neighbor(start, block_len));
    let last = last.max(neighbor(last, block_len));
    (first, last - first + 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mandelbrot::params::tests::small_image;
    use crate::mandelbrot::tiling::Tiling;

    #[test]
    fn neighbors_stay_within_their_block() {
        assert_eq!([0, 1, 2, 3].map(|sample| neighbor(sample, 4)), [1, 2, 3, 2]);
        assert_eq!([0, 1, 2, 3].map(|sample| neighbor(sample, 2)), [1, 0, 3, 2]);
        assert_eq!(neighbor(0, 1), 0);
        assert_eq!(
            [expand_to_neighbors(1, 2, 4), expand_to_neighbors(3, 1, 4), expand_to_neighbors(0, 4, 4)],
            [(1, 3), (2, 2), (0, 4)]
        );
    }

    #[test]
    fn steep_slopes_darken_and_flat_areas_keep_color() {
        let rect = Rect { left: 0, top: 0, width: 4, height: 1 };
        let layout = TileLayout { pixel_count: 4, has_counts: false };
        let mut result = vec![0; layout.total_bytes() as usize];
        let params = ImageParams { tiling: Tiling::single_tile(rect.size()), ..small_image() };
        let count_sum =
            shade(&params, rect, layout, &mut result, |padded_rect, padded_layout, unshaded, smooth_counts| {
                assert_eq!(padded_rect, rect);
                unshaded[padded_layout.rgb_offset(0) as usize..].fill(200);
                unshaded[padded_layout.count_offset(2) as usize] = 7;
                smooth_counts.copy_from_slice(&[3.0, 3.0, 6.0, f64::INFINITY]);
                Ok(0)
            });
        assert_eq!(count_sum.unwrap(), 7);
        let red_values: Vec<u8> = (0..4).map(|pixel| result[layout.rgb_offset(pixel) as usize]).collect();
        assert_eq!(red_values, [200, 100, 0, 0]);
    }
}
