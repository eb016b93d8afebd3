//! Compresses a tile's pixels on the host that rendered them, and copies the compressed data into the final PNG file.
//!
//! A band is a group of consecutive PNG rows that is deflated independently. If every tile consists of complete bands,
//! the hosts can compress their tiles, and assembling the image only requires concatenating the compressed data.
//!
//! In the result of such a tile, the RGB data is replaced by a table and then the compressed bands. The table holds
//! each band's length and checksum (both u32, little-endian).

use std::io::{self, Write};

use super::params::ImageParams;
use super::tile::{RGB_BYTES, TileLayout};
use crate::ResultReader;
use crate::raster::png::{self, CompressedBand, PngWriter};

/// Size of a band's entry in the table: its length and its checksum.
const TABLE_ENTRY_BYTES: u64 = 8;

/// Replaces the RGB data in a tile's result with the band table and the compressed bands.
pub(super) fn compress(params: &ImageParams, layout: TileLayout, result: &mut Vec<u8>) {
    let rgb = result.split_off(layout.rgb_offset(0) as usize);
    let row_bytes = params.tiling.size.width as usize * RGB_BYTES as usize;
    let raw_bands = rgb.chunks(row_bytes * png::band_rows(params.tiling.size) as usize);
    let bands: Vec<CompressedBand> = raw_bands.map(|band| CompressedBand::from_rgb(band, row_bytes)).collect();
    for band in &bands {
        result.extend((band.deflated.len() as u32).to_le_bytes());
        result.extend(band.checksum().to_le_bytes());
    }
    for band in &bands {
        result.extend(&band.deflated);
    }
}

/// Copies a tile's compressed bands to `writer`. If `only_band` is set, copies just the band with that index.
pub(super) fn copy_to_png(
    params: &ImageParams,
    tile: u32,
    only_band: Option<u32>,
    results: &dyn ResultReader,
    writer: &mut PngWriter<impl Write>,
) -> io::Result<()> {
    let rect = params.tiling.rect(tile);
    let band_rows = png::band_rows(params.tiling.size);
    let table_offset = params.tile_layout(tile).rgb_offset(0);
    let mut table = vec![0; rect.height.div_ceil(band_rows) as usize * TABLE_ENTRY_BYTES as usize];
    results.read_at(tile, table_offset, &mut table)?;
    let mut next_offset = table_offset + table.len() as u64;
    let mut deflated = Vec::new();
    // Split the table into 4-byte numbers, and those into one pair per band.
    for (band_index, entry) in (0..).zip(table.as_chunks::<4>().0.as_chunks::<2>().0) {
        let [length, checksum] = entry.map(u32::from_le_bytes);
        if u64::from(length) > params.max_result_bytes_for(rect) {
            return Err(io::Error::other("a compressed band exceeds the size of its tile"));
        }
        let band_offset = next_offset;
        next_offset += u64::from(length);
        if only_band.is_some_and(|only_band| only_band != band_index) {
            continue;
        }
        deflated.resize(length as usize, 0);
        results.read_at(tile, band_offset, &mut deflated)?;
        writer.write_compressed_band(band_rows.min(rect.height - band_index * band_rows), checksum, &deflated)?;
    }
    Ok(())
}
