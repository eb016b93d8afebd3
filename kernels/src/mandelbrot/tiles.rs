//! Cuts a picture into tiles: columns and rows as equal as whole pixels allow, numbered row by row. Or into tiles of whole bands, which hosts can
//! compress.

use std::ops::Range;

use super::grid::Rect;
use crate::picture::{Size, png};

/// Most tiles of a picture: each is a task, and batches are made for so many.
pub(super) const MOST_TILES: u64 = 1 << 20;

/// Least number of columns and of rows that `auto` makes, if there are as many pixels.
const LEAST_AUTO: u32 = 4;

/// Tiles that `auto` makes for each slot, so that all slots end at about the same time.
const AUTO_TILES_PER_SLOT: u64 = 4;

/// Tiles that `auto` makes of a large picture, so that its rows can be written while others are computed.
const AUTO_TILES: u64 = 64;

/// Pixels of a tile below which `auto` stops cutting for the sake of [`AUTO_TILES`].
const AUTO_TILE_PIXELS: u64 = 1 << 16;

/// Pixels of a tile below which `auto` stops cutting for the sake of slots.
const LEAST_AUTO_TILE_PIXELS: u64 = 1 << 10;

/// Longest result of a tile that `auto` allows, in bytes.
const AUTO_TILE_BYTES: u64 = 12_000_000;

/// A picture's size and its number of tiles.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tiling {
    /// Pixels across and down.
    pub size: Size,
    /// Tiles across and down; not more than there are pixels.
    pub tiles: Size,
    /// True if each tile has whole bands of the picture's file.
    pub has_bands: bool,
}

impl Tiling {
    /// A picture that is cut into so many tiles across and down.
    pub fn new(size: Size, tiles: Size) -> Self {
        Self { size, tiles, has_bands: false }
    }

    /// An image that is a single tile.
    pub(super) fn whole(size: Size) -> Self {
        Self::new(size, Size::square(1))
    }

    /// Chooses a good tiling for this many slots. Tiles have whole bands if they may and if that makes enough of them.
    pub fn auto(size: Size, slots: u32, bytes_per_pixel: u64, may_have_bands: bool) -> Self {
        let mut tiling = Self { size, tiles: Size::square(1), has_bands: may_have_bands };
        let bands = tiling.units();
        tiling.tiles.height = bands.min(LEAST_AUTO * LEAST_AUTO);
        while may_have_bands && tiling.tiles.height < bands && tiling.is_too_coarse(slots, bytes_per_pixel) {
            tiling.tiles.height = (tiling.tiles.height * 2).min(bands);
        }
        if may_have_bands && !tiling.is_too_coarse(slots, bytes_per_pixel) {
            return tiling;
        }
        let mut tiling = Self::new(size, Size::new(LEAST_AUTO.min(size.width), LEAST_AUTO.min(size.height)));
        while tiling.is_too_coarse(slots, bytes_per_pixel) {
            tiling.cut();
        }
        tiling
    }

    fn is_too_coarse(&self, slots: u32, bytes_per_pixel: u64) -> bool {
        let count = u64::from(self.count());
        let pixels = self.largest().pixels();
        let too_large = pixels * bytes_per_pixel > AUTO_TILE_BYTES;
        let too_few = count < AUTO_TILES && pixels > AUTO_TILE_PIXELS;
        let too_few_for_slots = count < AUTO_TILES_PER_SLOT * u64::from(slots) && pixels > LEAST_AUTO_TILE_PIXELS;
        count < MOST_TILES / 2 && (too_large || too_few || too_few_for_slots)
    }

    /// Doubles the rows, or the columns of tiles that are very wide: a picture is written by rows.
    fn cut(&mut self) {
        let largest = self.largest();
        let by_rows = largest.height > 1 && largest.height > largest.width / 4;
        if by_rows {
            self.tiles.height = (self.tiles.height * 2).min(self.size.height);
        } else {
            self.tiles.width = (self.tiles.width * 2).min(self.size.width);
        }
    }

    /// Rows that are in the same tile.
    fn unit(&self) -> u32 {
        if self.has_bands { png::band_rows(self.size) } else { 1 }
    }

    /// Number of units of rows, of which the last may be lower.
    pub(super) fn units(&self) -> u32 {
        self.size.height.div_ceil(self.unit())
    }

    /// Number of tiles.
    pub fn count(&self) -> u32 {
        self.tiles.width * self.tiles.height
    }

    /// Column and row of a tile.
    pub fn place(&self, tile: u32) -> (u32, u32) {
        (tile % self.tiles.width, tile / self.tiles.width)
    }

    /// A tile's pixels.
    pub fn rect(&self, tile: u32) -> Rect {
        let (column, row) = self.place(tile);
        let left = self.left(column);
        let top = self.top(row);
        Rect { left, top, width: self.left(column + 1) - left, height: self.top(row + 1) - top }
    }

    /// A rectangle as large as the largest tile.
    pub fn largest(&self) -> Rect {
        let width = self.size.width.div_ceil(self.tiles.width);
        let units = self.units().div_ceil(self.tiles.height);
        Rect { left: 0, top: 0, width, height: (units * self.unit()).min(self.size.height) }
    }

    /// The rows of tiles that these rows of pixels touch; neither is empty.
    pub fn rows_touching(&self, pixels: Range<u32>) -> Range<u32> {
        let row_of = |pixel: u32| {
            let upto = (u64::from(pixel / self.unit()) + 1) * u64::from(self.tiles.height);
            ((upto - 1) / u64::from(self.units())) as u32
        };
        row_of(pixels.start)..row_of(pixels.end - 1) + 1
    }

    /// The tiles of a row of tiles.
    pub fn tiles_of_row(&self, row: u32) -> Range<u32> {
        row * self.tiles.width..(row + 1) * self.tiles.width
    }

    fn left(&self, column: u32) -> u32 {
        edge(column, self.size.width, self.tiles.width)
    }

    fn top(&self, row: u32) -> u32 {
        (edge(row, self.units(), self.tiles.height) * self.unit()).min(self.size.height)
    }
}

/// First pixel of part `number`, when `pixels` are cut into `parts`.
fn edge(number: u32, pixels: u32, parts: u32) -> u32 {
    (u64::from(number) * u64::from(pixels) / u64::from(parts)) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn tilings() -> impl Strategy<Value = Tiling> {
        let bands = (1..80u32, 1..200u32, 1..20u32).prop_map(|(w, h, rows)| {
            let whole = Tiling { size: Size::new(w, h), tiles: Size::square(1), has_bands: true };
            Tiling { tiles: Size::new(1, rows.min(whole.units())), ..whole }
        });
        let plain = (1..80u32, 1..80u32, 1..80u32, 1..80u32)
            .prop_map(|(w, h, columns, rows)| Tiling::new(Size::new(w, h), Size::new(columns.min(w), rows.min(h))));
        prop_oneof![plain, bands]
    }

    proptest! {
        #[test]
        fn tiles_cover_each_pixel_once(tiling in tilings()) {
            let mut covered = vec![0; (tiling.size.width * tiling.size.height) as usize];
            for tile in 0..tiling.count() {
                let rect = tiling.rect(tile);
                prop_assert!(rect.width <= tiling.largest().width && rect.height <= tiling.largest().height);
                for y in rect.top..rect.top + rect.height {
                    for x in rect.left..rect.left + rect.width {
                        covered[(y * tiling.size.width + x) as usize] += 1;
                    }
                }
            }
            prop_assert!(covered.iter().all(|&times| times == 1));
        }

        #[test]
        fn rows_of_tiles_are_found_by_their_pixels(tiling in tilings(), a in 0..80u32, b in 0..80u32) {
            let start = a % tiling.size.height;
            let end = start + 1 + b % (tiling.size.height - start);
            let touching = |row: u32| {
                let rect = tiling.rect(row * tiling.tiles.width);
                rect.top < end && rect.top + rect.height > start
            };
            let expected: Vec<u32> = (0..tiling.tiles.height).filter(|&row| touching(row)).collect();
            prop_assert_eq!(tiling.rows_touching(start..end).collect::<Vec<_>>(), expected);
        }

        #[test]
        fn auto_is_within_its_bounds(w in 1..=1u32 << 20, h in 1..=1u32 << 14, slots in 0..100_000u32, bands in any::<bool>()) {
            let tiling = Tiling::auto(Size::new(w, h), slots, 7, bands);
            prop_assert!(tiling.tiles.width <= w && tiling.tiles.height <= h && u64::from(tiling.count()) <= MOST_TILES);
            prop_assert!(tiling.largest().pixels() * 7 <= AUTO_TILE_BYTES);
        }
    }

    #[test]
    fn auto_follows_the_picture_and_the_slots() {
        assert_eq!(Tiling::auto(Size::square(4096), 2, 3, false).tiles, Size::new(4, 16));
        assert_eq!(Tiling::auto(Size::new(640, 480), 2, 3, false).tiles, Size::square(4));
        assert_eq!(Tiling::auto(Size::new(640, 480), 20, 3, true).count(), 128);
        assert_eq!(Tiling::auto(Size::new(2, 3), 64, 3, false).tiles, Size::new(2, 3));
        assert_eq!(Tiling::auto(Size::square(65536), 4, 3, false).largest().pixels(), 1 << 21);
        let bands = |size, slots| {
            Some(Tiling::auto(size, slots, 3, true)).filter(|tiling| tiling.has_bands).map(|it| it.tiles.height)
        };
        assert_eq!(
            [bands(Size::square(4096), 2), bands(Size::new(1920, 1080), 16), bands(Size::square(4096), 100)],
            [Some(64), Some(64), None]
        );
    }
}
