//! The parameters that define an image, and their validation. `encoding` has their stable binary form.

mod encoding;

use super::deep::{BYTES_PER_ORBIT_ITERATION, DeepLocation};
use super::grid::{ComplexPoint, Rect, Rotation, SampleGrid};
use super::palettes::{ColorMapping, PaletteSource};
use super::rules::{Arithmetic, IterationRules};
use super::tile::TileLayout;
use super::tiling::{MAX_TILES, Tiling};
use crate::OptionError;
use crate::option_parser::option_error;
use crate::raster::{Size, png};

/// Sample spacing below which plain f64 iteration is replaced by perturbation, which iterates each sample's offset from
/// a high-precision reference orbit.
///
/// The value is 2^14 times the rounding error of one iteration. See "Numerical accuracy" in
/// `docs/reference/rendering.md` for the measured error.
const MIN_F64_SPACING: f64 = 1.0 / (1u64 << 38) as f64;

/// Maximum length of the reference orbit if f64 can still distinguish the image's samples. The cap limits memory;
/// iterations beyond it have only the accuracy of f64.
const MAX_SHALLOW_ORBIT_LENGTH: u32 = 1 << 20;

/// Maximum width or height of an image.
const MAX_SIDE_PIXELS: u32 = 1 << 20;

/// Maximum area of an image.
const MAX_PIXELS: u64 = 1 << 34;

/// Maximum magnitude of the center's coordinates and of the width. The set lies far inside this range.
pub(super) const MAX_COORDINATE: f64 = 1e6;

/// Maximum size of a tile's result.
const MAX_TILE_BYTES: u64 = u32::MAX as u64;

/// Everything that a host needs to render any tile of an image.
#[derive(Debug, Clone, PartialEq)]
pub struct ImageParams {
    /// Center of the image in the complex plane.
    pub center: ComplexPoint,
    /// Width of the image in the complex plane.
    pub width: f64,
    /// The image size and its division into tiles.
    pub tiling: Tiling,
    /// Iteration limit for each sample.
    pub max_iterations: u32,
    /// Palette for the points outside the set.
    pub palette: PaletteSource,
    /// True if tile results include the iteration counts.
    pub has_counts: bool,
    /// The arbitrary-precision location, if the image is rendered by perturbation.
    pub(super) deep_location: Option<DeepLocation>,
    /// Supersampling factor n: each pixel is the average of n x n samples.
    pub(super) samples_per_axis: u32,
    /// Iteration count at which the palette starts. The default is the image's minimum count for deep zooms, and 0
    /// otherwise.
    pub(super) palette_start: Option<u32>,
    /// Counterclockwise rotation of the image's content.
    pub(super) rotation_degrees: f64,
    /// How iteration counts map to positions in the palette's gradient.
    pub(super) mapping: ColorMapping,
    pub(super) arithmetic: Arithmetic,
}

impl ImageParams {
    /// Returns the positions of the image's samples in the complex plane.
    pub fn sample_grid(&self) -> SampleGrid {
        SampleGrid::new(self.center, self.width, self.sample_grid_size()).rotated(self.rotation())
    }

    pub(super) fn rotation(&self) -> Rotation {
        Rotation::from_degrees(self.rotation_degrees)
    }

    /// Returns true if iterating in f64 would produce too many wrong counts. As the zoom deepens, this usually happens
    /// well before f64 fails to distinguish adjacent samples.
    pub(super) fn needs_perturbation(&self) -> bool {
        self.exceeds_f64_precision() || self.width / f64::from(self.sample_grid_size().width) < MIN_F64_SPACING
    }

    pub(super) fn rules(&self) -> IterationRules {
        IterationRules { max_iterations: self.max_iterations, arithmetic: self.arithmetic }
    }

    /// Returns the rules for the reference orbit, given the iteration limit of the samples.
    pub(super) fn orbit_rules(&self, limit: u32) -> IterationRules {
        let max_iterations = if self.exceeds_f64_precision() { limit } else { limit.min(MAX_SHALLOW_ORBIT_LENGTH) };
        IterationRules { max_iterations, ..self.rules() }
    }

    /// Returns the maximum memory for the reference orbit and the table that is derived from it to skip iterations.
    pub(super) fn orbit_bytes(&self) -> u64 {
        self.deep_location
            .as_ref()
            .map_or(0, |_| BYTES_PER_ORBIT_ITERATION * u64::from(self.orbit_rules(self.max_iterations).max_iterations))
    }

    /// Returns the width and height of the image in samples.
    pub(super) fn sample_grid_size(&self) -> Size {
        let Size { width: columns, height: rows } = self.tiling.size;
        Size::new(columns.saturating_mul(self.samples_per_axis), rows.saturating_mul(self.samples_per_axis))
    }

    pub(super) fn tile_layout(&self, tile: u32) -> TileLayout {
        TileLayout { pixel_count: self.tiling.rect(tile).area(), has_counts: self.has_counts }
    }

    /// Returns the maximum size of any tile's result.
    pub(super) fn max_result_bytes(&self) -> u64 {
        self.max_result_bytes_for(self.tiling.largest_rect())
    }

    /// Returns the maximum size of the result for a tile that covers `rect`.
    pub(super) fn max_result_bytes_for(&self, rect: Rect) -> u64 {
        let layout = TileLayout { pixel_count: rect.area(), has_counts: self.has_counts };
        // A band-aligned tile's result holds compressed PNG bands (groups of rows) and a table of their lengths and
        // checksums. The size of a complete PNG file is an upper bound, because a file has more overhead per band than
        // the table.
        if self.tiling.is_band_aligned {
            layout.rgb_offset(0) + png::max_file_bytes(rect.size())
        } else {
            layout.total_bytes()
        }
    }

    /// Checks that all parameters are in range.
    ///
    /// # Errors
    /// Returns the first invalid option, with a hint.
    pub fn validate(&self) -> Result<(), OptionError> {
        self.validate_size()?;
        self.validate_coordinates()?;
        self.validate_iterations()?;
        self.validate_tiles()
    }

    pub(super) fn validate_size(&self) -> Result<(), OptionError> {
        let Size { width: columns, height: rows } = self.tiling.size;
        let is_valid_side = |pixels: u32| (1..=MAX_SIDE_PIXELS).contains(&pixels);
        if !is_valid_side(columns) || !is_valid_side(rows) {
            let reason =
                format!("width and height must be between 1 and {MAX_SIDE_PIXELS} pixels, got {columns}x{rows}");
            return Err(option_error("size", reason, "expected WIDTHxHEIGHT, such as 4096x4096"));
        }
        let pixel_count = self.tiling.size.area();
        if pixel_count > MAX_PIXELS {
            let reason = format!("{columns}x{rows} is {pixel_count} pixels, but the maximum is {MAX_PIXELS}");
            return Err(option_error("size", reason, "use a smaller size; the largest square is 131072x131072"));
        }
        Ok(())
    }

    fn validate_coordinates(&self) -> Result<(), OptionError> {
        let ComplexPoint { re, im } = self.center;
        let is_in_range = |value: f64| value.abs() <= MAX_COORDINATE;
        if !is_in_range(re) || !is_in_range(im) {
            let reason = format!("{re},{im} is out of range: each coordinate must be within {MAX_COORDINATE} of 0");
            return Err(option_error("center", reason, "expected RE,IM, such as -0.746,0.102"));
        }
        // The width of a deep zoom may underflow f64. Its exact value is part of `deep_location`.
        if self.deep_location.is_some() {
            return Ok(());
        }
        if !(self.width > 0.0 && self.width <= MAX_COORDINATE) {
            let reason =
                format!("{} is out of range: the width must be positive and at most {MAX_COORDINATE}", self.width);
            return Err(option_error("width", reason, "use --width 3 to show the whole set"));
        }
        self.validate_resolution()
    }

    /// Checks that adjacent samples are at least two ULPs of the largest coordinate apart, so that rounding cannot
    /// merge them.
    fn validate_resolution(&self) -> Result<(), OptionError> {
        let columns = self.sample_grid_size().width;
        if !self.exceeds_f64_precision() {
            return Ok(());
        }
        let reason = format!(
            "{:e} is too narrow: 64-bit floats cannot distinguish {columns} pixel columns at this location",
            self.width
        );
        Err(option_error("width", reason, "specify --center and --width as decimal numbers"))
    }

    /// Returns true if f64 cannot distinguish adjacent samples.
    pub(super) fn exceeds_f64_precision(&self) -> bool {
        let Size { width: columns, height: rows } = self.sample_grid_size();
        let half_height = self.width * (f64::from(rows) / f64::from(columns)) / 2.0;
        let max_coordinate = (self.center.re.abs() + self.width / 2.0).max(self.center.im.abs() + half_height);
        let min_spacing = 2.0 * (max_coordinate.next_up() - max_coordinate);
        self.width / f64::from(columns) < min_spacing
    }

    fn validate_iterations(&self) -> Result<(), OptionError> {
        if (1..u32::MAX).contains(&self.max_iterations) {
            return Ok(());
        }
        let reason = format!("{} is not between 1 and {}", self.max_iterations, u32::MAX - 1);
        Err(option_error("iterations", reason, "use a limit in that range; 1000 is enough for the whole set"))
    }

    fn validate_tiles(&self) -> Result<(), OptionError> {
        let Tiling { tile_grid: Size { width: columns, height: rows }, size, .. } = self.tiling;
        let reason = if columns == 0 || rows == 0 {
            format!("the tile grid {columns}x{rows} must have at least one column and one row")
        } else if columns > size.width || rows > size.height {
            format!("{columns}x{rows} tiles do not fit in {size} pixels")
        } else if self.tiling.is_band_aligned && (columns > 1 || rows > self.tiling.row_group_count()) {
            format!("{columns}x{rows} tiles do not align with the image's compression bands")
        } else if self.tiling.tile_grid.area() > MAX_TILES {
            format!("{columns}x{rows} exceeds the maximum of {MAX_TILES} tiles")
        } else if self.max_result_bytes() > MAX_TILE_BYTES {
            format!("with {columns}x{rows} tiles, one tile's result is too large ({} bytes)", self.max_result_bytes())
        } else {
            return Ok(());
        };
        Err(option_error("tiles", reason, "use --tiles auto"))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns valid parameters of a small image, for tests to modify.
    pub(in crate::mandelbrot) fn small_image() -> ImageParams {
        ImageParams {
            center: ComplexPoint::new(-0.5, 0.0),
            width: 3.0,
            tiling: Tiling::new(Size::new(40, 30), Size::new(3, 2)),
            max_iterations: 100,
            palette: PaletteSource::Builtin(0),
            has_counts: true,
            deep_location: None,
            samples_per_axis: 1,
            palette_start: None,
            rotation_degrees: 0.0,
            mapping: ColorMapping::DEFAULT,
            arithmetic: Arithmetic::Current,
        }
    }

    fn validation_error(modify: impl FnOnce(&mut ImageParams)) -> String {
        let mut params = small_image();
        modify(&mut params);
        let error = params.validate().unwrap_err();
        assert!(error.hint.is_some());
        error.to_string()
    }

    #[test]
    fn out_of_range_errors_name_their_option() {
        assert_eq!(
            validation_error(|p| p.width = 0.0),
            "--width: 0 is out of range: the width must be positive and at most 1000000"
        );
        assert!(validation_error(|p| p.width = f64::NAN).starts_with("--width: NaN"));
        assert!(validation_error(|p| p.width = -1.0).starts_with("--width: -1"));
        assert!(validation_error(|p| p.width = f64::INFINITY).starts_with("--width: inf"));
        assert!(
            validation_error(|p| p.width = 1e-15).starts_with("--width: 1e-15 is too narrow"),
            "without a deep-zoom location, f64 must be able to distinguish the samples"
        );
        assert!(validation_error(|p| p.center.im = f64::NAN).starts_with("--center: -0.5,NaN"));
        assert!(validation_error(|p| p.tiling.size.height = 0).starts_with("--size: width and height"));
        assert!(validation_error(|p| p.tiling.size.width = (1 << 20) + 1).starts_with("--size: width and height"));
        assert!(validation_error(|p| p.tiling.size = Size::square(1 << 20)).contains("pixels, but the maximum is"));
        assert!(validation_error(|p| p.max_iterations = 0).starts_with("--iterations: 0"));
        assert!(validation_error(|p| p.max_iterations = u32::MAX).starts_with("--iterations: 4294967295"));
        assert!(validation_error(|p| p.tiling.tile_grid.width = 0).starts_with("--tiles: the tile grid 0x2"));
        assert!(validation_error(|p| p.tiling.tile_grid.height = 31).starts_with("--tiles: 3x31 tiles do not fit"));
    }

    #[test]
    fn rejects_too_many_or_too_large_tiles() {
        assert!(
            validation_error(|p| p.tiling = Tiling::new(Size::square(4096), Size::square(4096)))
                .contains("1048576 tiles")
        );
        assert!(
            validation_error(|p| p.tiling = Tiling::new(Size::square(65536), Size::square(2)))
                .contains("one tile's result")
        );
    }

    #[test]
    fn pixels_are_distinct_at_minimum_f64_width() {
        let mut params = small_image();
        params.center = ComplexPoint::new(-0.75, 0.9999);
        params.width = 40.0 * 2.0 * f64::EPSILON;
        params.validate().unwrap();
        let grid = params.sample_grid();
        assert!((1..40).all(|i| grid.point(i, 0).0 > grid.point(i - 1, 0).0));
        assert!((1..30).all(|j| grid.point(0, j).1 < grid.point(0, j - 1).1));
    }
}
