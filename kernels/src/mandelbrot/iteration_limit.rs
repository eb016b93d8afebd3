//! Chooses an iteration limit by iterating a sparse grid of the image's points, called probes.

use std::sync::Arc;

use super::deep::{DeepLocation, PerturbationReference, ReferenceOrbit};
use super::escape::scalar::EscapeResult;
use super::escape::{self, Cancelled, Painter, PixelBatch, Simd};
use super::grid::{Rect, SampleGrid};
use super::params::ImageParams;
use super::rules::IterationRules;
use super::shortcuts::never_escapes;
use crate::CancelFlag;
use crate::raster::Size;

/// Shown after the kernel's name if choosing the limit takes long.
pub(super) const PLANNING_MESSAGE: &str = "is choosing an iteration limit; pass --iterations N to skip this step";

/// Columns and rows of probe points.
const PROBE_GRID: Size = Size::new(24, 14);
/// The limit at which the search starts.
const INITIAL_SEARCH_LIMIT: u32 = 1 << 10;
/// The highest limit that the search tries.
const MAX_SEARCH_LIMIT: u32 = 1 << 23;
/// The search stops once at most 1 in this many escaped probes is late, meaning that its count exceeds half the current
/// limit.
const LATE_ESCAPE_DIVISOR: usize = 100;
/// An image is unresolved if more than 1 in this many probes reach the limit but would escape with a higher one.
const UNRESOLVED_DIVISOR: usize = 10;

/// Returns the column and row of each probe of a deep zoom, spread over a grid of `size` samples.
fn probe_positions(size: Size) -> impl Iterator<Item = (u32, u32)> {
    let coordinate = |index: u32, probe_count: u32, extent: u32| {
        ((index * 2 + 1) * extent.div_ceil(probe_count * 2).max(1)).min(extent - 1)
    };
    (0..PROBE_GRID.width * PROBE_GRID.height).map(move |probe| {
        (
            coordinate(probe % PROBE_GRID.width, PROBE_GRID.width, size.width),
            coordinate(probe / PROBE_GRID.width, PROBE_GRID.height, size.height),
        )
    })
}

/// Returns the [effective counts](EscapeResult::effective_count) of the probes of a deep zoom. Probes that do not
/// escape have the count `limit`.
pub(super) fn probe_deep_counts(
    reference: &PerturbationReference,
    location: &DeepLocation,
    params: &ImageParams,
    limit: u32,
    cancel: &CancelFlag,
) -> Result<Vec<u32>, Cancelled> {
    let offsets = probe_positions(params.sample_grid_size())
        .map(|(column, row)| location.pixel_offset(column, row, params.sample_grid_size(), params.rotation()));
    Ok(reference
        .iterate_pixels(Simd::selected(), offsets, limit, cancel)?
        .iter()
        .map(EscapeResult::effective_count)
        .collect())
}

/// Searches for an iteration limit by iterating an image's probes with increasing limits.
pub(super) struct LimitSearch<'p> {
    params: &'p ImageParams,
    /// For a deep zoom, the high-precision orbit of the center, as far as the search has computed it.
    pub(super) orbit: Option<Arc<ReferenceOrbit>>,
}

/// Collects iteration counts, except those of points that are proven to be inside the set.
struct CountCollector(Vec<u32>);

impl Painter for CountCollector {
    const NEEDS_MAGNITUDE: bool = false;

    fn paint_batch(&mut self, batch: PixelBatch<'_>) {
        self.0.extend(batch.counts);
    }

    fn paint_interior(&mut self, _index: u64) {}
}

impl<'p> LimitSearch<'p> {
    pub(super) fn new(params: &'p ImageParams) -> Self {
        Self { params, orbit: None }
    }

    /// Returns a limit that is high enough for nearly all points that eventually escape.
    pub(super) fn find_limit(&mut self) -> u32 {
        self.search().0
    }

    /// Returns the image's current limit, or a higher one if the current limit leaves the image unresolved (see
    /// [`UNRESOLVED_DIVISOR`]).
    pub(super) fn raise_limit_if_unresolved(&mut self) -> u32 {
        let current_limit = self.params.max_iterations;
        let (escaped_counts, probe_count) = self.escaped_counts(current_limit);
        // Skip the search if so few probes reach the limit that the image cannot be unresolved.
        if probe_count - escaped_counts.len() <= probe_count / UNRESOLVED_DIVISOR {
            return current_limit;
        }
        let (suggested_limit, counts) = self.search();
        if counts.iter().filter(|count| **count >= current_limit).count() > probe_count / UNRESOLVED_DIVISOR {
            suggested_limit
        } else {
            current_limit
        }
    }

    /// Returns the counts of the probes that escape within `limit`, and the total number of probes.
    fn escaped_counts(&mut self, limit: u32) -> (Vec<u32>, usize) {
        let (mut counts, probe_count) =
            self.iterate_probes(limit, &CancelFlag::default()).expect("the cancel flag is never set");
        counts.retain(|count| *count < limit);
        (counts, probe_count as usize)
    }

    /// Iterates the probes up to `limit`. Returns their counts and the total number of probes.
    ///
    /// The counts may omit probes that are proven to be inside the set.
    fn iterate_probes(&mut self, limit: u32, cancel: &CancelFlag) -> Result<(Vec<u32>, u32), Cancelled> {
        let params = self.params;
        let size = self.params.sample_grid_size();
        let probe_count = PROBE_GRID.width * PROBE_GRID.height;
        if let Some(location) = &params.deep_location {
            let rules = params.orbit_rules(limit);
            let orbit = location.compute_orbit(self.orbit.take(), rules, cancel)?;
            let reference = PerturbationReference::from_orbit(
                Arc::clone(self.orbit.insert(orbit)),
                location.max_offset(size),
                rules.max_iterations,
            );
            return Ok((probe_deep_counts(&reference, location, params, limit, cancel)?, probe_count));
        }
        // Without a deep zoom, the probes are the samples of a tiny image with the same aspect ratio.
        let columns = ((f64::from(probe_count) * f64::from(size.width) / f64::from(size.height)).sqrt() as u32)
            .clamp(1, probe_count);
        let rect = Rect { left: 0, top: 0, width: columns, height: probe_count / columns };
        let grid = SampleGrid::new(params.center, params.width, rect.size()).rotated(params.rotation());
        let mut collector = CountCollector(Vec::new());
        let rules = IterationRules { max_iterations: limit, ..params.rules() };
        escape::compute(Simd::selected(), &grid, rect, rules, &mut collector, cancel)?;
        Ok((collector.0, columns * rect.height))
    }

    /// Doubles the limit until few probes escape late (see [`LATE_ESCAPE_DIVISOR`]). Returns the limit to use and the
    /// counts of the escaped probes.
    fn search(&mut self) -> (u32, Vec<u32>) {
        // A deep zoom is so narrow that it is entirely inside the set if its center is safely inside.
        if self.params.deep_location.is_some() && never_escapes(self.params.center.re, self.params.center.im) {
            return (INITIAL_SEARCH_LIMIT, Vec::new());
        }
        let mut limit = INITIAL_SEARCH_LIMIT;
        loop {
            let (counts, probe_count) = self.escaped_counts(limit);
            let late_escapes = counts.iter().filter(|&&count| count > limit / 2).count();
            match counts.iter().max() {
                Some(max_count)
                    if counts.len() == probe_count || late_escapes <= counts.len() / LATE_ESCAPE_DIVISOR =>
                {
                    return ((2 * max_count).max(INITIAL_SEARCH_LIMIT), counts);
                }
                Some(_) if limit == MAX_SEARCH_LIMIT => return (MAX_SEARCH_LIMIT, counts),
                // No probe escaped, so the image appears to be inside the set. A low limit renders the same image.
                None if limit == MAX_SEARCH_LIMIT => return (INITIAL_SEARCH_LIMIT, counts),
                _ => limit *= 2,
            }
        }
    }
}
