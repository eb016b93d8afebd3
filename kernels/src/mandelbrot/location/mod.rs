//! Parses location files, which describe a view of the Mandelbrot set. They come from other fractal renderers, or from
//! Titan, which stores its parameters in `.kfr` files and PNG images.
//!
//! A location file provides default option values, so the command line can override each of them.

mod formats;
mod fractint;
pub(super) mod metadata;
mod settings;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use crate::option_parser::option_error;
use crate::raster::Size;
use crate::{OptionError, PlanRequest};
pub(super) use settings::FileSettings;

/// A rotation of fewer degrees than this is treated as a rounding error and ignored.
const NEGLIGIBLE_DEGREES: f64 = 1e-6;

/// The option values that a location file sets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct LocationFile {
    pub(super) options: BTreeMap<&'static str, String>,
    /// Messages about settings that Titan ignores.
    pub(super) notices: Vec<String>,
}

/// The visible region of the complex plane, as most renderers describe it.
struct ViewRegion {
    /// The center's real part, as text to preserve its precision.
    re: String,
    /// The center's imaginary part, as text to preserve its precision.
    im: String,
    /// The region's height at a zoom of 1. The actual height is `unzoomed_height / zoom`.
    unzoomed_height: f64,
    /// The magnification, as text because it may be beyond the range of f64.
    zoom: String,
    /// Counterclockwise rotation of the image's content.
    rotation_degrees: f64,
    /// True if the imaginary axis points down before the rotation.
    is_mirrored: bool,
}

impl LocationFile {
    /// Parses the `--location` file of a request. `size` is the image size, which determines the aspect ratio.
    pub(super) fn from_request(request: &PlanRequest, size: Size) -> Result<Self, OptionError> {
        let entry_name = request.options.get("entry").map(|entry_name| entry_name.trim());
        match request.options.get("location") {
            Some(text) if fractint::is_parameter_file(text) => fractint::parse(text, entry_name, size),
            _ if entry_name.is_some() => {
                let reason = "this option selects an entry of a Fractint .par file".to_owned();
                Err(option_error("entry", reason, "use it with --location FILE.par"))
            }
            Some(text) => formats::parse(text, size),
            None => Ok(Self::default()),
        }
    }

    /// Converts a region to options for an image of this size. Returns `None` if the zoom is not a positive number.
    fn from_region(region: ViewRegion, size: Size) -> Option<Self> {
        let ViewRegion { re, im, unzoomed_height, zoom, rotation_degrees, is_mirrored } = region;
        // Handle the zoom's decimal exponent separately, so that the width cannot underflow f64.
        let (mantissa, exponent) = zoom.split_once(['e', 'E']).unwrap_or((&zoom, "0"));
        let mantissa: f64 = mantissa.parse().ok()?;
        let exponent: i32 = exponent.parse().ok()?;
        let width_mantissa = unzoomed_height * f64::from(size.width) / f64::from(size.height) / mantissa;
        // The set is symmetric about the real axis, so negating the center's imaginary part mirrors the image.
        let im = if is_mirrored { negate(&im) } else { im };
        let mut options = BTreeMap::from([
            ("center", format!("{re},{im}")),
            ("width", format!("{width_mantissa}e{}", -i64::from(exponent))),
        ]);
        if rotation_degrees.abs() >= NEGLIGIBLE_DEGREES {
            options.insert("rotate", rotation_degrees.to_string());
        }
        (width_mantissa > 0.0 && width_mantissa.is_finite()).then_some(Self { options, notices: Vec::new() })
    }

    fn add_distortion_notice(&mut self, setting: &str) {
        self.notices.push(format!("--location: ignoring {setting}, because Titan does not stretch or distort images"));
    }
}

/// Flips the sign of a decimal number without parsing it, so that no precision is lost.
fn negate(number: &str) -> String {
    number.strip_prefix('-').map_or_else(|| format!("-{}", number.trim_start_matches('+')), str::to_owned)
}

fn unsupported_formula_error(setting: &str) -> OptionError {
    let hint = "Titan renders only the Mandelbrot set, z² + c; to render it at this location, remove the setting from the file";
    option_error("location", format!("unsupported setting: {setting}"), hint)
}

fn invalid_number_error(name: &str, value: &str) -> OptionError {
    let value: String = value.chars().take(60).collect();
    option_error("location", format!("invalid value '{}' for {name}", value.escape_debug()), "expected a number")
}
