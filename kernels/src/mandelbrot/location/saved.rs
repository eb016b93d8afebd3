//! The parameters that Titan saves in `.kfr` files and PNG comments.
//!
//! The text is a Kalles Fraktaler location, so that program opens both. Settings named `Titan-OPTION` hold the options that it lacks.

use std::fmt::Write;

use super::Settings;
use crate::Request;
use crate::mandelbrot::coloring::Coloring;
use crate::mandelbrot::deep::Decimal;
use crate::mandelbrot::palette_file;
use crate::mandelbrot::params::Params;
use crate::typed::pair;

/// Options that are saved as they were typed.
const TYPED: [&str; 4] = ["samples", "from-count", "color-density", "color-offset"];

/// Describes an image whose center and width were typed like this.
pub(in crate::mandelbrot) fn text(
    request: &Request,
    (center, width): (&str, &str),
    params: &Params,
    coloring: &Coloring,
) -> String {
    let (re, im) = center.split_once(',').unwrap_or_default();
    let size @ (columns, rows) = params.tiling.size;
    let mut settings = vec![
        ("Re".to_owned(), re.trim().to_owned()),
        ("Im".to_owned(), im.trim().to_owned()),
        ("Zoom".to_owned(), zoom(width, size).unwrap_or_default()),
        ("Iterations".to_owned(), params.iterations.to_string()),
        ("ImagPointsUp".to_owned(), "1".to_owned()),
        ("RotateAngle".to_owned(), params.rotation_degrees.to_string()),
        ("Titan-width".to_owned(), width.to_owned()),
        ("Titan-size".to_owned(), format!("{columns}x{rows}")),
        (palette_file::SAVED.to_owned(), palette_file::saved(&coloring.palette)),
    ];
    let typed = |option: &&str| Some((format!("Titan-{option}"), request.options.get(*option)?.trim().to_owned()));
    settings.extend(TYPED.iter().filter_map(typed));
    settings.iter().fold(String::new(), |mut text, (name, value)| {
        let _ = write!(text, "{name}: {value}\r\n");
        text
    })
}

/// Returns the options that only Titan's own files have.
pub(super) fn options(text: &str, settings: &Settings) -> Vec<(&'static str, String)> {
    let get = |option: &'static str| Some((option, settings.get(&format!("Titan-{option}"))?.to_owned()));
    // `Zoom` is rounded, but it applies if somebody has edited it.
    let matches_zoom = |(_, width): &(&str, String)| {
        get("size").and_then(|(_, size)| zoom(width, pair(&size)?)).as_deref() == settings.get("Zoom")
    };
    let palette = settings.get(palette_file::SAVED).map(|_| ("palette", text.to_owned()));
    TYPED.into_iter().chain(["size"]).filter_map(get).chain(get("width").filter(matches_zoom)).chain(palette).collect()
}

/// Returns 4 divided by the height of an image.
fn zoom(width: &str, (columns, rows): (u32, u32)) -> Option<String> {
    let width = Decimal::parse(width)?.to_wide().filter(|width| width.is_positive() && columns.min(rows) > 0)?;
    Some(width.inverse().times(4.0 * f64::from(columns) / f64::from(rows), 0.0).to_decimal().to_ascii_uppercase())
}
