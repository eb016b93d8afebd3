//! The binary encoding of [`ImageParams`]. Stored batches depend on it, so it can only be extended.

use super::ImageParams;
use crate::decode::{ParamsError, read_field};
use crate::mandelbrot::deep::DeepLocation;
use crate::mandelbrot::gradient::{ColorStop, MAX_STOPS};
use crate::mandelbrot::grid::ComplexPoint;
use crate::mandelbrot::palettes::{self, ColorMapping, PaletteSource, TransferFunction};
use crate::mandelbrot::rules::Arithmetic;
use crate::mandelbrot::supersampling::MAX_SAMPLES_PER_AXIS;
use crate::mandelbrot::tiling::Tiling;
use crate::raster::Size;

/// Magic bytes of an encoding that consists of the fixed-size header only.
const BASIC_MAGIC: [u8; 4] = *b"MBT1";

/// Magic bytes of an encoding whose header is followed by the samples per axis, then optionally by the palette start
/// and a deep-zoom location.
const EXTENDED_MAGIC: [u8; 4] = *b"MBT2";

/// Like [`EXTENDED_MAGIC`], with a custom gradient directly after the header.
const GRADIENT_MAGIC: [u8; 4] = *b"MBT3";

/// Magic bytes of the optional style prefix, which holds the rotation and the color mapping and precedes the header.
const STYLE_PREFIX_MAGIC: [u8; 4] = *b"MBT4";

// Bits of the header's flags byte.
const HAS_COUNTS: u8 = 1;
const IS_BAND_ALIGNED: u8 = 2;
const HAS_PALETTE_START: u8 = 4;
const HAS_CURRENT_ARITHMETIC: u8 = 8;

/// Size of an encoded color stop: an f64 position and three channels.
const STOP_BYTES: usize = 11;

/// Size of the header, which every encoding has. Its fields, by byte offset:
///
/// - 0: the magic bytes.
/// - 4: the center's real and imaginary parts, and the width (three f64).
/// - 28: the image's width and height, the numbers of tile columns and rows, and the iteration limit (five u32).
/// - 48: the index of the built-in palette.
/// - 49: the flags.
const HEADER_BYTES: usize = 50;

impl ImageParams {
    /// Encodes the parameters; all numbers are little-endian.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEADER_BYTES);
        if self.rotation_degrees != 0.0 || self.mapping != ColorMapping::DEFAULT {
            let ColorMapping { transfer, density, offset } = self.mapping;
            bytes.extend(STYLE_PREFIX_MAGIC);
            bytes.extend([self.rotation_degrees, density, offset].iter().flat_map(|number| number.to_le_bytes()));
            bytes.push(transfer as u8);
        }
        let is_extended = self.deep_location.is_some() || self.samples_per_axis > 1 || self.palette_start.is_some();
        let (palette_index, stops) = match &self.palette {
            PaletteSource::Builtin(index) => (*index, None),
            PaletteSource::Custom(stops) => (0, Some(stops)),
        };
        bytes.extend(match stops {
            Some(_) => GRADIENT_MAGIC,
            None if is_extended => EXTENDED_MAGIC,
            None => BASIC_MAGIC,
        });
        for number in [self.center.re, self.center.im, self.width] {
            bytes.extend(number.to_le_bytes());
        }
        let size = self.tiling.size;
        let tile_grid = self.tiling.tile_grid;
        for number in [size.width, size.height, tile_grid.width, tile_grid.height, self.max_iterations] {
            bytes.extend(number.to_le_bytes());
        }
        let flag_if = |is_set, flag| if is_set { flag } else { 0 };
        let flags = flag_if(self.has_counts, HAS_COUNTS)
            | flag_if(self.tiling.is_band_aligned, IS_BAND_ALIGNED)
            | flag_if(self.palette_start.is_some(), HAS_PALETTE_START)
            | flag_if(self.arithmetic == Arithmetic::Current, HAS_CURRENT_ARITHMETIC);
        bytes.extend([palette_index as u8, flags]);
        if let Some(stops) = stops {
            bytes.extend((stops.len() as u32).to_le_bytes());
            bytes.extend(stops.iter().flat_map(|(position, color)| position.to_le_bytes().into_iter().chain(*color)));
        }
        if is_extended || stops.is_some() {
            bytes.extend(self.samples_per_axis.to_le_bytes());
            bytes.extend(self.palette_start.iter().flat_map(|count| count.to_le_bytes()));
            bytes.extend(self.deep_location.iter().flat_map(DeepLocation::encode));
        }
        bytes
    }

    /// Decodes the output of [`ImageParams::encode`].
    ///
    /// # Errors
    /// Returns an error if the bytes are malformed or a value is out of range.
    pub fn decode(bytes: &[u8]) -> Result<Self, ParamsError> {
        let (rotation_degrees, mapping, bytes) = match bytes.strip_prefix(&STYLE_PREFIX_MAGIC) {
            Some(bytes) => {
                decode_style(bytes).ok_or(ParamsError::InvalidField { field: "rotation or color mapping" })?
            }
            None => (0.0, ColorMapping::DEFAULT, bytes),
        };
        let too_short_error = ParamsError::TooShort { minimum: HEADER_BYTES, actual: bytes.len() };
        let (header, mut tail) = bytes.split_first_chunk::<HEADER_BYTES>().ok_or(too_short_error)?;
        let magic = read_field(header, 0);
        let palette = if magic == GRADIENT_MAGIC {
            PaletteSource::Custom(decode_stops(&mut tail).ok_or(ParamsError::InvalidField { field: "gradient" })?)
        } else {
            PaletteSource::Builtin(decode_index(header[48], palettes::BUILTIN_NAMES.len(), "palette")?)
        };
        // Only four flag bits are defined, so a valid flags byte is less than 16.
        let flags = decode_index(header[49], 16, "flag")? as u8;
        let mut palette_start = None;
        let (samples_per_axis, deep_location) = match (magic, tail.split_first_chunk()) {
            (BASIC_MAGIC, None) if tail.is_empty() && flags & HAS_PALETTE_START == 0 => (1, None),
            (EXTENDED_MAGIC | GRADIENT_MAGIC, Some((samples_per_axis, mut tail))) => {
                if flags & HAS_PALETTE_START > 0 {
                    let (count, rest) = tail.split_first_chunk().ok_or(ParamsError::Truncated)?;
                    palette_start = Some(u32::from_le_bytes(*count));
                    tail = rest;
                }
                let location_bytes = Some(tail).filter(|location_bytes| !location_bytes.is_empty());
                let location = location_bytes
                    .map(|encoded| DeepLocation::decode(encoded).ok_or(ParamsError::InvalidField { field: "location" }))
                    .transpose()?;
                (u32::from_le_bytes(*samples_per_axis), location)
            }
            _ => return Err(ParamsError::UnknownFormat { kernel: "mandelbrot" }),
        };
        if !(1..=MAX_SAMPLES_PER_AXIS).contains(&samples_per_axis) {
            return Err(ParamsError::InvalidSampleGrid(samples_per_axis));
        }
        let read_f64 = |i: usize| f64::from_le_bytes(read_field(header, 4 + 8 * i));
        let read_u32 = |i: usize| u32::from_le_bytes(read_field(header, 28 + 4 * i));
        let read_size = |i: usize| Size::new(read_u32(i), read_u32(i + 1));
        let params = Self {
            center: ComplexPoint::new(read_f64(0), read_f64(1)),
            width: read_f64(2),
            tiling: Tiling {
                size: read_size(0),
                tile_grid: read_size(2),
                is_band_aligned: flags & IS_BAND_ALIGNED > 0,
            },
            max_iterations: read_u32(4),
            palette,
            has_counts: flags & HAS_COUNTS > 0,
            deep_location,
            samples_per_axis,
            palette_start,
            rotation_degrees,
            mapping,
            arithmetic: if flags & HAS_CURRENT_ARITHMETIC > 0 { Arithmetic::Current } else { Arithmetic::Format3 },
        };
        params.validate()?;
        Ok(params)
    }
}

/// Decodes the style prefix after its magic bytes. Returns the rotation in degrees, the color mapping and the remaining
/// bytes.
fn decode_style(bytes: &[u8]) -> Option<(f64, ColorMapping, &[u8])> {
    let (numbers, rest) = bytes.split_first_chunk::<24>()?;
    let [degrees, density, offset] = std::array::from_fn(|i| f64::from_le_bytes(numbers.as_chunks().0[i]));
    let (transfer, rest) = rest.split_first()?;
    let mapping = ColorMapping { transfer: TransferFunction::ALL.get(usize::from(*transfer))?.0, density, offset };
    (degrees.is_finite() && mapping.is_valid()).then_some((degrees, mapping, rest))
}

/// Decodes a gradient and advances `bytes` past it.
fn decode_stops(bytes: &mut &[u8]) -> Option<Vec<ColorStop>> {
    let (count, rest) = bytes.split_first_chunk()?;
    let count = u32::from_le_bytes(*count) as usize;
    let (stops, rest) = rest.split_at_checked(count.checked_mul(STOP_BYTES)?)?;
    *bytes = rest;
    let decode_stop = |bytes: &[u8; STOP_BYTES]| {
        let (position, color) = bytes.split_first_chunk().expect("a stop starts with its position");
        (f64::from_le_bytes(*position), [color[0], color[1], color[2]])
    };
    let stops: Vec<ColorStop> = stops.as_chunks().0.iter().map(decode_stop).collect();
    let are_positions_valid =
        stops.iter().all(|stop| (0.0..1.0).contains(&stop.0)) && stops.is_sorted_by(|a, b| a.0 < b.0);
    ((1..=MAX_STOPS).contains(&count) && are_positions_valid).then_some(stops)
}

/// Converts `value` to an index, which must be less than `value_count`.
fn decode_index(value: u8, value_count: usize, field: &'static str) -> Result<usize, ParamsError> {
    if usize::from(value) < value_count {
        Ok(value.into())
    } else {
        Err(ParamsError::UnknownFieldValue { field, value })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::mandelbrot::params::tests::small_image;

    proptest! {
        #[test]
        fn decode_rejects_random_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
            prop_assert!(ImageParams::decode(&bytes).is_err());
        }

        #[test]
        fn corrupted_header_is_rejected_or_round_trips(index in 0..HEADER_BYTES, value in any::<u8>()) {
            let mut bytes = small_image().encode();
            bytes[index] = value;
            if let Ok(params) = ImageParams::decode(&bytes) {
                prop_assert_eq!(params.encode(), bytes);
            }
        }
    }

    #[test]
    fn encoding_round_trips() {
        assert_eq!(ImageParams::decode(&small_image().encode()), Ok(small_image()));
        let custom =
            ImageParams { palette: PaletteSource::Custom(vec![(0.0, [1, 2, 3]), (0.5, [4, 5, 6])]), ..small_image() };
        assert_eq!(ImageParams::decode(&custom.encode()), Ok(custom.clone()));
        assert!(ImageParams::decode(&custom.encode()[..HEADER_BYTES + 20]).is_err());
        let with_palette_start = ImageParams { palette_start: Some(7), ..small_image() };
        assert_eq!(ImageParams::decode(&with_palette_start.encode()), Ok(with_palette_start));
        let mapping = ColorMapping { transfer: TransferFunction::SquareRoot, density: 0.5, offset: 0.25 };
        let styled = ImageParams { rotation_degrees: 30.0, mapping, ..custom };
        assert_eq!(ImageParams::decode(&styled.encode()), Ok(styled));
        assert_eq!(small_image().encode().len(), HEADER_BYTES);
        assert!(ImageParams::decode(&small_image().encode()[1..]).is_err());
    }
}
