//! Parses the location files of three other fractal renderers: Kalles Fraktaler (`.kfr`), and Fraktaler-3 and
//! rust-fractal (both `.toml`).

use super::{FileSettings, LocationFile, ViewRegion, invalid_number_error, metadata, unsupported_formula_error};
use crate::OptionError;
use crate::option_parser::option_error;
use crate::raster::Size;

/// The setting names and conventions of one renderer's location files.
struct LocationFormat {
    /// Names of the settings for the center's real part, its imaginary part, the zoom and the iteration limit.
    location_settings: [&'static str; 4],
    /// Values of settings that a file may omit.
    defaults: &'static [(&'static str, &'static str)],
    /// Returns the counterclockwise rotation in degrees, and whether the image is mirrored.
    parse_orientation: fn(&FileSettings) -> Result<(f64, bool), OptionError>,
    /// Settings that select the formula, each with the values that mean z² + c.
    formula_settings: &'static [(&'static str, &'static [&'static str])],
    /// Settings that distort the image, each with the value that means no distortion.
    distortion_settings: &'static [(&'static str, &'static str)],
}

const KALLES_FRAKTALER: LocationFormat = LocationFormat {
    location_settings: ["Re", "Im", "Zoom", "Iterations"],
    defaults: &[],
    parse_orientation: |settings| {
        // Kalles Fraktaler before version 2.15 stored the angle as `Rotate`, clockwise and in radians.
        let degrees = parse_angle(settings, "RotateAngle")? - parse_angle(settings, "Rotate")?.to_degrees();
        Ok((degrees, !is_enabled(settings, "ImagPointsUp")))
    },
    formula_settings: &[("FractalType", &["0"]), ("Power", &["2"]), ("SeedR", &["0"]), ("SeedI", &["0"])],
    distortion_settings: &[("StretchAmount", "0")],
};

const FRAKTALER_3: LocationFormat = LocationFormat {
    location_settings: ["location.real", "location.imag", "location.zoom", "bailout.iterations"],
    defaults: &[("location.real", "0"), ("location.imag", "0"), ("location.zoom", "1"), ("bailout.iterations", "1024")],
    parse_orientation: |settings| {
        let degrees = parse_angle(settings, "transform.rotate")?;
        let is_flipped = is_enabled(settings, "transform.vertical_flip");
        Ok((if is_flipped { degrees } else { -degrees }, is_enabled(settings, "transform.reflect") != is_flipped))
    },
    formula_settings: &[
        ("formula.power", &["2"]),
        ("formula.abs_x", &["false"]),
        ("formula.abs_y", &["false"]),
        ("formula.neg_x", &["false"]),
        ("formula.neg_y", &["false"]),
        ("formula.opcodes", &["", "sqr add", "store sqr add", "mul add", "store mul add"]),
    ],
    distortion_settings: &[("transform.stretch_amount", "0"), ("transform.exponential_map", "false")],
};

const RUST_FRACTAL: LocationFormat = LocationFormat {
    location_settings: ["real", "imag", "zoom", "iterations"],
    defaults: &[],
    parse_orientation: |settings| Ok((parse_angle(settings, "rotate")?, true)),
    formula_settings: &[("fractal_type", &["mandelbrot"]), ("fractal_power", &["2"])],
    distortion_settings: &[],
};

/// Parses a location file for an image of this size.
pub(super) fn parse(text: &str, size: Size) -> Result<LocationFile, OptionError> {
    let (format, settings) = detect_format(text)?;
    check_formula(format, &settings)?;
    let [re_setting, im_setting, zoom_setting, iterations_setting] = format.location_settings;
    let default_for = |name: &str| format.defaults.iter().find(|(key, _)| *key == name).map(|(_, value)| *value);
    let get_or_default = |name: &str| settings.get(name).or_else(|| default_for(name));
    let get_required = |name: &str| {
        let missing_error =
            || option_error("location", format!("the file does not set {name}"), "add the missing setting to the file");
        get_or_default(name).map(str::to_owned).ok_or_else(missing_error)
    };
    let get_coordinate = |name: &str| {
        let text = get_required(name)?;
        if text.parse().is_ok_and(f64::is_finite) { Ok(text) } else { Err(invalid_number_error(name, &text)) }
    };
    let (rotation_degrees, is_mirrored) = (format.parse_orientation)(&settings)?;
    let region = ViewRegion {
        re: get_coordinate(re_setting)?,
        im: get_coordinate(im_setting)?,
        unzoomed_height: 4.0,
        zoom: get_required(zoom_setting)?,
        rotation_degrees,
        is_mirrored,
    };
    let mut location = LocationFile::from_region(region, size)
        .ok_or_else(|| invalid_number_error(zoom_setting, get_or_default(zoom_setting).unwrap_or_default()))?;
    location.options.extend(get_or_default(iterations_setting).map(|limit| ("iterations", limit.to_owned())));
    for (name, neutral_value) in format.distortion_settings {
        if let Some(value) = settings.get(name).filter(|value| !values_match(value, neutral_value)) {
            location.add_distortion_notice(&format!("{name} {}", value.escape_debug()));
        }
    }
    location.options.extend(metadata::saved_options(text, &settings));
    Ok(location)
}

fn detect_format(text: &str) -> Result<(&'static LocationFormat, FileSettings), OptionError> {
    // A format is recognized by its settings for the center and the zoom, which are the first three.
    let matches_format = |format: &LocationFormat, settings: &FileSettings| {
        format.location_settings[..3].iter().any(|name| settings.get(name).is_some())
    };
    let (reason, hint) = match (FileSettings::from_toml(text), FileSettings::from_lines(text)) {
        (Ok(toml), _) if matches_format(&FRAKTALER_3, &toml) => return Ok((&FRAKTALER_3, toml)),
        (Ok(toml), _) if matches_format(&RUST_FRACTAL, &toml) => return Ok((&RUST_FRACTAL, toml)),
        // Fraktaler-3 omits default values, so a file that shows its default view has no location settings.
        (Ok(toml), _) if toml.get("program") == Some("fraktaler-3") => return Ok((&FRAKTALER_3, toml)),
        (Err(_), lines) if matches_format(&KALLES_FRAKTALER, &lines) => return Ok((&KALLES_FRAKTALER, lines)),
        // The text resembles one of the TOML formats, so report the syntax error.
        (Err(error), _) if text.contains("real") && text.contains('=') => {
            let line_number =
                error.span().map_or(0, |span| text.as_bytes()[..span.start].split(|byte| *byte == b'\n').count());
            (format!("invalid TOML: line {line_number}: {}", error.message()), "correct that line of the file")
        }
        _ => (
            "the file does not contain a location".to_owned(),
            "use a PNG rendered by Titan, or a file saved by Kalles Fraktaler, Fraktaler-3, rust-fractal or Fractint",
        ),
    };
    Err(option_error("location", reason, hint))
}

/// Returns an error if the file selects a formula other than z² + c.
fn check_formula(format: &LocationFormat, settings: &FileSettings) -> Result<(), OptionError> {
    if is_enabled(settings, "UseHybridFormula") && !settings.get("HybridFormula").is_some_and(is_mandelbrot_hybrid) {
        return Err(unsupported_formula_error("UseHybridFormula 1"));
    }
    for (name, supported_values) in format.formula_settings {
        if let Some(value) = settings
            .get_all(name)
            .find(|value| !supported_values.iter().any(|supported| values_match(value, supported)))
        {
            return Err(unsupported_formula_error(&format!("{name} {}", value.escape_debug())));
        }
    }
    Ok(())
}

/// Returns true if a hybrid formula, Kalles Fraktaler's notation for custom formulas, is equivalent to z² + c.
///
/// The formula consists of parts that are separated by `/`. The parts that define an iteration step, called stanzas,
/// have the form `REPEATS|TERM;TERM;OPERATOR`. A term consists of four flags for absolute value and negation, a power,
/// and a complex factor.
fn is_mandelbrot_hybrid(formula: &str) -> bool {
    let is_mandelbrot_stanza = |stanza: &str| {
        let numbers: Option<Vec<f64>> =
            stanza.split(['|', ';', ',']).map(|number| number.trim().parse().ok()).collect();
        // The first term must be 1·z² with no flags. The second must have the factor 0, and be added (0) or
        // subtracted (1).
        matches!(numbers.as_deref(), Some([_, 0.0, 0.0, 0.0, 0.0, 2.0, 1.0, 0.0, _, _, _, _, _, 0.0, 0.0, 0.0 | 1.0]))
    };
    formula.contains('|') && formula.split('/').filter(|part| part.contains('|')).all(is_mandelbrot_stanza)
}

fn parse_angle(settings: &FileSettings, name: &str) -> Result<f64, OptionError> {
    let text = settings.get(name).unwrap_or("0");
    text.parse().ok().filter(|angle: &f64| angle.is_finite()).ok_or_else(|| invalid_number_error(name, text))
}

fn is_enabled(settings: &FileSettings, name: &str) -> bool {
    settings.get(name).is_some_and(|value| !values_match(value, "0") && !values_match(value, "false"))
}

/// Returns true if the values are the same text, ignoring case and spacing, or numbers that differ only by rounding.
/// `expected` must be lowercase.
fn values_match(actual: &str, expected: &str) -> bool {
    let difference = actual.parse().and_then(|actual: f64| Ok(actual - expected.parse::<f64>()?));
    actual.to_ascii_lowercase().split_whitespace().eq(expected.split_whitespace())
        || difference.is_ok_and(|difference| difference.abs() < 1e-6)
}
