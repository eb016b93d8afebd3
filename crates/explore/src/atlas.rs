//! Decides which tile is computed next, and keeps those that are there. It knows no hosts, pages or clocks.

use std::collections::VecDeque;
use std::sync::Arc;

use kernels::mandelbrot::heights::Heights;
use kernels::mandelbrot::sheet::{Grain, Sheet};
use titan_collections::SortedMap;

/// Most bytes of tiles that are kept in case somebody comes back.
const KEPT_BYTES: usize = 256 << 20;
/// Least number of points that a small tile counts for, since each has to be sent and told too.
const LEAST_POINTS: u64 = 1 << 10;

/// A tile of a sheet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    /// Mark of the sheet's place and scale.
    pub(super) sheet: u64,
    pub(super) grain: Grain,
    pub(super) tile: (u32, u32),
}

impl Key {
    fn points(&self) -> u64 {
        u64::from(self.grain.points).pow(2).max(LEAST_POINTS)
    }
}

/// A tile that somebody waits for.
#[derive(Debug, Clone)]
pub(super) struct Want {
    pub(super) key: Key,
    /// Limit of iterations, which the parameters have too.
    pub(super) limit: u32,
    pub(super) params: Arc<[u8]>,
}

impl Want {
    /// Returns the number of the part that has the tile.
    pub(super) fn part(&self) -> u32 {
        Sheet::part(self.key.grain, self.key.tile.0, self.key.tile.1).expect("views ask for tiles that there are")
    }

    fn is(&self, other: &Self) -> bool {
        self.key == other.key && self.limit == other.limit
    }
}

/// A tile that a host has computed.
#[derive(Debug, Clone)]
pub(super) struct Tile {
    pub(super) heights: Arc<Heights>,
    pub(super) host: Arc<str>,
}

/// Why a view does not get all of its tiles. The page shows the message.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub(super) enum TileError {
    /// The task failed, with the reason that its host reported.
    #[error("{reason}")]
    Task { reason: String },
    #[error("a host returned an invalid tile")]
    Invalid,
    #[error("the request was superseded by a newer view")]
    Superseded,
}

/// A tile that is there.
#[derive(Debug)]
struct Kept {
    tile: Tile,
    /// Time of its last use, as a count of uses.
    used: u64,
}

/// Tiles that are there, wanted, and under way.
#[derive(Debug, Default)]
pub(super) struct Atlas {
    kept: SortedMap<Key, Kept>,
    bytes: usize,
    uses: u64,
    /// Tiles that each view waits for, in its order. Later views have higher numbers, and go first.
    wanted: SortedMap<u64, VecDeque<Want>>,
    /// Tiles that hosts compute, by the numbers of their parts.
    under_way: SortedMap<u32, Want>,
    /// Views that wait for a tile that can't be had, with the reason.
    failed: SortedMap<u64, TileError>,
}

impl Atlas {
    /// Returns a tile, if there is one that shows the same as with this limit.
    pub(super) fn get(&mut self, key: Key, limit: u32) -> Option<Tile> {
        self.uses += 1;
        let kept = self.kept.get_mut(&key).filter(|kept| kept.tile.heights.serves(limit))?;
        kept.used = self.uses;
        Some(kept.tile.clone())
    }

    /// Replaces what a view waits for. Tiles that are there already are left out.
    pub(super) fn want(&mut self, view: u64, wants: impl IntoIterator<Item = Want>) {
        let is_missing =
            |want: &Want| self.kept.get(&want.key).is_none_or(|kept| !kept.tile.heights.serves(want.limit));
        let missing = wants.into_iter().filter(is_missing).collect();
        self.wanted.insert(view, missing);
    }

    /// Forgets a view.
    pub(super) fn leave(&mut self, view: u64) {
        self.wanted.remove(&view);
        self.failed.remove(&view);
    }

    /// Removes the parts that nobody waits for any more, and returns their numbers.
    pub(super) fn unwanted(&mut self) -> Vec<u32> {
        let Self { wanted, under_way, .. } = self;
        let is_unwanted = |_: &u32, want: &mut Want| !wanted.values().flatten().any(|other| other.is(want));
        under_way.extract(.., is_unwanted).into_iter().map(|(number, _)| number).collect()
    }

    /// Returns the tile that is computed next, unless hosts have so many points to compute already.
    pub(super) fn next(&self, most_points: u64) -> Option<Want> {
        let points: u64 = self.under_way.values().map(|want| want.key.points()).sum();
        if points >= most_points {
            return None;
        }
        let is_idle = |want: &&Want| !self.under_way.values().any(|other| other.is(want));
        self.wanted.values().rev().flatten().find(is_idle).cloned()
    }

    /// Notes that hosts compute a tile, as the part with this number.
    pub(super) fn begun(&mut self, number: u32, want: Want) {
        self.under_way.insert(number, want);
    }

    /// Returns the reason why a view never gets all of its tiles.
    pub(super) fn problem(&self, view: u64) -> Option<&TileError> {
        self.failed.get(&view)
    }

    /// Takes what a host has sent, or the reason why it has sent nothing.
    pub(super) fn ended(&mut self, number: u32, result: Result<Vec<u8>, TileError>, host: &str) {
        // A part that was taken back may have ended before.
        let Some(want) = self.under_way.remove(&number) else { return };
        let heights = result
            .and_then(|bytes| Heights::decode(&bytes, want.key.grain.points, want.limit).ok_or(TileError::Invalid));
        for (view, wants) in self.wanted.iter_mut() {
            let before = wants.len();
            wants.retain(|other| !other.is(&want));
            if let Err(problem) = heights.as_ref()
                && wants.len() < before
            {
                self.failed.insert(*view, problem.clone());
            }
        }
        if let Ok(heights) = heights {
            self.keep(want.key, Tile { heights: Arc::new(heights), host: host.into() });
        }
    }

    fn keep(&mut self, key: Key, tile: Tile) {
        self.uses += 1;
        self.bytes += tile.heights.bytes();
        let kept = Kept { tile, used: self.uses };
        if let Some(before) = self.kept.insert(key, kept) {
            self.bytes -= before.tile.heights.bytes();
        }
        self.make_room();
    }

    /// Removes the tiles that were used longest ago, a part of them at once.
    fn make_room(&mut self) {
        if self.bytes <= KEPT_BYTES {
            return;
        }
        let mut uses: Vec<u64> = self.kept.values().map(|kept| kept.used).collect();
        titan_collections::sort(&mut uses);
        let oldest = uses[uses.len() / 4];
        self.kept.retain(|_, kept| kept.used > oldest);
        self.bytes = self.kept.values().map(|kept| kept.tile.heights.bytes()).sum();
    }
}

#[cfg(test)]
mod tests {
    use kernels::Cancel;
    use kernels::mandelbrot::sheet::GLANCE;

    use super::*;

    fn want(column: u32, limit: u32) -> Want {
        let sheet = Sheet::new("-0.5,0", "3", 800, limit).unwrap();
        Want { key: Key { sheet: 1, grain: GLANCE, tile: (column, 8) }, limit, params: sheet.params().into() }
    }

    fn result(want: &Want) -> Vec<u8> {
        let kernel = kernels::find("mandelbrot").unwrap().load(&want.params).unwrap();
        kernel.compute(want.part(), &Cancel::default()).unwrap()
    }

    #[test]
    fn the_newest_view_goes_first_and_what_it_left_is_taken_back() {
        let mut atlas = Atlas::default();
        atlas.want(1, [want(6, 100), want(7, 100)]);
        let first = atlas.next(u64::MAX).unwrap();
        assert_eq!(first.key.tile.0, 6);
        atlas.begun(7, first);
        atlas.want(2, [want(7, 100), want(8, 100)]);
        assert_eq!(atlas.next(u64::MAX).unwrap().key.tile.0, 7);
        assert!(atlas.next(1).is_none(), "hosts have enough to do");
        assert!(atlas.unwanted().is_empty());
        atlas.leave(1);
        assert_eq!(atlas.unwanted(), [7]);
        // It had ended before.
        atlas.ended(7, Ok(Vec::new()), "a");
        assert_eq!(atlas.problem(2), None);
    }

    #[test]
    fn a_tile_is_computed_once_and_serves_every_lower_limit() {
        let mut atlas = Atlas::default();
        let inside = want(8, 500);
        atlas.want(1, [inside.clone()]);
        atlas.begun(1, atlas.next(u64::MAX).unwrap());
        assert!(atlas.next(u64::MAX).is_none(), "it is under way");
        atlas.ended(1, Ok(result(&inside)), "a");
        assert_eq!(&*atlas.get(inside.key, 500).unwrap().host, "a");
        assert!(atlas.get(inside.key, 500).is_some() && atlas.get(inside.key, 20).is_some());
        assert!(atlas.get(inside.key, 501).is_none(), "some points haven't escaped");
        atlas.want(2, [inside]);
        assert!(atlas.next(u64::MAX).is_none());
    }

    #[test]
    fn a_tile_that_cannot_be_had_is_waited_for_no_longer() {
        let mut atlas = Atlas::default();
        atlas.want(1, [want(6, 100)]);
        atlas.begun(1, atlas.next(u64::MAX).unwrap());
        let error = TileError::Task { reason: "no".to_owned() };
        atlas.ended(1, Err(error.clone()), "a");
        assert_eq!((atlas.problem(1), atlas.problem(2)), (Some(&error), None));
        atlas.leave(1);
        atlas.want(1, [want(6, 100)]);
        atlas.begun(2, atlas.next(u64::MAX).unwrap());
        atlas.ended(2, Ok(vec![1, 2, 3]), "a");
        assert!(atlas.problem(1).is_some());
        assert!(atlas.next(u64::MAX).is_none());
    }
}
