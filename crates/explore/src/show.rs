//! Sends a view to its page: first a glance at all of it, by which the limit of iterations and the colours are chosen, then each tile as it is
//! there. Each message is the length of its description and that of its pixels (u32, little-endian), and then both.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::net::TcpStream;
use std::sync::Arc;

use kernels::mandelbrot::heights::Look;
use kernels::mandelbrot::sheet::{GLANCE, Grain, ROUGH, SHARP, Sheet};
use serde_json::{Value, json};

use super::atlas::{Key, Tile, TileError, Want};
use super::http::{self, Answer};
use super::studio::{Seat, Studio};
use super::view::{MOST_ITERATIONS, View};

/// Limit of iterations above which tiles may take so long that a rough picture comes first.
const QUICK_LIMIT: u32 = 5_000;
/// The lowest limit that is chosen.
const LEAST_LIMIT: u32 = 1_000;
/// Largest part of the points that may escape in the last half of the steps in which any do, as a divisor.
const FEW: usize = 100;
/// Times by which the limit may be above the highest count before a lower one is chosen.
const TIMES_ABOVE: u32 = 16;
/// Factor by which the limit grows if no point escapes.
const GROWTH_IF_BLACK: u32 = 8;

/// A view that is being shown.
struct Show<'a> {
    view: &'a View,
    seat: Seat<'a>,
    stream: &'a mut TcpStream,
    look: &'a Look,
    place: &'a [String],
    /// Mark of the sheet.
    sheet: u64,
    is_deep: bool,
    limit: u32,
    /// True while the limit may still change.
    is_auto: bool,
    /// Count at which colours begin, once it is known.
    from_count: Option<u32>,
}

/// Shows a view until all of it is sent, or the page looks at something else.
pub(super) fn show(
    studio: &Studio,
    view: &View,
    look: &Look,
    place: &[String],
    stream: &mut TcpStream,
) -> io::Result<()> {
    http::begin(stream, Answer::STREAM)?;
    let mut hasher = DefaultHasher::new();
    let is_deep = sheet(view, view.iterations).is_deep();
    view.sheet.hash(&mut hasher);
    let show = Show {
        view,
        seat: studio.sit_down(view.page, view.turn),
        stream,
        look,
        place,
        sheet: hasher.finish(),
        is_deep,
        limit: view.iterations,
        is_auto: view.is_auto,
        from_count: if is_deep { view.from_count } else { Some(0) },
    };
    show.run()
}

fn sheet(view: &View, limit: u32) -> Sheet {
    view.sheet(limit).expect("a view that was read has a sheet")
}

impl Show<'_> {
    fn run(mut self) -> io::Result<()> {
        let problem = loop {
            match self.round() {
                Ok(true) => return self.send(&json!({ "done": true }), &[]),
                Ok(false) => {}
                Err(Over::Tile(error)) => break error.to_string(),
                Err(Over::Gone(error)) => return Err(error),
            }
        };
        self.send(&json!({ "problem": problem }), &[])
    }

    /// Shows the view with a limit. Returns false if another limit suits it better.
    fn round(&mut self) -> Result<bool, Over> {
        let is_slow = self.is_deep || self.limit > QUICK_LIMIT;
        let finest = SHARP[self.view.samples.isqrt() as usize - 1];
        let grains = [Some(GLANCE), is_slow.then_some(ROUGH), Some(SHARP[0]), (finest != SHARP[0]).then_some(finest)];
        let keys: Vec<Key> = grains.into_iter().flatten().flat_map(|grain| self.keys(grain)).collect();
        let params: Arc<[u8]> = sheet(self.view, self.limit).params().into();
        self.seat.want(keys.iter().map(|&key| Want { key, limit: self.limit, params: Arc::clone(&params) }));
        let glance = self.wait_for_all(GLANCE)?;
        if !self.settle(&glance) {
            return Ok(false);
        }
        self.tell_look()?;
        self.send_tiles(keys, &self.look.for_counts(self.from_count.unwrap_or_default(), self.limit), finest)?;
        Ok(true)
    }

    fn keys(&self, grain: Grain) -> impl Iterator<Item = Key> {
        self.view.tiles(grain).into_iter().map(move |tile| Key { sheet: self.sheet, grain, tile })
    }

    fn wait_for_all(&mut self, grain: Grain) -> Result<Vec<Tile>, Over> {
        let keys = self.keys(grain).collect::<Vec<_>>();
        let limit = self.limit;
        loop {
            match self.seat.wait(|atlas| keys.iter().map(|key| atlas.get(*key, limit)).collect())? {
                Some(all) => return Ok(all),
                None => http::check_reader(self.stream)?,
            }
        }
    }

    /// Chooses the limit and the count at which colours begin by what a glance shows. Returns false if the limit changes.
    fn settle(&mut self, glance: &[Tile]) -> bool {
        let escaped = glance.iter().flat_map(|tile| tile.heights.escaped());
        let counts: Vec<u32> = escaped.filter(|&count| count < self.limit).collect();
        let mut limit = if self.is_auto { suiting_limit(&counts, self.limit) } else { self.limit };
        if self.is_auto && counts.is_empty() && self.limit == MOST_ITERATIONS {
            // The view is inside the set, which a low limit shows faster.
            limit = self.view.iterations;
            self.is_auto = false;
        }
        if limit != self.limit {
            self.limit = limit;
            return false;
        }
        if self.is_deep {
            let least = counts.iter().min().copied().unwrap_or_default();
            self.from_count = Some(self.from_count.map_or(least, |before| before.min(least)));
        }
        true
    }

    /// Tells the page what was chosen, and the command that draws the same.
    fn tell_look(&mut self) -> Result<(), Over> {
        let from_count = self.from_count.unwrap_or_default();
        let command = super::save::command(self.place, &self.view.options(self.limit, from_count));
        let from_count = self.is_deep.then_some(from_count);
        let look = json!({ "iterations": self.limit, "from_count": from_count, "command": command });
        Ok(self.send(&look, &[])?)
    }

    /// Sends tiles as they come, until all of the finest are sent.
    fn send_tiles(&mut self, mut left: Vec<Key>, look: &Look, finest: Grain) -> Result<(), Over> {
        let limit = self.limit;
        while left.iter().any(|key| key.grain == finest) {
            let found = self.seat.wait(|atlas| {
                let found: Vec<_> = left.iter().filter_map(|key| Some((*key, atlas.get(*key, limit)?))).collect();
                (!found.is_empty()).then_some(found)
            })?;
            let Some(found) = found else {
                http::check_reader(self.stream)?;
                continue;
            };
            left.retain(|key| !found.iter().any(|(there, _)| supersedes(there, key)));
            for (Key { grain, tile, .. }, Tile { heights, host }) in found {
                let pixels = look.colour(&heights, grain.samples());
                let side = grain.points / grain.samples();
                self.send(&json!({ "tile": tile, "across": grain.pixels, "side": side, "host": &*host }), &pixels)?;
            }
        }
        Ok(())
    }

    fn send(&mut self, description: &Value, pixels: &[u8]) -> io::Result<()> {
        let description = description.to_string();
        let lengths = [description.len() as u32, pixels.len() as u32].map(u32::to_le_bytes);
        http::write(self.stream, &[lengths.as_flattened(), description.as_bytes(), pixels].concat())
    }
}

/// True if `other` must not be sent after `sent`. The page keeps the last tile that it receives for an area, and a slow host can finish
/// a tile after another host has finished the same area with more samples.
fn supersedes(sent: &Key, other: &Key) -> bool {
    sent.tile == other.tile && sent.grain.pixels == other.grain.pixels && sent.grain.points >= other.grain.points
}

/// End of a view before all of it was sent.
#[derive(Debug, thiserror::Error)]
enum Over {
    #[error(transparent)]
    Tile(#[from] TileError),
    /// The page has disconnected.
    #[error(transparent)]
    Gone(#[from] io::Error),
}

/// Returns a limit that hardly any of these counts comes near, and that isn't far above all of them.
fn suiting_limit(counts: &[u32], limit: u32) -> u32 {
    // The first many thousand steps are the same for all points of a deep view.
    let Some((&least, &most)) = counts.iter().min().zip(counts.iter().max()) else {
        return limit.saturating_mul(GROWTH_IF_BLACK).min(MOST_ITERATIONS);
    };
    let late = counts.iter().filter(|&&count| count > least + (limit - least) / 2).count();
    // If even the first points escape just before the limit, the slower ones have had no time to show.
    match late > counts.len() / FEW || least > limit - limit / 8 {
        true => limit.saturating_mul(2).min(MOST_ITERATIONS),
        false if limit / TIMES_ABOVE > most => most.saturating_mul(4).max(LEAST_LIMIT).min(limit),
        false => limit,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tile_supersedes_the_same_area_with_fewer_samples() {
        let key = |grain, column| Key { sheet: 1, grain, tile: (column, 8) };
        let sent = key(SHARP[1], 8);
        assert!(supersedes(&sent, &sent));
        assert!(supersedes(&sent, &key(SHARP[0], 8)));
        assert!(!supersedes(&sent, &key(SHARP[2], 8)));
        assert!(!supersedes(&sent, &key(SHARP[0], 9)));
        assert!(!supersedes(&sent, &key(ROUGH, 8)), "the same index is another area");
    }

    #[test]
    fn the_limit_follows_what_is_seen_and_then_stays() {
        let counts: Vec<u32> = (0..1000).collect();
        assert_eq!(suiting_limit(&counts, 1000), 2000);
        assert_eq!(suiting_limit(&counts, 2000), 2000);
        assert_eq!(suiting_limit(&counts, 15_000), 15_000);
        assert_eq!(suiting_limit(&[70_000, 72_000, 80_000], 100_000), 100_000);
        assert_eq!(suiting_limit(&counts, 100_000), 3996);
        assert_eq!(suiting_limit(&[997, 997, 998], 1000), 2000);
        assert_eq!(suiting_limit(&[5], 100_000), LEAST_LIMIT);
        assert_eq!(suiting_limit(&[], 1000), 8000, "points may escape later");
        assert_eq!(suiting_limit(&[MOST_ITERATIONS - 1], MOST_ITERATIONS), MOST_ITERATIONS);
    }
}
