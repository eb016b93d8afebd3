//! Resolves the options of an image into its parameters.
//!
//! The command line takes precedence over the `--location` file, which takes precedence over the `--view` preset.

use std::sync::Arc;

use super::coloring::ColorOptions;
use super::deep::{Decimal, DeepLocation, ReferenceOrbit};
use super::grid::ComplexPoint;
use super::iteration_limit::LimitSearch;
use super::location::LocationFile;
use super::location::metadata::{self, ViewCoordinates};
use super::options::{COUNTS_OUTPUT, FORMAT_2, FORMAT_3, FORMAT_6, TILES_DIR_OUTPUT};
use super::palettes::{ColorMapping, PaletteSource, TransferFunction};
use super::params::ImageParams;
use super::rules::Arithmetic;
use super::supersampling::MAX_SAMPLES_PER_AXIS;
use super::tiling::Tiling;
use super::{palette_file, tile, views};
use crate::option_parser::{
    invalid_value_error, option_error, parse_choice, parse_count, parse_dimensions, parse_number, parse_option,
};
use crate::raster::Size;
use crate::{OptionError, PlanRequest};

/// Minimum width of an image in the complex plane.
const MIN_WIDTH: &str = "1e-5000";

/// What a scene is resolved for, which determines its defaults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SceneKind {
    StillImage,
    LastFrame,
}

impl SceneKind {
    fn default_view(self) -> &'static str {
        match self {
            Self::StillImage => views::FULL,
            Self::LastFrame => "flake",
        }
    }
}

/// An image with all options resolved.
#[derive(Debug, Clone)]
pub struct FractalScene {
    /// The center at full precision, in the syntax of `--center`.
    pub center: String,
    /// The width, in the syntax of `--width`.
    pub width: String,
    /// The parameters that hosts need to render the image.
    pub params: ImageParams,
    pub(super) color_options: ColorOptions,
    /// The parameters, formatted as a `--location` file. `None` for a batch that an earlier release stored (see
    /// [`FORMAT_2`]).
    pub(super) location_text: Option<String>,
    /// Messages about settings that Titan chose automatically or ignored.
    pub notices: Vec<String>,
    /// The high-precision reference orbit of a deep zoom, if the search for an iteration limit computed one.
    pub(super) orbit: Option<Arc<ReferenceOrbit>>,
}

impl FractalScene {
    /// Resolves the options of `titan run mandelbrot`.
    ///
    /// # Errors
    /// Returns an error if an option or a file is invalid.
    pub fn from_request(cli_request: &PlanRequest) -> Result<Self, OptionError> {
        Self::new(cli_request, SceneKind::StillImage)
    }

    pub(super) fn new(cli_request: &PlanRequest, kind: SceneKind) -> Result<Self, OptionError> {
        let mut location_file = LocationFile::from_request(cli_request, parse_size(cli_request)?)?;
        // A location file specifies the view's height, so the view's width depends on the image's aspect ratio. A file
        // saved by Titan also specifies the image size. Unless `--size` overrides that size, parse the file again with
        // it.
        if !cli_request.options.contains_key("size")
            && let Some(size) = location_file.options.get("size")
        {
            location_file = LocationFile::from_request(
                cli_request,
                parse_dimensions(size)
                    .ok_or_else(|| invalid_value_error("size", size, "correct the --location file"))?,
            )?;
        }
        let LocationFile { options, mut notices } = location_file;
        notices
            .extend(cli_request.options.get("palette").and_then(|text| palette_file::unsupported_feature_notice(text)));
        if cli_request.options.contains_key("view") && cli_request.options.contains_key("location") {
            notices.push(
                "--location takes precedence over --view; to move the image, use --center and --width".to_owned(),
            );
        }
        let mut merged_request = cli_request.clone();
        merged_request.options.entry("view".to_owned()).or_insert_with(|| kind.default_view().to_owned());
        for (name, value) in options {
            merged_request.options.entry(name.to_owned()).or_insert(value);
        }
        Self::resolve(&merged_request, cli_request, kind, notices).map_err(|error| {
            let OptionError { option, reason, hint } = &error;
            let is_from_file = merged_request.options.contains_key(option) && !cli_request.options.contains_key(option);
            let reason = format!("invalid {option} in the file: {reason}");
            if is_from_file { OptionError { option: "location".to_owned(), reason, hint: hint.clone() } } else { error }
        })
    }

    /// Resolves `request`, which is `cli_request` merged with the options from the location file.
    fn resolve(
        request: &PlanRequest,
        cli_request: &PlanRequest,
        kind: SceneKind,
        mut notices: Vec<String>,
    ) -> Result<Self, OptionError> {
        let view = &views::VIEWS[parse_choice(request, "view", views::NAMES)?];
        let option_or = |name: &str, preset| request.options.get(name).map_or(preset, |value: &String| value.trim());
        let sets_center_or_width =
            |request: &PlanRequest| ["center", "width"].iter().any(|name| request.options.contains_key(*name));
        let has_custom_center_or_width = sets_center_or_width(request);
        let mut coordinates =
            ViewCoordinates { center: option_or("center", view.center), width: option_or("width", view.width) };
        let color_options = ColorOptions::from_request(request)?;
        let mut params = build_params(request, coordinates, &color_options, view.max_iterations)?;
        let must_show_whole_set = (kind, view.name) == (SceneKind::StillImage, views::FULL)
            && !has_custom_center_or_width
            && !request.options.contains_key(FORMAT_3);
        let fitted_width = views::width_to_fit_set(&params).to_string();
        if must_show_whole_set && views::full_view_crops_set(&params) {
            coordinates.width = &fitted_width;
            params = build_params(request, coordinates, &color_options, view.max_iterations)?;
        }
        let is_format_2 = request.options.contains_key(FORMAT_2);
        let requested_limit = parse_iteration_limit(request, cli_request)?;
        // The iteration limit from a file or preset suits only the original center and width, so it may be raised if
        // either is overridden. An explicit `--iterations` is never raised.
        let may_raise_limit = match requested_limit {
            Some(IterationLimit::Fixed(limit)) => {
                params.max_iterations = limit;
                sets_center_or_width(cli_request) && !cli_request.options.contains_key("iterations")
            }
            _ => has_custom_center_or_width,
        };
        let mut search = LimitSearch::new(&params);
        let default_limit = params.max_iterations;
        let limit = match requested_limit {
            Some(IterationLimit::Auto) => search.find_limit(),
            None if has_custom_center_or_width && params.exceeds_f64_precision() => search.find_limit(),
            _ if may_raise_limit && !is_format_2 => {
                let limit = search.raise_limit_if_unresolved();
                let notice =
                    format!("raised the iteration limit from {default_limit} to {limit}; use --iterations N to set it");
                notices.extend((limit != default_limit).then_some(notice));
                limit
            }
            _ => default_limit,
        };
        let orbit = search.orbit;
        params.max_iterations = limit;
        params.validate()?;
        let location_text =
            (!is_format_2).then(|| metadata::format_location(coordinates, &params, &color_options.to_option_values()));
        let [center, width] = [coordinates.center, coordinates.width].map(str::to_owned);
        Ok(Self { center, width, params, color_options, location_text, notices, orbit })
    }

    /// Returns true if the palette, its density or its offset is not the default.
    pub fn has_custom_colors(&self) -> bool {
        self.params.palette != PaletteSource::Builtin(0) || self.params.mapping != ColorMapping::DEFAULT
    }

    /// Returns true if the image is rotated.
    pub fn is_rotated(&self) -> bool {
        self.params.rotation_degrees != 0.0
    }
}

/// The value of `--iterations`.
enum IterationLimit {
    Auto,
    Fixed(u32),
}

/// Parses the iteration limit from the command line, or else from the location file's options in `request`.
fn parse_iteration_limit(
    request: &PlanRequest,
    cli_request: &PlanRequest,
) -> Result<Option<IterationLimit>, OptionError> {
    const LIMIT_HINT: &str = "expected an integer from 1 to 4294967294, such as 1000 or 1e6, or auto";
    let parse_limit = |text: &str| {
        if text == "auto" { Some(IterationLimit::Auto) } else { parse_count(text).map(IterationLimit::Fixed) }
    };
    let file_limit =
        if cli_request.options.contains_key("iterations") { None } else { request.options.get("iterations") };
    match file_limit {
        None => parse_option(cli_request, "iterations", parse_limit, LIMIT_HINT),
        Some(text) => {
            let limit = parse_count(text).filter(|limit| (1..u32::MAX).contains(limit));
            let reason = || format!("the file's iteration limit {text} is not an integer from 1 to {}", u32::MAX - 1);
            let hint = "override the limit with --iterations N or --iterations auto";
            limit
                .map(|limit| Some(IterationLimit::Fixed(limit)))
                .ok_or_else(|| option_error("location", reason(), hint))
        }
    }
}

/// Builds and validates the image's parameters. `max_iterations` is provisional: the caller may replace it.
fn build_params(
    request: &PlanRequest,
    coordinates: ViewCoordinates<'_>,
    color_options: &ColorOptions,
    max_iterations: u32,
) -> Result<ImageParams, OptionError> {
    let ViewCoordinates { center, width } = coordinates;
    let mapping = color_options.image_mapping();
    let parse_angle = |text: &str| parse_number(text).filter(|angle: &f64| angle.is_finite());
    // Non-logarithmic mappings come from palettes of Kalles Fraktaler, another renderer, whose palettes always start at
    // count 0.
    let default_palette_start = (mapping.transfer != TransferFunction::Logarithm).then_some(0);
    let mut params = ImageParams {
        center: parse_point(center)
            .ok_or_else(|| invalid_value_error("center", center, "expected RE,IM, such as -0.746,0.102"))?,
        width: parse_number(width).ok_or_else(|| {
            invalid_value_error("width", width, "expected a positive number; a width of 3 shows the whole set")
        })?,
        tiling: Tiling::single_tile(parse_size(request)?),
        max_iterations,
        palette: color_options.palette.source.clone(),
        has_counts: request.outputs.contains(COUNTS_OUTPUT),
        deep_location: None,
        samples_per_axis: parse_option(
            request,
            "samples",
            parse_samples_per_axis,
            "expected a square number up to 256: 1, 4, 9, 16, …",
        )?
        .unwrap_or(1),
        palette_start: parse_option(request, "from-count", parse_count, "expected an integer, such as 1000")?
            .or(default_palette_start),
        rotation_degrees: parse_option(request, "rotate", parse_angle, "expected an angle in degrees, such as 30")?
            .unwrap_or(0.0),
        mapping,
        arithmetic: if request.options.contains_key(FORMAT_3) { Arithmetic::Format3 } else { Arithmetic::Current },
    };
    params.tiling = choose_tiling(request, &params)?;
    // A batch from an earlier release switches to arbitrary precision only when f64 cannot distinguish the samples.
    if params.exceeds_f64_precision() || params.needs_perturbation() && !request.options.contains_key(FORMAT_2) {
        params.deep_location = parse_deep_location(center, width, params.sample_grid_size().width)?;
    }
    params.validate()?;
    Ok(params)
}

fn parse_size(request: &PlanRequest) -> Result<Size, OptionError> {
    Ok(parse_option(request, "size", parse_dimensions, "expected WIDTHxHEIGHT, such as 4096x4096")?
        .unwrap_or(Size::square(4096)))
}

/// Parses the center and width of a deep zoom in arbitrary precision.
///
/// Returns `None` if the center is not a pair of finite numbers, or if the width is not positive or far too large. The
/// validation of the parameters reports those cases.
pub(super) fn parse_deep_location(
    center: &str,
    width_text: &str,
    columns: u32,
) -> Result<Option<DeepLocation>, OptionError> {
    let too_narrow_error = || {
        option_error(
            "width",
            format!("{width_text} is below the minimum of {MIN_WIDTH}"),
            "use a width of at least 1e-5000",
        )
    };
    let width = match Decimal::parse(width_text) {
        // If f64 parses the text as 0 but `Decimal` rejects it, the exponent is too small even for `Decimal`.
        None if parse_number(width_text) == Some(0.0) && !width_text.starts_with('-') => return Err(too_narrow_error()),
        width => width.filter(Decimal::is_positive),
    };
    let center_parts = center.split(',').map(|part| Decimal::parse(part.trim())).collect::<Option<Vec<_>>>();
    let (Some(width), Some([re, im])) = (width, center_parts.as_deref()) else { return Ok(None) };
    let min_width = Decimal::parse(MIN_WIDTH).expect("the minimum width is a valid decimal");
    match width.log2_ratio(&min_width) {
        Some(log2_ratio) if log2_ratio > -1e-9 => Ok(DeepLocation::new([re, im], &width, columns)),
        // A width that is too large to represent has no ratio. Do not report it as too narrow.
        _ if parse_number(width_text).is_some_and(|width: f64| width > 1.0) => Ok(None),
        _ => Err(too_narrow_error()),
    }
}

/// Returns the tiling that `--tiles` specifies. For `auto`, validates the image size first.
fn choose_tiling(request: &PlanRequest, params: &ImageParams) -> Result<Tiling, OptionError> {
    let hint = "expected COLSxROWS, such as 8x8, or auto";
    // `Some(None)` stands for `auto`.
    let parse_tile_grid = |text: &str| if text == "auto" { Some(None) } else { parse_dimensions(text).map(Some) };
    if let Some(Some(tile_grid)) = parse_option(request, "tiles", parse_tile_grid, hint)? {
        return Ok(Tiling::new(params.tiling.size, tile_grid));
    }
    params.validate_size()?;
    let bytes_per_pixel = tile::RGB_BYTES + if params.has_counts { tile::COUNT_BYTES } else { 0 };
    // The files in `--tiles-dir` are written from uncompressed pixels, so the hosts must not compress the tiles into
    // PNG bands.
    let allow_bands = !request.outputs.contains(TILES_DIR_OUTPUT);
    let mut tiling = Tiling::auto(params.tiling.size, request.slots, bytes_per_pixel, allow_bands);
    if !request.options.contains_key(FORMAT_6) {
        tiling.refine_strips(request.slots);
    }
    Ok(tiling)
}

/// Parses `--samples`, which must be a perfect square, and returns its square root.
fn parse_samples_per_axis(text: &str) -> Option<u32> {
    let samples_per_pixel: u32 = parse_number(text)?;
    (1..=MAX_SAMPLES_PER_AXIS).find(|per_axis| per_axis * per_axis == samples_per_pixel)
}

/// Parses `RE,IM`.
fn parse_point(text: &str) -> Option<ComplexPoint> {
    let (re, im) = text.split_once(',')?;
    Some(ComplexPoint::new(parse_number(re.trim())?, parse_number(im.trim())?))
}

#[cfg(test)]
mod tests {
    use super::super::options::{IMAGE_OUTPUT, OPTIONS};
    use super::*;
    use crate::CancelFlag;
    use crate::mandelbrot::escape::scalar;

    /// Number of presets at the start of `views::NAMES` that are not deep zooms.
    const SHALLOW_PRESET_COUNT: usize = 7;

    fn try_resolve_params(request: &PlanRequest) -> Result<ImageParams, OptionError> {
        FractalScene::from_request(request).map(|scene| scene.params)
    }

    fn image_request(options: &[(&str, &str)]) -> PlanRequest {
        crate::option_parser::test_request(options, &[IMAGE_OUTPUT])
    }

    fn resolve_params(options: &[(&str, &str)]) -> ImageParams {
        try_resolve_params(&image_request(options)).unwrap()
    }

    fn error_and_hint(option: &str, value: &str) -> (String, String) {
        let error = try_resolve_params(&image_request(&[(option, value)])).unwrap_err();
        (error.to_string(), error.hint.unwrap())
    }

    #[test]
    fn defaults_show_entire_set() {
        let params = resolve_params(&[]);
        assert_eq!((params.center, params.width, params.max_iterations), (ComplexPoint::new(-0.5, 0.0), 3.0, 1000));
        assert_eq!((params.tiling.size, params.tiling.tile_grid), (Size::square(4096), Size::new(1, 64)));
        assert_eq!((params.palette, params.has_counts), (PaletteSource::Builtin(0), false));
    }

    #[test]
    fn default_view_shows_entire_set_at_any_aspect_ratio_and_rotation() {
        for size in ["160x90", "160x119", "160x120", "160x160", "90x160", "1000x50"] {
            for rotate in ["0", "40", "90"] {
                let params = resolve_params(&[("size", size), ("rotate", rotate)]);
                let grid = params.sample_grid();
                let Size { width: columns, height: rows } = params.tiling.size;
                let top_and_bottom = (0..columns).flat_map(|x| [(x, 0), (x, rows - 1)]);
                let left_and_right = (0..rows).flat_map(|y| [(0, y), (columns - 1, y)]);
                for (re, im) in top_and_bottom.chain(left_and_right).map(|(x, y)| grid.point(x, y)) {
                    let result = scalar::iterate_point(re, im, params.rules(), &CancelFlag::default()).unwrap();
                    assert!(result.count < 30, "{size}, rotated by {rotate}: {re},{im}");
                }
            }
        }
    }

    #[test]
    fn default_view_is_widened_only_if_it_would_crop_set() {
        let width = |options: &[(&str, &str)]| resolve_params(options).width;
        let wide = ("size", "160x90");
        assert_eq!(width(&[wide]), 4.5);
        assert_eq!(width(&[("size", "160x120")]), 3.0);
        assert_eq!(width(&[wide, ("center", "0,0")]), 3.0);
        assert_eq!(width(&[wide, (FORMAT_3, "")]), 3.0);
    }

    #[test]
    fn options_override_preset() {
        let params = resolve_params(&[("view", "titan"), ("width", "1e-3"), ("iterations", "77")]);
        assert_eq!((params.center, params.width, params.max_iterations), (ComplexPoint::new(-0.746, 0.102), 1e-3, 77));
        assert_eq!(resolve_params(&[("center", " -1, .25 ")]).center, ComplexPoint::new(-1.0, 0.25));
    }

    #[test]
    fn parses_size_tiles_and_palette() {
        let params = resolve_params(&[("size", "640x480"), ("tiles", "3x2"), ("palette", "titan")]);
        assert_eq!((params.tiling.size, params.tiling.tile_grid), (Size::new(640, 480), Size::new(3, 2)));
        assert_eq!(params.palette, PaletteSource::Builtin(1));
    }

    #[test]
    fn parse_errors_include_example() {
        let (error, hint) = error_and_hint("center", "1");
        assert_eq!(error, "--center: invalid value '1'");
        assert_eq!(hint, "expected RE,IM, such as -0.746,0.102");
        assert_eq!(error_and_hint("iterations", "-5").0, "--iterations: invalid value '-5'");
        assert_eq!(error_and_hint("size", "12").1, "expected WIDTHxHEIGHT, such as 4096x4096");
        assert_eq!(error_and_hint("tiles", "many").1, "expected COLSxROWS, such as 8x8, or auto");
    }

    #[test]
    fn unknown_name_gets_suggestion() {
        let (error, hint) = error_and_hint("view", "seahorze");
        assert_eq!((error.as_str(), hint.as_str()), ("--view: unknown view 'seahorze'", "did you mean 'seahorse'?"));
        let (_, hint) = error_and_hint("palette", "vermillion");
        assert!(hint.starts_with("expected one of ultra, titan, gray"), "{hint}");
    }

    #[test]
    fn rejects_out_of_range_values() {
        assert!(error_and_hint("size", "0x10").0.starts_with("--size: width and height"));
        assert!(error_and_hint("width", "nan").0.starts_with("--width: NaN"));
        assert!(error_and_hint("width", "0").0.starts_with("--width: 0 is out of range: the width must be positive"));
        for width in ["1e-9000", "1e-5001", "0.99e-5000"] {
            assert_eq!(error_and_hint("width", width).0, format!("--width: {width} is below the minimum of 1e-5000"));
        }
        assert!(resolve_params(&[("width", "10e-5001"), ("iterations", "9")]).deep_location.is_some());
        assert_eq!(error_and_hint("samples", "5").0, "--samples: invalid value '5'");
        assert!(error_and_hint("iterations", "4294967295").0.starts_with("--iterations"));
        assert!(error_and_hint("tiles", "5000x1").0.starts_with("--tiles"));
    }

    #[test]
    fn excess_center_digits_are_dropped() {
        let location_with_digits = |digits| {
            let center = format!("-1.{},0", "7".repeat(digits));
            resolve_params(&[("center", &center), ("width", "1e-20"), ("iterations", "9")]).deep_location.unwrap()
        };
        assert_eq!(location_with_digits(120_000), location_with_digits(100));
    }

    #[test]
    fn shallow_presets_use_f64_at_maximum_size() {
        for view in &views::NAMES[..SHALLOW_PRESET_COUNT] {
            assert_eq!(
                resolve_params(&[("view", view), ("size", "131072x131072"), ("samples", "256")]).deep_location,
                None
            );
        }
    }

    #[test]
    fn perturbation_starts_before_f64_fails_except_in_format_2() {
        let options = [("view", "seahorse"), ("size", "200x100"), ("width", "1e-10"), ("iterations", "4000000000")];
        let params = resolve_params(&options);
        assert!(
            (1..100 << 20).contains(&params.orbit_bytes()),
            "the orbit of a shallow zoom must stay below 100 MiB despite the high iteration limit"
        );
        assert_eq!(resolve_params(&[&options[..], &[(FORMAT_2, "")]].concat()).deep_location, None);
    }

    #[test]
    fn default_limit_is_raised_only_for_unresolved_images() {
        let limit_and_notice_count = |center, width, extra_options: &[(&str, &str)]| {
            let scene = FractalScene::from_request(&image_request(
                &[&[("center", center), ("width", width), ("size", "64x36")], extra_options].concat(),
            ));
            scene.map(|scene| (scene.params.max_iterations, scene.notices.len())).unwrap()
        };
        let seahorse = "-0.743643887037,0.131825904205";
        for width in ["1e-8", "1e-10"] {
            assert!(matches!(limit_and_notice_count(seahorse, width, &[]), (2000.., 1)), "{width}");
            assert_eq!(limit_and_notice_count(seahorse, width, &[("iterations", "1000")]), (1000, 0));
            assert!(matches!(
                limit_and_notice_count(seahorse, width, &[("location", "Re: 0\nIm: 0\nZoom: 1\nIterations: 99\n")]),
                (2000.., 1)
            ));
            assert_eq!(limit_and_notice_count(seahorse, width, &[(FORMAT_2, "")]), (1000, 0));
        }
        for (center, width) in
            [("-0.5,0", "3"), ("-0.746,0.102", "0.004"), ("-0.12,0.75", "1e-3"), ("-0.12,0.75", "1e-11")]
        {
            assert_eq!(limit_and_notice_count(center, width, &[]), (1000, 0), "{center} {width}");
        }
    }

    #[test]
    fn location_text_restores_all_parameters() {
        let palette_text = "IterDiv: 3\nColorOffset: 77\nColors: 0,0,0,255,128,0,9,9,9,\n";
        for options in [
            &[][..],
            &[("view", "flake"), ("size", "33x17"), ("samples", "4"), ("from-count", "5"), ("palette", "ink")],
            &[
                ("width", "0.12345678901234"),
                ("rotate", "-12.5"),
                ("palette", palette_text),
                ("color-density", "3"),
                ("color-offset", "-0.1"),
            ],
        ] {
            let scene = FractalScene::from_request(&image_request(options)).unwrap();
            let restored =
                FractalScene::from_request(&image_request(&[("location", scene.location_text.as_ref().unwrap())]))
                    .unwrap();
            assert_eq!((restored.params, restored.location_text), (scene.params, scene.location_text));
        }
    }

    #[test]
    fn options_and_edited_zoom_override_saved_parameters() {
        let text = FractalScene::from_request(&image_request(&[("color-density", "2"), ("size", "64x64")]))
            .unwrap()
            .location_text
            .unwrap();
        let params = resolve_params(&[("location", &text), ("color-density", "3"), ("size", "32x16")]);
        assert_eq!((params.mapping.density, params.tiling.size, params.width), (3.0, Size::new(32, 16), 3.0));
        assert_eq!(resolve_params(&[("palette", &text)]).mapping.density, 2.0);
        assert_eq!(resolve_params(&[("location", &text), ("palette", "titan")]).mapping.density, 1.0);
        assert_eq!(resolve_params(&[("location", &text.replace("Zoom: 1.33333E0", "Zoom: 8"))]).width, 0.5);
    }

    #[test]
    fn location_file_sets_iteration_limit() {
        let resolve_limit = |iterations_line: &str, cli_options: &[(&str, &str)]| {
            let file = format!("Re: -1\nIm: 0\nZoom: 1\n{iterations_line}\n");
            let params = try_resolve_params(&image_request(&[&[("location", &file[..])], cli_options].concat()));
            params.map(|params| params.max_iterations).map_err(|error| error.to_string())
        };
        assert_eq!(resolve_limit("Iterations: 77", &[]), Ok(77));
        assert_eq!(resolve_limit("Iterations: 77", &[("iterations", "78")]), Ok(78));
        assert_eq!(resolve_limit("", &[]), Ok(1000));
        assert_eq!(resolve_limit("Iterations: 1e6", &[]), Ok(1_000_000));
        assert_eq!(resolve_limit("", &[("iterations", "2.5E4")]), Ok(25_000));
        assert!(["2.5", "1e10", "nan"].iter().all(|limit| resolve_limit("", &[("iterations", limit)]).is_err()));
        let expected_error =
            "--location: the file's iteration limit 99999999999 is not an integer from 1 to 4294967294";
        assert_eq!(resolve_limit("Iterations: 99999999999", &[]), Err(expected_error.to_owned()));
        assert_eq!(resolve_limit("Iterations: 99999999999", &[("iterations", "78")]), Ok(78));
    }

    #[test]
    fn invalid_file_value_is_reported_under_location_option() {
        let (error, _) = error_and_hint("location", "Re: -1\nIm: 0\nZoom: 1e6000\n");
        assert_eq!(error, "--location: invalid width in the file: 4e-6000 is below the minimum of 1e-5000");
    }

    #[test]
    fn documented_defaults_match_actual_defaults() {
        for option in OPTIONS {
            if let Some(default) = option.default {
                assert_eq!(resolve_params(&[(option.name, default)]), resolve_params(&[]));
            }
        }
    }
}
