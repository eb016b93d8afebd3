//! Chooses an iteration limit from a sample of an image's points.

use std::sync::Arc;

use super::deep::{Deep, Orbit, Place};
use super::escape::{self, Batch, Cancelled, Paint, Simd};
use super::grid::{Grid, Rect};
use super::params::Params;
use super::shortcuts::never_escapes;
use crate::Cancel;
use crate::picture::Size;

/// Words for a person who waits.
pub(super) const SEARCHING: &str = "is choosing an iteration limit; pass --iterations N to skip this step";

/// Points that are looked at, across and down.
const LOOKS: Size = Size::new(24, 14);
/// The first limit that is tried, and the last.
const FIRST: u32 = 1 << 10;
const LAST: u32 = 1 << 23;
/// Largest part of the points that may escape in the last doubling of the limit, as a divisor.
const FEW: usize = 100;
/// A limit leaves an image unresolved if more than 1 in this many points reach it although they escape later.
const UNRESOLVED: usize = 10;

/// Returns points all over a picture with this many across and down.
fn looks(size: Size) -> impl Iterator<Item = (u32, u32)> {
    let place =
        |number: u32, looks: u32, points: u32| ((number * 2 + 1) * points.div_ceil(looks * 2).max(1)).min(points - 1);
    (0..LOOKS.width * LOOKS.height).map(move |look| {
        (place(look % LOOKS.width, LOOKS.width, size.width), place(look / LOOKS.width, LOOKS.height, size.height))
    })
}

/// Returns the counts of some points all over a deep image. Points that do not escape have the count `limit`.
pub(super) fn deep_counts(
    deep: &Deep,
    place: &Place,
    params: &Params,
    limit: u32,
    cancel: &Cancel,
) -> Result<Vec<u32>, Cancelled> {
    let offsets =
        looks(params.points()).map(|(column, row)| place.distance(column, row, params.points(), params.rotation()));
    Ok(deep.escapes(Simd::chosen(), offsets, limit, cancel)?.iter().map(|escape| escape.count).collect())
}

/// A sample of an image's points, which can be computed with increasing limits.
pub(super) struct Sample<'p> {
    params: &'p Params,
    /// The reference orbit, as far as it was needed.
    pub(super) orbit: Option<Arc<Orbit>>,
}

/// Collects the counts of points that may have escaped.
struct Counts(Vec<u32>);

impl Paint for Counts {
    const NEEDS_MAGNITUDE: bool = false;

    fn batch(&mut self, batch: Batch<'_>) {
        self.0.extend(batch.count);
    }

    fn inside(&mut self, _index: u64) {}
}

impl<'p> Sample<'p> {
    pub(super) fn of(params: &'p Params) -> Self {
        Self { params, orbit: None }
    }

    /// Finds a limit that hardly any point of the image reaches, except for those that never escape.
    pub(super) fn best_limit(&mut self) -> u32 {
        self.search().0
    }

    /// Returns the image's limit, or a higher one if that leaves the image unresolved.
    pub(super) fn raised_limit(&mut self) -> u32 {
        let current = self.params.iterations;
        let (escaped, points) = self.escaped(current);
        if points - escaped.len() <= points / UNRESOLVED {
            return current;
        }
        let (limit, counts) = self.search();
        if counts.iter().filter(|count| **count >= current).count() > points / UNRESOLVED { limit } else { current }
    }

    /// Returns the counts of the points that escape within the limit, and the number of all points.
    fn escaped(&mut self, limit: u32) -> (Vec<u32>, usize) {
        let (mut counts, points) = self.compute(limit, &Cancel::default()).expect("nobody cancels it");
        counts.retain(|count| *count < limit);
        (counts, points as usize)
    }

    fn compute(&mut self, limit: u32, cancel: &Cancel) -> Result<(Vec<u32>, u32), Cancelled> {
        let params = self.params;
        let size = self.params.points();
        let points = LOOKS.width * LOOKS.height;
        if let Some(place) = &params.deep {
            let length = params.orbit_length(limit);
            let orbit = place.orbit(self.orbit.take(), length, cancel)?;
            let deep = Deep::along(Arc::clone(self.orbit.insert(orbit)), place.reach(size), length);
            return Ok((deep_counts(&deep, place, params, limit, cancel)?, points));
        }
        let width =
            ((f64::from(points) * f64::from(size.width) / f64::from(size.height)).sqrt() as u32).clamp(1, points);
        let rect = Rect { left: 0, top: 0, width, height: points / width };
        let grid = Grid::new(params.center, params.width, rect.size()).rotated(params.rotation());
        let mut counts = Counts(Vec::new());
        escape::compute(Simd::chosen(), &grid, rect, limit, &mut counts, cancel)?;
        Ok((counts.0, width * rect.height))
    }

    /// Doubles the limit until it is high enough. Returns the limit to use, and the counts of the points that escape.
    fn search(&mut self) -> (u32, Vec<u32>) {
        if self.params.deep.is_some() && never_escapes(self.params.center.re, self.params.center.im) {
            return (FIRST, Vec::new());
        }
        let mut limit = FIRST;
        loop {
            let (counts, points) = self.escaped(limit);
            let late = counts.iter().filter(|&&count| count > limit / 2).count();
            match counts.iter().max() {
                Some(most) if counts.len() == points || late <= counts.len() / FEW => {
                    return ((2 * most).max(FIRST), counts);
                }
                Some(_) if limit == LAST => return (LAST, counts),
                // The image seems to be inside the set, which a low limit shows as well.
                None if limit == LAST => return (FIRST, counts),
                _ => limit *= 2,
            }
        }
    }
}
