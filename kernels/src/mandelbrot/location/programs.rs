//! Reads the location files of Kalles Fraktaler (`.kfr`), Fraktaler-3 and rust-fractal (both `.toml`).

use super::{Location, Region, Settings, invalid, other_formula, saved};
use crate::OptionError;
use crate::picture::Size;
use crate::typed::refused;

/// The names that a program gives to its settings.
struct Program {
    /// The center's real and imaginary part, the zoom and the iteration limit.
    location: [&'static str; 4],
    /// Values of settings that a file may omit.
    defaults: &'static [(&'static str, &'static str)],
    /// Returns the rotation in degrees, and whether the image is mirrored.
    orientation: fn(&Settings) -> Result<(f64, bool), OptionError>,
    /// Settings that select the formula, and the values that mean z² + c.
    formula: &'static [(&'static str, &'static [&'static str])],
    /// Settings that distort the image, and the value that does not.
    distortion: &'static [(&'static str, &'static str)],
}

const KALLES_FRAKTALER: Program = Program {
    location: ["Re", "Im", "Zoom", "Iterations"],
    defaults: &[],
    orientation: |settings| {
        // Before version 2.15, the angle was `Rotate`, clockwise and in radians.
        let degrees = angle(settings, "RotateAngle")? - angle(settings, "Rotate")?.to_degrees();
        Ok((degrees, !is_set(settings, "ImagPointsUp")))
    },
    formula: &[("FractalType", &["0"]), ("Power", &["2"]), ("SeedR", &["0"]), ("SeedI", &["0"])],
    distortion: &[("StretchAmount", "0")],
};

const FRAKTALER_3: Program = Program {
    location: ["location.real", "location.imag", "location.zoom", "bailout.iterations"],
    defaults: &[("location.real", "0"), ("location.imag", "0"), ("location.zoom", "1"), ("bailout.iterations", "1024")],
    orientation: |settings| {
        let degrees = angle(settings, "transform.rotate")?;
        let is_flipped = is_set(settings, "transform.vertical_flip");
        Ok((if is_flipped { degrees } else { -degrees }, is_set(settings, "transform.reflect") != is_flipped))
    },
    formula: &[
        ("formula.power", &["2"]),
        ("formula.abs_x", &["false"]),
        ("formula.abs_y", &["false"]),
        ("formula.neg_x", &["false"]),
        ("formula.neg_y", &["false"]),
        ("formula.opcodes", &["", "sqr add", "store sqr add", "mul add", "store mul add"]),
    ],
    distortion: &[("transform.stretch_amount", "0"), ("transform.exponential_map", "false")],
};

const RUST_FRACTAL: Program = Program {
    location: ["real", "imag", "zoom", "iterations"],
    defaults: &[],
    orientation: |settings| Ok((angle(settings, "rotate")?, true)),
    formula: &[("fractal_type", &["mandelbrot"]), ("fractal_power", &["2"])],
    distortion: &[],
};

/// Reads the location of an image of this size.
pub(super) fn read(text: &str, size: Size) -> Result<Location, OptionError> {
    let (program, settings) = recognize(text)?;
    check_formula(program, &settings)?;
    let [re, im, zoom, iterations] = program.location;
    let default = |name: &str| program.defaults.iter().find(|(known, _)| *known == name).map(|(_, value)| *value);
    let get = |name: &str| settings.get(name).or_else(|| default(name));
    let required = |name: &str| {
        let missing =
            || refused("location", format!("the file does not set {name}"), "add the missing setting to the file");
        get(name).map(str::to_owned).ok_or_else(missing)
    };
    let coordinate = |name: &str| {
        let text = required(name)?;
        if text.parse().is_ok_and(f64::is_finite) { Ok(text) } else { Err(invalid(name, &text)) }
    };
    let (degrees, is_mirrored) = (program.orientation)(&settings)?;
    let region =
        Region { re: coordinate(re)?, im: coordinate(im)?, height: 4.0, zoom: required(zoom)?, degrees, is_mirrored };
    let mut location = Location::of_region(region, size).ok_or_else(|| invalid(zoom, get(zoom).unwrap_or_default()))?;
    location.options.extend(get(iterations).map(|limit| ("iterations", limit.to_owned())));
    for (name, neutral) in program.distortion {
        if let Some(value) = settings.get(name).filter(|value| !is_same(value, neutral)) {
            location.ignore(&format!("{name} {}", value.escape_debug()));
        }
    }
    location.options.extend(saved::options(text, &settings));
    Ok(location)
}

fn recognize(text: &str) -> Result<(&'static Program, Settings), OptionError> {
    let is_by =
        |program: &Program, settings: &Settings| program.location[..3].iter().any(|name| settings.get(name).is_some());
    let (reason, hint) = match (Settings::of_toml(text), Settings::of_lines(text)) {
        (Ok(toml), _) if is_by(&FRAKTALER_3, &toml) => return Ok((&FRAKTALER_3, toml)),
        (Ok(toml), _) if is_by(&RUST_FRACTAL, &toml) => return Ok((&RUST_FRACTAL, toml)),
        // Fraktaler-3 omits default values, so its initial view has no location.
        (Ok(toml), _) if toml.get("program") == Some("fraktaler-3") => return Ok((&FRAKTALER_3, toml)),
        (Err(_), lines) if is_by(&KALLES_FRAKTALER, &lines) => return Ok((&KALLES_FRAKTALER, lines)),
        (Err(error), _) if text.contains("real") && text.contains('=') => {
            let line =
                error.span().map_or(0, |span| text.as_bytes()[..span.start].split(|byte| *byte == b'\n').count());
            (format!("invalid TOML: line {line}: {}", error.message()), "correct that line of the file")
        }
        _ => (
            "the file does not contain a location".to_owned(),
            "use a PNG rendered by Titan, or a file saved by Kalles Fraktaler, Fraktaler-3, rust-fractal or Fractint",
        ),
    };
    Err(refused("location", reason, hint))
}

fn check_formula(program: &Program, settings: &Settings) -> Result<(), OptionError> {
    if is_set(settings, "UseHybridFormula") && !settings.get("HybridFormula").is_some_and(is_plain_hybrid) {
        return Err(other_formula("UseHybridFormula 1"));
    }
    for (name, plain) in program.formula {
        if let Some(value) = settings.all(name).find(|value| !plain.iter().any(|plain| is_same(value, plain))) {
            return Err(other_formula(&format!("{name} {}", value.escape_debug())));
        }
    }
    Ok(())
}

/// True if a hybrid formula of Kalles Fraktaler is z² + c. Its stanzas have the form `REPEATS|TERM;TERM;OPERATOR`, and a term is four
/// flags for folds, a power and a complex factor.
fn is_plain_hybrid(formula: &str) -> bool {
    let is_plain = |stanza: &str| {
        let numbers: Option<Vec<f64>> =
            stanza.split(['|', ';', ',']).map(|number| number.trim().parse().ok()).collect();
        matches!(numbers.as_deref(), Some([_, 0.0, 0.0, 0.0, 0.0, 2.0, 1.0, 0.0, _, _, _, _, _, 0.0, 0.0, 0.0 | 1.0]))
    };
    formula.contains('|') && formula.split('/').filter(|part| part.contains('|')).all(is_plain)
}

fn angle(settings: &Settings, name: &str) -> Result<f64, OptionError> {
    let text = settings.get(name).unwrap_or("0");
    text.parse().ok().filter(|angle: &f64| angle.is_finite()).ok_or_else(|| invalid(name, text))
}

fn is_set(settings: &Settings, name: &str) -> bool {
    settings.get(name).is_some_and(|value| !is_same(value, "0") && !is_same(value, "false"))
}

/// True if both are the same words, or numbers that differ only by rounding.
fn is_same(one: &str, other: &str) -> bool {
    let difference = one.parse().and_then(|one: f64| Ok(one - other.parse::<f64>()?));
    one.to_ascii_lowercase().split_whitespace().eq(other.split_whitespace())
        || difference.is_ok_and(|difference| difference.abs() < 1e-6)
}
