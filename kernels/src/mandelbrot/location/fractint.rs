//! Reads Fractint parameter files (`.par`): a list of entries of the form `Name { key=value ... }`.

use super::{Location, Region, invalid, other_formula};
use crate::OptionError;
use crate::mandelbrot::deep::{Decimal, Wide};
use crate::picture::Size;
use crate::typed::{choose, refused};

/// Fractint's images are this many times as wide as they are high.
const ASPECT: f64 = 4.0 / 3.0;
/// Stretch that is not worth a notice. Fractint's own rounding stays below it.
const NEGLIGIBLE_STRETCH: f64 = 0.02;
/// The region of an entry that specifies none.
const DEFAULT_CORNERS: &str = "-2.5/1.5/-1.5/1.5";

struct Entry {
    name: String,
    /// The text between the braces, in lower case.
    body: String,
}

/// True if the text has an entry with a setting that only Fractint uses.
pub(super) fn is_parameter_file(text: &str) -> bool {
    entries(text).iter().any(|entry| ["center-mag", "corners", "reset"].iter().any(|key| entry.get(key).is_some()))
}

/// Reads the named entry, or the first one that shows the Mandelbrot set.
pub(super) fn read(text: &str, name: Option<&str>, size: Size) -> Result<Location, OptionError> {
    let entries = entries(text);
    let names: Vec<&str> = entries.iter().map(|entry| entry.name.as_str()).collect();
    let entry = match name {
        Some(name) => &entries[choose("entry", name, &names)?],
        None => entries.iter().find(|entry| entry.other_formula().is_none()).unwrap_or(&entries[0]),
    };
    if let Some(setting) = entry.other_formula() {
        return Err(other_formula(&setting));
    }
    let (key, value) = entry
        .get("center-mag")
        .map_or_else(|| ("corners", entry.get("corners").unwrap_or(DEFAULT_CORNERS)), |value| ("center-mag", value));
    let fields: Vec<&str> = value.split('/').collect();
    let region = if key == "corners" { of_corners(&fields) } else { of_center(&fields) };
    let (region, stretch) = region.ok_or_else(|| invalid(key, value))?;
    let unusable = || refused("location", format!("{key} does not describe a region"), "check the entry in the file");
    let mut location = Location::of_region(region, size).ok_or_else(unusable)?;
    location.options.extend(entry.get("maxiter").map(|limit| ("iterations", limit.to_owned())));
    if stretch > NEGLIGIBLE_STRETCH {
        location.ignore(&format!("the stretch and skew of {key}"));
    }
    Ok(location)
}

fn entries(text: &str) -> Vec<Entry> {
    // A semicolon starts a comment, and a backslash joins the next line.
    let mut plain = String::new();
    for line in text.lines().map(|line| line.split(';').next().unwrap_or_default().trim()) {
        plain.extend(line.strip_suffix('\\').map_or([line, "\n"], |line| [line, ""]));
    }
    let entry = |text: &str| {
        let (before, body) = text.split_once('{')?;
        let name = before.trim_end().lines().last()?.to_owned();
        // Entries such as `frm:name` hold formulas.
        (!name.contains(':') && name != "comment").then(|| Entry { name, body: body.to_ascii_lowercase() })
    };
    plain.split('}').filter_map(entry).collect()
}

impl Entry {
    fn get(&self, key: &str) -> Option<&str> {
        let mut settings = self.body.split_whitespace().map(|word| word.split_once('=').unwrap_or((word, "")));
        settings.rfind(|(name, _)| *name == key).map(|(_, value)| value)
    }

    /// Returns the setting that makes this something other than the Mandelbrot set.
    fn other_formula(&self) -> Option<String> {
        let is_zero = |number: &str| number.is_empty() || number.parse() == Ok(0.0);
        let setting = |key: &str, is_plain: &dyn Fn(&str) -> bool| {
            self.get(key).filter(|value| !is_plain(value)).map(|value| format!("{key}={}", value.escape_debug()))
        };
        setting("type", &|name| matches!(name, "mandel" | "mandelfp"))
            .or_else(|| setting("params", &|numbers| numbers.split('/').take(2).all(is_zero)))
            .or_else(|| setting("invert", &|numbers| numbers.split('/').take(1).all(is_zero)))
    }
}

/// Reads `X/Y/MAGNIFICATION/X-FACTOR/ROTATION/SKEW`, of which the last three are optional. Also returns the relative stretch.
fn of_center(fields: &[&str]) -> Option<(Region, f64)> {
    let number = |index: usize| match fields.get(index) {
        None | Some(&"") => Some(0.0),
        Some(text) => text.parse().ok().filter(|number: &f64| number.is_finite()),
    };
    let [re, im, zoom] = fields.first_chunk()?.map(str::to_owned);
    number(0).and(number(1))?;
    let factor = number(3)?;
    let degrees = number(4)?;
    let skew = number(5)?;
    let is_mirrored = factor < 0.0;
    let degrees = if is_mirrored { 180.0 - degrees } else { degrees };
    let stretch = if factor == 0.0 { 0.0 } else { (factor.abs() - 1.0).abs() };
    Some((Region { re, im, height: 2.0, zoom, degrees, is_mirrored }, stretch.max(skew.to_radians().abs())))
}

/// Reads `LEFT/RIGHT/BOTTOM/TOP`, optionally followed by the bottom left corner of a rotated region. Also returns the relative stretch.
fn of_corners(fields: &[&str]) -> Option<(Region, f64)> {
    let numbers: Vec<Decimal> = fields.iter().map(|field| Decimal::parse(field)).collect::<Option<_>>()?;
    let ([left, right, bottom, top], corner) = numbers.split_first_chunk()?;
    let (x, y) = if let [x, y] = corner { (x, y) } else { (left, bottom) };
    let side = |to_x: &Decimal, to_y: &Decimal| -> Option<Wide> {
        Some(to_x.minus(x)?.plus(to_y.minus(y)?.times(0.0, 1.0))).filter(|side| side.abs().is_positive())
    };
    let across = side(right, bottom)?;
    let up = side(left, top)?;
    let (skew, aspect) = up.product(across.inverse()).times(ASPECT, 0.0).parts();
    let is_mirrored = aspect < 0.0;
    let region = Region {
        re: left.midpoint(right)?,
        im: bottom.midpoint(top)?,
        height: 1.0,
        zoom: up.abs().inverse().to_decimal(),
        degrees: across.angle().to_degrees() * if is_mirrored { 1.0 } else { -1.0 },
        is_mirrored,
    };
    Some((region, (aspect.abs() - 1.0).abs().max(skew.abs())))
}
