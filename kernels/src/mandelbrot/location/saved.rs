//! The parameters that Titan saves in `.kfr` files and PNG comments.
//!
//! The text is a Kalles Fraktaler location, so that program opens both. Settings named `Titan-OPTION` hold the options that it lacks.

use super::Settings;
use crate::mandelbrot::deep::Decimal;
use crate::mandelbrot::params::Params;
use crate::picture::Size;
use crate::typed::pair;

/// The setting that holds the palette.
pub(in crate::mandelbrot) const PALETTE: &str = "Titan-palette";

/// The center and the width of an image as they were typed, with all their digits.
#[derive(Clone, Copy)]
pub(in crate::mandelbrot) struct Coordinates<'a> {
    pub(in crate::mandelbrot) center: &'a str,
    pub(in crate::mandelbrot) width: &'a str,
}

/// Describes an image. `colors` are the palette options, by name.
pub(in crate::mandelbrot) fn text(at: Coordinates<'_>, params: &Params, colors: &[(&str, String)]) -> String {
    let number =
        |text: &str| Decimal::parse(text.trim()).map_or_else(|| text.trim().to_owned(), |number| number.to_string());
    let (re, im) = at.center.split_once(',').unwrap_or_default();
    let size = params.tiling.size;
    let standard = [
        ("Re", number(re)),
        ("Im", number(im)),
        ("Zoom", zoom(&number(at.width), size).unwrap_or_default()),
        ("Iterations", params.iterations.to_string()),
        ("ImagPointsUp", "1".to_owned()),
        ("RotateAngle", params.rotation_degrees.to_string()),
    ];
    let mut own =
        vec![("width", number(at.width)), ("size", size.to_string()), ("samples", params.samples.pow(2).to_string())];
    own.extend(params.from_count.map(|count| ("from-count", count.to_string())));
    let standard = standard.iter().map(|(name, value)| format!("{name}: {value}\r\n"));
    standard.chain(own.iter().chain(colors).map(|(option, value)| format!("Titan-{option}: {value}\r\n"))).collect()
}

/// Returns the saved value of an option.
pub(in crate::mandelbrot) fn option(settings: &Settings, name: &str) -> Option<String> {
    settings.get(&format!("Titan-{name}")).map(str::to_owned)
}

/// Returns the options that only Titan's own files have.
pub(super) fn options(text: &str, settings: &Settings) -> Vec<(&'static str, String)> {
    let get = |name: &'static str| Some((name, option(settings, name)?));
    // `Zoom` is rounded, but it applies if somebody has edited it.
    let matches_zoom = |(_, width): &(&str, String)| {
        get("size").and_then(|(_, size)| zoom(width, pair(&size)?)).as_deref() == settings.get("Zoom")
    };
    let palette = settings.get(PALETTE).map(|_| ("palette", text.to_owned()));
    ["size", "samples", "from-count"]
        .into_iter()
        .filter_map(get)
        .chain(get("width").filter(matches_zoom))
        .chain(palette)
        .collect()
}

/// Returns 4 divided by the height of an image.
fn zoom(width: &str, Size { width: columns, height: rows }: Size) -> Option<String> {
    let width = Decimal::parse(width)?.to_wide().filter(|width| width.is_positive() && columns.min(rows) > 0)?;
    Some(width.inverse().times(4.0 * f64::from(columns) / f64::from(rows), 0.0).to_decimal().to_ascii_uppercase())
}
