//! What a page asks to see: a place, a part of the sheet that has it, and colours. All of it comes from outside and has bounds.

use kernels::OptionError;
use kernels::mandelbrot::sheet::{Grain, SIDE, Sheet};
use serde::Deserialize;

/// Most pixels of a screen: four times those of a large one.
const MOST_PIXELS: u64 = 1 << 25;
/// Highest limit of iterations that a page may ask for.
pub(super) const MOST_ITERATIONS: u32 = 1 << 23;

/// A view, as a page asks for it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct View {
    /// Number of the page, by which it takes back what it asked for before.
    pub(super) page: u64,
    /// Number of the view among those of its page. Requests may overtake each other.
    #[serde(default)]
    pub(super) turn: u64,
    /// The sheet that the tiles belong to.
    pub(super) sheet: SheetGeometry,
    /// The first column and row of the sheet that are seen.
    pub(super) at: (u32, u32),
    /// Pixels across and down.
    pub(super) size: (u32, u32),
    /// Centre of the screen, as for `titan run mandelbrot`.
    pub(super) center: String,
    /// Limit of iterations.
    pub(super) iterations: u32,
    /// True if the limit may change to one that suits the view.
    pub(super) is_auto: bool,
    /// Count at which colours begin. None: the least one that is seen.
    pub(super) from_count: Option<u32>,
    pub(super) palette: String,
    /// Points of each pixel: 1, 4, 9 or 16.
    pub(super) samples: u32,
}

/// The location and scale of a sheet: its center, and the width that `columns` pixels cover.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SheetGeometry {
    pub(super) center: String,
    pub(super) width: String,
    pub(super) columns: u32,
}

/// Why a request is refused. The page shows the message.
#[derive(Debug, thiserror::Error)]
pub(super) enum RequestError {
    #[error("invalid {request} request: {source}")]
    Json { request: &'static str, source: serde_json::Error },
    #[error("the view is outside the tile grid")]
    OutsideGrid,
    #[error("the view is too large; choose fewer samples per pixel")]
    TooLarge,
    #[error("the iteration limit must be between 1 and {MOST_ITERATIONS}")]
    Iterations,
    #[error("samples per pixel must be 1, 4, 9 or 16")]
    Samples,
    #[error("unknown palette '{name}'")]
    UnknownPalette { name: String },
    #[error(transparent)]
    Sheet(#[from] OptionError),
}

impl View {
    /// Parses and validates a view.
    pub(super) fn read(bytes: &[u8]) -> Result<Self, RequestError> {
        let view: Self =
            serde_json::from_slice(bytes).map_err(|source| RequestError::Json { request: "view", source })?;
        view.check()?;
        Ok(view)
    }

    /// Checks that everything is within its bounds.
    pub(super) fn check(&self) -> Result<(), RequestError> {
        let is_inside = |at: u32, size: u32| size > 0 && at.checked_add(size).is_some_and(|end| end <= SIDE);
        if !is_inside(self.at.0, self.size.0) || !is_inside(self.at.1, self.size.1) {
            return Err(RequestError::OutsideGrid);
        }
        if u64::from(self.size.0) * u64::from(self.size.1) * u64::from(self.samples.max(1)) > MOST_PIXELS * 4 {
            return Err(RequestError::TooLarge);
        }
        if !(1..=MOST_ITERATIONS).contains(&self.iterations) {
            return Err(RequestError::Iterations);
        }
        if !matches!(self.samples, 1 | 4 | 9 | 16) {
            return Err(RequestError::Samples);
        }
        self.sheet(self.iterations)?;
        Ok(())
    }

    /// Returns the sheet with another limit.
    pub(super) fn sheet(&self, iterations: u32) -> Result<Sheet, OptionError> {
        Sheet::new(&self.sheet.center, &self.sheet.width, self.sheet.columns, iterations)
    }

    /// Returns the tiles of a grain that are seen, those in the middle first.
    pub(super) fn tiles(&self, Grain { pixels, .. }: Grain) -> Vec<(u32, u32)> {
        let range = |at: u32, size: u32| at / pixels..(at + size).div_ceil(pixels);
        let columns = range(self.at.0, self.size.0);
        let rows = range(self.at.1, self.size.1);
        let mut tiles: Vec<(u32, u32)> =
            rows.flat_map(|row| columns.clone().map(move |column| (column, row))).collect();
        let away = |tile: u32, at: u32, size: u32| (tile * pixels + pixels / 2).abs_diff(at + size / 2);
        titan_collections::sort_by_key(&mut tiles, |(column, row)| {
            away(*column, self.at.0, self.size.0).pow(2) + away(*row, self.at.1, self.size.1).pow(2)
        });
        tiles
    }

    /// Returns the options of `titan run mandelbrot` that draw the same, with this limit and this count at which colours begin.
    pub(super) fn options(&self, iterations: u32, from_count: u32) -> Vec<(&'static str, String)> {
        let mut options = vec![
            ("center", self.center.clone()),
            ("width", self.sheet.width.clone()),
            ("size", format!("{}x{}", self.size.0, self.size.1)),
            ("iterations", iterations.to_string()),
            ("palette", self.palette.clone()),
        ];
        options.extend((from_count > 0).then(|| ("from-count", from_count.to_string())));
        options.extend((self.samples > 1).then(|| ("samples", self.samples.to_string())));
        options
    }
}

#[cfg(test)]
pub(super) mod tests {
    use kernels::mandelbrot::sheet::SHARP;
    use serde_json::{Value, json};

    use super::*;

    /// Returns a view of the whole set, with some fields changed.
    pub(crate) fn asked(changes: &Value) -> Vec<u8> {
        let mut view = json!({
            "page": 1, "sheet": { "center": "-0.5,0", "width": "3", "columns": 800 }, "at": [7792, 7892], "size": [800, 600],
            "center": "-0.5,0", "iterations": 1000, "is_auto": true, "from_count": null, "palette": "ultra", "samples": 1,
        });
        view.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        view.to_string().into_bytes()
    }

    #[test]
    fn a_view_has_its_tiles_from_the_middle_on() {
        let view = View::read(&asked(&json!({}))).unwrap();
        let tiles = view.tiles(SHARP[0]);
        assert_eq!(tiles.len(), 8 * 6);
        assert!(
            tiles[..4].iter().all(|(column, row)| (63..=64).contains(column) && (63..=64).contains(row)),
            "{tiles:?}"
        );
        let options = view.options(700, 0);
        assert!(
            options.contains(&("size", "800x600".to_owned())) && options.contains(&("iterations", "700".to_owned()))
        );
    }

    #[test]
    fn what_has_no_bounds_is_refused() {
        let deep = json!({ "sheet": { "center": "0,0", "width": "1e-99999", "columns": 800 } });
        let strange = json!({ "sheet": { "center": "0", "width": "3", "columns": 0 } });
        for change in [
            deep,
            strange,
            json!({ "at": [16000, 0] }),
            json!({ "at": [4294967295_u32, 0] }),
            json!({ "size": [0, 5] }),
            json!({ "size": [16384, 16384], "at": [0, 0] }),
            json!({ "iterations": 0 }),
            json!({ "iterations": 4294967295_u32 }),
            json!({ "samples": 2 }),
            json!({ "samples": 1000 }),
            json!({ "more": 1 }),
        ] {
            assert!(View::read(&asked(&change)).is_err(), "{change}");
        }
        assert!(View::read(b"{").is_err());
    }
}
