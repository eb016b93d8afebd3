//! Distance shading, which darkens samples near the set.
//!
//! The smooth iteration count, a continuous version of the count, rises more steeply toward the set. Its finite
//! difference between adjacent samples therefore estimates the distance at any zoom depth, without computing a
//! derivative.
//!
//! Along each axis, a sample is compared with the neighbor that has the lower count. The other neighbor may lie across
//! a filament of the set, where it has nearly the sample's own count however close the filament is.

use super::grid::Rect;
use super::params::ImageParams;
use super::rules::Arithmetic;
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
    let Size { width: columns, height: rows } = params.sample_grid_size();
    let [horizontal, vertical] = [columns, rows].map(|axis_len| Stencil::new(params, axis_len));
    let (left, width) = horizontal.expand_to_neighbors(rect.left, rect.width);
    let (top, height) = vertical.expand_to_neighbors(rect.top, rect.height);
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
            let difference_to_lower = |[first, second]: [u64; 2]| {
                smooth_counts[first as usize].min(smooth_counts[second as usize]) - smooth_counts[sample_index as usize]
            };
            let dx = difference_to_lower(horizontal.neighbors(column).map(|column| index_of(column, row)));
            let dy = difference_to_lower(vertical.neighbors(row).map(|row| index_of(column, row)));
            // Multiplying by `samples_per_axis` converts the slope per sample to the slope per pixel.
            let slope = (dx * dx + dy * dy).sqrt() * f64::from(samples_per_axis);
            let brightness = HALF_BRIGHTNESS_SLOPE / (HALF_BRIGHTNESS_SLOPE + slope);
            let result_index = u64::from(row - rect.top) * u64::from(rect.width) + u64::from(column - rect.left);
            let color = &unshaded[padded_layout.rgb_offset(sample_index) as usize..][..RGB_BYTES as usize];
            // Inside the set, the smooth count is infinite, so `brightness` can be NaN. That needs no special case: the
            // color there is black, and NaN casts to 0.
            let shaded = color.iter().map(|&value| (f64::from(value) * brightness + 0.5) as u8);
            for (channel, value) in result[layout.rgb_offset(result_index) as usize..].iter_mut().zip(shaded) {
                *channel = value;
            }
            let count_bytes = &unshaded[padded_layout.count_offset(sample_index) as usize..][..COUNT_BYTES as usize];
            count_sum += u64::from(u32::from_le_bytes(count_bytes.try_into().expect("a count is 4 bytes long")));
            if layout.has_counts {
                result[layout.count_offset(result_index) as usize..][..count_bytes.len()].copy_from_slice(count_bytes);
            }
        }
    }
    Ok(count_sum)
}

/// Returns the size of the scratch buffers for shading a rectangle of `size` samples.
pub(super) fn scratch_bytes(size: Size) -> u64 {
    let padded_size = Size::new(size.width + 2, size.height + 2);
    HEADER_BYTES + padded_size.area() * (COUNT_BYTES + RGB_BYTES + size_of::<f64>() as u64)
}

/// Selects the samples with which a sample can be compared along one axis.
#[derive(Debug, Clone, Copy)]
enum Stencil {
    /// Both adjacent samples, or the only one at the edge of the image.
    TwoSided { axis_len: u32 },
    /// The next sample, or the previous one at the end of a block. For [`Arithmetic::Format3`].
    Forward { block_len: u32 },
}

impl Stencil {
    fn new(params: &ImageParams, axis_len: u32) -> Self {
        match (params.arithmetic, params.samples_per_axis) {
            (Arithmetic::Current, _) => Self::TwoSided { axis_len },
            (Arithmetic::Format3, 1) => Self::Forward { block_len: axis_len },
            (Arithmetic::Format3, samples_per_axis) => Self::Forward { block_len: samples_per_axis },
        }
    }

    /// Returns the coordinates of a sample's neighbors in ascending order. A single neighbor is returned twice.
    fn neighbors(self, coordinate: u32) -> [u32; 2] {
        match self {
            Self::TwoSided { axis_len: 1 } | Self::Forward { block_len: 1 } => [coordinate; 2],
            Self::TwoSided { .. } if coordinate == 0 => [1; 2],
            Self::TwoSided { axis_len } if coordinate + 1 == axis_len => [coordinate - 1; 2],
            Self::TwoSided { .. } => [coordinate - 1, coordinate + 1],
            Self::Forward { block_len } if (coordinate + 1).is_multiple_of(block_len) => [coordinate - 1; 2],
            Self::Forward { .. } => [coordinate + 1; 2],
        }
    }

    /// Expands a range of samples to include their neighbors. Returns the new start and length.
    fn expand_to_neighbors(self, start: u32, length: u32) -> (u32, u32) {
        let last = start + length - 1;
        let first = start.min(self.neighbors(start)[0]);
        let last = last.max(self.neighbors(last)[1]);
        (first, last - first + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mandelbrot::params::tests::small_image;
    use crate::mandelbrot::tiling::Tiling;

    #[test]
    fn neighbors_stay_within_their_image_or_block() {
        let neighbors = |stencil: Stencil| [0, 1, 2, 3].map(|sample| stencil.neighbors(sample));
        let two_sided = Stencil::TwoSided { axis_len: 4 };
        assert_eq!(neighbors(two_sided), [[1, 1], [0, 2], [1, 3], [2, 2]]);
        assert_eq!(neighbors(Stencil::Forward { block_len: 2 }), [[1, 1], [0, 0], [3, 3], [2, 2]]);
        assert_eq!(Stencil::TwoSided { axis_len: 1 }.neighbors(0), [0, 0]);
        let expanded = [(1, 1), (3, 1), (0, 4)].map(|(start, length)| two_sided.expand_to_neighbors(start, length));
        assert_eq!(expanded, [(0, 3), (2, 2), (0, 4)]);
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
        assert_eq!(red_values, [200, 200, 100, 0]);
    }
}
