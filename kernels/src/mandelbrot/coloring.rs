//! The color options: a palette, and how iteration counts map to positions in its gradient.

use super::location::{FileSettings, metadata};
use super::options::FORMAT_2;
use super::palette_file::{self, PaletteConfig};
use super::palettes::{self, ColorMapping, PaletteSource};
use crate::option_parser::{option_error, parse_choice, parse_number, parse_option};
use crate::{OptionError, PlanRequest};

/// Maximum of `--color-density`. The minimum is its reciprocal.
const MAX_DENSITY: f64 = 1e6;

/// The parsed color options of a request.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ColorOptions {
    pub(super) palette: PaletteConfig,
    /// The value of `--color-density`, which multiplies the palette's density.
    density: f64,
    /// The value of `--color-offset`, which is added to the palette's offset.
    offset: f64,
}

impl ColorOptions {
    pub(super) fn from_request(request: &PlanRequest) -> Result<Self, OptionError> {
        let gradient_name = request.options.get("gradient").map(|name| name.trim());
        // `--palette` holds either the name of a built-in palette or the contents of a palette file. Only file contents
        // contain a newline.
        let mut palette = match request.options.get("palette").filter(|text| text.contains('\n')) {
            Some(text) => palette_file::parse(text, gradient_name)?,
            None if gradient_name.is_some() => return Err(palette_file::no_gradients_error()),
            None => {
                PaletteConfig::new(PaletteSource::Builtin(parse_choice(request, "palette", palettes::BUILTIN_NAMES)?))
            }
        };
        // A batch that was stored in format 2 keeps its original colors, which always use the default mapping.
        if request.options.contains_key(FORMAT_2) {
            palette.mapping = ColorMapping::DEFAULT;
        }
        // A palette file written by Titan also records `--color-density` and `--color-offset`. Use those values unless
        // the request sets the options itself.
        let saved_settings = FileSettings::from_lines(request.options.get("palette").map_or("", String::as_str));
        let mut request = request.clone();
        for name in ["color-density", "color-offset"] {
            if let Some(value) = metadata::saved_option(&saved_settings, name) {
                request.options.entry(name.to_owned()).or_insert(value);
            }
        }
        let parse_density =
            |text: &str| parse_number(text).filter(|density| (1.0 / MAX_DENSITY..=MAX_DENSITY).contains(density));
        let density =
            parse_option(&request, "color-density", parse_density, "expected a number from 1e-6 to 1e6, such as 0.5")?
                .unwrap_or(1.0);
        let parse_offset = |text: &str| parse_number(text).filter(|offset: &f64| offset.is_finite());
        let offset =
            parse_option(&request, "color-offset", parse_offset, "expected a fraction of the gradient, such as 0.25")?
                .unwrap_or(0.0);
        if palette.source.is_modulo() && (density, offset) != (1.0, 0.0) {
            let option = if offset == 0.0 { "color-density" } else { "color-offset" };
            return Err(option_error(
                option,
                "the titan palette has no gradient".to_owned(),
                "choose another --palette",
            ));
        }
        Ok(Self { palette, density, offset })
    }

    /// Multiplies the density by `factor` and adds `shift` to the offset, if the palette has a gradient. Returns the
    /// names and new values of the options that changed.
    pub(super) fn adjust(&mut self, factor: f64, shift: f64) -> Vec<(&'static str, f64)> {
        let mut changed_values = Vec::new();
        if !self.palette.source.is_modulo() {
            self.density = (self.density * factor).clamp(1.0 / MAX_DENSITY, MAX_DENSITY);
            self.offset += shift;
            changed_values.extend((factor != 1.0).then_some(("color-density", self.density)));
            changed_values.extend((shift != 0.0).then_some(("color-offset", self.offset)));
        }
        changed_values
    }

    /// Returns the names and values of the options that reproduce these colors.
    pub(super) fn to_option_values(&self) -> [(&'static str, String); 3] {
        [
            ("color-density", self.density.to_string()),
            ("color-offset", self.offset.to_string()),
            ("palette", palette_file::format_saved(&self.palette)),
        ]
    }

    /// Returns the color mapping for a still image.
    pub(super) fn image_mapping(&self) -> ColorMapping {
        self.apply_density_and_offset_options(self.palette.mapping)
    }

    /// Returns the color mapping for a video.
    ///
    /// A mapping that a palette file specifies suits only one zoom depth, so it is replaced by a mapping that depends
    /// only on the gradient's number of color stops.
    pub(super) fn video_mapping(&self) -> ColorMapping {
        let has_custom_mapping = self.palette.mapping != ColorMapping::DEFAULT;
        self.apply_density_and_offset_options(if has_custom_mapping {
            palette_file::mapping_for_stop_count(&self.palette.source)
        } else {
            ColorMapping::DEFAULT
        })
    }

    fn apply_density_and_offset_options(
        &self,
        ColorMapping { transfer, density, offset }: ColorMapping,
    ) -> ColorMapping {
        ColorMapping { transfer, density: density * self.density, offset: (offset + self.offset).rem_euclid(1.0) }
    }
}
