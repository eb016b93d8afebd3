//! Downscales finished tiles for the live preview of an image.

use std::io;
use std::ops::Range;

use super::params::ImageParams;
use super::tile::RGB_BYTES;
use super::{bands, grid::Rect};
use crate::raster::png::{self, PngWriter};
use crate::raster::{Size, in_memory_png};
use crate::{PreviewPatch, ResultReader};

/// Each preview pixel averages a square grid of source pixels, called filter taps. This is the grid's width and height.
const TAPS_PER_AXIS: u32 = 4;

/// Downscales a tile to its part of a preview that fits within `max_size`.
///
/// Returns `None` if the tile does not contain the center of any preview pixel.
pub(super) fn downscale_tile(
    params: &ImageParams,
    tile: u32,
    results: &dyn ResultReader,
    max_size: Size,
) -> io::Result<Option<PreviewPatch>> {
    let image_size = params.tiling.size;
    let rect = params.tiling.rect(tile);
    let preview_size = fit_within(image_size, max_size);
    let columns = preview_range(preview_size.width, image_size.width, rect.left..rect.left + rect.width);
    let rows = preview_range(preview_size.height, image_size.height, rect.top..rect.top + rect.height);
    if columns.is_empty() || rows.is_empty() {
        return Ok(None);
    }
    let mut rgb = Vec::new();
    let mut reader = TileRowReader { params, tile, rect, results, cached_band: None };
    // Taps that fall into a neighboring tile are clamped to the edge of this tile.
    for preview_y in rows.clone() {
        let mut sums = vec![[0_u32; RGB_BYTES as usize]; columns.len()];
        for y in filter_taps(preview_y, preview_size.height, image_size.height) {
            let row = reader.read_row(y.clamp(rect.top, rect.top + rect.height - 1) - rect.top)?;
            for (preview_x, sum) in columns.clone().zip(&mut sums) {
                for x in filter_taps(preview_x, preview_size.width, image_size.width) {
                    let offset =
                        (x.clamp(rect.left, rect.left + rect.width - 1) - rect.left) as usize * RGB_BYTES as usize;
                    // Average the squares of the sRGB values, which approximate linear light.
                    for (sum, value) in sum.iter_mut().zip(&row[offset..]) {
                        *sum += u32::from(*value).pow(2);
                    }
                }
            }
        }
        rgb.extend(sums.iter().flatten().map(|sum| (sum / TAPS_PER_AXIS.pow(2)).isqrt() as u8));
    }
    Ok(Some(PreviewPatch {
        preview_size: (preview_size.width, preview_size.height),
        offset: (columns.start, rows.start),
        size: (columns.len() as u32, rows.len() as u32),
        rgb,
    }))
}

/// Scales `size` down to fit within `max_size`, preserving the aspect ratio.
fn fit_within(size: Size, max_size: Size) -> Size {
    let factor = (f64::from(max_size.width) / f64::from(size.width))
        .min(f64::from(max_size.height) / f64::from(size.height))
        .min(1.0);
    let scale = |pixels: u32| ((f64::from(pixels) * factor) as u32).max(1);
    Size::new(scale(size.width), scale(size.height))
}

/// Returns the source pixel at the center of preview pixel `index`, along one axis.
fn source_center(index: u32, preview_len: u32, source_len: u32) -> u32 {
    ((2 * u64::from(index) + 1) * u64::from(source_len) / (2 * u64::from(preview_len))) as u32
}

/// Returns evenly spaced source pixels within the footprint of preview pixel `index`, along one axis.
fn filter_taps(index: u32, preview_len: u32, source_len: u32) -> impl Iterator<Item = u32> {
    (0..TAPS_PER_AXIS)
        .map(move |tap| source_center(index * TAPS_PER_AXIS + tap, preview_len * TAPS_PER_AXIS, source_len))
}

/// Returns the preview pixels whose centers lie in `source_range`, along one axis.
fn preview_range(preview_len: u32, source_len: u32, source_range: Range<u32>) -> Range<u32> {
    let first_at_or_after = |boundary: u32| {
        (0..preview_len)
            .collect::<Vec<_>>()
            .partition_point(|index| source_center(*index, preview_len, source_len) < boundary) as u32
    };
    first_at_or_after(source_range.start)..first_at_or_after(source_range.end)
}

/// Reads rows of RGB pixels from a tile's result.
///
/// If the host compressed the tile, the result consists of bands: groups of rows that are decompressed as a unit.
struct TileRowReader<'a> {
    params: &'a ImageParams,
    tile: u32,
    rect: Rect,
    results: &'a dyn ResultReader,
    /// Index and RGB data of the most recently decompressed band.
    cached_band: Option<(u32, Vec<u8>)>,
}

impl TileRowReader<'_> {
    /// Returns the RGB data of `row`, which is counted from the top of the tile.
    fn read_row(&mut self, row: u32) -> io::Result<Vec<u8>> {
        let row_bytes = self.rect.width as usize * RGB_BYTES as usize;
        if !self.params.tiling.is_band_aligned {
            let mut rgb = vec![0; row_bytes];
            let first_pixel = u64::from(row) * u64::from(self.rect.width);
            self.results.read_at(self.tile, self.params.tile_layout(self.tile).rgb_offset(first_pixel), &mut rgb)?;
            return Ok(rgb);
        }
        let band_rows = png::band_rows(self.params.tiling.size);
        let band_index = row / band_rows;
        if self.cached_band.as_ref().is_none_or(|(cached_index, _)| *cached_index != band_index) {
            self.cached_band = Some((band_index, self.read_band(band_index, band_rows)?));
        }
        let offset = (row % band_rows) as usize * row_bytes;
        Ok(self.cached_band.as_ref().map(|(_, band)| band[offset..offset + row_bytes].to_vec()).unwrap_or_default())
    }

    /// Decompresses a band by wrapping it in a PNG file of its own and decoding that file.
    fn read_band(&self, band_index: u32, band_rows: u32) -> io::Result<Vec<u8>> {
        let rows = band_rows.min(self.rect.height - band_index * band_rows);
        let mut png_bytes = Vec::new();
        let mut writer = PngWriter::new(&mut png_bytes, Size::new(self.rect.width, rows))?;
        bands::copy_to_png(self.params, self.tile, Some(band_index), self.results, &mut writer)?;
        writer.finish()?;
        in_memory_png::read(&png_bytes, u64::from(self.rect.width) * u64::from(rows) * RGB_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tiles_cover_preview_without_gaps() {
        for (preview_len, source_len, tile_count) in [(7, 100, 3), (10, 10, 4), (3, 1_000, 7), (5, 64, 64)] {
            let edges: Vec<u32> = (0..=tile_count).map(|tile| tile * source_len / tile_count).collect();
            let covered: Vec<u32> =
                edges.windows(2).flat_map(|pair| preview_range(preview_len, source_len, pair[0]..pair[1])).collect();
            assert_eq!(covered, (0..preview_len).collect::<Vec<_>>());
        }
        let preview_sizes = [Size::new(4096, 2048), Size::square(8)].map(|size| fit_within(size, Size::square(100)));
        assert_eq!(preview_sizes, [Size::new(100, 50), Size::square(8)]);
    }
}
