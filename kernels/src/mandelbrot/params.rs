//! Parameters that define a picture, their bounds, and their fixed binary encoding.

use super::deep::{BYTES_PER_STEP, Place};
use super::gradient::{MOST_STOPS, Stop};
use super::grid::{Grid, Point, Rect, Rotation};
use super::palettes::{self, Colours, Mapping, Transfer};
use super::samples::MOST_ACROSS;
use super::tile::Layout;
use super::tiles::{MOST_TILES, Tiling};
use crate::OptionError;
use crate::decode::{ParamsError, field};
use crate::picture::{Size, png};
use crate::typed::refused;

/// The first bytes of the encoding: its name and version.
const MAGIC: [u8; 4] = *b"MBT1";

/// The first bytes where the number of samples follows, and an exact place if there is one.
const LONG_MAGIC: [u8; 4] = *b"MBT2";

/// The first bytes where that follows a gradient.
const GRADIENT_MAGIC: [u8; 4] = *b"MBT3";

/// The first bytes where a rotation and a color mapping precede one of the encodings above.
const STYLE_MAGIC: [u8; 4] = *b"MBT4";

/// Pixel spacing below which perturbation replaces f64: 2^14 times the rounding error of one iteration. See "Numerical accuracy" in
/// `docs/guides/rendering.md` for the measured error.
const MIN_F64_SPACING: f64 = 1.0 / (1u64 << 38) as f64;

/// Maximum length of the reference orbit of an image that f64 could still resolve. Beyond it, the accuracy is that of f64.
const MAX_SHALLOW_ORBIT: u32 = 1 << 20;

/// Flags in the encoding.
const HAS_COUNTS: u8 = 1;
const HAS_BANDS: u8 = 2;
const HAS_FROM_COUNT: u8 = 4;

/// Length of a gradient's colour in the encoding.
const STOP_BYTES: usize = 11;

/// Length of the encoding, as far as every picture has it.
const ENCODED_BYTES: usize = 50;

/// The most pixels of a side.
const MOST_SIDE_PIXELS: u32 = 1 << 20;

/// The most pixels of a picture.
const MOST_PIXELS: u64 = 1 << 34;

/// The largest centre or width, far beyond anything that can be seen.
const LARGEST_COORDINATE: f64 = 1e6;

/// Longest result of a tile, in bytes.
const MOST_TILE_BYTES: u64 = u32::MAX as u64;

/// A picture and its tiles: all that a host needs to compute any of them.
#[derive(Debug, Clone, PartialEq)]
pub struct Params {
    /// Centre of the picture.
    pub center: Point,
    /// Span of the real axis.
    pub width: f64,
    /// The picture's pixels and tiles.
    pub tiling: Tiling,
    /// Limit of iterations for each point.
    pub iterations: u32,
    /// Colours of the points outside the set.
    pub colours: Colours,
    /// True if results hold counts.
    pub has_counts: bool,
    /// The exact place of a picture that is too narrow for 64-bit numbers.
    pub(super) deep: Option<Place>,
    /// Points of a pixel, across and down.
    pub(super) samples: u32,
    /// Count at which colours begin. None: the least one of a deep picture, and 0 of others.
    pub(super) from_count: Option<u32>,
    /// Counterclockwise rotation of the image's content.
    pub(super) rotation_degrees: f64,
    pub(super) mapping: Mapping,
}

impl Params {
    /// Places of the picture's points in the plane.
    pub fn grid(&self) -> Grid {
        Grid::new(self.center, self.width, self.points()).rotated(self.rotation())
    }

    pub(super) fn rotation(&self) -> Rotation {
        Rotation::degrees(self.rotation_degrees)
    }

    /// True if f64 would give too many wrong counts.
    pub(super) fn needs_perturbation(&self) -> bool {
        self.is_too_narrow() || self.width / f64::from(self.points().width) < MIN_F64_SPACING
    }

    /// The length to which the reference orbit is computed for an iteration limit.
    pub(super) fn orbit_length(&self, limit: u32) -> u32 {
        if self.is_too_narrow() { limit } else { limit.min(MAX_SHALLOW_ORBIT) }
    }

    /// Maximum memory for the reference orbit and its approximation steps.
    pub(super) fn orbit_bytes(&self) -> u64 {
        self.deep.as_ref().map_or(0, |_| BYTES_PER_STEP * u64::from(self.orbit_length(self.iterations)))
    }

    /// Number of points across and down.
    pub(super) fn points(&self) -> Size {
        let Size { width: columns, height: rows } = self.tiling.size;
        Size::new(columns.saturating_mul(self.samples), rows.saturating_mul(self.samples))
    }

    /// The layout of a tile's result.
    pub(super) fn layout(&self, tile: u32) -> Layout {
        Layout { pixels: self.tiling.rect(tile).pixels(), has_counts: self.has_counts }
    }

    /// The longest result, in bytes.
    pub(super) fn longest_result(&self) -> u64 {
        self.result_bytes(self.tiling.largest())
    }

    /// The most bytes of a tile's result.
    pub(super) fn result_bytes(&self, rect: Rect) -> u64 {
        let layout = Layout { pixels: rect.pixels(), has_counts: self.has_counts };
        // A PNG file has more around its bands than a result has.
        if self.tiling.has_bands { layout.rgb_at(0) + png::most_bytes(rect.size()) } else { layout.bytes() }
    }

    /// Checks that everything is within its bounds.
    ///
    /// # Errors
    /// The first option that isn't, and what to type instead.
    pub fn check(&self) -> Result<(), OptionError> {
        self.check_size()?;
        self.check_plane()?;
        self.check_iterations()?;
        self.check_tiles()
    }

    pub(super) fn check_size(&self) -> Result<(), OptionError> {
        let Size { width: columns, height: rows } = self.tiling.size;
        let side = |pixels: u32| (1..=MOST_SIDE_PIXELS).contains(&pixels);
        if !side(columns) || !side(rows) {
            let reason =
                format!("width and height must be between 1 and {MOST_SIDE_PIXELS} pixels, got {columns}x{rows}");
            return Err(refused("size", reason, "expected WIDTHxHEIGHT, such as 4096x4096"));
        }
        let pixels = self.tiling.size.area();
        if pixels > MOST_PIXELS {
            let reason = format!("{columns}x{rows} is {pixels} pixels, but the maximum is {MOST_PIXELS}");
            return Err(refused("size", reason, "use a smaller size; the largest square is 131072x131072"));
        }
        Ok(())
    }

    fn check_plane(&self) -> Result<(), OptionError> {
        let Point { re, im } = self.center;
        let in_plane = |value: f64| value.abs() <= LARGEST_COORDINATE;
        if !in_plane(re) || !in_plane(im) {
            let reason = format!("{re},{im} is out of range: each coordinate must be within {LARGEST_COORDINATE} of 0");
            return Err(refused("center", reason, "expected RE,IM, such as -0.746,0.102"));
        }
        if self.deep.is_some() {
            return Ok(());
        }
        if !(self.width > 0.0 && self.width <= LARGEST_COORDINATE) {
            let reason =
                format!("{} is out of range: the width must be positive and at most {LARGEST_COORDINATE}", self.width);
            return Err(refused("width", reason, "use --width 3 to show the whole set"));
        }
        self.check_resolution()
    }

    /// Neighbouring pixels have to be different points: two units in the last place of the largest coordinate apart, so
    /// that no rounding brings them together.
    fn check_resolution(&self) -> Result<(), OptionError> {
        let columns = self.points().width;
        if !self.is_too_narrow() {
            return Ok(());
        }
        let reason = format!(
            "{:e} is too narrow: 64-bit floats cannot distinguish {columns} pixel columns at this location",
            self.width
        );
        Err(refused("width", reason, "specify --center and --width as decimal numbers"))
    }

    /// True if 64-bit numbers can't tell the picture's pixels apart.
    pub(super) fn is_too_narrow(&self) -> bool {
        let Size { width: columns, height: rows } = self.points();
        let half_height = self.width * (f64::from(rows) / f64::from(columns)) / 2.0;
        let largest = (self.center.re.abs() + self.width / 2.0).max(self.center.im.abs() + half_height);
        let resolution = 2.0 * (largest.next_up() - largest);
        self.width / f64::from(columns) < resolution
    }

    fn check_iterations(&self) -> Result<(), OptionError> {
        if (1..u32::MAX).contains(&self.iterations) {
            return Ok(());
        }
        let reason = format!("{} is not between 1 and {}", self.iterations, u32::MAX - 1);
        Err(refused("iterations", reason, "use a limit in that range; 1000 is enough for the whole set"))
    }

    fn check_tiles(&self) -> Result<(), OptionError> {
        let Tiling { tiles: Size { width: columns, height: rows }, size, .. } = self.tiling;
        let problem = if columns == 0 || rows == 0 {
            format!("the tile grid {columns}x{rows} must have at least one column and one row")
        } else if columns > size.width || rows > size.height {
            format!("{columns}x{rows} tiles do not fit in {size} pixels")
        } else if self.tiling.has_bands && (columns > 1 || rows > self.tiling.units()) {
            format!("{columns}x{rows} tiles do not align with the image's compression bands")
        } else if self.tiling.tiles.area() > MOST_TILES {
            format!("{columns}x{rows} exceeds the maximum of {MOST_TILES} tiles")
        } else if self.longest_result() > MOST_TILE_BYTES {
            format!("with {columns}x{rows} tiles, one tile's result is too large ({} bytes)", self.longest_result())
        } else {
            return Ok(());
        };
        Err(refused("tiles", problem, "use --tiles auto"))
    }

    /// Encodes the parameters; all numbers are little-endian.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(ENCODED_BYTES);
        if self.rotation_degrees != 0.0 || self.mapping != Mapping::DEFAULT {
            let Mapping { transfer, density, offset } = self.mapping;
            bytes.extend(STYLE_MAGIC);
            bytes.extend([self.rotation_degrees, density, offset].iter().flat_map(|number| number.to_le_bytes()));
            bytes.push(transfer as u8);
        }
        let is_long = self.deep.is_some() || self.samples > 1 || self.from_count.is_some();
        let (palette, stops) = match &self.colours {
            Colours::Named(number) => (*number, None),
            Colours::Own(stops) => (0, Some(stops)),
        };
        bytes.extend(match stops {
            Some(_) => GRADIENT_MAGIC,
            None if is_long => LONG_MAGIC,
            None => MAGIC,
        });
        for number in [self.center.re, self.center.im, self.width] {
            bytes.extend(number.to_le_bytes());
        }
        let size = self.tiling.size;
        let tiles = self.tiling.tiles;
        for number in [size.width, size.height, tiles.width, tiles.height, self.iterations] {
            bytes.extend(number.to_le_bytes());
        }
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        let flags = flag(self.has_counts, HAS_COUNTS) | flag(self.tiling.has_bands, HAS_BANDS);
        bytes.extend([palette as u8, flags | flag(self.from_count.is_some(), HAS_FROM_COUNT)]);
        if let Some(stops) = stops {
            bytes.extend((stops.len() as u32).to_le_bytes());
            bytes.extend(stops.iter().flat_map(|(place, colour)| place.to_le_bytes().into_iter().chain(*colour)));
        }
        if is_long || stops.is_some() {
            bytes.extend(self.samples.to_le_bytes());
            bytes.extend(self.from_count.iter().flat_map(|count| count.to_le_bytes()));
            bytes.extend(self.deep.iter().flat_map(Place::encode));
        }
        bytes
    }

    /// Reads the bytes that [`Params::encode`] wrote.
    ///
    /// # Errors
    /// The bytes, or the values in them, are wrong.
    pub fn decode(bytes: &[u8]) -> Result<Self, ParamsError> {
        let (rotation_degrees, mapping, bytes) = match bytes.strip_prefix(&STYLE_MAGIC) {
            Some(bytes) => split_style(bytes).ok_or(ParamsError::Invalid { field: "rotation or color mapping" })?,
            None => (0.0, Mapping::DEFAULT, bytes),
        };
        let too_short = ParamsError::TooShort { minimum: ENCODED_BYTES, actual: bytes.len() };
        let (bytes, mut place) = bytes.split_first_chunk::<ENCODED_BYTES>().ok_or(too_short)?;
        let magic = field(bytes, 0);
        let colours = match magic == GRADIENT_MAGIC {
            true => Colours::Own(split_stops(&mut place).ok_or(ParamsError::Invalid { field: "gradient" })?),
            false => Colours::Named(known(bytes[48], palettes::NAMES.len(), "palette")?),
        };
        let flags = known(bytes[49], 8, "flag")? as u8;
        let mut from_count = None;
        let (samples, deep) = match (magic, place.split_first_chunk()) {
            (MAGIC, None) if place.is_empty() && flags & HAS_FROM_COUNT == 0 => (1, None),
            (LONG_MAGIC | GRADIENT_MAGIC, Some((samples, mut place))) => {
                if flags & HAS_FROM_COUNT > 0 {
                    let (count, rest) = place.split_first_chunk().ok_or(ParamsError::Truncated)?;
                    from_count = Some(u32::from_le_bytes(*count));
                    place = rest;
                }
                let place = Some(place).filter(|place| !place.is_empty());
                let place = place
                    .map(|place| Place::decode(place).ok_or(ParamsError::Invalid { field: "location" }))
                    .transpose()?;
                (u32::from_le_bytes(*samples), place)
            }
            _ => return Err(ParamsError::UnknownFormat { kernel: "mandelbrot" }),
        };
        if !(1..=MOST_ACROSS).contains(&samples) {
            return Err(ParamsError::Samples(samples));
        }
        let float = |i: usize| f64::from_le_bytes(field(bytes, 4 + 8 * i));
        let int = |i: usize| u32::from_le_bytes(field(bytes, 28 + 4 * i));
        let size = |i: usize| Size::new(int(i), int(i + 1));
        let params = Self {
            center: Point::new(float(0), float(1)),
            width: float(2),
            tiling: Tiling { size: size(0), tiles: size(2), has_bands: flags & HAS_BANDS > 0 },
            iterations: int(4),
            colours,
            has_counts: flags & HAS_COUNTS > 0,
            deep,
            samples,
            from_count,
            rotation_degrees,
            mapping,
        };
        params.check()?;
        Ok(params)
    }
}

/// Splits the rotation and the color mapping from the front of the bytes.
fn split_style(bytes: &[u8]) -> Option<(f64, Mapping, &[u8])> {
    let (numbers, rest) = bytes.split_first_chunk::<24>()?;
    let [degrees, density, offset] = std::array::from_fn(|i| f64::from_le_bytes(numbers.as_chunks().0[i]));
    let (transfer, rest) = rest.split_first()?;
    let mapping = Mapping { transfer: Transfer::ALL.get(usize::from(*transfer))?.0, density, offset };
    (degrees.is_finite() && mapping.is_valid()).then_some((degrees, mapping, rest))
}

/// Takes a gradient from the front of the bytes.
fn split_stops(bytes: &mut &[u8]) -> Option<Vec<Stop>> {
    let (count, rest) = bytes.split_first_chunk()?;
    let count = u32::from_le_bytes(*count) as usize;
    let (stops, rest) = rest.split_at_checked(count.checked_mul(STOP_BYTES)?)?;
    *bytes = rest;
    let stop = |bytes: &[u8; STOP_BYTES]| {
        let (place, colour) = bytes.split_first_chunk().expect("a place and three channels");
        (f64::from_le_bytes(*place), [colour[0], colour[1], colour[2]])
    };
    let stops: Vec<Stop> = stops.as_chunks().0.iter().map(stop).collect();
    let is_one =
        stops.iter().all(|stop| (0.0..1.0).contains(&stop.0)) && stops.is_sorted_by(|one, other| one.0 < other.0);
    ((1..=MOST_STOPS).contains(&count) && is_one).then_some(stops)
}

fn known(value: u8, values: usize, field: &'static str) -> Result<usize, ParamsError> {
    if usize::from(value) < values { Ok(value.into()) } else { Err(ParamsError::Unknown { field, value }) }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use proptest::prelude::*;

    /// A small picture to vary.
    pub(in crate::mandelbrot) fn small() -> Params {
        Params {
            center: Point::new(-0.5, 0.0),
            width: 3.0,
            tiling: Tiling::new(Size::new(40, 30), Size::new(3, 2)),
            iterations: 100,
            colours: Colours::Named(0),
            has_counts: true,
            deep: None,
            samples: 1,
            from_count: None,
            rotation_degrees: 0.0,
            mapping: Mapping::DEFAULT,
        }
    }

    fn problem(change: impl FnOnce(&mut Params)) -> String {
        let mut params = small();
        change(&mut params);
        let error = params.check().unwrap_err();
        assert!(error.hint.is_some());
        error.to_string()
    }

    #[test]
    fn values_outside_their_bounds_are_refused_by_name() {
        assert_eq!(
            problem(|p| p.width = 0.0),
            "--width: 0 is out of range: the width must be positive and at most 1000000"
        );
        assert!(problem(|p| p.width = f64::NAN).starts_with("--width: NaN"));
        assert!(problem(|p| p.width = -1.0).starts_with("--width: -1"));
        assert!(problem(|p| p.width = f64::INFINITY).starts_with("--width: inf"));
        assert!(problem(|p| p.width = 1e-15).starts_with("--width: 1e-15 is too narrow"), "without an exact place");
        assert!(problem(|p| p.center.im = f64::NAN).starts_with("--center: -0.5,NaN"));
        assert!(problem(|p| p.tiling.size.height = 0).starts_with("--size: width and height"));
        assert!(problem(|p| p.tiling.size.width = (1 << 20) + 1).starts_with("--size: width and height"));
        assert!(problem(|p| p.tiling.size = Size::square(1 << 20)).contains("pixels, but the maximum is"));
        assert!(problem(|p| p.iterations = 0).starts_with("--iterations: 0"));
        assert!(problem(|p| p.iterations = u32::MAX).starts_with("--iterations: 4294967295"));
        assert!(problem(|p| p.tiling.tiles.width = 0).starts_with("--tiles: the tile grid 0x2"));
        assert!(problem(|p| p.tiling.tiles.height = 31).starts_with("--tiles: 3x31 tiles do not fit"));
    }

    #[test]
    fn tiles_that_are_too_many_or_too_large_are_refused() {
        assert!(problem(|p| p.tiling = Tiling::new(Size::square(4096), Size::square(4096))).contains("1048576 tiles"));
        assert!(
            problem(|p| p.tiling = Tiling::new(Size::square(65536), Size::square(2))).contains("one tile's result")
        );
    }

    #[test]
    fn at_the_finest_width_all_pixels_are_different_points() {
        let mut params = small();
        params.center = Point::new(-0.75, 0.9999);
        params.width = 40.0 * 2.0 * f64::EPSILON;
        params.check().unwrap();
        let grid = params.grid();
        assert!((1..40).all(|i| grid.point(i, 0).0 > grid.point(i - 1, 0).0));
        assert!((1..30).all(|j| grid.point(0, j).1 < grid.point(0, j - 1).1));
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_or_refused(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
            prop_assert!(Params::decode(&bytes).is_err());
        }

        #[test]
        fn changed_bytes_are_refused_or_mean_what_they_say(at in 0..ENCODED_BYTES, value in any::<u8>()) {
            let mut bytes = small().encode();
            bytes[at] = value;
            if let Ok(params) = Params::decode(&bytes) {
                prop_assert_eq!(params.encode(), bytes);
            }
        }
    }

    #[test]
    fn what_was_encoded_is_read_back() {
        assert_eq!(Params::decode(&small().encode()), Ok(small()));
        let own = Params { colours: Colours::Own(vec![(0.0, [1, 2, 3]), (0.5, [4, 5, 6])]), ..small() };
        assert_eq!(Params::decode(&own.encode()), Ok(own.clone()));
        assert!(Params::decode(&own.encode()[..ENCODED_BYTES + 20]).is_err());
        let from = Params { from_count: Some(7), ..small() };
        assert_eq!(Params::decode(&from.encode()), Ok(from));
        let mapping = Mapping { transfer: Transfer::SquareRoot, density: 0.5, offset: 0.25 };
        let styled = Params { rotation_degrees: 30.0, mapping, ..own };
        assert_eq!(Params::decode(&styled.encode()), Ok(styled));
        assert_eq!(small().encode().len(), ENCODED_BYTES);
        assert!(Params::decode(&small().encode()[1..]).is_err());
    }
}
