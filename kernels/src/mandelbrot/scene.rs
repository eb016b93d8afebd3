//! Resolves the options of an image. The command line takes precedence over the `--location` file, and that over the `--view` preset.

use std::sync::Arc;

use super::coloring::Coloring;
use super::deep::{Decimal, Orbit, Place};
use super::grid::Point;
use super::limit::Sample;
use super::location::Location;
use super::location::saved::{self, Coordinates};
use super::options::{COUNTS, FORMAT_2, TILES_DIR};
use super::palettes::{Colours, Transfer};
use super::params::Params;
use super::samples::MOST_ACROSS;
use super::tiles::Tiling;
use super::{palette_file, tile, views};
use crate::picture::Size;
use crate::typed::{given, named, number, pair, refused, unreadable};
use crate::{OptionError, Request};

/// The minimum width.
const NARROWEST: &str = "1e-5000";

/// An image with all options resolved.
#[derive(Debug, Clone)]
pub struct Scene {
    /// The center with all its digits, as for `--center`.
    pub center: String,
    /// The width, as for `--width`.
    pub width: String,
    /// What hosts need to compute the image.
    pub params: Params,
    pub(super) coloring: Coloring,
    /// The parameters as a location file. Images of format 2 have none.
    pub(super) description: Option<String>,
    /// Messages about what Titan has chosen or ignored.
    pub notices: Vec<String>,
    /// The reference orbit, if choosing the iteration limit needed it.
    pub(super) orbit: Option<Arc<Orbit>>,
}

impl Scene {
    /// Resolves the options of `titan run mandelbrot`.
    ///
    /// # Errors
    /// An option or a file is invalid.
    pub fn of(typed: &Request) -> Result<Self, OptionError> {
        Self::with_default_view(typed, views::NAMES[0])
    }

    pub(super) fn with_default_view(typed: &Request, view: &str) -> Result<Self, OptionError> {
        let mut location = Location::of(typed, size(typed)?)?;
        // Files specify a height, so the width depends on the size, which Titan's own files specify too.
        if let Some(size) = location.options.get("size").filter(|_| !typed.options.contains_key("size")) {
            location = Location::of(
                typed,
                pair(size).ok_or_else(|| unreadable("size", size, "correct the --location file"))?,
            )?;
        }
        let Location { options, mut notices } = location;
        notices.extend(typed.options.get("palette").and_then(|text| palette_file::notice(text)));
        if typed.options.contains_key("view") && typed.options.contains_key("location") {
            notices.push(
                "--location takes precedence over --view; to move the image, use --center and --width".to_owned(),
            );
        }
        let mut request = typed.clone();
        request.options.entry("view".to_owned()).or_insert_with(|| view.to_owned());
        for (name, value) in options {
            request.options.entry(name.to_owned()).or_insert(value);
        }
        Self::resolve(&request, typed, notices).map_err(|error| {
            let OptionError { option, reason, hint } = &error;
            let is_from_file = request.options.contains_key(option) && !typed.options.contains_key(option);
            let reason = format!("invalid {option} in the file: {reason}");
            if is_from_file { OptionError { option: "location".to_owned(), reason, hint: hint.clone() } } else { error }
        })
    }

    /// Resolves a request that includes the options of the location file.
    fn resolve(request: &Request, typed: &Request, mut notices: Vec<String>) -> Result<Self, OptionError> {
        let view = &views::VIEWS[named(request, "view", views::NAMES)?];
        let text = |name: &str, preset| request.options.get(name).map_or(preset, |text: &String| text.trim());
        let at = Coordinates { center: text("center", view.center), width: text("width", view.width) };
        let coloring = Coloring::of(request)?;
        let mut params = params(request, at, &coloring, view.iterations)?;
        let is_format_2 = request.options.contains_key(FORMAT_2);
        let sets_location =
            |request: &Request| ["center", "width"].iter().any(|name| request.options.contains_key(*name));
        let limit = iterations(request, typed)?;
        let is_custom = sets_location(request);
        // A file's limit is meant for the file's own location, and a preset's for the preset's.
        let may_raise = match limit {
            Some(Limit::Fixed(limit)) => {
                params.iterations = limit;
                sets_location(typed) && !typed.options.contains_key("iterations")
            }
            _ => is_custom,
        };
        let mut sample = Sample::of(&params);
        let default = params.iterations;
        let limit = match limit {
            Some(Limit::Auto) => sample.best_limit(),
            None if is_custom && params.is_too_narrow() => sample.best_limit(),
            _ if may_raise && !is_format_2 => {
                let limit = sample.raised_limit();
                let notice =
                    format!("raised the iteration limit from {default} to {limit}; use --iterations N to set it");
                notices.extend((limit != default).then_some(notice));
                limit
            }
            _ => default,
        };
        let orbit = sample.orbit;
        params.iterations = limit;
        params.check()?;
        let description = (!is_format_2).then(|| saved::text(at, &params, &coloring.options()));
        let [center, width] = [at.center, at.width].map(str::to_owned);
        Ok(Self { center, width, params, coloring, description, notices, orbit })
    }

    /// True if the palette is not the default.
    pub fn has_custom_palette(&self) -> bool {
        self.params.colours != Colours::Named(0)
    }

    /// True if the image is rotated.
    pub fn is_rotated(&self) -> bool {
        self.params.rotation_degrees != 0.0
    }
}

/// The value of `--iterations`.
enum Limit {
    Auto,
    Fixed(u32),
}

/// Reads the iteration limit of a request that includes the options of the location file.
fn iterations(request: &Request, typed: &Request) -> Result<Option<Limit>, OptionError> {
    let limit = |text: &str| if text == "auto" { Some(Limit::Auto) } else { number(text).map(Limit::Fixed) };
    match request.options.get("iterations").filter(|_| !typed.options.contains_key("iterations")) {
        None => given(typed, "iterations", limit, "expected an integer, such as 1000, or auto"),
        Some(text) => {
            let limit = number(text).filter(|limit| (1..u32::MAX).contains(limit));
            let reason = || format!("the file's iteration limit {text} is not between 1 and {}", u32::MAX - 1);
            let hint = "override the limit with --iterations N or --iterations auto";
            limit.map(|limit| Some(Limit::Fixed(limit))).ok_or_else(|| refused("location", reason(), hint))
        }
    }
}

fn params(request: &Request, at: Coordinates<'_>, coloring: &Coloring, iterations: u32) -> Result<Params, OptionError> {
    let Coordinates { center, width } = at;
    let mapping = coloring.mapping();
    let angle = |text: &str| number(text).filter(|angle: &f64| angle.is_finite());
    // Kalles Fraktaler maps absolute counts to colors.
    let absolute = (mapping.transfer != Transfer::Logarithm).then_some(0);
    let mut params = Params {
        center: point(center).ok_or_else(|| unreadable("center", center, "expected RE,IM, such as -0.746,0.102"))?,
        width: number(width).ok_or_else(|| {
            unreadable("width", width, "expected a positive number; a width of 3 shows the whole set")
        })?,
        tiling: Tiling::whole(size(request)?),
        iterations,
        colours: coloring.palette.colours.clone(),
        has_counts: request.outputs.contains(COUNTS),
        deep: None,
        samples: given(request, "samples", side, "expected a square number up to 256: 1, 4, 9, 16, …")?.unwrap_or(1),
        from_count: given(request, "from-count", number, "expected an integer, such as 1000")?.or(absolute),
        rotation_degrees: given(request, "rotate", angle, "expected an angle in degrees, such as 30")?.unwrap_or(0.0),
        mapping,
    };
    params.tiling = tiling(request, &params)?;
    if params.is_too_narrow() || params.needs_perturbation() && !request.options.contains_key(FORMAT_2) {
        params.deep = place(center, width, params.points().width)?;
    }
    params.check()?;
    Ok(params)
}

fn size(request: &Request) -> Result<Size, OptionError> {
    Ok(given(request, "size", pair, "expected WIDTHxHEIGHT, such as 4096x4096")?.unwrap_or(Size::square(4096)))
}

/// Reads the exact location of an image. Returns `None` if the center is not a pair of finite numbers, or the width is not positive.
pub(super) fn place(center: &str, text: &str, columns: u32) -> Result<Option<Place>, OptionError> {
    let too_narrow =
        || refused("width", format!("{text} is below the minimum of {NARROWEST}"), "use a width of at least 1e-5000");
    let width = match Decimal::parse(text) {
        // Only the exponent of such a number can be out of range.
        None if number(text) == Some(0.0) && !text.starts_with('-') => return Err(too_narrow()),
        width => width.filter(Decimal::is_positive),
    };
    let parts = center.split(',').map(|part| Decimal::parse(part.trim())).collect::<Option<Vec<_>>>();
    let (Some(width), Some([re, im])) = (width, parts.as_deref()) else { return Ok(None) };
    let least = Decimal::parse(NARROWEST).expect("it is a number");
    match width.octaves_above(&least) {
        Some(octaves) if octaves > -1e-9 => Ok(Place::of([re, im], &width, columns)),
        _ if number(text).is_some_and(|width: f64| width > 1.0) => Ok(None),
        _ => Err(too_narrow()),
    }
}

/// Cuts the picture into tiles. `auto` is asked only about sizes that are within bounds.
fn tiling(request: &Request, params: &Params) -> Result<Tiling, OptionError> {
    let hint = "expected COLSxROWS, such as 8x8, or auto";
    let value = |text: &str| if text == "auto" { Some(None) } else { pair(text).map(Some) };
    if let Some(Some(tiles)) = given(request, "tiles", value, hint)? {
        return Ok(Tiling::new(params.tiling.size, tiles));
    }
    params.check_size()?;
    let bytes_per_pixel = tile::RGB_BYTES + if params.has_counts { tile::COUNT_BYTES } else { 0 };
    // Files of tiles are made of pixels.
    let may_have_bands = !request.outputs.contains(TILES_DIR);
    Ok(Tiling::auto(params.tiling.size, request.slots, bytes_per_pixel, may_have_bands))
}

/// Reads the number of points of a pixel, and returns how many are across.
fn side(text: &str) -> Option<u32> {
    let points: u32 = number(text)?;
    (1..=MOST_ACROSS).find(|across| across * across == points)
}

/// Reads `RE,IM`.
fn point(text: &str) -> Option<Point> {
    let (re, im) = text.split_once(',')?;
    Some(Point::new(number(re.trim())?, number(im.trim())?))
}

#[cfg(test)]
mod tests {
    use super::super::options::{OPTIONS, PICTURE};
    use super::*;

    fn params(request: &Request) -> Result<Params, OptionError> {
        Scene::of(request).map(|scene| scene.params)
    }

    fn request(options: &[(&str, &str)]) -> Request {
        crate::typed::request(options, &[PICTURE])
    }

    fn parsed(options: &[(&str, &str)]) -> Params {
        params(&request(options)).unwrap()
    }

    fn refused(option: &str, value: &str) -> (String, String) {
        let error = params(&request(&[(option, value)])).unwrap_err();
        (error.to_string(), error.hint.unwrap())
    }

    #[test]
    fn nothing_said_is_the_whole_set() {
        let params = parsed(&[]);
        assert_eq!((params.center, params.width, params.iterations), (Point::new(-0.5, 0.0), 3.0, 1000));
        assert_eq!((params.tiling.size, params.tiling.tiles), (Size::square(4096), Size::new(1, 64)));
        assert_eq!((params.colours, params.has_counts), (Colours::Named(0), false));
    }

    #[test]
    fn options_override_what_a_view_says() {
        let params = parsed(&[("view", "titan"), ("width", "1e-3"), ("iterations", "77")]);
        assert_eq!((params.center, params.width, params.iterations), (Point::new(-0.746, 0.102), 1e-3, 77));
        assert_eq!(parsed(&[("center", " -1, .25 ")]).center, Point::new(-1.0, 0.25));
    }

    #[test]
    fn sizes_and_tiles_are_pairs() {
        let params = parsed(&[("size", "640x480"), ("tiles", "3x2"), ("palette", "titan")]);
        assert_eq!((params.tiling.size, params.tiling.tiles), (Size::new(640, 480), Size::new(3, 2)));
        assert_eq!(params.colours, Colours::Named(1));
    }

    #[test]
    fn what_cannot_be_read_is_shown_with_an_example() {
        let (error, hint) = refused("center", "1");
        assert_eq!(error, "--center: invalid value '1'");
        assert_eq!(hint, "expected RE,IM, such as -0.746,0.102");
        assert_eq!(refused("iterations", "-5").0, "--iterations: invalid value '-5'");
        assert_eq!(refused("size", "12").1, "expected WIDTHxHEIGHT, such as 4096x4096");
        assert_eq!(refused("tiles", "many").1, "expected COLSxROWS, such as 8x8, or auto");
    }

    #[test]
    fn an_unknown_name_gets_a_suggestion() {
        let (error, hint) = refused("view", "seahorze");
        assert_eq!((error.as_str(), hint.as_str()), ("--view: unknown view 'seahorze'", "did you mean 'seahorse'?"));
        let (_, hint) = refused("palette", "vermillion");
        assert!(hint.starts_with("expected one of ultra, titan, gray"), "{hint}");
    }

    #[test]
    fn values_outside_their_bounds_are_refused() {
        assert!(refused("size", "0x10").0.starts_with("--size: width and height"));
        assert!(refused("width", "nan").0.starts_with("--width: NaN"));
        assert!(refused("width", "0").0.starts_with("--width: 0 is out of range: the width must be positive"));
        for width in ["1e-9000", "1e-5001", "0.99e-5000"] {
            assert_eq!(refused("width", width).0, format!("--width: {width} is below the minimum of 1e-5000"));
        }
        assert!(parsed(&[("width", "10e-5001"), ("iterations", "9")]).deep.is_some());
        assert_eq!(refused("samples", "5").0, "--samples: invalid value '5'");
        assert!(refused("iterations", "4294967295").0.starts_with("--iterations"));
        assert!(refused("tiles", "5000x1").0.starts_with("--tiles"));
    }

    #[test]
    fn surplus_digits_of_a_center_are_dropped() {
        let deep = |digits| {
            let center = format!("-1.{},0", "7".repeat(digits));
            parsed(&[("center", &center), ("width", "1e-20"), ("iterations", "9")]).deep.unwrap()
        };
        assert_eq!(deep(120_000), deep(100));
    }

    #[test]
    fn named_shallow_views_use_f64_at_every_size() {
        for view in &views::NAMES[..7] {
            assert_eq!(parsed(&[("view", view), ("size", "131072x131072"), ("samples", "256")]).deep, None);
        }
    }

    #[test]
    fn perturbation_starts_before_f64_fails_except_in_format_2() {
        let options = [("view", "seahorse"), ("size", "200x100"), ("width", "1e-10"), ("iterations", "4000000000")];
        let params = parsed(&options);
        assert!((1..100 << 20).contains(&params.orbit_bytes()), "a high limit needs no more memory than before");
        assert_eq!(parsed(&[&options[..], &[(FORMAT_2, "")]].concat()).deep, None);
    }

    #[test]
    fn a_default_limit_is_raised_only_if_it_leaves_the_image_unresolved() {
        let scene = |center, width, more: &[(&str, &str)]| {
            let scene =
                Scene::of(&request(&[&[("center", center), ("width", width), ("size", "64x36")], more].concat()));
            scene.map(|scene| (scene.params.iterations, scene.notices.len())).unwrap()
        };
        let seahorse = "-0.743643887037,0.131825904205";
        for width in ["1e-8", "1e-10"] {
            assert!(matches!(scene(seahorse, width, &[]), (2000.., 1)), "{width}");
            assert_eq!(scene(seahorse, width, &[("iterations", "1000")]), (1000, 0));
            assert!(matches!(
                scene(seahorse, width, &[("location", "Re: 0\nIm: 0\nZoom: 1\nIterations: 99\n")]),
                (2000.., 1)
            ));
            assert_eq!(scene(seahorse, width, &[(FORMAT_2, "")]), (1000, 0));
        }
        for (center, width) in
            [("-0.5,0", "3"), ("-0.746,0.102", "0.004"), ("-0.12,0.75", "1e-3"), ("-0.12,0.75", "1e-11")]
        {
            assert_eq!(scene(center, width, &[]), (1000, 0), "{center} {width}");
        }
    }

    #[test]
    fn the_description_restores_all_parameters() {
        let kfp = "IterDiv: 3\nColorOffset: 77\nColors: 0,0,0,255,128,0,9,9,9,\n";
        for options in [
            &[][..],
            &[("view", "flake"), ("size", "33x17"), ("samples", "4"), ("from-count", "5"), ("palette", "ink")],
            &[
                ("width", "0.12345678901234"),
                ("rotate", "-12.5"),
                ("palette", kfp),
                ("color-density", "3"),
                ("color-offset", "-0.1"),
            ],
        ] {
            let scene = Scene::of(&request(options)).unwrap();
            let restored = Scene::of(&request(&[("location", scene.description.as_ref().unwrap())])).unwrap();
            assert_eq!((restored.params, restored.description), (scene.params, scene.description));
        }
    }

    #[test]
    fn options_and_an_edited_zoom_override_a_description() {
        let text = Scene::of(&request(&[("color-density", "2"), ("size", "64x64")])).unwrap().description.unwrap();
        let params = parsed(&[("location", &text), ("color-density", "3"), ("size", "32x16")]);
        assert_eq!((params.mapping.density, params.tiling.size, params.width), (3.0, Size::new(32, 16), 3.0));
        assert_eq!(parsed(&[("palette", &text)]).mapping.density, 2.0);
        assert_eq!(parsed(&[("location", &text), ("palette", "titan")]).mapping.density, 1.0);
        assert_eq!(parsed(&[("location", &text.replace("Zoom: 1.33333E0", "Zoom: 8"))]).width, 0.5);
    }

    #[test]
    fn a_saved_place_has_its_limit_of_iterations() {
        let limit = |iterations: &str, typed: &[(&str, &str)]| {
            let file = format!("Re: -1\nIm: 0\nZoom: 1\n{iterations}\n");
            let params = params(&request(&[&[("location", &file[..])], typed].concat()));
            params.map(|params| params.iterations).map_err(|error| error.to_string())
        };
        assert_eq!(limit("Iterations: 77", &[]), Ok(77));
        assert_eq!(limit("Iterations: 77", &[("iterations", "78")]), Ok(78));
        assert_eq!(limit("", &[]), Ok(1000));
        let refusal = "--location: the file's iteration limit 99999999999 is not between 1 and 4294967294";
        assert_eq!(limit("Iterations: 99999999999", &[]), Err(refusal.to_owned()));
        assert_eq!(limit("Iterations: 99999999999", &[("iterations", "78")]), Ok(78));
    }

    #[test]
    fn an_invalid_value_from_a_file_is_blamed_on_the_file() {
        let (error, _) = refused("location", "Re: -1\nIm: 0\nZoom: 1e6000\n");
        assert_eq!(error, "--location: invalid width in the file: 4e-6000 is below the minimum of 1e-5000");
    }

    #[test]
    fn defaults_in_help_are_what_happens() {
        for option in OPTIONS {
            if let Some(default) = option.default {
                assert_eq!(parsed(&[(option.name, default)]), parsed(&[]));
            }
        }
    }
}
