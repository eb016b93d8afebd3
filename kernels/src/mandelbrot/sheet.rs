//! Computes the tiles of the interactive map that `titan explore` shows.
//!
//! A sheet is a large virtual image at one zoom level. Only its visible tiles are computed, each at the requested level
//! of detail. Hosts return an [`IterationBuffer`] per tile, so changing the palette needs no recomputation.

use std::collections::BTreeMap;

use super::deep::{self, PerturbationReference, RenderRegion};
use super::escape::{self, Simd};
use super::grid::{Rect, SampleGrid};
use super::iteration_buffer::IterationBuffer;
use super::params::ImageParams;
use super::scene::{self, FractalScene};
use super::tiling::Tiling;
use crate::decode::ParamsError;
use crate::raster::Size;
use crate::{CancelFlag, Compute, ComputeError, OptionError, PlanRequest, SharedOnceCell};

/// Width and height of a sheet. It spans several screens, so that panning rarely needs a new sheet.
pub const SHEET_SIDE_PIXELS: u32 = 1 << 14;

/// A level of detail: the tile size and sample density at which a sheet is computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DetailLevel {
    /// Width and height of a tile in pixels.
    pub tile_pixels: u32,
    /// Width and height of a tile in samples.
    pub tile_samples: u32,
}

/// One sample per 16x16 pixels, for a quick first preview.
pub const PREVIEW_LEVEL: DetailLevel = DetailLevel { tile_pixels: 1024, tile_samples: 64 };
/// One sample per 4x4 pixels.
pub const COARSE_LEVEL: DetailLevel = DetailLevel { tile_pixels: 512, tile_samples: 128 };
/// The levels with 1, 4, 9 and 16 samples per pixel.
pub const FULL_RESOLUTION_LEVELS: [DetailLevel; 4] =
    [full_resolution_level(1), full_resolution_level(2), full_resolution_level(3), full_resolution_level(4)];

/// All supported levels. Each tile of each level is a task, and the tasks are numbered level by level in this order.
const DETAIL_LEVELS: [DetailLevel; 6] = [
    PREVIEW_LEVEL,
    COARSE_LEVEL,
    FULL_RESOLUTION_LEVELS[0],
    FULL_RESOLUTION_LEVELS[1],
    FULL_RESOLUTION_LEVELS[2],
    FULL_RESOLUTION_LEVELS[3],
];
/// Supersampling factor of the finest level.
const FINEST_SAMPLES_PER_AXIS: u32 = 4;
/// Magic bytes that precede the encoded image parameters of a sheet.
const MAGIC: [u8; 4] = *b"MBS1";

const fn full_resolution_level(samples_per_axis: u32) -> DetailLevel {
    DetailLevel { tile_pixels: 128, tile_samples: 128 * samples_per_axis }
}

impl DetailLevel {
    /// Returns the supersampling factor, which is 1 for levels with at most one sample per pixel.
    pub fn samples_per_axis(self) -> u32 {
        (self.tile_samples / self.tile_pixels).max(1)
    }

    /// Returns the width and height of a sheet in tiles.
    fn tiles_per_axis(self) -> u32 {
        SHEET_SIDE_PIXELS / self.tile_pixels
    }
}

/// A square region of the explorer's map at one zoom level, whose tiles are computed on demand.
#[derive(Debug, Clone, PartialEq)]
pub struct MapSheet(ImageParams);

impl MapSheet {
    /// Creates the sheet around a viewport that is `viewport_columns` pixels wide. `center` and `width` describe the
    /// viewport in the complex plane, in the syntax of `titan run mandelbrot`.
    ///
    /// # Errors
    /// Returns an error if a value is invalid.
    pub fn new(center: &str, width: &str, viewport_columns: u32, max_iterations: u32) -> Result<Self, OptionError> {
        // Resolve the viewport like a still image, then enlarge it to a sheet with the same pixel spacing.
        let options = [
            ("center", center.to_owned()),
            ("width", width.to_owned()),
            ("size", format!("{viewport_columns}x1")),
            ("samples", (FINEST_SAMPLES_PER_AXIS * FINEST_SAMPLES_PER_AXIS).to_string()),
            ("iterations", max_iterations.to_string()),
            ("tiles", "1x1".to_owned()),
        ];
        let options: BTreeMap<_, _> = options.map(|(name, value)| (name.to_owned(), value)).into();
        let viewport_params = FractalScene::from_request(&PlanRequest { options, ..PlanRequest::default() })?.params;
        let mut params = ImageParams {
            width: viewport_params.width * (f64::from(SHEET_SIDE_PIXELS) / f64::from(viewport_columns)),
            tiling: Tiling::single_tile(Size::square(SHEET_SIDE_PIXELS)),
            ..viewport_params
        };
        if params.deep_location.is_none() && params.exceeds_f64_precision() {
            // The sheet extends farther from the origin than the viewport, and f64 is coarser there.
            params.deep_location =
                scene::parse_deep_location(center, width, viewport_columns * FINEST_SAMPLES_PER_AXIS)?;
        }
        params.validate()?;
        Ok(Self(params))
    }

    /// Encodes the parameters that hosts need to compute any tile.
    pub fn encode(&self) -> Vec<u8> {
        [&MAGIC[..], &self.0.encode()].concat()
    }

    /// Returns true if the sheet is a deep zoom, which needs more precision than f64 has.
    pub fn is_deep(&self) -> bool {
        self.0.deep_location.is_some()
    }

    /// Returns the index of the task that computes a tile, or `None` if the level or the tile does not exist.
    pub fn task_index(level: DetailLevel, column: u32, row: u32) -> Option<u32> {
        let level_index = DETAIL_LEVELS.iter().position(|candidate| *candidate == level)?;
        let first_task: u32 = DETAIL_LEVELS[..level_index].iter().map(|level| level.tiles_per_axis().pow(2)).sum();
        (column.max(row) < level.tiles_per_axis()).then_some(first_task + row * level.tiles_per_axis() + column)
    }

    /// Returns the level, column and row of a task's tile. If `task` is out of range, the error is the number of tasks.
    fn tile_for_task(mut task: u32) -> Result<(DetailLevel, (u32, u32)), u32> {
        for level in DETAIL_LEVELS {
            let tiles_per_axis = level.tiles_per_axis();
            if task < tiles_per_axis.pow(2) {
                return Ok((level, (task % tiles_per_axis, task / tiles_per_axis)));
            }
            task -= tiles_per_axis.pow(2);
        }
        Err(DETAIL_LEVELS.iter().map(|level| level.tiles_per_axis().pow(2)).sum())
    }
}

/// Computes the tiles of a sheet on a host.
#[derive(Debug)]
pub(super) struct SheetRenderer {
    params: ImageParams,
    /// For a deep zoom, the high-precision orbit of the center, which all tiles share.
    reference: SharedOnceCell<PerturbationReference>,
    simd: Simd,
}

impl SheetRenderer {
    /// Decodes the output of [`MapSheet::encode`]. Returns `None` if the bytes do not start with a sheet's magic bytes.
    pub(super) fn decode(bytes: &[u8]) -> Option<Result<Self, ParamsError>> {
        let params = ImageParams::decode(bytes.strip_prefix(&MAGIC)?).and_then(|params| {
            let is_sheet = params.tiling == Tiling::single_tile(Size::square(SHEET_SIDE_PIXELS))
                && params.samples_per_axis == FINEST_SAMPLES_PER_AXIS;
            if is_sheet { Ok(params) } else { Err(ParamsError::NotAnExploreView) }
        });
        let new_renderer = |params| Self { params, reference: SharedOnceCell::default(), simd: Simd::selected() };
        Some(params.map(new_renderer))
    }
}

impl Compute for SheetRenderer {
    fn compute(&self, task: u32, cancel: &CancelFlag) -> Result<Vec<u8>, ComputeError> {
        let (level, (column, row)) =
            MapSheet::tile_for_task(task).map_err(|task_count| ComputeError::NoSuchTask { task, task_count })?;
        let tile_samples = level.tile_samples;
        let max_iterations = self.params.max_iterations;
        let sheet_size_samples = Size::square(tile_samples * level.tiles_per_axis());
        let rect =
            Rect { left: column * tile_samples, top: row * tile_samples, width: tile_samples, height: tile_samples };
        let mut buffer = IterationBuffer::new(tile_samples, max_iterations);
        match &self.params.deep_location {
            None => {
                let grid = SampleGrid::new(self.params.center, self.params.width, sheet_size_samples);
                escape::compute(self.simd, &grid, rect, self.params.rules(), &mut buffer, cancel)?;
            }
            Some(location) => {
                let build_reference = || {
                    Ok(PerturbationReference::compute(
                        location,
                        self.params.sample_grid_size(),
                        self.params.orbit_rules(max_iterations),
                        cancel,
                    )?)
                };
                let reference = self.reference.get_or_try_init(cancel, build_reference)?;
                // The stored sample spacing is that of the finest level, so scale it to this level.
                let location = location.with_scaled_spacing(
                    f64::from(FINEST_SAMPLES_PER_AXIS * level.tile_pixels) / f64::from(tile_samples),
                );
                let region =
                    RenderRegion { size: sheet_size_samples, rotation: self.params.rotation(), rect, max_iterations };
                deep::compute(self.simd, &reference, &location, region, &mut buffer, cancel)?;
            }
        }
        Ok(buffer.encode())
    }
}

#[cfg(test)]
mod tests {
    use super::super::iteration_buffer::Colorizer;
    use super::*;
    use crate::Kernel;
    use crate::mandelbrot::Mandelbrot;
    use crate::mandelbrot::options::IMAGE_OUTPUT;
    use crate::mandelbrot::tile::HEADER_BYTES;
    use crate::option_parser::test_request;

    /// Matches the size of the still image in `render_image_tile`.
    const VIEWPORT_COLUMNS: u32 = 256;
    /// Column and row of the full-resolution tile that lies just above and to the left of the sheet's center.
    const TILE_BEFORE_CENTER: u32 = 63;
    /// Largest difference in a color channel that still counts as a match.
    const CHANNEL_TOLERANCE: u8 = 3;

    /// Renders the sheet's tile that lies just above and to the left of the center, as RGB.
    fn render_sheet_tile(sheet: &MapSheet, level: DetailLevel, colorizer: &Colorizer) -> Vec<u8> {
        let task = MapSheet::task_index(level, TILE_BEFORE_CENTER, TILE_BEFORE_CENTER).unwrap();
        let result = Mandelbrot.load(&sheet.encode()).unwrap().compute(task, &CancelFlag::default()).unwrap();
        let pixels = colorizer.colorize(
            &IterationBuffer::decode(&result, level.tile_samples, sheet.0.max_iterations).unwrap(),
            level.samples_per_axis(),
        );
        pixels.as_chunks::<4>().0.iter().flat_map(|pixel| pixel[..3].to_vec()).collect()
    }

    /// Renders the same region as `render_sheet_tile`, as the top left tile of a still image with 2x2 tiles.
    fn render_image_tile(options: &[(&str, &str)]) -> Vec<u8> {
        let options = [options, &[("size", "256x256"), ("tiles", "2x2")]].concat();
        let plan = Mandelbrot.plan(&test_request(&options, &[IMAGE_OUTPUT]));
        let renderer = Mandelbrot.load(&plan.unwrap().params()).unwrap();
        renderer.compute(0, &CancelFlag::default()).unwrap()[HEADER_BYTES as usize..].to_vec()
    }

    fn colorizer_for(palette: &str) -> Colorizer {
        Colorizer::new(&test_request(&[("palette", palette)], &[])).unwrap()
    }

    #[test]
    fn sheet_tile_matches_still_image() {
        let locations = [("-0.746,0.102", "0.004", "700"), ("-1.25066,0.02012", "1.7e-4", "1500")];
        for (center, width, iterations) in locations {
            for (palette, samples) in [("ultra", "1"), ("titan", "1"), ("fire", "4"), ("ink", "9")] {
                let sheet = MapSheet::new(center, width, VIEWPORT_COLUMNS, iterations.parse().unwrap()).unwrap();
                let colorizer = colorizer_for(palette).with_count_range(0, iterations.parse().unwrap());
                let samples_per_axis = samples.parse::<usize>().unwrap().isqrt();
                let actual = render_sheet_tile(&sheet, FULL_RESOLUTION_LEVELS[samples_per_axis - 1], &colorizer);
                let options = [("center", center), ("width", width), ("iterations", iterations)];
                let expected =
                    render_image_tile(&[&options[..], &[("palette", palette), ("samples", samples)]].concat());
                let mismatches =
                    actual.iter().zip(&expected).filter(|(a, b)| a.abs_diff(**b) > CHANNEL_TOLERANCE).count();
                // Fewer than 0.5% of the channel values may differ.
                assert!(
                    mismatches * 200 < actual.len(),
                    "{center} {palette} {samples}: {mismatches} of {}",
                    actual.len()
                );
            }
        }
    }

    #[test]
    fn deep_sheet_tile_matches_image_with_same_palette_start() {
        let view = crate::mandelbrot::views::find("amulet").unwrap();
        let sheet = MapSheet::new(view.center, view.width, VIEWPORT_COLUMNS, view.max_iterations).unwrap();
        assert!(sheet.is_deep());
        let colorizer = colorizer_for("ultra").with_count_range(2000, view.max_iterations);
        let actual = render_sheet_tile(&sheet, FULL_RESOLUTION_LEVELS[0], &colorizer);
        let expected = render_image_tile(&[("view", "amulet"), ("from-count", "2000")]);
        let mismatches = actual.iter().zip(&expected).filter(|(a, b)| a.abs_diff(**b) > CHANNEL_TOLERANCE).count();
        // Fewer than 1% of the channel values may differ.
        assert!(mismatches * 100 < actual.len(), "{mismatches} of {}", actual.len());
    }

    #[test]
    fn rejects_invalid_tiles_and_sheets() {
        assert_eq!(MapSheet::task_index(PREVIEW_LEVEL, 16, 0), None);
        assert_eq!(MapSheet::task_index(DetailLevel { tile_pixels: 128, tile_samples: 77 }, 0, 0), None);
        let top_right_tiles = DETAIL_LEVELS.map(|level| (level, (level.tiles_per_axis() - 1, 0)));
        assert!(
            top_right_tiles
                .iter()
                .all(|&tile @ (level, (x, y))| MapSheet::tile_for_task(MapSheet::task_index(level, x, y).unwrap())
                    == Ok(tile))
        );
        let sheet = MapSheet::new("0,0", "3", 800, 100).unwrap();
        let renderer = Mandelbrot.load(&sheet.encode()).unwrap();
        let error = renderer.compute(u32::MAX, &CancelFlag::default()).unwrap_err();
        assert!(matches!(error, ComputeError::NoSuchTask { .. }), "{error}");
        assert!(MapSheet::new("0,0", "1e-9999", 800, 100).is_err() && MapSheet::new("0", "1", 800, 100).is_err());
        assert!(Mandelbrot.load(&sheet.encode()[..40]).is_err());
    }
}
