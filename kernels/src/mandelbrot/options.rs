//! Options of the kernel, and their meaning.

use super::deep::{Decimal, Place};
use super::location::Location;
use super::palettes::Colours;
use super::params::Params;
use super::samples::MOST_ACROSS;
use super::tiles::Tiling;
use super::views::{self, View};
use super::{limit, palette_file, palettes, tile};
use crate::typed::{given, named, number, pair, refused, unreadable};
use crate::{OptionError, OptionSpec, OutputKind, OutputSpec, Request};

/// Name of the option for the picture.
pub(super) const PICTURE: &str = "output";

/// Name of the option for one picture for each tile.
pub(super) const TILES_DIR: &str = "tiles-dir";

/// Name of the option for counts.
pub(super) const COUNTS: &str = "counts";

/// The least width.
const NARROWEST: &str = "1e-5000";

/// The options that set parameters.
pub(super) static OPTIONS: &[OptionSpec] = &[
    OptionSpec {
        name: "view",
        value: "NAME",
        default: Some("full"),
        help: "Preset location. Use --center, --width or --iterations to override the preset's settings",
        choices: views::NAMES,
    },
    OptionSpec {
        name: "location",
        value: "FILE",
        default: None,
        help: "Read the location and iteration limit from a Kalles Fraktaler (.kfr) or Fraktaler-3 (.toml) file",
        choices: &[],
    },
    OptionSpec {
        name: "center",
        value: "RE,IM",
        default: None,
        help: "Center of the image, such as -0.746,0.102, in arbitrary precision",
        choices: &[],
    },
    OptionSpec {
        name: "width",
        value: "W",
        default: None,
        help: "Width of the image along the real axis (minimum: 1e-5000)",
        choices: &[],
    },
    OptionSpec { name: "size", value: "WxH", default: Some("4096x4096"), help: "Image size in pixels", choices: &[] },
    OptionSpec {
        name: "iterations",
        value: "N",
        default: None,
        help: "Maximum number of iterations per point, or `auto` to let Titan choose. Points that reach the limit \
            count as inside the set. The default comes from the --location file or the --view preset (1000 for \
            `full`). If a custom location has a width below 1e-13 and sets no limit, the default is `auto`",
        choices: &[],
    },
    OptionSpec {
        name: "tiles",
        value: "COLSxROWS",
        default: Some("auto"),
        help: "Tile grid, with one task per tile. With `auto`, Titan chooses a grid based on the image size and the \
            number of slots, and the hosts compress the tiles",
        choices: &[],
    },
    OptionSpec {
        name: "samples",
        value: "N",
        default: Some("1"),
        help: "Samples per pixel for antialiasing, such as 4, 9 or 16; render time grows in proportion. The --counts \
            file stores the lowest iteration count among each pixel's samples",
        choices: &[],
    },
    OptionSpec {
        name: "from-count",
        value: "N",
        default: None,
        help: "Iteration count at which the palette starts. To match colors across images, use the same value for each \
            image [default: the lowest count in the image for deep zooms, otherwise 0]",
        choices: &[],
    },
    OptionSpec {
        name: "palette",
        value: "NAME|FILE",
        default: Some("ultra"),
        help: "Built-in palette, or a gradient file: Fractint .map, Ultra Fractal .ugr (first gradient), GIMP .gpl or \
            Kalles Fraktaler .kfp. The `titan` palette maps iteration count n to RGB (5n, 13n, 23n) mod 256; the other \
            palettes are smooth. `ink` and `relief` darken points near the set and look best with --samples 9",
        choices: palettes::NAMES,
    },
];

/// The options that name outputs.
pub(super) static OUTPUTS: &[OutputSpec] = &[
    OutputSpec {
        name: PICTURE,
        short: Some('o'),
        value: "FILE.png",
        default: Some("mandelbrot.png"),
        kind: OutputKind::File,
        help: "Output image",
    },
    OutputSpec {
        name: TILES_DIR,
        short: None,
        value: "DIR",
        default: None,
        kind: OutputKind::Folder,
        help: "Also write each tile to this directory as tile-ROW-COL.png",
    },
    OutputSpec {
        name: COUNTS,
        short: None,
        value: "FILE.npy",
        default: None,
        kind: OutputKind::File,
        help: "Also write the iteration counts as a uint32 NumPy array of shape (H, W); missing tiles are filled with \
               2^32-1",
    },
];

/// Reads the parameters of the picture that a person asked for.
pub(super) fn params(request: &Request) -> Result<Params, OptionError> {
    let view = view(request)?;
    let has_counts = request.outputs.contains(COUNTS);
    let size = given(request, "size", pair, "expected WIDTHxHEIGHT, such as 4096x4096")?.unwrap_or((4096, 4096));
    let location = location(request, size)?;
    let (center, width) = texts(request, view, location.as_ref());
    let mut params = Params {
        center: point(center).ok_or_else(|| unreadable("center", center, "expected RE,IM, such as -0.746,0.102"))?,
        width: number(width).ok_or_else(|| {
            unreadable("width", width, "expected a positive number; a width of 3 shows the whole set")
        })?,
        tiling: Tiling::new(size, (1, 1)),
        iterations: view.iterations,
        colours: colours(request)?,
        has_counts,
        deep: None,
        samples: given(request, "samples", side, "expected a square number up to 256: 1, 4, 9, 16, …")?.unwrap_or(1),
        from_count: given(request, "from-count", number, "expected an integer, such as 1000")?,
    };
    params.tiling = tiling(request, &params)?;
    if params.is_too_narrow() {
        params.deep = place(center, width, params.points().0)?;
    }
    params.check()?;
    let limit = |text: &str| if text == "auto" { Some(None) } else { number(text).map(Some) };
    let of_location = || {
        let Some(text) = location.as_ref().and_then(|place| place.iterations.as_ref()) else { return Ok(None) };
        let reason = || format!("the file's iteration limit {text} is not between 1 and {}", u32::MAX - 1);
        number(text)
            .map(Some)
            .ok_or_else(|| refused("location", reason(), "override the limit with --iterations N or --iterations auto"))
    };
    let is_elsewhere = ["center", "width", "location"].iter().any(|name| request.options.contains_key(*name));
    params.iterations = match given(request, "iterations", limit, "expected an integer, such as 1000, or auto")? {
        Some(Some(iterations)) => iterations,
        Some(None) => limit::find(&params),
        None => match of_location()? {
            Some(iterations) => iterations,
            None if params.deep.is_none() || !is_elsewhere => view.iterations,
            None => limit::find(&params),
        },
    };
    params.check()?;
    Ok(params)
}

/// Reads the place of a file that the user named.
fn location(request: &Request, size: (u32, u32)) -> Result<Option<Location>, OptionError> {
    request.options.get("location").map(|text| Location::parse(text, size)).transpose()
}

/// Reads the name of a palette, or the text of a gradient file.
fn colours(request: &Request) -> Result<Colours, OptionError> {
    match request.options.get("palette").filter(|text| text.contains('\n')) {
        None => named(request, "palette", palettes::NAMES).map(Colours::Named),
        Some(text) => palette_file::parse(text).map(Colours::Own).ok_or_else(|| {
            let hint = "use a .map, .ugr, .gpl or .kfp file; a .map file has lines such as 255 128 0";
            refused("palette", "the file does not contain a gradient".to_owned(), hint)
        }),
    }
}

/// Reads the exact place of a picture that is too narrow for 64-bit numbers. Returns `None` if the width isn't above 0.
pub(super) fn place(center: &str, text: &str, columns: u32) -> Result<Option<Place>, OptionError> {
    let Some(width) = Decimal::parse(text).filter(Decimal::is_positive) else { return Ok(None) };
    let parts = center.split(',').map(|part| Decimal::parse(part.trim())).collect::<Option<Vec<_>>>();
    let Some([re, im]) = parts.as_deref() else {
        let hint = "round the coordinates; even the deepest zoom needs only about 5000 digits";
        return Err(refused("center", "a coordinate has more than 10000 digits".to_owned(), hint));
    };
    let least = Decimal::parse(NARROWEST).expect("it is a number");
    let is_wide = width.octaves_above(&least).is_some_and(|octaves| octaves > -1e-9);
    let place = Place::of([re, im], &width, columns).filter(|_| is_wide);
    let reason = || format!("{text} is below the minimum of {NARROWEST}");
    place.map(Some).ok_or_else(|| refused("width", reason(), "use a width of at least 1e-5000"))
}

/// Returns the centre and the width that a person asked for, as they were typed.
pub(super) fn typed_place(request: &Request) -> Result<(String, String), OptionError> {
    let size = given(request, "size", pair, "expected WIDTHxHEIGHT, such as 4096x4096")?.unwrap_or((4096, 4096));
    let location = location(request, size)?;
    let (center, width) = texts(request, view(request)?, location.as_ref());
    Ok((center.to_owned(), width.to_owned()))
}

fn texts<'a>(request: &'a Request, view: &'a View, location: Option<&'a Location>) -> (&'a str, &'a str) {
    let of_place = location.map_or((view.center, view.width), |place| (&place.center, &place.width));
    let text = |name: &str, of_place| request.options.get(name).map_or(of_place, |text: &String| text.trim());
    (text("center", of_place.0), text("width", of_place.1))
}

fn view(request: &Request) -> Result<&'static View, OptionError> {
    Ok(&views::VIEWS[named(request, "view", views::NAMES)?])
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
fn point(text: &str) -> Option<(f64, f64)> {
    let (re, im) = text.split_once(',')?;
    Some((number(re.trim())?, number(im.trim())?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(options: &[(&str, &str)]) -> Request {
        let options = options.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        Request { options, outputs: [PICTURE.to_owned()].into(), slots: 2 }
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
        assert_eq!((params.center, params.width, params.iterations), ((-0.5, 0.0), 3.0, 1000));
        assert_eq!((params.tiling.size, params.tiling.tiles), ((4096, 4096), (1, 64)));
        assert_eq!((params.colours, params.has_counts), (Colours::Named(0), false));
    }

    #[test]
    fn options_override_what_a_view_says() {
        let params = parsed(&[("view", "titan"), ("width", "1e-3"), ("iterations", "77")]);
        assert_eq!((params.center, params.width, params.iterations), ((-0.746, 0.102), 1e-3, 77));
        assert_eq!(parsed(&[("center", " -1, .25 ")]).center, (-1.0, 0.25));
    }

    #[test]
    fn sizes_and_tiles_are_pairs() {
        let params = parsed(&[("size", "640x480"), ("tiles", "3x2"), ("palette", "titan")]);
        assert_eq!((params.tiling.size, params.tiling.tiles, params.colours), ((640, 480), (3, 2), Colours::Named(1)));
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
    fn a_centre_of_too_many_digits_is_refused_for_them() {
        let center = format!("-1.{},0", "7".repeat(12_000));
        assert_eq!(parsed(&[("center", &center)]).center.0, -1.777_777_777_777_777_7);
        let error = params(&request(&[("center", &center), ("width", "1e-20")])).unwrap_err();
        assert_eq!(error.to_string(), "--center: a coordinate has more than 10000 digits");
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
    fn defaults_in_help_are_what_happens() {
        for option in OPTIONS {
            if let Some(default) = option.default {
                assert_eq!(parsed(&[(option.name, default)]), parsed(&[]));
            }
        }
    }
}
