//! The parameters that Titan saves in `.kfr` files and PNG comments.
//!
//! The text is in the location format of Kalles Fraktaler, another fractal renderer, which can therefore open both the
//! `.kfr` files and the PNG images. Each option that the format lacks is stored in a setting named `Titan-OPTION`.

use super::FileSettings;
use crate::mandelbrot::deep::Decimal;
use crate::mandelbrot::params::ImageParams;
use crate::option_parser::parse_dimensions;
use crate::raster::Size;

/// The key of the setting that holds the palette.
pub(in crate::mandelbrot) const PALETTE_KEY: &str = "Titan-palette";

/// The center and width of an image as the user typed them, at full precision.
#[derive(Clone, Copy)]
pub(in crate::mandelbrot) struct ViewCoordinates<'a> {
    pub(in crate::mandelbrot) center: &'a str,
    pub(in crate::mandelbrot) width: &'a str,
}

/// Formats an image's parameters as a location file. `color_options` holds the names and values of the color options.
pub(in crate::mandelbrot) fn format_location(
    coordinates: ViewCoordinates<'_>,
    params: &ImageParams,
    color_options: &[(&str, String)],
) -> String {
    let normalize_number =
        |text: &str| Decimal::parse(text.trim()).map_or_else(|| text.trim().to_owned(), |number| number.to_string());
    let (re, im) = coordinates.center.split_once(',').unwrap_or_default();
    let size = params.tiling.size;
    let standard_settings = [
        ("Re", normalize_number(re)),
        ("Im", normalize_number(im)),
        ("Zoom", format_zoom(&normalize_number(coordinates.width), size).unwrap_or_default()),
        ("Iterations", params.max_iterations.to_string()),
        ("ImagPointsUp", "1".to_owned()),
        ("RotateAngle", params.rotation_degrees.to_string()),
    ];
    let mut titan_options = vec![
        ("width", normalize_number(coordinates.width)),
        ("size", size.to_string()),
        ("samples", params.samples_per_axis.pow(2).to_string()),
    ];
    titan_options.extend(params.palette_start.map(|count| ("from-count", count.to_string())));
    let standard_lines = standard_settings.iter().map(|(name, value)| format!("{name}: {value}\r\n"));
    standard_lines
        .chain(titan_options.iter().chain(color_options).map(|(option, value)| format!("Titan-{option}: {value}\r\n")))
        .collect()
}

/// Returns the value of the setting `Titan-{name}`.
pub(in crate::mandelbrot) fn saved_option(settings: &FileSettings, name: &str) -> Option<String> {
    settings.get(&format!("Titan-{name}")).map(str::to_owned)
}

/// Returns the names and values of the options in the `Titan-` settings. `settings` is the parsed form of `text`.
pub(super) fn saved_options(text: &str, settings: &FileSettings) -> Vec<(&'static str, String)> {
    let get_option = |name: &'static str| Some((name, saved_option(settings, name)?));
    // `Zoom` is rounded, so prefer the exact `Titan-width`. If the two disagree, the user has edited `Zoom`, which then
    // takes precedence.
    let matches_zoom = |(_, width): &(&str, String)| {
        get_option("size").and_then(|(_, size)| format_zoom(width, parse_dimensions(&size)?)).as_deref()
            == settings.get("Zoom")
    };
    // The `palette` option accepts a file's contents, and reads the color settings from them.
    let palette = settings.get(PALETTE_KEY).map(|_| ("palette", text.to_owned()));
    ["size", "samples", "from-count"]
        .into_iter()
        .filter_map(get_option)
        .chain(get_option("width").filter(matches_zoom))
        .chain(palette)
        .collect()
}

/// Formats the value of `Zoom`: 4 divided by the image's height in the complex plane.
fn format_zoom(width: &str, Size { width: columns, height: rows }: Size) -> Option<String> {
    let width =
        Decimal::parse(width)?.to_scaled_complex().filter(|width| width.is_positive() && columns.min(rows) > 0)?;
    Some(
        width
            .inverse()
            .mul_parts(4.0 * f64::from(columns) / f64::from(rows), 0.0)
            .to_scientific_string()
            .to_ascii_uppercase(),
    )
}
