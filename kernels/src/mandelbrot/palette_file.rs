//! Parses the palette files of other programs, and the one-line format in which Titan saves a palette.
//!
//! The supported files are `.map` (Fractint and many others), `.gpl` (GIMP), `.ugr` (Ultra Fractal), and `.kfp` and
//! `.kfr` (Kalles Fraktaler).

use super::gradient::{ColorStop, MAX_STOPS};
use super::location::FileSettings;
use super::location::metadata::PALETTE_KEY;
use super::palettes::{BASE_OFFSET, BUILTIN_NAMES, CYCLES_PER_DOUBLING, ColorMapping, PaletteSource, TransferFunction};
use crate::OptionError;
use crate::option_parser::{option_error, parse_list_item};

/// Length of an Ultra Fractal gradient, in the units of its `index` values.
const UGR_POSITIONS: i32 = 400;
/// Length of a Kalles Fraktaler gradient, in the units of its `ColorOffset` setting.
const KFP_POSITIONS: f64 = 1024.0;
/// Gradients with more color stops than this look noisy at the default density (rate of repetition).
const MAX_STOPS_PER_CYCLE: f64 = 32.0;

/// A palette together with its mapping from iteration counts to gradient positions, which a palette file may specify.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct PaletteConfig {
    pub(super) source: PaletteSource,
    pub(super) mapping: ColorMapping,
}

impl PaletteConfig {
    pub(super) fn new(source: PaletteSource) -> Self {
        Self { source, mapping: ColorMapping::DEFAULT }
    }
}

/// Parses a palette file. `gradient_name` selects a gradient of a `.ugr` file; the default is the first.
pub(super) fn parse(text: &str, gradient_name: Option<&str>) -> Result<PaletteConfig, OptionError> {
    let settings = FileSettings::from_lines(text);
    let gradients = split_ugr_gradients(text);
    let palette = if !gradients.is_empty() {
        let names: Vec<&str> = gradients.iter().map(|(name, _)| name.as_str()).collect();
        let index = gradient_name.map_or(Ok(0), |name| parse_list_item("gradient", name, &names))?;
        parse_ugr(&gradients[index].1).and_then(gradient_from_stops).map(PaletteConfig::new)
    } else if gradient_name.is_some() {
        return Err(no_gradients_error());
    } else if let Some(line) = settings.get(PALETTE_KEY) {
        parse_saved(line)
    } else if let Some(colors) = settings.get("Colors") {
        parse_kfp(colors, &settings)
    } else {
        gradient_from_stops(parse_map(text)?).map(PaletteConfig::new)
    };
    let reason = || format!("the file does not contain a gradient of 1 to {MAX_STOPS} colors");
    palette.filter(|palette| palette.mapping.is_valid()).ok_or_else(|| invalid_palette_error(reason()))
}

/// Returns the error for using `--gradient` with a palette that is not a `.ugr` file.
pub(super) fn no_gradients_error() -> OptionError {
    let reason = "this option selects a gradient of an Ultra Fractal .ugr file".to_owned();
    option_error("gradient", reason, "use it with --palette FILE.ugr")
}

fn invalid_palette_error(reason: String) -> OptionError {
    option_error("palette", reason, "use a .map, .ugr, .gpl or .kfp file; a .map file has lines such as 255 128 0")
}

/// Sorts the stops and drops duplicate positions. Returns `None` if there are no stops or too many.
fn gradient_from_stops(mut stops: Vec<ColorStop>) -> Option<PaletteSource> {
    stops.sort_by(|a, b| a.0.total_cmp(&b.0));
    stops.dedup_by_key(|stop| stop.0);
    (1..=MAX_STOPS).contains(&stops.len()).then_some(PaletteSource::Custom(stops))
}

/// Parses a `.map` or `.gpl` file, whose lines start with red, green and blue. Lines that do not start with a digit are
/// titles or comments.
fn parse_map(text: &str) -> Result<Vec<ColorStop>, OptionError> {
    let numbered_lines = (1..)
        .zip(text.lines())
        .flat_map(|(line_number, line)| line.split('\r').map(move |line| (line_number, line.trim())));
    let parse_line = |(line_number, line): (u32, &str)| {
        // 0x1A is the end-of-file marker of DOS text files.
        let channels = line.split([' ', '\t', ',', ';', '\u{1a}']).filter(|token| !token.is_empty());
        parse_rgb(channels)
            .ok_or_else(|| invalid_palette_error(format!("line {line_number}: expected three integers from 0 to 255")))
    };
    let color_lines = numbered_lines.filter(|(_, line)| line.starts_with(|first: char| first.is_ascii_digit()));
    color_lines.map(parse_line).collect::<Result<_, _>>().map(evenly_spaced_stops)
}

/// Parses a Kalles Fraktaler palette. `channel_list` holds the comma-separated channels of each color in BGR order, and
/// `settings` holds the mapping.
fn parse_kfp(channel_list: &str, settings: &FileSettings) -> Option<PaletteConfig> {
    let channels: Vec<&str> = channel_list.split(',').map(str::trim).filter(|token| !token.is_empty()).collect();
    let colors = channels.chunks(3).map(|bgr| parse_rgb(bgr.iter().rev().copied())).collect::<Option<_>>()?;
    let source = gradient_from_stops(evenly_spaced_stops(colors))?;
    let get_number = |name: &str| settings.get(name)?.parse().ok().filter(|number: &f64| number.is_finite());
    let density = 1.0 / (KFP_POSITIONS * get_number("IterDiv").filter(|divisor| *divisor > 0.0).unwrap_or(1.0));
    // Coloring always adds `BASE_OFFSET`, so subtract it here to reproduce the file's offset.
    let offset = (get_number("ColorOffset").unwrap_or(0.0) / KFP_POSITIONS - BASE_OFFSET).rem_euclid(1.0);
    // A file that has `IterDiv` but no `ColorMethod` uses method 0.
    let mapping = match settings.get("ColorMethod").or(settings.get("IterDiv").and(Some("0"))) {
        Some("0") => ColorMapping { transfer: TransferFunction::Linear, density, offset },
        Some("1") => ColorMapping { transfer: TransferFunction::SquareRoot, density, offset },
        Some("3") => {
            let density = density * std::f64::consts::LN_2 / CYCLES_PER_DOUBLING;
            ColorMapping { transfer: TransferFunction::Logarithm, density, offset }
        }
        // Titan has no equivalent of the other methods, most of which color by the estimated distance to the set.
        _ => ColorMapping { offset, ..mapping_for_stop_count(&source) },
    };
    Some(PaletteConfig { source, mapping })
}

/// Returns a message if a Kalles Fraktaler palette uses a feature that Titan lacks.
pub(super) fn unsupported_feature_notice(text: &str) -> Option<String> {
    let settings = FileSettings::from_lines(text);
    let notice_for = |name: &str, supported: &[&str]| {
        let value = settings.get(name).filter(|value| !supported.contains(value))?.escape_debug();
        Some(format!(
            "--palette: ignoring {name} {value}, so the colors differ from Kalles Fraktaler's; adjust them with --color-density"
        ))
    };
    notice_for("ColorMethod", &["0", "1", "3"]).or_else(|| notice_for("MultiColor", &["0"]))
}

/// Returns the default mapping, with a lower density if the gradient has many stops.
pub(super) fn mapping_for_stop_count(source: &PaletteSource) -> ColorMapping {
    let PaletteSource::Custom(stops) = source else { return ColorMapping::DEFAULT };
    ColorMapping { density: (MAX_STOPS_PER_CYCLE / stops.len() as f64).min(1.0), ..ColorMapping::DEFAULT }
}

fn parse_rgb<'t>(mut channels: impl Iterator<Item = &'t str>) -> Option<[u8; 3]> {
    // Some programs write 256 for full intensity.
    let mut next_channel =
        || channels.next()?.parse().ok().filter(|value| *value <= 256).map(|value: u16| value.min(255) as u8);
    Some([next_channel()?, next_channel()?, next_channel()?])
}

/// Converts colors to evenly spaced stops.
fn evenly_spaced_stops(colors: Vec<[u8; 3]>) -> Vec<ColorStop> {
    let count = colors.len() as f64;
    colors.into_iter().enumerate().map(|(index, color)| (index as f64 / count, color)).collect()
}

/// Returns the name and the lowercased `gradient:` section of each entry `NAME { gradient: ... }` in a `.ugr` file.
fn split_ugr_gradients(text: &str) -> Vec<(String, String)> {
    // Remove quoted titles first, because they may contain braces and keywords.
    let strip_quoted = |line: &str| line.split('"').step_by(2).collect::<String>() + "\n";
    let text: String = text.lines().map(strip_quoted).collect();
    let parse_entry = |entry: &str| {
        let lowercase = entry.to_ascii_lowercase();
        let (header, section) = lowercase.split_once("gradient:").filter(|(_, section)| section.contains("index="))?;
        let name = entry[..header.rfind('{').unwrap_or(0)].trim_end().lines().last().unwrap_or_default();
        Some((name.trim().to_owned(), section.split("opacity:").next()?.to_owned()))
    };
    text.split('}').filter_map(parse_entry).collect()
}

/// Parses the `index=N color=C` pairs of a `gradient:` section. Each color is 0xBBGGRR, written in decimal.
fn parse_ugr(section: &str) -> Option<Vec<ColorStop>> {
    let mut stops = Vec::new();
    let mut position = None;
    for token in section.split_whitespace() {
        match token.split_once('=') {
            // In a rotated gradient, positions can be negative or past the end.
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

/// Formats a palette as one line: the name of a built-in palette, or `TRANSFER DENSITY OFFSET POSITION=RRGGBB...`.
pub(super) fn format_saved(PaletteConfig { source, mapping }: &PaletteConfig) -> String {
    let formatted_stops = match source {
        PaletteSource::Builtin(index) => return BUILTIN_NAMES[*index].to_owned(),
        PaletteSource::Custom(stops) => {
            stops.iter().map(|(position, [r, g, b])| format!(" {position}={r:02x}{g:02x}{b:02x}"))
        }
    };
    let ColorMapping { transfer, density, offset } = *mapping;
    format!("{} {density} {offset}{}", TransferFunction::ALL[transfer as usize].1, formatted_stops.collect::<String>())
}

/// Parses a line written by [`format_saved`].
fn parse_saved(line: &str) -> Option<PaletteConfig> {
    if let Some(index) = BUILTIN_NAMES.iter().position(|name| *name == line) {
        return Some(PaletteConfig::new(PaletteSource::Builtin(index)));
    }
    let tokens: Vec<&str> = line.split_whitespace().collect();
    let ([transfer, density, offset], stops) = tokens.split_first_chunk()?;
    let (transfer, _) = TransferFunction::ALL.into_iter().find(|(_, name)| name == transfer)?;
    let parse_stop = |token: &&str| {
        let (position, color) = token.split_once('=')?;
        let [_, red, green, blue] = u32::from_str_radix(color, 16).ok()?.to_be_bytes();
        Some((position.parse().ok().filter(|position| (0.0..1.0).contains(position))?, [red, green, blue]))
    };
    Some(PaletteConfig {
        source: gradient_from_stops(stops.iter().map(parse_stop).collect::<Option<_>>()?)?,
        mapping: ColorMapping { transfer, density: density.parse().ok()?, offset: offset.parse().ok()? },
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse_stops(text: &str, gradient_name: Option<&str>) -> Result<Vec<ColorStop>, String> {
        match parse(text, gradient_name).map_err(|error| error.to_string())?.source {
            PaletteSource::Custom(stops) => Ok(stops),
            builtin => panic!("{builtin:?}"),
        }
    }

    #[test]
    fn parses_map_and_gpl_files_with_comments() {
        let expected = Ok(vec![(0.0, [0, 0, 0]), (0.25, [9, 8, 7]), (0.5, [255, 0, 1]), (0.75, [1, 2, 3])]);
        for text in [
            "  0   0   0 The default\r\n9 8 7\r\n256 0 1\r\n\r\n1,2,3 end\r\n",
            "0 0 0\r9 8 7\r255 0 1\r1 2 3\u{1a}\n",
            "GIMP Palette\nName: Autumn\nColumns: 2\n#\n  0   0   0\tBlack\n  9 8 7\n255 0 1\n1 2 3\n\u{1a}",
        ] {
            assert_eq!(parse_stops(text, None), expected);
        }
        for line in ["300 0 0", "1 2", "0.1 0.2 0.3"] {
            let error = parse_stops(&format!("0 0 0\n{line}\n"), None).unwrap_err();
            assert_eq!(error, "--palette: line 2: expected three integers from 0 to 255");
        }
        assert!(["", "fire\n", "<svg>\n"].iter().all(|text| parse_stops(text, None).is_err()));
    }

    #[test]
    fn selects_ugr_gradient_by_name_or_number() {
        let text = "Evening {\r\ngradient:\r\n  title=\"Evening } index=7\" smooth=yes rotation=3\r\n  index=100 color=255\r\n  \
                    index=-100 color=16711680 index=0 color=65280\r\nopacity:\r\n  smooth=no index=0 opacity=255\r\n}\r\n\
                    Other one {\ngradient:\n index=200 color=1\n}\n";
        assert_eq!(parse_stops(text, None), Ok(vec![(0.0, [0, 255, 0]), (0.25, [255, 0, 0]), (0.75, [0, 0, 255])]));
        for name in ["other one", "2"] {
            assert_eq!(parse_stops(text, Some(name)), Ok(vec![(0.5, [1, 0, 0])]));
        }
        let hint = parse(text, Some("3")).unwrap_err().hint.unwrap();
        assert_eq!(hint, "expected a number from 1 to 2, or one of Evening, Other one");
        assert_eq!(parse("0 0 0\n", Some("1")), Err(no_gradients_error()));
    }

    #[test]
    fn kfp_colors_are_in_bgr_order() {
        let expected = Ok(vec![(0.0, [0, 0, 255]), (0.5, [3, 2, 1])]);
        assert_eq!(parse_stops("Re: 0\r\n3 4 5\r\nColors: 255,0,0,1,2,3,\r\nSmooth: 1\r\n", None), expected);
        assert!(parse_stops("Colors: 255,0,0,1\n", None).is_err());
    }

    #[test]
    fn kfp_sets_density_and_offset() {
        let mapping_for_method = |method: u32| {
            let text =
                format!("IterDiv: 2\nColorOffset: 960\nColorMethod: {method}\nColors: {}\n", "1,2,3,".repeat(128));
            parse(&text, None).unwrap().mapping
        };
        assert_eq!(
            mapping_for_method(0),
            ColorMapping { transfer: TransferFunction::Linear, density: 1.0 / 2048.0, offset: 0.125 }
        );
        assert_eq!(
            [
                unsupported_feature_notice("ColorMethod: 0\n").is_some(),
                unsupported_feature_notice("ColorMethod: 7\n").is_some()
            ],
            [false, true]
        );
        assert_eq!(
            mapping_for_method(7),
            ColorMapping { transfer: TransferFunction::Logarithm, density: 0.25, offset: 0.125 }
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(39), ..ProptestConfig::default() })]

        #[test]
        fn parsed_palettes_round_trip(
            text in "(gradient:| index=| color=|Colors: |\nIterDiv: |[0-9],[0-9],[0-9],|[0-9 \n={}é-]){0,12}"
        ) {
            if let Ok(palette) = parse(&text, None) {
                prop_assert_eq!(parse(&format!("{PALETTE_KEY}: {}\n", format_saved(&palette)), None), Ok(palette));
            }
        }
    }
}
