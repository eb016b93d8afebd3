//! Divides an image into tiles, which are numbered in row-major order.
//!
//! The tiles either form a grid of nearly equal rectangles, or are band-aligned. A band is a group of PNG rows that is
//! compressed independently. Band-aligned tiles are full-width strips of complete bands, so the hosts can compress
//! them.

use std::ops::Range;

use super::grid::Rect;
use crate::raster::{Size, png};

/// Maximum number of tiles in an image. Each tile is a task, and batches are designed for this many tasks.
pub(super) const MAX_TILES: u64 = 1 << 20;

/// Minimum number of tile columns and rows in an automatic grid, if the image has that many pixels.
const MIN_AUTO_TILES_PER_AXIS: u32 = 4;

/// Target number of tiles per slot (capacity for one running task), so that all slots finish at about the same time.
const AUTO_TILES_PER_SLOT: u64 = 4;

/// Large strips are divided further, up to this many per slot, because the last ones leave the other slots idle.
const FINE_STRIPS_PER_SLOT: u64 = 16;

/// Strips of at most this area are not subdivided to reach [`FINE_STRIPS_PER_SLOT`].
const FINE_STRIP_PIXELS: u64 = 1 << 20;

/// Target number of tiles for a large image, so that finished rows can be written while others are computed.
const AUTO_TARGET_TILES: u64 = 64;

/// Tiles of at most this area are not subdivided to reach [`AUTO_TARGET_TILES`].
const SMALL_TILE_PIXELS: u64 = 1 << 16;

/// Tiles of at most this area are not subdivided to reach [`AUTO_TILES_PER_SLOT`].
const TINY_TILE_PIXELS: u64 = 1 << 10;

/// Maximum size of a tile's result in an automatic tiling.
const MAX_AUTO_TILE_BYTES: u64 = 12_000_000;

/// An image's size and its division into tiles.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tiling {
    /// Width and height of the image in pixels.
    pub size: Size,
    /// Number of tile columns and rows. Neither exceeds the corresponding number of pixels.
    pub tile_grid: Size,
    /// True if every tile consists of complete PNG bands.
    pub is_band_aligned: bool,
}

impl Tiling {
    /// Divides an image of `size` pixels into a grid of tiles.
    pub fn new(size: Size, tile_grid: Size) -> Self {
        Self { size, tile_grid, is_band_aligned: false }
    }

    /// Returns the tiling in which one tile covers the entire image.
    pub(super) fn single_tile(size: Size) -> Self {
        Self::new(size, Size::square(1))
    }

    /// Chooses a tiling for `slots` concurrent tasks. The tiles are band-aligned if `allow_bands` is set and the image
    /// has enough bands.
    pub fn auto(size: Size, slots: u32, bytes_per_pixel: u64, allow_bands: bool) -> Self {
        // First try strips of bands, starting with as many tiles as the smallest grid has.
        let mut tiling = Self { size, tile_grid: Size::square(1), is_band_aligned: allow_bands };
        let band_count = tiling.row_group_count();
        tiling.tile_grid.height = band_count.min(MIN_AUTO_TILES_PER_AXIS * MIN_AUTO_TILES_PER_AXIS);
        while allow_bands && tiling.tile_grid.height < band_count && tiling.is_too_coarse(slots, bytes_per_pixel) {
            tiling.tile_grid.height = (tiling.tile_grid.height * 2).min(band_count);
        }
        if allow_bands && !tiling.is_too_coarse(slots, bytes_per_pixel) {
            return tiling;
        }
        // Otherwise use a grid, which can be divided more finely.
        let mut tiling = Self::new(
            size,
            Size::new(MIN_AUTO_TILES_PER_AXIS.min(size.width), MIN_AUTO_TILES_PER_AXIS.min(size.height)),
        );
        while tiling.is_too_coarse(slots, bytes_per_pixel) {
            tiling.subdivide();
        }
        tiling
    }

    /// Divides the large strips of a band-aligned tiling, so that `slots` finish closer together.
    pub(super) fn refine_strips(&mut self, slots: u32) {
        let max_strip_count =
            (FINE_STRIPS_PER_SLOT * u64::from(slots)).min(self.row_group_count().into()).min(MAX_TILES);
        while self.is_band_aligned
            && 2 * u64::from(self.tile_count()) <= max_strip_count
            && self.largest_rect().area() > FINE_STRIP_PIXELS
        {
            self.tile_grid.height *= 2;
        }
    }

    /// Returns true if an automatic tiling should use more and smaller tiles.
    fn is_too_coarse(&self, slots: u32, bytes_per_pixel: u64) -> bool {
        let tile_count = u64::from(self.tile_count());
        let tile_pixels = self.largest_rect().area();
        let is_too_large = tile_pixels * bytes_per_pixel > MAX_AUTO_TILE_BYTES;
        let has_too_few_tiles = tile_count < AUTO_TARGET_TILES && tile_pixels > SMALL_TILE_PIXELS;
        let has_too_few_for_slots =
            tile_count < AUTO_TILES_PER_SLOT * u64::from(slots) && tile_pixels > TINY_TILE_PIXELS;
        // Subdividing doubles the number of tiles, which must stay within `MAX_TILES`.
        tile_count < MAX_TILES / 2 && (is_too_large || has_too_few_tiles || has_too_few_for_slots)
    }

    /// Doubles the number of tile rows, or of columns if the tiles are very wide. Rows are preferred because the image
    /// is written row by row.
    fn subdivide(&mut self) {
        let tile = self.largest_rect();
        let should_split_rows = tile.height > 1 && tile.height > tile.width / 4;
        if should_split_rows {
            self.tile_grid.height = (self.tile_grid.height * 2).min(self.size.height);
        } else {
            self.tile_grid.width = (self.tile_grid.width * 2).min(self.size.width);
        }
    }

    /// Returns the height of a row group: consecutive pixel rows that are never split between tiles. A row group is one
    /// band if the tiling is band-aligned, and one row otherwise.
    fn rows_per_group(&self) -> u32 {
        if self.is_band_aligned { png::band_rows(self.size) } else { 1 }
    }

    /// Returns the number of row groups. The last group may have fewer rows.
    pub(super) fn row_group_count(&self) -> u32 {
        self.size.height.div_ceil(self.rows_per_group())
    }

    /// Returns the number of tiles.
    pub fn tile_count(&self) -> u32 {
        self.tile_grid.width * self.tile_grid.height
    }

    /// Returns a tile's position in the tile grid.
    pub fn column_and_row(&self, tile: u32) -> (u32, u32) {
        (tile % self.tile_grid.width, tile / self.tile_grid.width)
    }

    /// Returns the pixels that a tile covers.
    pub fn rect(&self, tile: u32) -> Rect {
        let (column, row) = self.column_and_row(tile);
        let left = self.left_edge(column);
        let top = self.top_edge(row);
        Rect { left, top, width: self.left_edge(column + 1) - left, height: self.top_edge(row + 1) - top }
    }

    /// Returns a rectangle at the origin with the size of the largest tile.
    pub fn largest_rect(&self) -> Rect {
        let width = self.size.width.div_ceil(self.tile_grid.width);
        let row_groups = self.row_group_count().div_ceil(self.tile_grid.height);
        Rect { left: 0, top: 0, width, height: (row_groups * self.rows_per_group()).min(self.size.height) }
    }

    /// Returns the tile rows that overlap `pixel_rows`, which must not be empty.
    pub fn tile_rows_overlapping(&self, pixel_rows: Range<u32>) -> Range<u32> {
        let tile_row_of = |pixel_row: u32| {
            // Inverts `split_point`: finds the last tile row that starts at or before this row group.
            let scaled_end = (u64::from(pixel_row / self.rows_per_group()) + 1) * u64::from(self.tile_grid.height);
            ((scaled_end - 1) / u64::from(self.row_group_count())) as u32
        };
        tile_row_of(pixel_rows.start)..tile_row_of(pixel_rows.end - 1) + 1
    }

    /// Returns the indices of the tiles in a tile row.
    pub fn tiles_in_row(&self, row: u32) -> Range<u32> {
        row * self.tile_grid.width..(row + 1) * self.tile_grid.width
    }

    fn left_edge(&self, column: u32) -> u32 {
        split_point(column, self.size.width, self.tile_grid.width)
    }

    fn top_edge(&self, row: u32) -> u32 {
        (split_point(row, self.row_group_count(), self.tile_grid.height) * self.rows_per_group()).min(self.size.height)
    }
}

/// Returns the start of part `index` when `length` is split into `parts` nearly equal parts.
pub(super) fn split_point(index: u32, length: u32, parts: u32) -> u32 {
    (u64::from(index) * u64::from(length) / u64::from(parts)) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mandelbrot::tile::{COUNT_BYTES, RGB_BYTES};
    use proptest::prelude::*;

    const ALLOW_BANDS: bool = true;
    const FORBID_BANDS: bool = false;

    fn tilings() -> impl Strategy<Value = Tiling> {
        let band_aligned = (1..80u32, 1..200u32, 1..20u32).prop_map(|(width, height, rows)| {
            let single_tile =
                Tiling { size: Size::new(width, height), tile_grid: Size::square(1), is_band_aligned: true };
            Tiling { tile_grid: Size::new(1, rows.min(single_tile.row_group_count())), ..single_tile }
        });
        let unaligned = (1..80u32, 1..80u32, 1..80u32, 1..80u32).prop_map(|(width, height, columns, rows)| {
            Tiling::new(Size::new(width, height), Size::new(columns.min(width), rows.min(height)))
        });
        prop_oneof![unaligned, band_aligned]
    }

    proptest! {
        #[test]
        fn tiles_cover_each_pixel_once(tiling in tilings()) {
            let mut coverage = vec![0; (tiling.size.width * tiling.size.height) as usize];
            for tile in 0..tiling.tile_count() {
                let rect = tiling.rect(tile);
                prop_assert!(rect.width <= tiling.largest_rect().width && rect.height <= tiling.largest_rect().height);
                for y in rect.top..rect.top + rect.height {
                    for x in rect.left..rect.left + rect.width {
                        coverage[(y * tiling.size.width + x) as usize] += 1;
                    }
                }
            }
            prop_assert!(coverage.iter().all(|&times| times == 1));
        }

        #[test]
        fn overlapping_tile_rows_match_brute_force(tiling in tilings(), start_seed in 0..80u32, length_seed in 0..80u32) {
            let start = start_seed % tiling.size.height;
            let end = start + 1 + length_seed % (tiling.size.height - start);
            let overlaps = |row: u32| {
                let rect = tiling.rect(row * tiling.tile_grid.width);
                rect.top < end && rect.top + rect.height > start
            };
            let expected: Vec<u32> = (0..tiling.tile_grid.height).filter(|&row| overlaps(row)).collect();
            prop_assert_eq!(tiling.tile_rows_overlapping(start..end).collect::<Vec<_>>(), expected);
        }

        #[test]
        fn auto_tiling_respects_limits(
            width in 1..=1u32 << 20,
            height in 1..=1u32 << 14,
            slots in 0..100_000u32,
            allow_bands in any::<bool>(),
        ) {
            let tiling = Tiling::auto(Size::new(width, height), slots, RGB_BYTES + COUNT_BYTES, allow_bands);
            prop_assert!(tiling.tile_grid.width <= width && tiling.tile_grid.height <= height);
            prop_assert!(u64::from(tiling.tile_count()) <= MAX_TILES);
            prop_assert!(tiling.largest_rect().area() * (RGB_BYTES + COUNT_BYTES) <= MAX_AUTO_TILE_BYTES);
        }
    }

    #[test]
    fn only_large_strips_are_refined_for_many_slots() {
        let tile_count = |(side, slots)| {
            let mut tiling = Tiling::auto(Size::square(side), slots, RGB_BYTES, ALLOW_BANDS);
            tiling.refine_strips(slots);
            tiling.tile_count()
        };
        assert_eq!([(16384, 2), (16384, 16), (16384, 32), (8192, 16)].map(tile_count), [128, 256, 256, 64]);
    }

    #[test]
    fn auto_tiling_scales_with_image_size_and_slots() {
        let without_bands = |size, slots| Tiling::auto(size, slots, RGB_BYTES, FORBID_BANDS);
        let with_bands = |size, slots| Tiling::auto(size, slots, RGB_BYTES, ALLOW_BANDS);
        assert_eq!(without_bands(Size::square(4096), 2).tile_grid, Size::new(4, 16));
        assert_eq!(without_bands(Size::new(640, 480), 2).tile_grid, Size::square(4));
        assert_eq!(with_bands(Size::new(640, 480), 20).tile_count(), 128);
        assert_eq!(without_bands(Size::new(2, 3), 64).tile_grid, Size::new(2, 3));
        assert_eq!(without_bands(Size::square(65536), 4).largest_rect().area(), 1 << 21);
        let strip_count = |size, slots| {
            Some(with_bands(size, slots)).filter(|tiling| tiling.is_band_aligned).map(|tiling| tiling.tile_grid.height)
        };
        assert_eq!(
            [
                strip_count(Size::square(4096), 2),
                strip_count(Size::new(1920, 1080), 16),
                strip_count(Size::square(4096), 100)
            ],
            [Some(64), Some(64), None]
        );
    }
}
