//! One PNG file for each tile, written when its result is there.

use std::io::{self, BufWriter, Write};

use super::options::TILES_DIR;
use super::params::Params;
use crate::picture::small;
use crate::{Outputs, Results};

/// Writes the tile's file into the directory of tiles.
///
/// # Errors
/// The result couldn't be read, or the file couldn't be written.
pub(super) fn write(params: &Params, tile: u32, results: &dyn Results, outputs: &mut dyn Outputs) -> io::Result<()> {
    let layout = params.layout(tile);
    let rect = params.tiling.rect(tile);
    let mut rgb = vec![0; (layout.bytes() - layout.rgb_at(0)) as usize];
    results.read_at(tile, layout.rgb_at(0), &mut rgb)?;
    let (column, row) = params.tiling.place(tile);
    let mut file = BufWriter::new(outputs.create(TILES_DIR, Some(&format!("tile-{row}-{column}.png")))?);
    small::write(&mut file, rect.size(), &rgb)?;
    file.flush()
}
