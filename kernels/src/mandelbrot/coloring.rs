//! The color options: a palette, and how iteration counts map to positions in its gradient.

use super::location::{Settings, saved};
use super::options::FORMAT_2;
use super::palette_file::{self, PaletteFile};
use super::palettes::{self, Colours, Mapping};
use crate::typed::{given, named, number, refused};
use crate::{OptionError, Request};

/// Limit of `--color-density`, and of its inverse.
const MAX_DENSITY: f64 = 1e6;

/// The colors that a request specifies.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Coloring {
    pub(super) palette: PaletteFile,
    /// `--color-density`
    density: f64,
    /// `--color-offset`
    offset: f64,
}

impl Coloring {
    pub(super) fn of(request: &Request) -> Result<Self, OptionError> {
        let gradient = request.options.get("gradient").map(|name| name.trim());
        // A name has one line, and the text of a file has several.
        let mut palette = match request.options.get("palette").filter(|text| text.contains('\n')) {
            Some(text) => palette_file::parse(text, gradient)?,
            None if gradient.is_some() => return Err(palette_file::no_gradients()),
            None => PaletteFile::new(Colours::Named(named(request, "palette", palettes::NAMES)?)),
        };
        if request.options.contains_key(FORMAT_2) {
            palette.mapping = Mapping::DEFAULT;
        }
        // A palette that Titan has saved comes with its density and offset.
        let settings = Settings::of_lines(request.options.get("palette").map_or("", String::as_str));
        let mut request = request.clone();
        for name in ["color-density", "color-offset"] {
            if let Some(value) = saved::option(&settings, name) {
                request.options.entry(name.to_owned()).or_insert(value);
            }
        }
        let density = |text: &str| number(text).filter(|density| (1.0 / MAX_DENSITY..=MAX_DENSITY).contains(density));
        let density = given(&request, "color-density", density, "expected a number from 1e-6 to 1e6, such as 0.5")?
            .unwrap_or(1.0);
        let offset = |text: &str| number(text).filter(|offset: &f64| offset.is_finite());
        let offset = given(&request, "color-offset", offset, "expected a fraction of the gradient, such as 0.25")?
            .unwrap_or(0.0);
        if palette.colours.are_counted() && (density, offset) != (1.0, 0.0) {
            let option = if offset == 0.0 { "color-density" } else { "color-offset" };
            return Err(refused(option, "the titan palette has no gradient".to_owned(), "choose another --palette"));
        }
        Ok(Self { palette, density, offset })
    }

    /// Returns the options that restore these colors.
    pub(super) fn options(&self) -> [(&'static str, String); 3] {
        [
            ("color-density", self.density.to_string()),
            ("color-offset", self.offset.to_string()),
            ("palette", palette_file::saved(&self.palette)),
        ]
    }

    /// The mapping for an image.
    pub(super) fn mapping(&self) -> Mapping {
        self.adjusted(self.palette.mapping)
    }

    /// The mapping for a video. A file's own mapping suits only one depth, so it is not used.
    pub(super) fn video_mapping(&self) -> Mapping {
        let has_mapping = self.palette.mapping != Mapping::DEFAULT;
        self.adjusted(if has_mapping {
            palette_file::mapping_by_length(&self.palette.colours)
        } else {
            Mapping::DEFAULT
        })
    }

    fn adjusted(&self, Mapping { transfer, density, offset }: Mapping) -> Mapping {
        Mapping { transfer, density: density * self.density, offset: (offset + self.offset).rem_euclid(1.0) }
    }
}
