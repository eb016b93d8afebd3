//! Parses the parameter files (`.par`) of the fractal renderer Fractint, which list entries of the form
//! `Name { key=value ... }`.

use super::{LocationFile, ViewRegion, invalid_number_error, unsupported_formula_error};
use crate::OptionError;
use crate::mandelbrot::deep::{Decimal, ScaledComplex};
use crate::option_parser::{option_error, parse_list_item};
use crate::raster::Size;

/// The aspect ratio of Fractint's images.
const ASPECT_RATIO: f64 = 4.0 / 3.0;
/// Titan ignores any stretch (distortion of the aspect ratio, or skew), and shows a notice if the relative stretch
/// exceeds this value. Fractint's own rounding errors stay below it.
const NEGLIGIBLE_STRETCH: f64 = 0.02;
/// The region of an entry that has neither `center-mag` nor `corners`.
const DEFAULT_CORNERS: &str = "-2.5/1.5/-1.5/1.5";

/// A named set of parameters in a `.par` file.
struct FractintEntry {
    name: String,
    /// The text between the braces, in lowercase.
    body: String,
}

/// Returns true if the text has an entry with a setting that only Fractint uses.
pub(super) fn is_parameter_file(text: &str) -> bool {
    parse_entries(text)
        .iter()
        .any(|entry| ["center-mag", "corners", "reset"].iter().any(|key| entry.get(key).is_some()))
}

/// Parses the entry called `name`, or by default the first entry that shows the Mandelbrot set.
pub(super) fn parse(text: &str, name: Option<&str>, size: Size) -> Result<LocationFile, OptionError> {
    let entries = parse_entries(text);
    let names: Vec<&str> = entries.iter().map(|entry| entry.name.as_str()).collect();
    let entry = match name {
        Some(name) => &entries[parse_list_item("entry", name, &names)?],
        None => entries.iter().find(|entry| entry.unsupported_setting().is_none()).unwrap_or(&entries[0]),
    };
    if let Some(setting) = entry.unsupported_setting() {
        return Err(unsupported_formula_error(&setting));
    }
    let (key, value) = entry
        .get("center-mag")
        .map_or_else(|| ("corners", entry.get("corners").unwrap_or(DEFAULT_CORNERS)), |value| ("center-mag", value));
    let fields: Vec<&str> = value.split('/').collect();
    let region = if key == "corners" { parse_corners(&fields) } else { parse_center_mag(&fields) };
    let (region, stretch) = region.ok_or_else(|| invalid_number_error(key, value))?;
    let invalid_region_error =
        || option_error("location", format!("{key} does not describe a region"), "check the entry in the file");
    let mut location = LocationFile::from_region(region, size).ok_or_else(invalid_region_error)?;
    location.options.extend(entry.get("maxiter").map(|limit| ("iterations", limit.to_owned())));
    if stretch > NEGLIGIBLE_STRETCH {
        location.add_distortion_notice(&format!("the stretch and skew of {key}"));
    }
    Ok(location)
}

fn parse_entries(text: &str) -> Vec<FractintEntry> {
    // A semicolon starts a comment, and a backslash joins the next line.
    let mut uncommented = String::new();
    for line in text.lines().map(|line| line.split(';').next().unwrap_or_default().trim()) {
        uncommented.extend(line.strip_suffix('\\').map_or([line, "\n"], |line| [line, ""]));
    }
    let parse_entry = |text: &str| {
        let (header, body) = text.split_once('{')?;
        let name = header.trim_end().lines().last()?.to_owned();
        // Skip `comment` blocks, and prefixed entries such as `frm:name`, which hold formulas instead of parameters.
        (!name.contains(':') && name != "comment").then(|| FractintEntry { name, body: body.to_ascii_lowercase() })
    };
    uncommented.split('}').filter_map(parse_entry).collect()
}

impl FractintEntry {
    /// Returns the last value of the setting `key`, which is empty if the setting has no `=`.
    fn get(&self, key: &str) -> Option<&str> {
        let mut settings = self.body.split_whitespace().map(|token| token.split_once('=').unwrap_or((token, "")));
        settings.rfind(|(name, _)| *name == key).map(|(_, value)| value)
    }

    /// Returns the setting that selects a fractal other than the standard Mandelbrot set, if there is one.
    fn unsupported_setting(&self) -> Option<String> {
        let is_zero = |number: &str| number.is_empty() || number.parse() == Ok(0.0);
        let check_setting = |key: &str, is_supported: &dyn Fn(&str) -> bool| {
            self.get(key).filter(|value| !is_supported(value)).map(|value| format!("{key}={}", value.escape_debug()))
        };
        // The first two `params` are the initial z, and the first number of `invert` is the radius of an inversion.
        check_setting("type", &|name| matches!(name, "mandel" | "mandelfp"))
            .or_else(|| check_setting("params", &|numbers| numbers.split('/').take(2).all(is_zero)))
            .or_else(|| check_setting("invert", &|numbers| numbers.split('/').take(1).all(is_zero)))
    }
}

/// Parses the value of `center-mag`: `X/Y/MAGNIFICATION/X-FACTOR/ROTATION/SKEW`, of which the last three are optional.
/// Returns the region and its relative stretch.
///
/// `X-FACTOR` is an extra horizontal magnification. A negative factor mirrors the image, and 0 means that it was
/// omitted.
fn parse_center_mag(fields: &[&str]) -> Option<(ViewRegion, f64)> {
    let number_at = |index: usize| match fields.get(index) {
        None | Some(&"") => Some(0.0),
        Some(text) => text.parse().ok().filter(|number: &f64| number.is_finite()),
    };
    let [re, im, zoom] = fields.first_chunk()?.map(str::to_owned);
    // Validate the center, but keep it as text to preserve its precision.
    number_at(0).and(number_at(1))?;
    let x_factor = number_at(3)?;
    let degrees = number_at(4)?;
    let skew = number_at(5)?;
    let is_mirrored = x_factor < 0.0;
    let rotation_degrees = if is_mirrored { 180.0 - degrees } else { degrees };
    let stretch = if x_factor == 0.0 { 0.0 } else { (x_factor.abs() - 1.0).abs() };
    Some((
        ViewRegion { re, im, unzoomed_height: 2.0, zoom, rotation_degrees, is_mirrored },
        stretch.max(skew.to_radians().abs()),
    ))
}

/// Parses the value of `corners`: `LEFT/RIGHT/BOTTOM/TOP`, optionally followed by the bottom left corner of a rotated
/// region. Returns the region and its relative stretch.
fn parse_corners(fields: &[&str]) -> Option<(ViewRegion, f64)> {
    let numbers: Vec<Decimal> = fields.iter().map(|field| Decimal::parse(field)).collect::<Option<_>>()?;
    let ([left, right, bottom, top], explicit_corner) = numbers.split_first_chunk()?;
    let (corner_x, corner_y) =
        if let [corner_x, corner_y] = explicit_corner { (corner_x, corner_y) } else { (left, bottom) };
    // Returns the edge from the bottom left corner to a point as a complex number, or `None` if its length is 0.
    let edge_to = |to_x: &Decimal, to_y: &Decimal| -> Option<ScaledComplex> {
        Some(to_x.subtract(corner_x)?.add(to_y.subtract(corner_y)?.mul_parts(0.0, 1.0)))
            .filter(|edge| edge.abs().is_positive())
    };
    let bottom_edge = edge_to(right, bottom)?;
    let left_edge = edge_to(left, top)?;
    // Divide the edges as complex numbers, and scale by the aspect ratio. An undistorted region gives i, or -i if it is
    // mirrored. A real part indicates skew.
    let (skew, relative_aspect) = left_edge.mul(bottom_edge.inverse()).mul_parts(ASPECT_RATIO, 0.0).to_f64_parts();
    let is_mirrored = relative_aspect < 0.0;
    let region = ViewRegion {
        re: left.midpoint(right)?,
        im: bottom.midpoint(top)?,
        unzoomed_height: 1.0,
        zoom: left_edge.abs().inverse().to_scientific_string(),
        rotation_degrees: bottom_edge.arg().to_degrees() * if is_mirrored { 1.0 } else { -1.0 },
        is_mirrored,
    };
    Some((region, (relative_aspect.abs() - 1.0).abs().max(skew.abs())))
}
