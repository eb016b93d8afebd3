//! The location and the palettes that the explorer starts with.

use std::path::Path;

use kernels::mandelbrot::heights::Look;
use kernels::mandelbrot::scene::Scene;
use kernels::mandelbrot::{Mandelbrot, PALETTE_NAMES};
use kernels::{Kernel, OptionError, Request};
use serde_json::{Value, json};
use titan_collections::SortedMap;
use titan_config::Error;
use titan_config::toml_file::anchor::Anchor;
use titan_spec::named_file;

use super::view::{MOST_ITERATIONS, RequestError};

/// Number of colors in the preview of a palette.
const SWATCH_COLORS: usize = 32;
/// Image size for which a location's height is converted to a width.
const SCREEN: &str = "1600x900";

/// The values of the options of the same names.
#[derive(Debug)]
pub struct StartFiles {
    pub location: Option<String>,
    pub entry: Option<String>,
    pub palette: Vec<String>,
    pub gradient: Option<String>,
}

/// A palette that the page can select.
pub(super) struct Palette {
    pub(super) look: Look,
    /// The arguments that `titan run` needs in addition to `--palette`.
    pub(super) arguments: Vec<String>,
}

/// The contents of [`StartFiles`].
pub struct Startup {
    /// By the value of `--palette`.
    palettes: SortedMap<String, Palette>,
    /// What the page reads when it loads.
    pub(super) json: Value,
}

impl Startup {
    /// Reads and validates the files.
    pub fn read(files: &StartFiles, warn: fn(&str)) -> Result<Self, Error> {
        let mut chosen = files.palette.clone();
        let mut location = Value::Null;
        if let Some(path) = &files.location {
            let options = [
                ("location", Some(read("location", path)?)),
                ("entry", files.entry.clone()),
                ("size", Some(SCREEN.to_owned())),
            ];
            let scene = Scene::of(&request(options)).map_err(refusal)?;
            let rotation = scene.is_rotated().then(|| "--location: the explorer ignores the rotation".to_owned());
            scene.notices.iter().chain(&rotation).for_each(|notice| warn(notice));
            chosen.extend(scene.has_custom_palette().then(|| path.clone()));
            let iterations = scene.params.iterations.min(MOST_ITERATIONS);
            location = json!({ "center": scene.center, "width": scene.width, "iterations": iterations });
        }
        let mut palettes = SortedMap::new();
        let mut listed = Vec::new();
        for name in PALETTE_NAMES.iter().copied().chain(chosen.iter().map(String::as_str)) {
            if palettes.contains_key(name) {
                continue;
            }
            let is_ugr = Path::new(name).extension().is_some_and(|extension| extension.eq_ignore_ascii_case("ugr"));
            let gradient = files.gradient.clone().filter(|_| is_ugr);
            let look = Look::new(&request([("palette", Some(read("palette", name)?)), ("gradient", gradient.clone())]));
            let look =
                look.map_err(|error| refusal(OptionError { reason: format!("{name}: {}", error.reason), ..error }))?;
            listed.push(json!({ "name": name, "colors": look.swatch(SWATCH_COLORS), "is_shaded": look.is_shaded() }));
            let arguments = gradient.map(|gradient| vec!["--gradient".to_owned(), gradient]).unwrap_or_default();
            palettes.insert(name.to_owned(), Palette { look, arguments });
        }
        Ok(Self { palettes, json: json!({ "location": location, "palettes": listed, "palette": chosen.first() }) })
    }

    pub(super) fn palette(&self, name: &str) -> Result<&Palette, RequestError> {
        self.palettes.get(name).ok_or_else(|| RequestError::UnknownPalette { name: name.to_owned() })
    }
}

fn request<const N: usize>(options: [(&str, Option<String>); N]) -> Request {
    let options = options.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
    Request { options, ..Request::default() }
}

/// Reads the value of an option of the kernel that may name a file.
fn read(option: &str, value: &str) -> Result<String, Error> {
    let spec = Mandelbrot.options().iter().find(|spec| spec.name == option).expect("the kernel has this option");
    named_file::text_or_name(spec, value, Anchor { folder: Path::new(""), home: None })
        .map_err(|problem| Error::usage(format!("--{option} {value}: {problem}")))
}

fn refusal(error: OptionError) -> Error {
    Error { remedy: error.hint.clone(), ..Error::usage(error) }
}
