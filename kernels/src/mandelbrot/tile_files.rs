//! Writes each tile as a separate PNG file, for `--tiles-dir`.

use std::io::{self, BufWriter, Write};

use super::options::TILES_DIR_OUTPUT;
use super::params::ImageParams;
use crate::raster::in_memory_png;
use crate::{OutputFactory, ResultReader};

/// Writes a completed tile to `tile-ROW-COL.png` in the tiles directory.
///
/// # Errors
/// Returns an error if the result cannot be read or the file cannot be written.
pub(super) fn write(
    params: &ImageParams,
    tile: u32,
    results: &dyn ResultReader,
    outputs: &mut dyn OutputFactory,
) -> io::Result<()> {
    let layout = params.tile_layout(tile);
    let rect = params.tiling.rect(tile);
    let mut rgb = vec![0; (layout.total_bytes() - layout.rgb_offset(0)) as usize];
    results.read_at(tile, layout.rgb_offset(0), &mut rgb)?;
    let (column, row) = params.tiling.column_and_row(tile);
    let mut file = BufWriter::new(outputs.create(TILES_DIR_OUTPUT, Some(&format!("tile-{row}-{column}.png")))?);
    in_memory_png::write(&mut file, rect.size(), &rgb)?;
    file.flush()
}
