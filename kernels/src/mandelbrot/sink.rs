//! Assembles tiles into the image and the file of iteration counts. Tiles arrive in any order, but both files are
//! written from top to bottom.
//!
//! The image is written in bands: full-width strips of rows that PNG compression handles independently. A band is ready
//! once every tile that overlaps it is completed or reported missing. Only then is the band read from the stored
//! results, in a group of several bands. Memory use is therefore limited to one group, even if the first tile arrives
//! last. If the tiles are band-aligned, the hosts have already compressed the bands.

use std::collections::BTreeSet;
use std::io::{self, BufWriter, Write};
use std::ops::Range;

use super::options::{COUNTS_OUTPUT, IMAGE_OUTPUT, LOCATION_OUTPUT, TILES_DIR_OUTPUT};
use super::params::ImageParams;
use super::tile::{HEADER_BYTES, RGB_BYTES, TileLayout};
use super::{bands, preview, tile_files};
use crate::raster::Size;
use crate::raster::npy::{self, ElementType};
use crate::raster::png::{self, PngWriter};
use crate::result_state::TaskResultState;
use crate::{OutputFactory, PreviewPatch, ResultReader, ResultSink, SinkReport};

/// Memory budget for a group of bands, which are compressed in parallel. It covers the pixels, the read buffers and the
/// compressed data. A group always has at least one band, even if that exceeds the budget.
const MAX_GROUP_BYTES: u64 = 64 << 20;

/// Number of copies of a band's pixels that are in memory at once.
const COPIES_PER_BAND: u64 = 2;

/// A group has several bands per thread, so that one slow band does not leave the other threads idle.
const BANDS_PER_THREAD: u64 = 2;

/// Width of the diagonal stripes that mark a missing tile.
const STRIPE_WIDTH_PIXELS: u32 = 16;

const STRIPE_COLORS: [[u8; 3]; 2] = [[255, 0, 255], [40, 40, 40]];

/// The iteration count that is written for every pixel of a missing tile.
const MISSING_COUNT: [u8; 4] = u32::MAX.to_le_bytes();

type BufferedOutput = BufWriter<Box<dyn Write + Send>>;

/// Receives the tiles of a still image and writes its outputs.
pub(super) struct ImageSink {
    params: ImageParams,
    output_factory: Box<dyn OutputFactory>,
    writes_tile_files: bool,
    png_writer: Option<PngWriter<BufferedOutput>>,
    counts_writer: Option<BufferedOutput>,
    tile_states: Vec<TaskResultState>,
    /// The first row that is not yet written.
    next_row: u32,
    /// Buffers for the bands of a group, reused to avoid allocating and zeroing them for every group.
    band_buffers: Vec<Vec<u8>>,
    /// Number of pixels in the completed tiles.
    total_pixels: u64,
    /// Sum of the iteration counts in the completed tiles.
    total_iterations: u64,
}

impl ImageSink {
    pub(super) fn new(
        params: ImageParams,
        location_text: Option<&str>,
        requested_outputs: &BTreeSet<String>,
        mut output_factory: Box<dyn OutputFactory>,
    ) -> io::Result<Self> {
        let size = params.tiling.size;
        let mut open = |name: &str| -> io::Result<Option<BufferedOutput>> {
            if !requested_outputs.contains(name) {
                return Ok(None);
            }
            output_factory.create(name, None).map(BufWriter::new).map(Some)
        };
        let png_writer =
            open(IMAGE_OUTPUT)?.map(|file| PngWriter::with_comment(file, size, location_text)).transpose()?;
        if let Some(mut file) = open(LOCATION_OUTPUT)? {
            file.write_all(location_text.unwrap_or_default().as_bytes())?;
            file.flush()?;
        }
        let mut counts_writer = open(COUNTS_OUTPUT)?;
        if let Some(counts_writer) = &mut counts_writer {
            npy::write_header(counts_writer, ElementType::U32, size)?;
        }
        Ok(Self {
            output_factory,
            writes_tile_files: requested_outputs.contains(TILES_DIR_OUTPUT),
            png_writer,
            counts_writer,
            tile_states: vec![TaskResultState::Pending; params.tiling.tile_count() as usize],
            next_row: 0,
            band_buffers: Vec::new(),
            total_pixels: 0,
            total_iterations: 0,
            params,
        })
    }

    /// Writes the bands that are ready, a group at a time.
    fn write_ready_bands(&mut self, results: &dyn ResultReader) -> io::Result<()> {
        loop {
            let group = self.next_ready_group();
            if group.is_empty() {
                return Ok(());
            }
            self.write_group(&group, results)?;
        }
    }

    /// Returns the row ranges of the next bands that are ready to write, up to the size of one group.
    fn next_ready_group(&self) -> Vec<Range<u32>> {
        let size @ Size { height, .. } = self.params.tiling.size;
        let band_rows = png::band_rows(size);
        let mut bands = Vec::new();
        let mut start = self.next_row;
        while start < height && bands.len() < bands_per_group(size) {
            let rows = start..height.min(start + band_rows);
            if !self.is_ready_to_write(rows.clone()) {
                break;
            }
            start = rows.end;
            bands.push(rows);
        }
        bands
    }

    /// Returns true if every tile that overlaps the pixel rows `rows` is completed or missing.
    fn is_ready_to_write(&self, rows: Range<u32>) -> bool {
        let mut tile_rows = self.params.tiling.tile_rows_overlapping(rows);
        tile_rows.all(|row| {
            self.params.tiling.tiles_in_row(row).all(|tile| self.tile_states[tile as usize] != TaskResultState::Pending)
        })
    }

    fn write_group(&mut self, group: &[Range<u32>], results: &dyn ResultReader) -> io::Result<()> {
        if self.png_writer.is_some() {
            self.write_image_bands(group, results)?;
        }
        let reader = BandReader { params: &self.params, tile_states: &self.tile_states, results };
        let mut counts_buffer = Vec::new();
        for rows in group {
            let Some(counts_writer) = &mut self.counts_writer else { break };
            reader.read_counts(rows.clone(), &mut counts_buffer)?;
            counts_writer.write_all(&counts_buffer)?;
        }
        self.next_row = group.last().map_or(self.next_row, |rows| rows.end);
        Ok(())
    }

    fn write_image_bands(&mut self, group: &[Range<u32>], results: &dyn ResultReader) -> io::Result<()> {
        if self.params.tiling.is_band_aligned {
            return self.write_precompressed_bands(group, results);
        }
        let reader = BandReader { params: &self.params, tile_states: &self.tile_states, results };
        self.band_buffers.resize_with(group.len().max(self.band_buffers.len()), Vec::new);
        for (rows, band) in group.iter().zip(&mut self.band_buffers) {
            reader.read_rgb(rows.clone(), band)?;
        }
        let bands: Vec<&[u8]> = self.band_buffers[..group.len()].iter().map(Vec::as_slice).collect();
        if let Some(png_writer) = &mut self.png_writer {
            png_writer.write_bands(&bands)?;
        }
        Ok(())
    }

    /// Copies the bands that hosts have compressed to the image. Missing tiles are filled with stripes.
    fn write_precompressed_bands(&mut self, group: &[Range<u32>], results: &dyn ResultReader) -> io::Result<()> {
        let Some(png_writer) = &mut self.png_writer else { return Ok(()) };
        let reader = BandReader { params: &self.params, tile_states: &self.tile_states, results };
        let mut stripes = Vec::new();
        for rows in group {
            // Band-aligned tiles span the full width, so a tile's row is also its index.
            let tile = self.params.tiling.tile_rows_overlapping(rows.clone()).start;
            if self.tile_states[tile as usize] == TaskResultState::Missing {
                reader.read_rgb(rows.clone(), &mut stripes)?;
                png_writer.write_bands(&[&stripes])?;
            } else if self.params.tiling.rect(tile).top == rows.start {
                // A tile's first band triggers the copy of all its bands, so its later bands need no work.
                bands::copy_to_png(&self.params, tile, None, results, png_writer)?;
            }
        }
        Ok(())
    }
}

impl ResultSink for ImageSink {
    fn on_completed(&mut self, task: u32, results: &dyn ResultReader) -> io::Result<()> {
        // A result's header is the sum of the tile's iteration counts.
        let mut header = [0; HEADER_BYTES as usize];
        results.read_at(task, 0, &mut header)?;
        self.total_iterations = self.total_iterations.saturating_add(u64::from_le_bytes(header));
        self.total_pixels += self.params.tile_layout(task).pixel_count;
        if self.writes_tile_files {
            tile_files::write(&self.params, task, results, self.output_factory.as_mut())?;
        }
        self.tile_states[task as usize] = TaskResultState::Completed;
        self.write_ready_bands(results)
    }

    fn on_missing(&mut self, task: u32, results: &dyn ResultReader) -> io::Result<()> {
        self.tile_states[task as usize] = TaskResultState::Missing;
        self.write_ready_bands(results)
    }

    fn preview(&self, task: u32, results: &dyn ResultReader, max_size: (u32, u32)) -> io::Result<Option<PreviewPatch>> {
        preview::downscale_tile(&self.params, task, results, Size::new(max_size.0, max_size.1))
    }

    fn finish(self: Box<Self>) -> io::Result<SinkReport> {
        assert_eq!(
            self.next_row, self.params.tiling.size.height,
            "every task must be reported as completed or missing"
        );
        if let Some(png_writer) = self.png_writer {
            png_writer.finish()?;
        }
        if let Some(mut counts_writer) = self.counts_writer {
            counts_writer.flush()?;
        }
        Ok(SinkReport { totals: vec![("pixels", self.total_pixels), ("iterations", self.total_iterations)] })
    }
}

/// Returns the number of bands that are compressed in parallel.
fn bands_per_group(size: Size) -> usize {
    let band_bytes = u64::from(size.width) * RGB_BYTES * u64::from(png::band_rows(size));
    let bands_for_all_threads = BANDS_PER_THREAD * rayon::current_num_threads() as u64;
    bands_for_all_threads.min(MAX_GROUP_BYTES / (COPIES_PER_BAND * band_bytes)).max(1) as usize
}

/// Assembles full-width rows of the image from the results of the tiles that overlap them.
struct BandReader<'a> {
    params: &'a ImageParams,
    tile_states: &'a [TaskResultState],
    results: &'a dyn ResultReader,
}

impl BandReader<'_> {
    /// Fills `band` with the RGB data of `rows`.
    fn read_rgb(&self, rows: Range<u32>, band: &mut Vec<u8>) -> io::Result<()> {
        self.read(rows, band, TileLayout::rgb_offset, |x, y| {
            STRIPE_COLORS[((x + y) / STRIPE_WIDTH_PIXELS % 2) as usize]
        })
    }

    /// Fills `band` with the iteration counts of `rows`.
    fn read_counts(&self, rows: Range<u32>, band: &mut Vec<u8>) -> io::Result<()> {
        self.read(rows, band, TileLayout::count_offset, |_, _| MISSING_COUNT)
    }

    /// Fills `band` with one value of `BYTES` bytes for each pixel in `rows`.
    ///
    /// `offset_of` returns the offset of a pixel's value in a tile's result. `placeholder` returns the value for pixel
    /// (x, y) of a missing tile.
    fn read<const BYTES: usize>(
        &self,
        rows: Range<u32>,
        band: &mut Vec<u8>,
        offset_of: impl Fn(&TileLayout, u64) -> u64,
        placeholder: impl Fn(u32, u32) -> [u8; BYTES],
    ) -> io::Result<()> {
        let tiling = &self.params.tiling;
        let row_bytes = tiling.size.width as usize * BYTES;
        // The buffer needs no clearing, because the tiles overwrite all of it.
        band.resize(row_bytes * rows.len(), 0);
        let mut tile_data = Vec::new();
        for tile in tiling.tile_rows_overlapping(rows.clone()).flat_map(|row| tiling.tiles_in_row(row)) {
            let rect = tiling.rect(tile);
            let top = rect.top.max(rows.start);
            let bottom = (rect.top + rect.height).min(rows.end);
            let tile_row_bytes = rect.width as usize * BYTES;
            tile_data.resize(tile_row_bytes * (bottom - top) as usize, 0);
            if self.tile_states[tile as usize] == TaskResultState::Completed {
                let first_pixel = u64::from(top - rect.top) * u64::from(rect.width);
                self.results.read_at(tile, offset_of(&self.params.tile_layout(tile), first_pixel), &mut tile_data)?;
            } else {
                let pixels = (top..bottom).flat_map(|y| (rect.left..rect.left + rect.width).map(move |x| (x, y)));
                for (value, (x, y)) in tile_data.as_chunks_mut().0.iter_mut().zip(pixels) {
                    *value = placeholder(x, y);
                }
            }
            let left_offset = rect.left as usize * BYTES;
            let destination_rows = band.chunks_exact_mut(row_bytes).skip((top - rows.start) as usize);
            for (band_row, tile_row) in destination_rows.zip(tile_data.chunks_exact(tile_row_bytes)) {
                band_row[left_offset..left_offset + tile_row_bytes].copy_from_slice(tile_row);
            }
        }
        Ok(())
    }
}
