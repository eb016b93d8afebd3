//! Parses and validates view requests. They are untrusted input, so their sizes and iteration limits are bounded.
//!
//! A *sheet* ([`MapSheet`]) is a large virtual image at one zoom level, divided into tiles. A *view* is the rectangle
//! of a sheet that a browser tab displays.

use kernels::OptionError;
use kernels::mandelbrot::sheet::{DetailLevel, MapSheet, SHEET_SIDE_PIXELS};
use serde::Deserialize;

/// Maximum number of pixels in a view with four samples per pixel, which is about four 4K screens. The limit for other
/// sample counts is scaled to allow the same total number of samples.
const MAX_PIXELS_AT_FOUR_SAMPLES: u64 = 1 << 25;
/// The highest iteration limit that a page may request.
pub(super) const MAX_ITERATIONS: u32 = 1 << 23;

/// A request to render a rectangle of a sheet.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ViewRequest {
    /// Identifies the browser tab. A new view supersedes the earlier views of the same tab.
    #[serde(rename = "page")]
    pub(super) page_id: u64,
    /// The sequence number of this view within its tab, which is needed because requests can arrive out of order.
    #[serde(default, rename = "turn")]
    pub(super) sequence: u64,
    /// The sheet that the tiles belong to.
    pub(super) sheet: SheetGeometry,
    /// The position of the view's top-left corner on the sheet, in pixels.
    #[serde(rename = "at")]
    pub(super) offset: (u32, u32),
    /// The width and height in pixels.
    pub(super) size: (u32, u32),
    /// The center of the view, in the syntax of `titan run mandelbrot --center`.
    pub(super) center: String,
    /// The iteration limit.
    pub(super) iterations: u32,
    /// Whether the server may adjust the iteration limit to suit the view.
    #[serde(rename = "is_auto")]
    pub(super) is_auto_limit: bool,
    /// The iteration count at which the palette started in earlier views of this sheet, if any. Only deep zooms set
    /// this, because all of their counts are far above zero.
    #[serde(rename = "from_count")]
    pub(super) palette_start: Option<u32>,
    pub(super) palette: String,
    #[serde(default)]
    pub(super) colors: ColorAdjustment,
    /// Samples per pixel: 1, 4, 9 or 16.
    pub(super) samples: u32,
}

/// Changes to the palette's own color density and offset.
#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ColorAdjustment {
    /// The factor for the density.
    pub(super) density: f64,
    /// The shift, as a fraction of the gradient.
    pub(super) offset: f64,
}

impl Default for ColorAdjustment {
    fn default() -> Self {
        Self { density: 1.0, offset: 0.0 }
    }
}

/// The location and scale of a sheet.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SheetGeometry {
    /// The center of the sheet in the complex plane.
    pub(super) center: String,
    /// The distance in the complex plane that `view_width_pixels` pixels cover.
    #[serde(rename = "width")]
    pub(super) view_width_in_plane: String,
    /// The width in pixels of the view for which the sheet was created.
    #[serde(rename = "columns")]
    pub(super) view_width_pixels: u32,
}

/// The reason why a request is rejected. The page displays the message.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidRequest {
    #[error("invalid {request_name} request: {source}")]
    Json { request_name: &'static str, source: serde_json::Error },
    #[error("the view is outside the tile grid")]
    OutsideSheet,
    #[error("the view is too large; choose fewer samples per pixel")]
    TooLarge,
    #[error("the iteration limit must be between 1 and {MAX_ITERATIONS}")]
    IterationsOutOfRange,
    #[error("samples per pixel must be 1, 4, 9 or 16")]
    UnsupportedSamples,
    #[error("the color density must be positive, and the color offset must be from 0 to 1")]
    ColorsOutOfRange,
    #[error("unknown palette '{name}'")]
    UnknownPalette { name: String },
    #[error(transparent)]
    Sheet(#[from] OptionError),
}

impl ViewRequest {
    /// Parses and validates a view.
    pub(super) fn parse(body: &[u8]) -> Result<Self, InvalidRequest> {
        let view: Self =
            serde_json::from_slice(body).map_err(|source| InvalidRequest::Json { request_name: "view", source })?;
        view.validate()?;
        Ok(view)
    }

    /// Checks that all values are within their limits.
    pub(super) fn validate(&self) -> Result<(), InvalidRequest> {
        let is_inside =
            |offset: u32, size: u32| size > 0 && offset.checked_add(size).is_some_and(|end| end <= SHEET_SIDE_PIXELS);
        if !is_inside(self.offset.0, self.size.0) || !is_inside(self.offset.1, self.size.1) {
            return Err(InvalidRequest::OutsideSheet);
        }
        if u64::from(self.size.0) * u64::from(self.size.1) * u64::from(self.samples.max(1))
            > MAX_PIXELS_AT_FOUR_SAMPLES * 4
        {
            return Err(InvalidRequest::TooLarge);
        }
        if !(1..=MAX_ITERATIONS).contains(&self.iterations) {
            return Err(InvalidRequest::IterationsOutOfRange);
        }
        if !matches!(self.samples, 1 | 4 | 9 | 16) {
            return Err(InvalidRequest::UnsupportedSamples);
        }
        if self.colors.density <= 0.0 || !(0.0..=1.0).contains(&self.colors.offset) {
            return Err(InvalidRequest::ColorsOutOfRange);
        }
        self.to_sheet(self.iterations)?;
        Ok(())
    }

    /// Builds the view's sheet with the given iteration limit.
    pub(super) fn to_sheet(&self, iterations: u32) -> Result<MapSheet, OptionError> {
        MapSheet::new(&self.sheet.center, &self.sheet.view_width_in_plane, self.sheet.view_width_pixels, iterations)
    }

    /// Returns the column and row of each visible tile at a level of detail, nearest to the center first.
    pub(super) fn visible_tiles(&self, DetailLevel { tile_pixels, .. }: DetailLevel) -> Vec<(u32, u32)> {
        let tile_range = |offset: u32, size: u32| offset / tile_pixels..(offset + size).div_ceil(tile_pixels);
        let columns = tile_range(self.offset.0, self.size.0);
        let rows = tile_range(self.offset.1, self.size.1);
        let mut tiles: Vec<(u32, u32)> =
            rows.flat_map(|row| columns.clone().map(move |column| (column, row))).collect();
        let distance_to_center = |tile_index: u32, offset: u32, size: u32| {
            (tile_index * tile_pixels + tile_pixels / 2).abs_diff(offset + size / 2)
        };
        tiles.sort_by_key(|(column, row)| {
            distance_to_center(*column, self.offset.0, self.size.0).pow(2)
                + distance_to_center(*row, self.offset.1, self.size.1).pow(2)
        });
        tiles
    }

    /// Returns the options of `titan run mandelbrot` that render this view with the given iteration limit and palette
    /// start.
    pub(super) fn kernel_options(&self, iterations: u32, palette_start: u32) -> Vec<(&'static str, String)> {
        let mut options = vec![
            ("center", self.center.clone()),
            ("width", self.sheet.view_width_in_plane.clone()),
            ("size", format!("{}x{}", self.size.0, self.size.1)),
            ("iterations", iterations.to_string()),
            ("palette", self.palette.clone()),
        ];
        options.extend((palette_start > 0).then(|| ("from-count", palette_start.to_string())));
        options.extend((self.samples > 1).then(|| ("samples", self.samples.to_string())));
        options
    }
}

#[cfg(test)]
pub(super) mod tests {
    use kernels::mandelbrot::sheet::FULL_RESOLUTION_LEVELS;
    use serde_json::{Value, json};

    use super::*;

    /// Returns a JSON request for a view of the entire Mandelbrot set, with the fields in `overrides` replaced.
    pub(crate) fn request_body(overrides: &Value) -> Vec<u8> {
        let mut view = json!({
            "page": 1, "sheet": { "center": "-0.5,0", "width": "3", "columns": 800 }, "at": [7792, 7892], "size": [800, 600],
            "center": "-0.5,0", "iterations": 1000, "is_auto": true, "from_count": null, "palette": "ultra", "samples": 1,
        });
        view.as_object_mut().unwrap().extend(overrides.as_object().unwrap().clone());
        view.to_string().into_bytes()
    }

    #[test]
    fn visible_tiles_are_ordered_from_center_outward() {
        let view = ViewRequest::parse(&request_body(&json!({}))).unwrap();
        let tiles = view.visible_tiles(FULL_RESOLUTION_LEVELS[0]);
        assert_eq!(tiles.len(), 8 * 6);
        assert!(
            tiles[..4].iter().all(|(column, row)| (63..=64).contains(column) && (63..=64).contains(row)),
            "{tiles:?}"
        );
        let options = view.kernel_options(700, 0);
        assert!(
            options.contains(&("size", "800x600".to_owned())) && options.contains(&("iterations", "700".to_owned()))
        );
    }

    #[test]
    fn invalid_views_are_rejected() {
        let too_deep_zoom = json!({ "sheet": { "center": "0,0", "width": "1e-99999", "columns": 800 } });
        let malformed_sheet = json!({ "sheet": { "center": "0", "width": "3", "columns": 0 } });
        for overrides in [
            too_deep_zoom,
            malformed_sheet,
            json!({ "at": [16000, 0] }),
            json!({ "at": [4294967295_u32, 0] }),
            json!({ "size": [0, 5] }),
            json!({ "size": [16384, 16384], "at": [0, 0] }),
            json!({ "iterations": 0 }),
            json!({ "iterations": 4294967295_u32 }),
            json!({ "samples": 2 }),
            json!({ "samples": 1000 }),
            json!({ "colors": { "density": 0, "offset": 0 } }),
            json!({ "colors": { "density": 1, "offset": 1e300 } }),
            json!({ "more": 1 }),
        ] {
            assert!(ViewRequest::parse(&request_body(&overrides)).is_err(), "{overrides}");
        }
        assert!(ViewRequest::parse(b"{").is_err());
    }
}
