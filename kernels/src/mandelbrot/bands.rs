//! Results of tiles that have whole bands of the picture's file: hosts compress the colours, and titan only joins the bands.
//!
//! In place of the colours such a result has the length of each band and its checksum (u32, little-endian), and then all bands.

use std::io::{self, Write};

use super::params::Params;
use super::tile::{Layout, RGB_BYTES};
use crate::Results;
use crate::picture::png::{self, Compressed, PngWriter};

/// Bytes for each band before the first.
const ENTRY_BYTES: u64 = 8;

/// Compresses the colours of a tile's result.
pub(super) fn pack(params: &Params, layout: Layout, result: &mut Vec<u8>) {
    let colours = result.split_off(layout.rgb_at(0) as usize);
    let row_bytes = params.tiling.size.width as usize * RGB_BYTES as usize;
    let bands = colours.chunks(row_bytes * png::band_rows(params.tiling.size) as usize);
    let bands: Vec<Compressed> = bands.map(|band| Compressed::of(band, row_bytes)).collect();
    for band in &bands {
        result.extend((band.deflated.len() as u32).to_le_bytes());
        result.extend(band.checksum().to_le_bytes());
    }
    bands.iter().for_each(|band| result.extend(&band.deflated));
}

/// Writes the bands of a tile to the picture: all of them, or `only` the one with this number.
pub(super) fn write(
    params: &Params,
    tile: u32,
    only: Option<u32>,
    results: &dyn Results,
    picture: &mut PngWriter<impl Write>,
) -> io::Result<()> {
    let rect = params.tiling.rect(tile);
    let rows = png::band_rows(params.tiling.size);
    let start = params.layout(tile).rgb_at(0);
    let mut entries = vec![0; rect.height.div_ceil(rows) as usize * ENTRY_BYTES as usize];
    results.read_at(tile, start, &mut entries)?;
    let mut at = start + entries.len() as u64;
    let mut deflated = Vec::new();
    for (number, entry) in (0..).zip(entries.as_chunks::<4>().0.as_chunks::<2>().0) {
        let [length, checksum] = entry.map(u32::from_le_bytes);
        if u64::from(length) > params.result_bytes(rect) {
            return Err(io::Error::other("a compressed band exceeds the size of its tile"));
        }
        let from = at;
        at += u64::from(length);
        if only.is_some_and(|only| only != number) {
            continue;
        }
        deflated.resize(length as usize, 0);
        results.read_at(tile, from, &mut deflated)?;
        picture.write_compressed(rows.min(rect.height - number * rows), checksum, &deflated)?;
    }
    Ok(())
}
