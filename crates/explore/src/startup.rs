//! Loads the palettes and the initial location (center, width and iteration limit) of the explorer.

use std::collections::BTreeMap;
use std::path::Path;

use kernels::mandelbrot::iteration_buffer::Colorizer;
use kernels::mandelbrot::scene::FractalScene;
use kernels::mandelbrot::{Mandelbrot, PALETTE_NAMES};
use kernels::{Kernel, OptionError, PlanRequest};
use serde_json::{Value, json};
use titan_config::Error;
use titan_config::toml_file::anchor::Anchor;
use titan_spec::file_option;

use super::view::{InvalidRequest, MAX_ITERATIONS, ViewRequest};

/// Number of colors in the preview of a palette.
const SWATCH_COLORS: usize = 32;
/// The image size that is assumed when converting a location's height to a width.
const REFERENCE_IMAGE_SIZE: &str = "1600x900";

/// The values of `--location`, `--entry`, `--palette` and `--gradient`.
#[derive(Debug)]
pub struct StartupOptions {
    /// The path of a file that describes the initial location.
    pub location: Option<String>,
    /// The name or number of the entry to use, if the location file has several.
    pub entry: Option<String>,
    /// Palette names or gradient files. The first one is selected initially.
    pub palettes: Vec<String>,
    /// The name or number of the gradient to use from each Ultra Fractal `.ugr` file.
    pub gradient: Option<String>,
}

/// A palette that the user can select in the browser.
pub(super) struct PaletteChoice {
    pub(super) colorizer: Colorizer,
    /// The arguments that `titan run` needs in addition to `--palette`.
    pub(super) extra_args: Vec<String>,
}

/// The initial location and the palettes, loaded from [`StartupOptions`].
pub struct StartupConfig {
    /// The palettes, keyed by their `--palette` value.
    palettes: BTreeMap<String, PaletteChoice>,
    /// The response to the browser's `startup` request.
    pub(super) response_json: Value,
}

impl StartupConfig {
    /// Reads and validates the files that `options` refer to.
    pub fn load(options: &StartupOptions, warn: fn(&str)) -> Result<Self, Error> {
        let mut user_palettes = options.palettes.clone();
        let mut location = Value::Null;
        if let Some(path) = &options.location {
            let kernel_options = [
                ("location", Some(resolve_option_value("location", path)?)),
                ("entry", options.entry.clone()),
                ("size", Some(REFERENCE_IMAGE_SIZE.to_owned())),
            ];
            let scene = FractalScene::from_request(&build_plan_request(kernel_options)).map_err(usage_error)?;
            let rotation_warning =
                scene.is_rotated().then(|| "--location: the explorer ignores the rotation".to_owned());
            for notice in scene.notices.iter().chain(&rotation_warning) {
                warn(notice);
            }
            // A location file that defines its own colors also serves as a palette.
            user_palettes.extend(scene.has_custom_colors().then(|| path.clone()));
            let iterations = scene.params.max_iterations.min(MAX_ITERATIONS);
            location = json!({ "center": scene.center, "width": scene.width, "iterations": iterations });
        }
        let mut palettes = BTreeMap::new();
        let mut palette_previews = Vec::new();
        for name in PALETTE_NAMES.iter().copied().chain(user_palettes.iter().map(String::as_str)) {
            if palettes.contains_key(name) {
                continue;
            }
            let is_ultra_fractal_file =
                Path::new(name).extension().is_some_and(|extension| extension.eq_ignore_ascii_case("ugr"));
            let gradient = if is_ultra_fractal_file { options.gradient.clone() } else { None };
            let colorizer = Colorizer::new(&build_plan_request([
                ("palette", Some(resolve_option_value("palette", name)?)),
                ("gradient", gradient.clone()),
            ]));
            let colorizer = colorizer
                .map_err(|error| usage_error(OptionError { reason: format!("{name}: {}", error.reason), ..error }))?;
            palette_previews.push(
                json!({ "name": name, "colors": colorizer.swatch(SWATCH_COLORS), "is_shaded": colorizer.is_shaded() }),
            );
            let extra_args = gradient.map(|gradient| vec!["--gradient".to_owned(), gradient]).unwrap_or_default();
            palettes.insert(name.to_owned(), PaletteChoice { colorizer, extra_args });
        }
        Ok(Self {
            palettes,
            response_json: json!({ "location": location, "palettes": palette_previews, "palette": user_palettes.first() }),
        })
    }

    /// Returns the view's palette, with the view's color density and offset applied.
    pub(super) fn palette(&self, view: &ViewRequest) -> Result<PaletteChoice, InvalidRequest> {
        let name = &view.palette;
        let palette = self.palettes.get(name).ok_or_else(|| InvalidRequest::UnknownPalette { name: name.clone() })?;
        let (colorizer, options) = palette.colorizer.adjusted(view.colors.density, view.colors.offset);
        let color_args = options.into_iter().flat_map(|(name, value)| [format!("--{name}"), value.to_string()]);
        Ok(PaletteChoice { colorizer, extra_args: palette.extra_args.iter().cloned().chain(color_args).collect() })
    }
}

/// Builds a [`PlanRequest`] from the names and values of kernel options, omitting the options that are `None`.
fn build_plan_request<const N: usize>(options: [(&str, Option<String>); N]) -> PlanRequest {
    let options = options.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
    PlanRequest { options, ..PlanRequest::default() }
}

/// Resolves the value of a kernel option. Returns the file's content if the value names a file.
fn resolve_option_value(option: &str, value: &str) -> Result<String, Error> {
    let spec = Mandelbrot.options().iter().find(|spec| spec.name == option).expect("the kernel has this option");
    file_option::resolve_value(spec, value, Anchor { base_dir: Path::new(""), home: None })
        .map_err(|error| Error::usage(format!("--{option} {value}: {error}")))
}

fn usage_error(error: OptionError) -> Error {
    Error::usage(&error).with_optional_hint(error.hint)
}
