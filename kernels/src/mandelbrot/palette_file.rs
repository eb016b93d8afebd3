//! Gradients that other programs have saved: `.map` of Fractint and many others, `.gpl` of GIMP, `.ugr` of Ultra Fractal, `.kfp` and `.kfr`
//! of Kalles Fraktaler.

use super::gradient::{MOST_STOPS, Stop};
use super::location::Settings;
use super::location::saved::PALETTE;
use super::palettes::{CYCLES_PER_DOUBLING, Colours, FIRST_PLACE, Mapping, NAMES, Transfer};
use crate::OptionError;
use crate::typed::{choose, refused};

/// Number of positions in a gradient of Ultra Fractal.
const UGR_POSITIONS: i32 = 400;
/// Number of positions in a gradient of Kalles Fraktaler.
const KFP_POSITIONS: f64 = 1024.0;
/// With more colors than this in a cycle, the default mapping gives noise.
const MAX_STOPS_PER_CYCLE: f64 = 32.0;

/// The contents of a palette file.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct PaletteFile {
    pub(super) colours: Colours,
    pub(super) mapping: Mapping,
}

impl PaletteFile {
    pub(super) fn new(colours: Colours) -> Self {
        Self { colours, mapping: Mapping::DEFAULT }
    }
}

/// Reads a palette file. `gradient` selects one of several in a `.ugr` file; the default is the first.
pub(super) fn parse(text: &str, gradient: Option<&str>) -> Result<PaletteFile, OptionError> {
    let settings = Settings::of_lines(text);
    let gradients = ugr_gradients(text);
    let palette = if !gradients.is_empty() {
        let names: Vec<&str> = gradients.iter().map(|(name, _)| name.as_str()).collect();
        let index = gradient.map_or(Ok(0), |name| choose("gradient", name, &names))?;
        of_ugr(&gradients[index].1).and_then(sorted).map(PaletteFile::new)
    } else if gradient.is_some() {
        return Err(no_gradients());
    } else if let Some(saved) = settings.get(PALETTE) {
        of_saved(saved)
    } else if let Some(colors) = settings.get("Colors") {
        of_kfp(colors, &settings)
    } else {
        sorted(of_map(text)?).map(PaletteFile::new)
    };
    let reason = || format!("the file does not contain a gradient of 1 to {MOST_STOPS} colors");
    palette.filter(|palette| palette.mapping.is_valid()).ok_or_else(|| unusable(reason()))
}

/// The error for `--gradient` with a palette that has no list of gradients.
pub(super) fn no_gradients() -> OptionError {
    let reason = "this option selects a gradient of an Ultra Fractal .ugr file".to_owned();
    refused("gradient", reason, "use it with --palette FILE.ugr")
}

fn unusable(reason: String) -> OptionError {
    refused("palette", reason, "use a .map, .ugr, .gpl or .kfp file; a .map file has lines such as 255 128 0")
}

fn sorted(mut stops: Vec<Stop>) -> Option<Colours> {
    stops.sort_by(|one, other| one.0.total_cmp(&other.0));
    stops.dedup_by_key(|stop| stop.0);
    (1..=MOST_STOPS).contains(&stops.len()).then_some(Colours::Own(stops))
}

/// Reads lines that start with red, green and blue. Lines that do not start with a digit are titles and comments.
fn of_map(text: &str) -> Result<Vec<Stop>, OptionError> {
    let lines =
        (1..).zip(text.lines()).flat_map(|(number, line)| line.split('\r').map(move |line| (number, line.trim())));
    let color = |(number, line): (u32, &str)| {
        let numbers = line.split([' ', '\t', ',', ';', '\u{1a}']).filter(|word| !word.is_empty());
        color(numbers).ok_or_else(|| unusable(format!("line {number}: expected three integers from 0 to 255")))
    };
    let lines = lines.filter(|(_, line)| line.starts_with(|first: char| first.is_ascii_digit()));
    lines.map(color).collect::<Result<_, _>>().map(evenly)
}

/// Reads the blue, green and red of each color, and the mapping.
fn of_kfp(colors: &str, settings: &Settings) -> Option<PaletteFile> {
    let numbers: Vec<&str> = colors.split(',').map(str::trim).filter(|word| !word.is_empty()).collect();
    let colors = numbers.chunks(3).map(|bgr| color(bgr.iter().rev().copied())).collect::<Option<_>>()?;
    let colours = sorted(evenly(colors))?;
    let number = |name: &str| settings.get(name)?.parse().ok().filter(|number: &f64| number.is_finite());
    let density = 1.0 / (KFP_POSITIONS * number("IterDiv").filter(|divisor| *divisor > 0.0).unwrap_or(1.0));
    let offset = (number("ColorOffset").unwrap_or(0.0) / KFP_POSITIONS - FIRST_PLACE).rem_euclid(1.0);
    let mapping = match settings.get("ColorMethod").or(settings.get("IterDiv").and(Some("0"))) {
        Some("0") => Mapping { transfer: Transfer::Linear, density, offset },
        Some("1") => Mapping { transfer: Transfer::SquareRoot, density, offset },
        Some("3") => {
            let density = density * std::f64::consts::LN_2 / CYCLES_PER_DOUBLING;
            Mapping { transfer: Transfer::Logarithm, density, offset }
        }
        // Titan has no equivalent of the other methods. Most of them use a distance estimate.
        _ => Mapping { offset, ..mapping_by_length(&colours) },
    };
    Some(PaletteFile { colours, mapping })
}

/// Returns a message if a Kalles Fraktaler palette uses a feature that Titan lacks.
pub(super) fn notice(text: &str) -> Option<String> {
    let settings = Settings::of_lines(text);
    let ignored = |name: &str, supported: &[&str]| {
        let value = settings.get(name).filter(|value| !supported.contains(value))?.escape_debug();
        Some(format!(
            "--palette: ignoring {name} {value}, so the colors differ from Kalles Fraktaler's; adjust them with --color-density"
        ))
    };
    ignored("ColorMethod", &["0", "1", "3"]).or_else(|| ignored("MultiColor", &["0"]))
}

/// Returns the default mapping, slowed down for a gradient with many colors.
pub(super) fn mapping_by_length(colours: &Colours) -> Mapping {
    let Colours::Own(stops) = colours else { return Mapping::DEFAULT };
    Mapping { density: (MAX_STOPS_PER_CYCLE / stops.len() as f64).min(1.0), ..Mapping::DEFAULT }
}

fn color<'t>(mut numbers: impl Iterator<Item = &'t str>) -> Option<[u8; 3]> {
    // Some programs write 256 for full intensity.
    let mut next = || numbers.next()?.parse().ok().filter(|value| *value <= 256).map(|value: u16| value.min(255) as u8);
    Some([next()?, next()?, next()?])
}

/// Spaces colors evenly.
fn evenly(colors: Vec<[u8; 3]>) -> Vec<Stop> {
    let count = colors.len() as f64;
    colors.into_iter().enumerate().map(|(number, color)| (number as f64 / count, color)).collect()
}

/// Returns the name of each entry `NAME { gradient: ... }`, and its `gradient:` section in lower case.
fn ugr_gradients(text: &str) -> Vec<(String, String)> {
    // Titles are quoted and may contain anything.
    let unquoted = |line: &str| line.split('"').step_by(2).collect::<String>() + "\n";
    let text: String = text.lines().map(unquoted).collect();
    let gradient = |entry: &str| {
        let lower = entry.to_ascii_lowercase();
        let (head, section) = lower.split_once("gradient:").filter(|(_, section)| section.contains("index="))?;
        let name = entry[..head.rfind('{').unwrap_or(0)].trim_end().lines().last().unwrap_or_default();
        Some((name.trim().to_owned(), section.split("opacity:").next()?.to_owned()))
    };
    text.split('}').filter_map(gradient).collect()
}

/// Reads pairs of `index=N color=BGR`.
fn of_ugr(section: &str) -> Option<Vec<Stop>> {
    let mut stops = Vec::new();
    let mut position = None;
    for word in section.split_whitespace() {
        match word.split_once('=') {
            // The positions of a rotated gradient are negative or beyond the end.
            Some(("index", index)) => position = Some(index.parse::<i32>().ok()?.rem_euclid(UGR_POSITIONS)),
            Some(("color", color)) => {
                let [red, green, blue, _] = color.parse::<u32>().ok()?.to_le_bytes();
                stops.push((f64::from(position.take()?) / f64::from(UGR_POSITIONS), [red, green, blue]));
            }
            _ => {}
        }
    }
    Some(stops)
}

/// Writes a palette as one line: its name, or `TRANSFER DENSITY OFFSET POSITION=RRGGBB...`.
pub(super) fn saved(PaletteFile { colours, mapping }: &PaletteFile) -> String {
    let stops = match colours {
        Colours::Named(number) => return NAMES[*number].to_owned(),
        Colours::Own(stops) => stops.iter().map(|(position, [r, g, b])| format!(" {position}={r:02x}{g:02x}{b:02x}")),
    };
    let Mapping { transfer, density, offset } = *mapping;
    format!("{} {density} {offset}{}", Transfer::ALL[transfer as usize].1, stops.collect::<String>())
}

fn of_saved(line: &str) -> Option<PaletteFile> {
    if let Some(number) = NAMES.iter().position(|name| *name == line) {
        return Some(PaletteFile::new(Colours::Named(number)));
    }
    let words: Vec<&str> = line.split_whitespace().collect();
    let ([transfer, density, offset], stops) = words.split_first_chunk()?;
    let (transfer, _) = Transfer::ALL.into_iter().find(|(_, name)| name == transfer)?;
    let stop = |word: &&str| {
        let (position, color) = word.split_once('=')?;
        let [_, red, green, blue] = u32::from_str_radix(color, 16).ok()?.to_be_bytes();
        Some((position.parse().ok().filter(|position| (0.0..1.0).contains(position))?, [red, green, blue]))
    };
    Some(PaletteFile {
        colours: sorted(stops.iter().map(stop).collect::<Option<_>>()?)?,
        mapping: Mapping { transfer, density: density.parse().ok()?, offset: offset.parse().ok()? },
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn stops(text: &str, gradient: Option<&str>) -> Result<Vec<Stop>, String> {
        match parse(text, gradient).map_err(|error| error.to_string())?.colours {
            Colours::Own(stops) => Ok(stops),
            named => panic!("{named:?}"),
        }
    }

    #[test]
    fn maps_are_read_with_their_comments() {
        let expected = Ok(vec![(0.0, [0, 0, 0]), (0.25, [9, 8, 7]), (0.5, [255, 0, 1]), (0.75, [1, 2, 3])]);
        for text in [
            "  0   0   0 The default\r\n9 8 7\r\n256 0 1\r\n\r\n1,2,3 end\r\n",
            "0 0 0\r9 8 7\r255 0 1\r1 2 3\u{1a}\n",
            "GIMP Palette\nName: Autumn\nColumns: 2\n#\n  0   0   0\tBlack\n  9 8 7\n255 0 1\n1 2 3\n\u{1a}",
        ] {
            assert_eq!(stops(text, None), expected);
        }
        for line in ["300 0 0", "1 2", "0.1 0.2 0.3"] {
            let error = stops(&format!("0 0 0\n{line}\n"), None).unwrap_err();
            assert_eq!(error, "--palette: line 2: expected three integers from 0 to 255");
        }
        assert!(["", "fire\n", "<svg>\n"].iter().all(|text| stops(text, None).is_err()));
    }

    #[test]
    fn a_gradient_of_a_ugr_file_is_chosen_by_name_or_number() {
        let text = "Evening {\r\ngradient:\r\n  title=\"Evening } index=7\" smooth=yes rotation=3\r\n  index=100 color=255\r\n  \
                    index=-100 color=16711680 index=0 color=65280\r\nopacity:\r\n  smooth=no index=0 opacity=255\r\n}\r\n\
                    Other one {\ngradient:\n index=200 color=1\n}\n";
        assert_eq!(stops(text, None), Ok(vec![(0.0, [0, 255, 0]), (0.25, [255, 0, 0]), (0.75, [0, 0, 255])]));
        for name in ["other one", "2"] {
            assert_eq!(stops(text, Some(name)), Ok(vec![(0.5, [1, 0, 0])]));
        }
        let hint = parse(text, Some("3")).unwrap_err().hint.unwrap();
        assert_eq!(hint, "expected a number from 1 to 2, or one of Evening, Other one");
        assert_eq!(parse("0 0 0\n", Some("1")), Err(no_gradients()));
    }

    #[test]
    fn kalles_fraktaler_colors_start_with_blue() {
        let expected = Ok(vec![(0.0, [0, 0, 255]), (0.5, [3, 2, 1])]);
        assert_eq!(stops("Re: 0\r\n3 4 5\r\nColors: 255,0,0,1,2,3,\r\nSmooth: 1\r\n", None), expected);
        assert!(stops("Colors: 255,0,0,1\n", None).is_err());
    }

    #[test]
    fn kalles_fraktaler_palettes_set_density_and_offset() {
        let mapping = |method: u32| {
            let text =
                format!("IterDiv: 2\nColorOffset: 960\nColorMethod: {method}\nColors: {}\n", "1,2,3,".repeat(128));
            parse(&text, None).unwrap().mapping
        };
        assert_eq!(mapping(0), Mapping { transfer: Transfer::Linear, density: 1.0 / 2048.0, offset: 0.125 });
        assert_eq!([notice("ColorMethod: 0\n").is_some(), notice("ColorMethod: 7\n").is_some()], [false, true]);
        assert_eq!(mapping(7), Mapping { transfer: Transfer::Logarithm, density: 0.25, offset: 0.125 });
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(39), ..ProptestConfig::default() })]

        #[test]
        fn what_can_be_read_can_be_saved(
            text in "(gradient:| index=| color=|Colors: |\nIterDiv: |[0-9],[0-9],[0-9],|[0-9 \n={}é-]){0,12}"
        ) {
            if let Ok(palette) = parse(&text, None) {
                prop_assert_eq!(parse(&format!("{PALETTE}: {}\n", saved(&palette)), None), Ok(palette));
            }
        }
    }
}
