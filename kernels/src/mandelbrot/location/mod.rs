//! Location files: those of other programs, and the parameters that Titan stores in `.kfr` files and PNG images.
//!
//! A location is a set of default option values, so the command line overrides each of them.

mod fractint;
mod programs;
pub(super) mod saved;
mod settings;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use crate::picture::Size;
use crate::typed::refused;
use crate::{OptionError, Request};
pub(super) use settings::Settings;

/// Angles below this many degrees are rounding errors.
const NEGLIGIBLE_DEGREES: f64 = 1e-6;

/// The option values that a location file sets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Location {
    pub(super) options: BTreeMap<&'static str, String>,
    /// Messages about settings that Titan ignores.
    pub(super) notices: Vec<String>,
}

/// The visible region, as most programs describe it.
struct Region {
    re: String,
    im: String,
    /// The height in the complex plane is `height / zoom`. The zoom may be beyond the range of f64.
    height: f64,
    zoom: String,
    /// Counterclockwise rotation of the image's content.
    degrees: f64,
    /// True if the imaginary axis points down before the rotation.
    is_mirrored: bool,
}

impl Location {
    /// Reads the `--location` file of a request, for an image whose size defaults to `size`.
    pub(super) fn of(request: &Request, size: Size) -> Result<Self, OptionError> {
        let entry = request.options.get("entry").map(|entry| entry.trim());
        match request.options.get("location") {
            Some(text) if fractint::is_parameter_file(text) => fractint::read(text, entry, size),
            _ if entry.is_some() => {
                let reason = "this option selects an entry of a Fractint .par file".to_owned();
                Err(refused("entry", reason, "use it with --location FILE.par"))
            }
            Some(text) => programs::read(text, size),
            None => Ok(Self::default()),
        }
    }

    /// Converts a region for an image of this size. Returns `None` if its zoom is not a positive number.
    fn of_region(region: Region, size: Size) -> Option<Self> {
        let Region { re, im, height, zoom, degrees, is_mirrored } = region;
        let (digits, exponent) = zoom.split_once(['e', 'E']).unwrap_or((&zoom, "0"));
        let digits: f64 = digits.parse().ok()?;
        let exponent: i32 = exponent.parse().ok()?;
        let width = height * f64::from(size.width) / f64::from(size.height) / digits;
        // The set is symmetric, so its mirror image is the region on the other side of the real axis.
        let im = if is_mirrored { negated(&im) } else { im };
        let mut options =
            BTreeMap::from([("center", format!("{re},{im}")), ("width", format!("{width}e{}", -i64::from(exponent)))]);
        if degrees.abs() >= NEGLIGIBLE_DEGREES {
            options.insert("rotate", degrees.to_string());
        }
        (width > 0.0 && width.is_finite()).then_some(Self { options, notices: Vec::new() })
    }

    fn ignore(&mut self, setting: &str) {
        self.notices.push(format!("--location: ignoring {setting}, because Titan does not stretch or distort images"));
    }
}

fn negated(number: &str) -> String {
    number.strip_prefix('-').map_or_else(|| format!("-{}", number.trim_start_matches('+')), str::to_owned)
}

fn other_formula(setting: &str) -> OptionError {
    let hint = "Titan renders only the Mandelbrot set, z² + c; to render it at this location, remove the setting from the file";
    refused("location", format!("unsupported setting: {setting}"), hint)
}

fn invalid(name: &str, value: &str) -> OptionError {
    let value: String = value.chars().take(60).collect();
    refused("location", format!("invalid value '{}' for {name}", value.escape_debug()), "expected a number")
}
