//! Streams the tiles of a view to the page.
//!
//! A *page* is a browser tab that shows the explorer. Its *view* is the visible rectangle of a *sheet* ([`MapSheet`]),
//! a large virtual image at one zoom level.
//!
//! A low-resolution preview is computed first. Its escape counts (the iterations after which the samples diverge)
//! determine the iteration limit and the count at which the palette starts. Tiles are then sent as they complete.
//!
//! Each message consists of two little-endian `u32` lengths, followed by a JSON header and pixel data of those lengths.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::net::TcpStream;
use std::sync::Arc;

use kernels::mandelbrot::iteration_buffer::Colorizer;
use kernels::mandelbrot::sheet::{COARSE_LEVEL, DetailLevel, FULL_RESOLUTION_LEVELS, MapSheet, PREVIEW_LEVEL};
use serde_json::{Value, json};
use titan_web::http::{self, ResponseHead};

use super::tile_scheduler::{ComputedTile, TileError, TileKey, TileRequest};
use super::tile_service::{TileService, ViewHandle};
use super::view::{MAX_ITERATIONS, ViewRequest};

/// Above this iteration limit, tiles can be slow, so a coarse pass is computed first.
const SLOW_ITERATIONS_THRESHOLD: u32 = 5_000;
/// The automatic iteration limit is never lowered below this value.
const MIN_AUTO_ITERATION_LIMIT: u32 = 1_000;
/// The iteration limit doubles if more than one in this many escaped samples escape late, meaning that their count is
/// closer to the limit than to the lowest count.
const LATE_ESCAPE_DIVISOR: usize = 100;
/// The limit is lowered if it exceeds the highest escape count by more than this factor.
const MAX_HEADROOM_FACTOR: u32 = 16;
/// Factor by which the limit grows if no sample escapes.
const NO_ESCAPE_GROWTH_FACTOR: u32 = 8;

/// The state of the streaming response to one view request.
struct ViewStream<'a> {
    view: &'a ViewRequest,
    view_handle: ViewHandle<'a>,
    connection: &'a mut TcpStream,
    colorizer: &'a Colorizer,
    /// The arguments to append to the `titan run` command that the page displays.
    extra_args: &'a [String],
    /// A hash of the sheet's location and scale.
    sheet_id: u64,
    /// Whether the view is zoomed in beyond the precision of `f64`. All escape counts are then high, so the palette
    /// starts at the lowest count instead of at zero.
    is_deep_zoom: bool,
    max_iterations: u32,
    /// Whether `max_iterations` may still be adjusted.
    is_auto_limit: bool,
    /// The iteration count at which the palette starts, once it is known.
    palette_start: Option<u32>,
}

/// Streams a view until all of its tiles are sent, a newer view supersedes it, or the page disconnects.
pub(super) fn stream_view(
    tile_service: &TileService,
    view: &ViewRequest,
    colorizer: &Colorizer,
    extra_args: &[String],
    connection: &mut TcpStream,
) -> io::Result<()> {
    http::start_response(connection, ResponseHead::STREAM)?;
    let mut hasher = DefaultHasher::new();
    let is_deep_zoom = build_sheet(view, view.iterations).is_deep();
    view.sheet.hash(&mut hasher);
    let view_stream = ViewStream {
        view,
        view_handle: tile_service.open_view(view.page_id, view.sequence),
        connection,
        colorizer,
        extra_args,
        sheet_id: hasher.finish(),
        is_deep_zoom,
        max_iterations: view.iterations,
        is_auto_limit: view.is_auto_limit,
        palette_start: if is_deep_zoom { view.palette_start } else { Some(0) },
    };
    view_stream.run()
}

fn build_sheet(view: &ViewRequest, max_iterations: u32) -> MapSheet {
    view.to_sheet(max_iterations).expect("the view was validated when it was parsed")
}

impl ViewStream<'_> {
    fn run(mut self) -> io::Result<()> {
        let error_message = loop {
            match self.render_unless_limit_changes() {
                Ok(true) => return self.send(&json!({ "done": true }), &[]),
                Ok(false) => {}
                Err(ViewStreamError::Tile(error)) => break error.to_string(),
                Err(ViewStreamError::Disconnected(error)) => return Err(error),
            }
        };
        self.send(&json!({ "problem": error_message }), &[])
    }

    /// Renders the view with the current iteration limit, and returns `true`. If the preview changes the limit, stops
    /// early and returns `false`, so that the caller starts over with the new limit.
    fn render_unless_limit_changes(&mut self) -> Result<bool, ViewStreamError> {
        let is_slow = self.is_deep_zoom || self.max_iterations > SLOW_ITERATIONS_THRESHOLD;
        let finest_level = FULL_RESOLUTION_LEVELS[self.view.samples.isqrt() as usize - 1];
        let levels = [
            Some(PREVIEW_LEVEL),
            is_slow.then_some(COARSE_LEVEL),
            Some(FULL_RESOLUTION_LEVELS[0]),
            (finest_level != FULL_RESOLUTION_LEVELS[0]).then_some(finest_level),
        ];
        let keys: Vec<TileKey> = levels.into_iter().flatten().flat_map(|level| self.visible_tile_keys(level)).collect();
        let params: Arc<[u8]> = build_sheet(self.view, self.max_iterations).encode().into();
        self.view_handle.request_tiles(keys.iter().map(|&key| TileRequest {
            key,
            max_iterations: self.max_iterations,
            kernel_params: Arc::clone(&params),
        }));
        let preview = self.wait_for_level(PREVIEW_LEVEL)?;
        let previous_limit = self.max_iterations;
        self.tune_to_preview(&preview);
        if self.max_iterations != previous_limit {
            return Ok(false);
        }
        self.send_settings()?;
        self.send_tiles(
            keys,
            &self.colorizer.with_count_range(self.palette_start.unwrap_or_default(), self.max_iterations),
            finest_level,
        )?;
        Ok(true)
    }

    fn visible_tile_keys(&self, level: DetailLevel) -> impl Iterator<Item = TileKey> {
        self.view.visible_tiles(level).into_iter().map(move |position| TileKey {
            sheet_id: self.sheet_id,
            level,
            position,
        })
    }

    fn wait_for_level(&mut self, level: DetailLevel) -> Result<Vec<ComputedTile>, ViewStreamError> {
        let keys = self.visible_tile_keys(level).collect::<Vec<_>>();
        let max_iterations = self.max_iterations;
        loop {
            match self
                .view_handle
                .wait_for(|scheduler| keys.iter().map(|key| scheduler.cached_tile(*key, max_iterations)).collect())?
            {
                Some(tiles) => return Ok(tiles),
                None => http::check_connected(self.connection)?,
            }
        }
    }

    /// Chooses the iteration limit from the preview tiles. If the limit stays the same, also chooses the palette start.
    fn tune_to_preview(&mut self, preview: &[ComputedTile]) {
        let escaped_counts = preview.iter().flat_map(|tile| tile.iteration_counts.effective_counts());
        let counts: Vec<u32> = escaped_counts.filter(|&count| count < self.max_iterations).collect();
        let mut new_limit =
            if self.is_auto_limit { choose_iteration_limit(&counts, self.max_iterations) } else { self.max_iterations };
        if self.is_auto_limit && counts.is_empty() && self.max_iterations == MAX_ITERATIONS {
            // No sample escaped at the highest limit, so the view is inside the Mandelbrot set. The requested limit
            // renders the same image faster.
            new_limit = self.view.iterations;
            self.is_auto_limit = false;
        }
        if new_limit != self.max_iterations {
            self.max_iterations = new_limit;
            return;
        }
        if self.is_deep_zoom {
            let min_count = counts.iter().min().copied().unwrap_or_default();
            self.palette_start = Some(self.palette_start.map_or(min_count, |previous| previous.min(min_count)));
        }
    }

    /// Sends the chosen settings, and the `titan run` command that renders the same image.
    fn send_settings(&mut self) -> Result<(), ViewStreamError> {
        let palette_start = self.palette_start.unwrap_or_default();
        let command = super::export::image_shell_command(
            self.extra_args,
            &self.view.kernel_options(self.max_iterations, palette_start),
        );
        let palette_start = self.is_deep_zoom.then_some(palette_start);
        let settings = json!({ "iterations": self.max_iterations, "from_count": palette_start, "command": command });
        Ok(self.send(&settings, &[])?)
    }

    /// Sends tiles as they complete, until all tiles of `finest_level` have been sent.
    fn send_tiles(
        &mut self,
        mut remaining_keys: Vec<TileKey>,
        colorizer: &Colorizer,
        finest_level: DetailLevel,
    ) -> Result<(), ViewStreamError> {
        let max_iterations = self.max_iterations;
        while remaining_keys.iter().any(|key| key.level == finest_level) {
            let ready_tiles = self.view_handle.wait_for(|scheduler| {
                let ready_tiles: Vec<_> = remaining_keys
                    .iter()
                    .filter_map(|key| Some((*key, scheduler.cached_tile(*key, max_iterations)?)))
                    .collect();
                (!ready_tiles.is_empty()).then_some(ready_tiles)
            })?;
            let Some(ready_tiles) = ready_tiles else {
                http::check_connected(self.connection)?;
                continue;
            };
            remaining_keys.retain(|key| !ready_tiles.iter().any(|(sent, _)| supersedes(sent, key)));
            for (TileKey { level, position, .. }, ComputedTile { iteration_counts, host_name }) in ready_tiles {
                let pixels = colorizer.colorize(&iteration_counts, level.samples_per_axis());
                let side_pixels = level.tile_samples / level.samples_per_axis();
                // `across` is the width that the tile covers on the sheet, and `side` is the width of its pixel data.
                self.send(
                    &json!({ "tile": position, "across": level.tile_pixels, "side": side_pixels, "host": &*host_name }),
                    &pixels,
                )?;
            }
        }
        Ok(())
    }

    fn send(&mut self, header: &Value, pixels: &[u8]) -> io::Result<()> {
        let header = header.to_string();
        let lengths = [header.len() as u32, pixels.len() as u32].map(u32::to_le_bytes);
        http::write(self.connection, &[lengths.as_flattened(), header.as_bytes(), pixels].concat())
    }
}

/// Returns true if `other` must not be sent after `sent`.
///
/// The page displays the last tile that it receives for an area. A slow host can finish a tile after another host has
/// finished the same area with more samples.
fn supersedes(sent: &TileKey, other: &TileKey) -> bool {
    sent.position == other.position
        && sent.level.tile_pixels == other.level.tile_pixels
        && sent.level.tile_samples >= other.level.tile_samples
}

/// The reason why a view stream ended early.
#[derive(Debug, thiserror::Error)]
enum ViewStreamError {
    #[error(transparent)]
    Tile(#[from] TileError),
    /// The page has disconnected.
    #[error(transparent)]
    Disconnected(#[from] io::Error),
}

/// Chooses an iteration limit from the escape `counts` that were computed with `limit`. Raises the limit if many counts
/// are near it, and lowers it to four times the highest count if it is far above all of them.
fn choose_iteration_limit(counts: &[u32], limit: u32) -> u32 {
    // In a deep zoom, no sample escapes for thousands of iterations, so lateness is measured from the lowest count.
    let Some((&min_count, &max_count)) = counts.iter().min().zip(counts.iter().max()) else {
        return limit.saturating_mul(NO_ESCAPE_GROWTH_FACTOR).min(MAX_ITERATIONS);
    };
    let late_escapes = counts.iter().filter(|&&count| count > min_count + (limit - min_count) / 2).count();
    let has_many_late_escapes = late_escapes > counts.len() / LATE_ESCAPE_DIVISOR;
    // If even the lowest count is in the top eighth of the range, many samples probably escape only after the limit.
    let are_all_counts_high = min_count > limit - limit / 8;
    if has_many_late_escapes || are_all_counts_high {
        limit.saturating_mul(2).min(MAX_ITERATIONS)
    } else if limit / MAX_HEADROOM_FACTOR > max_count {
        max_count.saturating_mul(4).max(MIN_AUTO_ITERATION_LIMIT).min(limit)
    } else {
        limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tile_supersedes_same_area_with_fewer_samples() {
        let key = |level, column| TileKey { sheet_id: 1, level, position: (column, 8) };
        let sent = key(FULL_RESOLUTION_LEVELS[1], 8);
        assert!(supersedes(&sent, &sent));
        assert!(supersedes(&sent, &key(FULL_RESOLUTION_LEVELS[0], 8)));
        assert!(!supersedes(&sent, &key(FULL_RESOLUTION_LEVELS[2], 8)));
        assert!(!supersedes(&sent, &key(FULL_RESOLUTION_LEVELS[0], 9)));
        assert!(!supersedes(&sent, &key(COARSE_LEVEL, 8)), "the same position covers a different area at this level");
    }

    #[test]
    fn iteration_limit_adapts_to_escape_counts() {
        let counts: Vec<u32> = (0..1000).collect();
        assert_eq!(choose_iteration_limit(&counts, 1000), 2000);
        assert_eq!(choose_iteration_limit(&counts, 2000), 2000);
        assert_eq!(choose_iteration_limit(&counts, 15_000), 15_000);
        assert_eq!(choose_iteration_limit(&[70_000, 72_000, 80_000], 100_000), 100_000);
        assert_eq!(choose_iteration_limit(&counts, 100_000), 3996);
        assert_eq!(choose_iteration_limit(&[997, 997, 998], 1000), 2000);
        assert_eq!(choose_iteration_limit(&[5], 100_000), MIN_AUTO_ITERATION_LIMIT);
        assert_eq!(choose_iteration_limit(&[], 1000), 8000, "points may escape later");
        assert_eq!(choose_iteration_limit(&[MAX_ITERATIONS - 1], MAX_ITERATIONS), MAX_ITERATIONS);
    }
}
