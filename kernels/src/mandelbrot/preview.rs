//! Small views of tiles, for people who watch the picture grow.

use std::io;
use std::ops::Range;

use super::params::Params;
use super::tile::RGB_BYTES;
use super::{bands, grid::Rect};
use crate::picture::png::{self, PngWriter};
use crate::picture::{Size, small};
use crate::{Piece, Results};

/// Pixels across and down of which each pixel of a small picture is the mean.
const SAMPLES: u32 = 4;

/// Returns the part of a small picture that a tile fills; None: no pixel of the small picture is in it. The small picture has at most so many
/// pixels across and down. Each of them is the mean of some pixels all over what it stands for.
pub(super) fn piece(params: &Params, tile: u32, results: &dyn Results, most: Size) -> io::Result<Option<Piece>> {
    let size = params.tiling.size;
    let rect = params.tiling.rect(tile);
    let whole = fitted(size, most);
    let columns = inside(whole.width, size.width, rect.left..rect.left + rect.width);
    let rows = inside(whole.height, size.height, rect.top..rect.top + rect.height);
    if columns.is_empty() || rows.is_empty() {
        return Ok(None);
    }
    let mut rgb = Vec::new();
    let mut source = Rows { params, tile, rect, results, band: None };
    for y in rows.clone() {
        let mut sums = vec![[0_u32; RGB_BYTES as usize]; columns.len()];
        for y in samples(y, whole.height, size.height) {
            let row = source.row(y.clamp(rect.top, rect.top + rect.height - 1) - rect.top)?;
            for (x, sum) in columns.clone().zip(&mut sums) {
                for x in samples(x, whole.width, size.width) {
                    let at = (x.clamp(rect.left, rect.left + rect.width - 1) - rect.left) as usize * RGB_BYTES as usize;
                    // Squares are nearly proportional to light.
                    sum.iter_mut().zip(&row[at..]).for_each(|(sum, value)| *sum += u32::from(*value).pow(2));
                }
            }
        }
        rgb.extend(sums.iter().flatten().map(|sum| (sum / SAMPLES.pow(2)).isqrt() as u8));
    }
    let whole = (whole.width, whole.height);
    Ok(Some(Piece { whole, at: (columns.start, rows.start), size: (columns.len() as u32, rows.len() as u32), rgb }))
}

/// Returns the largest size within `most` that has the shape of `size`.
fn fitted(size: Size, most: Size) -> Size {
    let factor =
        (f64::from(most.width) / f64::from(size.width)).min(f64::from(most.height) / f64::from(size.height)).min(1.0);
    let scaled = |pixels: u32| ((f64::from(pixels) * factor) as u32).max(1);
    Size::new(scaled(size.width), scaled(size.height))
}

/// Returns the pixel in the middle of what pixel `at` of `few` stands for, among `many`.
fn middle(at: u32, few: u32, many: u32) -> u32 {
    ((2 * u64::from(at) + 1) * u64::from(many) / (2 * u64::from(few))) as u32
}

/// Returns pixels all over what pixel `at` of `few` stands for, among `many`.
fn samples(at: u32, few: u32, many: u32) -> impl Iterator<Item = u32> {
    (0..SAMPLES).map(move |sample| middle(at * SAMPLES + sample, few * SAMPLES, many))
}

/// Returns those of `few` pixels whose middle is in this part of `many`.
fn inside(few: u32, many: u32, part: Range<u32>) -> Range<u32> {
    let first = |from: u32| (0..few).collect::<Vec<_>>().partition_point(|at| middle(*at, few, many) < from) as u32;
    first(part.start)..first(part.end)
}

/// Reads rows of a tile, from the top.
struct Rows<'a> {
    params: &'a Params,
    tile: u32,
    rect: Rect,
    results: &'a dyn Results,
    /// Number and colours of the band that was read last, where hosts have compressed them.
    band: Option<(u32, Vec<u8>)>,
}

impl Rows<'_> {
    fn row(&mut self, row: u32) -> io::Result<Vec<u8>> {
        let row_bytes = self.rect.width as usize * RGB_BYTES as usize;
        if !self.params.tiling.has_bands {
            let mut colours = vec![0; row_bytes];
            let first = u64::from(row) * u64::from(self.rect.width);
            self.results.read_at(self.tile, self.params.layout(self.tile).rgb_at(first), &mut colours)?;
            return Ok(colours);
        }
        let rows = png::band_rows(self.params.tiling.size);
        let number = row / rows;
        if self.band.as_ref().is_none_or(|(known, _)| *known != number) {
            self.band = Some((number, self.read_band(number, rows)?));
        }
        let from = (row % rows) as usize * row_bytes;
        Ok(self.band.as_ref().map(|(_, band)| band[from..from + row_bytes].to_vec()).unwrap_or_default())
    }

    /// Reads a band: as the only one of a picture of its own.
    fn read_band(&self, number: u32, rows: u32) -> io::Result<Vec<u8>> {
        let rows = rows.min(self.rect.height - number * rows);
        let mut file = Vec::new();
        let mut picture = PngWriter::new(&mut file, Size::new(self.rect.width, rows))?;
        bands::write(self.params, self.tile, Some(number), self.results, &mut picture)?;
        picture.finish()?;
        small::read(&file, u64::from(self.rect.width) * u64::from(rows) * RGB_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tiles_fill_the_small_picture_without_gaps() {
        for (few, many, parts) in [(7, 100, 3), (10, 10, 4), (3, 1_000, 7), (5, 64, 64)] {
            let cuts: Vec<u32> = (0..=parts).map(|part| part * many / parts).collect();
            let filled: Vec<u32> = cuts.windows(2).flat_map(|cut| inside(few, many, cut[0]..cut[1])).collect();
            assert_eq!(filled, (0..few).collect::<Vec<_>>());
        }
        let fitted = [Size::new(4096, 2048), Size::square(8)].map(|size| fitted(size, Size::square(100)));
        assert_eq!(fitted, [Size::new(100, 50), Size::square(8)]);
    }
}
