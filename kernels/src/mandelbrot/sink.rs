//! Joins tiles, which come in any order, to a picture and its counts, which are written from the top.
//!
//! A band of rows is written when all tiles that it touches are known to be there or missing. Bands are read from the
//! results only then, so that memory holds one group of bands, however late the first tile comes. If tiles have whole bands, hosts have
//! compressed them already.

use std::collections::BTreeSet;
use std::io::{self, BufWriter, Write};
use std::ops::Range;

use super::options::{COUNTS, PICTURE, SAVE_LOCATION, TILES_DIR};
use super::params::Params;
use super::tile::{HEADER_BYTES, Layout, RGB_BYTES};
use super::{bands, preview, tile_files};
use crate::picture::Size;
use crate::picture::npy::{self, Element};
use crate::picture::png::{self, PngWriter};
use crate::task_state::TaskState;
use crate::{Outputs, Piece, Results, Sink, SinkReport};

/// Most bytes that a group of bands takes, unless a single band takes more. They hold the pixels, the memory that these
/// were read into, and the compressed pixels.
const GROUP_BYTES: u64 = 64 << 20;

/// Number of times that a band's pixels are in memory.
const COPIES: u64 = 2;

/// Bands for each thread in a group, so that a slow one doesn't keep the others waiting.
const BANDS_PER_THREAD: u64 = 2;

/// The width of the stripes of a missing tile's pattern, in pixels.
const STRIPE: u32 = 16;

/// The colours of the stripes.
const STRIPES: [[u8; 3]; 2] = [[255, 0, 255], [40, 40, 40]];

/// The count of every pixel of a missing tile.
const MISSING_COUNT: [u8; 4] = u32::MAX.to_le_bytes();

type File = BufWriter<Box<dyn Write + Send>>;

/// Sink that writes a picture.
pub(super) struct PictureSink {
    params: Params,
    outputs: Box<dyn Outputs>,
    has_tile_files: bool,
    picture: Option<PngWriter<File>>,
    counts: Option<File>,
    tiles: Vec<TaskState>,
    /// The first row that is not yet written.
    next_row: u32,
    /// Buffers for the bands of a group. They are used again, so that memory needn't be allocated and cleared again.
    bands: Vec<Vec<u8>>,
    pixels: u64,
    iterations: u64,
}

impl PictureSink {
    pub(super) fn new(
        params: Params,
        description: Option<&str>,
        wanted: &BTreeSet<String>,
        mut outputs: Box<dyn Outputs>,
    ) -> io::Result<Self> {
        let size = params.tiling.size;
        let mut open = |name: &str| -> io::Result<Option<File>> {
            wanted.contains(name).then(|| outputs.create(name, None).map(BufWriter::new)).transpose()
        };
        let picture = open(PICTURE)?.map(|file| PngWriter::with_comment(file, size, description)).transpose()?;
        if let Some(mut file) = open(SAVE_LOCATION)? {
            file.write_all(description.unwrap_or_default().as_bytes())?;
            file.flush()?;
        }
        let mut counts = open(COUNTS)?;
        if let Some(counts) = &mut counts {
            npy::write_header(counts, Element::U32, size)?;
        }
        Ok(Self {
            outputs,
            has_tile_files: wanted.contains(TILES_DIR),
            picture,
            counts,
            tiles: vec![TaskState::Awaited; params.tiling.count() as usize],
            next_row: 0,
            bands: Vec::new(),
            pixels: 0,
            iterations: 0,
            params,
        })
    }

    /// Writes the bands that have become complete, a group at a time.
    fn write_complete_bands(&mut self, results: &dyn Results) -> io::Result<()> {
        loop {
            let group = self.complete_bands();
            if group.is_empty() {
                return Ok(());
            }
            self.write_group(&group, results)?;
        }
    }

    /// The rows of the next bands that are complete, at most a group.
    fn complete_bands(&self) -> Vec<Range<u32>> {
        let size @ Size { height, .. } = self.params.tiling.size;
        let band_rows = png::band_rows(size);
        let mut bands = Vec::new();
        let mut start = self.next_row;
        while start < height && bands.len() < group_bands(size) {
            let rows = start..height.min(start + band_rows);
            if !self.is_complete(rows.clone()) {
                break;
            }
            start = rows.end;
            bands.push(rows);
        }
        bands
    }

    fn is_complete(&self, rows: Range<u32>) -> bool {
        let mut tile_rows = self.params.tiling.rows_touching(rows);
        tile_rows
            .all(|row| self.params.tiling.tiles_of_row(row).all(|tile| self.tiles[tile as usize] != TaskState::Awaited))
    }

    fn write_group(&mut self, group: &[Range<u32>], results: &dyn Results) -> io::Result<()> {
        if self.picture.is_some() {
            self.write_to_picture(group, results)?;
        }
        let reader = BandReader { params: &self.params, tiles: &self.tiles, results };
        let mut band = Vec::new();
        for rows in group {
            let Some(counts) = &mut self.counts else { break };
            reader.counts(rows.clone(), &mut band)?;
            counts.write_all(&band)?;
        }
        self.next_row = group.last().map_or(self.next_row, |rows| rows.end);
        Ok(())
    }

    fn write_to_picture(&mut self, group: &[Range<u32>], results: &dyn Results) -> io::Result<()> {
        if self.params.tiling.has_bands {
            return self.join_to_picture(group, results);
        }
        let reader = BandReader { params: &self.params, tiles: &self.tiles, results };
        self.bands.resize_with(group.len().max(self.bands.len()), Vec::new);
        group.iter().zip(&mut self.bands).try_for_each(|(rows, band)| reader.rgb(rows.clone(), band))?;
        let bands: Vec<&[u8]> = self.bands[..group.len()].iter().map(Vec::as_slice).collect();
        self.picture.iter_mut().try_for_each(|picture| picture.write_bands(&bands))
    }

    /// Writes bands that hosts have compressed, and those of missing tiles.
    fn join_to_picture(&mut self, group: &[Range<u32>], results: &dyn Results) -> io::Result<()> {
        let Some(picture) = &mut self.picture else { return Ok(()) };
        let reader = BandReader { params: &self.params, tiles: &self.tiles, results };
        let mut stripes = Vec::new();
        for rows in group {
            let tile = self.params.tiling.rows_touching(rows.clone()).start;
            if self.tiles[tile as usize] == TaskState::Missing {
                reader.rgb(rows.clone(), &mut stripes)?;
                picture.write_bands(&[&stripes])?;
            } else if self.params.tiling.rect(tile).top == rows.start {
                bands::write(&self.params, tile, None, results, picture)?;
            }
        }
        Ok(())
    }
}

impl Sink for PictureSink {
    fn completed(&mut self, task: u32, results: &dyn Results) -> io::Result<()> {
        let mut header = [0; HEADER_BYTES as usize];
        results.read_at(task, 0, &mut header)?;
        self.iterations = self.iterations.saturating_add(u64::from_le_bytes(header));
        self.pixels += self.params.layout(task).pixels;
        if self.has_tile_files {
            tile_files::write(&self.params, task, results, self.outputs.as_mut())?;
        }
        self.tiles[task as usize] = TaskState::Completed;
        self.write_complete_bands(results)
    }

    fn missing(&mut self, task: u32, results: &dyn Results) -> io::Result<()> {
        self.tiles[task as usize] = TaskState::Missing;
        self.write_complete_bands(results)
    }

    fn preview(&self, task: u32, results: &dyn Results, most: (u32, u32)) -> io::Result<Option<Piece>> {
        preview::piece(&self.params, task, results, Size::new(most.0, most.1))
    }

    fn finish(self: Box<Self>) -> io::Result<SinkReport> {
        debug_assert_eq!(self.next_row, self.params.tiling.size.height, "every task was announced");
        if let Some(picture) = self.picture {
            picture.finish()?;
        }
        if let Some(mut counts) = self.counts {
            counts.flush()?;
        }
        Ok(SinkReport { totals: vec![("pixels", self.pixels), ("iterations", self.iterations)] })
    }
}

/// Returns the number of bands that are compressed side by side.
fn group_bands(size: Size) -> usize {
    let band_bytes = u64::from(size.width) * RGB_BYTES * u64::from(png::band_rows(size));
    let by_threads = BANDS_PER_THREAD * rayon::current_num_threads() as u64;
    by_threads.min(GROUP_BYTES / (COPIES * band_bytes)).max(1) as usize
}

/// Reads whole rows of the picture from the results of the tiles that they touch.
struct BandReader<'a> {
    params: &'a Params,
    tiles: &'a [TaskState],
    results: &'a dyn Results,
}

impl BandReader<'_> {
    /// Fills `band` with the colours of these rows.
    fn rgb(&self, rows: Range<u32>, band: &mut Vec<u8>) -> io::Result<()> {
        self.read(rows, band, Layout::rgb_at, |x, y| STRIPES[((x + y) / STRIPE % 2) as usize])
    }

    /// Fills `band` with the counts of these rows.
    fn counts(&self, rows: Range<u32>, band: &mut Vec<u8>) -> io::Result<()> {
        self.read(rows, band, Layout::count_at, |_, _| MISSING_COUNT)
    }

    /// Fills `band` with the values of all pixels in these rows, of `BYTES` each. `at` returns the place of a pixel's value
    /// in a tile's result, and `missing` the value of the pixel (x, y) in a missing tile.
    fn read<const BYTES: usize>(
        &self,
        rows: Range<u32>,
        band: &mut Vec<u8>,
        at: impl Fn(&Layout, u64) -> u64,
        missing: impl Fn(u32, u32) -> [u8; BYTES],
    ) -> io::Result<()> {
        let tiling = &self.params.tiling;
        let row_bytes = tiling.size.width as usize * BYTES;
        // Tiles cover the whole band, so that none of its old bytes stay.
        band.resize(row_bytes * rows.len(), 0);
        let mut part = Vec::new();
        for tile in tiling.rows_touching(rows.clone()).flat_map(|row| tiling.tiles_of_row(row)) {
            let rect = tiling.rect(tile);
            let top = rect.top.max(rows.start);
            let end = (rect.top + rect.height).min(rows.end);
            let part_bytes = rect.width as usize * BYTES;
            part.resize(part_bytes * (end - top) as usize, 0);
            if self.tiles[tile as usize] == TaskState::Completed {
                let first = u64::from(top - rect.top) * u64::from(rect.width);
                self.results.read_at(tile, at(&self.params.layout(tile), first), &mut part)?;
            } else {
                let pixels = (top..end).flat_map(|y| (rect.left..rect.left + rect.width).map(move |x| (x, y)));
                part.as_chunks_mut().0.iter_mut().zip(pixels).for_each(|(value, (x, y))| *value = missing(x, y));
            }
            let left = rect.left as usize * BYTES;
            let into = band.chunks_exact_mut(row_bytes).skip((top - rows.start) as usize);
            for (row, part) in into.zip(part.chunks_exact(part_bytes)) {
                row[left..left + part_bytes].copy_from_slice(part);
            }
        }
        Ok(())
    }
}
