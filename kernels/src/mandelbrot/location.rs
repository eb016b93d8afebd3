//! Places that other programs have saved: parameter files of Kalles Fraktaler (`.kfr`) and Fraktaler-3 (`.toml`).

use toml::de::{DeTable, DeValue};

use crate::OptionError;
use crate::typed::refused;

/// A place of such a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Location {
    /// Centre of the picture, as for `--center`.
    pub(super) center: String,
    /// Span of the real axis, as for `--width`.
    pub(super) width: String,
    /// Limit of iterations, as for `--iterations`.
    pub(super) iterations: Option<String>,
}

/// Names and values of settings, in the order of the file.
type Settings = Vec<(String, String)>;

/// Names that a program gives to its settings.
struct Program {
    /// The centre's parts, the zoom and the limit of iterations.
    place: [&'static str; 4],
    /// Setting that turns the imaginary axis, and its value if that points down.
    points_down: (&'static str, &'static str),
    /// Values of settings that the file may leave out.
    defaults: &'static [(&'static str, &'static str)],
    /// Settings that change the picture in ways that titan can't, and their values if they don't.
    neutral: &'static [(&'static str, &'static str)],
}

const KALLES_FRAKTALER: Program = Program {
    place: ["Re", "Im", "Zoom", "Iterations"],
    points_down: ("ImagPointsUp", "0"),
    defaults: &[("ImagPointsUp", "0")],
    neutral: &[
        ("FractalType", "0"),
        ("Power", "2"),
        ("UseHybridFormula", "0"),
        ("SeedR", "0"),
        ("SeedI", "0"),
        ("RotateAngle", "0"),
        ("StretchAmount", "0"),
        // Older files turn and stretch the picture with these.
        ("Rotate", "0"),
        ("Ratio", "360"),
    ],
};

const FRAKTALER_3: Program = Program {
    place: ["location.real", "location.imag", "location.zoom", "bailout.iterations"],
    points_down: ("transform.reflect", "true"),
    defaults: &[
        ("location.real", "0"),
        ("location.imag", "0"),
        ("location.zoom", "1"),
        ("bailout.iterations", "1024"),
        ("transform.reflect", "false"),
    ],
    neutral: &[
        ("transform.rotate", "0"),
        ("transform.stretch_amount", "0"),
        ("transform.exponential_map", "false"),
        ("transform.vertical_flip", "false"),
        ("formula.power", "2"),
        ("formula.abs_x", "false"),
        ("formula.abs_y", "false"),
        ("formula.neg_x", "false"),
        ("formula.neg_y", "false"),
        ("formula.opcodes", ""),
    ],
};

impl Location {
    /// Reads the place of a picture of this size.
    pub(super) fn parse(text: &str, size: (u32, u32)) -> Result<Self, OptionError> {
        // No `.kfr` file is TOML.
        let (program, mut settings) = match DeTable::parse(text) {
            Ok(table) => (FRAKTALER_3, of_toml(table.get_ref())),
            Err(_) => (KALLES_FRAKTALER, of_kfr(text)),
        };
        let [re, im, zoom, iterations] = program.place;
        if !settings.iter().any(|(name, _)| [re, im, zoom].contains(&name.as_str())) {
            let hint = "expected lines such as Re: -1.25, Im: 0.02 and Zoom: 1e50, or location.real = \"-1.25\"";
            return Err(refused("location", "the file does not contain a location".to_owned(), hint));
        }
        for (name, neutral) in program.neutral {
            if let Some((_, value)) = settings.iter().find(|(known, value)| known == name && !is_same(value, neutral)) {
                let hint = "to render this location, remove the setting from the file";
                return Err(refused("location", format!("unsupported setting: {name} {value}"), hint));
            }
        }
        settings.extend(program.defaults.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
        let part = |text: &str| text.parse().is_ok_and(f64::is_finite).then(|| text.to_owned());
        let (re, im) = (read(&settings, re, part)?, read(&settings, im, part)?);
        let width = read(&settings, zoom, |zoom| width(zoom, size))?;
        // The set is symmetric: upside down it looks as on the other side of the real axis.
        let is_down = find(&settings, program.points_down.0).is_some_and(|value| is_same(value, program.points_down.1));
        let im = if is_down { negated(&im) } else { im };
        Ok(Self { center: format!("{re},{im}"), width, iterations: find(&settings, iterations).map(str::to_owned) })
    }
}

/// Reads lines such as `Re: -1.25`.
fn of_kfr(text: &str) -> Settings {
    let settings = text.lines().filter_map(|line| line.split_once(':'));
    settings.map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned())).collect()
}

/// Returns the values of all tables, with dotted names such as `location.real`.
fn of_toml(table: &DeTable<'_>) -> Settings {
    let mut settings = Vec::new();
    table.iter().for_each(|(name, value)| add(name.get_ref(), value.get_ref(), &mut settings));
    settings
}

fn add(name: &str, value: &DeValue<'_>, settings: &mut Settings) {
    let text = match value {
        DeValue::Table(table) => {
            return table.iter().for_each(|(below, value)| {
                add(&format!("{name}.{}", below.get_ref()), value.get_ref(), settings);
            });
        }
        // Each formula of a list has the same names.
        DeValue::Array(items) => return items.iter().for_each(|item| add(name, item.get_ref(), settings)),
        DeValue::String(text) => text.to_string(),
        DeValue::Integer(number) => number.to_string(),
        DeValue::Float(number) => number.to_string(),
        DeValue::Boolean(value) => value.to_string(),
        DeValue::Datetime(time) => time.to_string(),
    };
    settings.push((name.to_owned(), text));
}

fn find<'s>(settings: &'s Settings, wanted: &str) -> Option<&'s str> {
    settings.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.as_str())
}

fn read<T>(settings: &Settings, name: &str, parse: impl FnOnce(&str) -> Option<T>) -> Result<T, OptionError> {
    let missing =
        || refused("location", format!("the file does not set {name}"), "add the missing setting to the file");
    let text = find(settings, name).ok_or_else(missing)?;
    parse(text).ok_or_else(|| refused("location", format!("invalid value '{text}' for {name}"), "expected a number"))
}

/// True if both are the same word, or numbers that differ by no more than rounding.
fn is_same(one: &str, other: &str) -> bool {
    let difference = one.parse().and_then(|one: f64| Ok(one - other.parse::<f64>()?));
    one == other || difference.is_ok_and(|difference| difference.abs() < 1e-6)
}

fn negated(number: &str) -> String {
    number.strip_prefix('-').map_or_else(|| format!("-{}", number.trim_start_matches('+')), str::to_owned)
}

/// Returns the width of a picture that is 4 / `zoom` high. A zoom may be beyond the range of f64.
fn width(zoom: &str, (columns, rows): (u32, u32)) -> Option<String> {
    let (digits, exponent) = zoom.split_once(['e', 'E']).unwrap_or((zoom, "0"));
    let (digits, exponent): (f64, i32) = (digits.parse().ok()?, exponent.parse().ok()?);
    let width = 4.0 * f64::from(columns) / f64::from(rows) / digits;
    (width > 0.0 && width.is_finite()).then(|| format!("{width}e{}", -i64::from(exponent)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<(String, String, Option<String>), String> {
        let location = Location::parse(text, (1600, 1000)).map_err(|error| error.to_string())?;
        Ok((location.center, location.width, location.iterations))
    }

    fn place(center: &str, width: &str, iterations: &str) -> Result<(String, String, Option<String>), String> {
        Ok((center.to_owned(), width.to_owned(), Some(iterations.to_owned())))
    }

    #[test]
    fn files_of_kalles_fraktaler_are_read_by_their_own_names() {
        let file = "Re: -1.75\r\nIm: 0.01\r\nZoom: 2.5E500\r\nIterations: 3000\r\nIterDiv: 0.5\r\nColors: 0,0,41,\r\n\
                    Power: 2\r\nFractalType: 0\r\nreal: 1\r\nimag: 1\r\nSeedR: 0\r\nRotateAngle: -1e-15\r\n";
        assert_eq!(read(file), place("-1.75,-0.01", "2.56e-500", "3000"));
        assert_eq!(read(&format!("{file}ImagPointsUp: 1\r\n")), place("-1.75,0.01", "2.56e-500", "3000"));
        assert_eq!(read("Re: 1\nIm: -2\nZoom: 1.0E+006\n"), Ok(("1,2".to_owned(), "6.4e-6".to_owned(), None)));
    }

    #[test]
    fn files_of_fraktaler_3_are_read_as_toml() {
        let saved = "program = \"fraktaler-3\"\nlocation.real = \"\"\"\n-1.7\\\n5\\\n\"\"\"\nlocation.imag = \"0.01\" # up\n\
                     location.zoom = \"2.5e500\"\nreference.real = \"-1.7\"\nbailout.iterations = 3_000\n\
                     bailout.maximum_reference_iterations = 7\nformula = [\n{power = 2},\n]\n";
        assert_eq!(read(saved), place("-1.75,0.01", "2.56e-500", "3000"));
        let turned = "[location]\nreal = '-1.75'\nimag = '0.01'\n[transform]\nreflect = true\nrotate = 0.0\n";
        assert_eq!(read(turned), place("-1.75,-0.01", "6.4e0", "1024"));
        assert_eq!(read("location.zoom = '4'"), place("0,0", "1.6e0", "1024"));
    }

    #[test]
    fn what_titan_cannot_draw_is_named() {
        let kalles = "Re: 1\nIm: 2\nZoom: 3\n";
        let fraktaler = "location.real = '1'\n";
        for (file, said) in [
            (format!("{kalles}FractalType: 1\n"), "unsupported setting: FractalType 1"),
            (format!("{kalles}Power: 5\n"), "unsupported setting: Power 5"),
            (format!("{kalles}RotateAngle: 90\n"), "unsupported setting: RotateAngle 90"),
            (
                format!("{fraktaler}transform.stretch_amount = 3.5\n"),
                "unsupported setting: transform.stretch_amount 3.5",
            ),
            (
                format!("{fraktaler}[[formula]]\npower = 3\n[[formula]]\npower = 2\n"),
                "unsupported setting: formula.power 3",
            ),
            (
                format!("{fraktaler}formula = [\n{{opcodes = 'sqr add'}},\n]\n"),
                "unsupported setting: formula.opcodes sqr add",
            ),
            ("Re: 1,5\nIm: 2\nZoom: 3\n".to_owned(), "invalid value '1,5' for Re"),
            ("Re: 1\nIm: 2\nZoom: 0\n".to_owned(), "invalid value '0' for Zoom"),
            ("Re: 1\nIm: 2\n".to_owned(), "the file does not set Zoom"),
            ("Power: 2\n".to_owned(), "the file does not contain a location"),
            ("a = 1\n".to_owned(), "the file does not contain a location"),
        ] {
            assert_eq!(read(&file), Err(format!("--location: {said}")));
        }
    }
}
