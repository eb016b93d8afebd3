//! The parameters that Titan saves in `.kfr` files and PNG comments.
//!
//! The text is a Kalles Fraktaler location, so that program opens both. Settings named `Titan-OPTION` hold the options that it lacks.

use super::Settings;
use crate::mandelbrot::deep::Decimal;
use crate::mandelbrot::params::Params;
use crate::typed::pair;

/// The setting that holds the palette.
pub(in crate::mandelbrot) const PALETTE: &str = "Titan-palette";

/// Describes an image with this exact center and width. `colors` are the palette options, by name.
pub(in crate::mandelbrot) fn text((center, width): (&str, &str), params: &Params, colors: &[(&str, String)]) -> String {
    let number =
        |text: &str| Decimal::parse(text.trim()).map_or_else(|| text.trim().to_owned(), |number| number.to_string());
    let (re, im) = center.split_once(',').unwrap_or_default();
    let size @ (columns, rows) = params.tiling.size;
    let standard = [
        ("Re", number(re)),
        ("Im", number(im)),
        ("Zoom", zoom(&number(width), size).unwrap_or_default()),
        ("Iterations", params.iterations.to_string()),
        ("ImagPointsUp", "1".to_owned()),
        ("RotateAngle", params.rotation_degrees.to_string()),
    ];
    let mut own = vec![
        ("width", number(width)),
        ("size", format!("{columns}x{rows}")),
        ("samples", params.samples.pow(2).to_string()),
    ];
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
fn zoom(width: &str, (columns, rows): (u32, u32)) -> Option<String> {
    let width = Decimal::parse(width)?.to_wide().filter(|width| width.is_positive() && columns.min(rows) > 0)?;
    Some(width.inverse().times(4.0 * f64::from(columns) / f64::from(rows), 0.0).to_decimal().to_ascii_uppercase())
}
