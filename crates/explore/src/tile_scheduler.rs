//! Caches computed tiles and decides which tile to compute next. This module does no I/O.
//!
//! A tile belongs to a *sheet*, a large virtual image at one zoom level. A *view* is the region of a sheet that a
//! browser tab displays. Each tile is submitted to the hosts as one *part* (task) of a [`titan::Parts`] batch.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use kernels::mandelbrot::iteration_buffer::IterationBuffer;
use kernels::mandelbrot::sheet::{DetailLevel, MapSheet};

/// Maximum total size of the cached tiles.
const MAX_CACHE_BYTES: usize = 256 << 20;
/// Minimum cost of a tile. Cost is measured in samples, the points whose iteration count is computed. The minimum
/// accounts for the fixed overhead of submitting a tile and receiving its result.
const MIN_TILE_COST_SAMPLES: u64 = 1 << 10;

/// Identifies a tile of a sheet at one level of detail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TileKey {
    /// A hash of the sheet's location and scale.
    pub(super) sheet_id: u64,
    pub(super) level: DetailLevel,
    /// The tile's column and row.
    pub(super) position: (u32, u32),
}

impl TileKey {
    /// Returns the estimated cost of computing the tile, in samples.
    fn cost(&self) -> u64 {
        u64::from(self.level.tile_samples).pow(2).max(MIN_TILE_COST_SAMPLES)
    }
}

/// A request to compute a tile.
#[derive(Debug, Clone)]
pub(super) struct TileRequest {
    pub(super) key: TileKey,
    /// The iteration limit, which is also encoded in `kernel_params`.
    pub(super) max_iterations: u32,
    pub(super) kernel_params: Arc<[u8]>,
}

impl TileRequest {
    /// Returns the index of the kernel task that computes the tile.
    pub(super) fn task_index(&self) -> u32 {
        MapSheet::task_index(self.key.level, self.key.position.0, self.key.position.1)
            .expect("a validated view only requests tiles inside the sheet")
    }

    fn is_same_tile(&self, other: &Self) -> bool {
        self.key == other.key && self.max_iterations == other.max_iterations
    }
}

/// A tile that a host has computed.
#[derive(Debug, Clone)]
pub(super) struct ComputedTile {
    pub(super) iteration_counts: Arc<IterationBuffer>,
    pub(super) host_name: Arc<str>,
}

/// The reason why a view cannot be completed. The browser displays the message.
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

#[derive(Debug)]
struct CachedTile {
    tile: ComputedTile,
    /// The value of [`TileScheduler::access_clock`] at the last access.
    last_used: u64,
}

/// Tracks the cached, pending and in-flight tiles.
#[derive(Debug, Default)]
pub(super) struct TileScheduler {
    cache: BTreeMap<TileKey, CachedTile>,
    cache_bytes: usize,
    /// A logical clock for LRU eviction, which advances on every cache access.
    access_clock: u64,
    /// The tiles that each view is waiting for, in priority order, by view ID. In-flight tiles stay in this list. Newer
    /// views have higher IDs and are served first.
    pending: BTreeMap<u64, VecDeque<TileRequest>>,
    /// The tiles that hosts are computing, by part ID.
    in_flight: BTreeMap<u32, TileRequest>,
    /// The error of each view that was waiting for a failed tile, by view ID.
    errors: BTreeMap<u64, TileError>,
}

impl TileScheduler {
    /// Returns a cached tile if it is valid for the limit `max_iterations`.
    pub(super) fn cached_tile(&mut self, key: TileKey, max_iterations: u32) -> Option<ComputedTile> {
        self.access_clock += 1;
        let cached = self
            .cache
            .get_mut(&key)
            .filter(|cached| cached.tile.iteration_counts.is_valid_for_limit(max_iterations))?;
        cached.last_used = self.access_clock;
        Some(cached.tile.clone())
    }

    /// Replaces the pending requests of a view. Skips the tiles that are already cached.
    pub(super) fn set_requests(&mut self, view_id: u64, requests: impl IntoIterator<Item = TileRequest>) {
        let is_missing = |request: &TileRequest| {
            self.cache
                .get(&request.key)
                .is_none_or(|cached| !cached.tile.iteration_counts.is_valid_for_limit(request.max_iterations))
        };
        let missing = requests.into_iter().filter(is_missing).collect();
        self.pending.insert(view_id, missing);
    }

    /// Removes a view's pending requests and error.
    pub(super) fn remove_view(&mut self, view_id: u64) {
        self.pending.remove(&view_id);
        self.errors.remove(&view_id);
    }

    /// Removes the in-flight tiles that no view needs anymore, and returns their part IDs.
    pub(super) fn take_unneeded_parts(&mut self) -> Vec<u32> {
        let Self { pending, in_flight, .. } = self;
        let is_unneeded =
            |_: &u32, request: &mut TileRequest| !pending.values().flatten().any(|other| other.is_same_tile(request));
        in_flight.extract_if(.., is_unneeded).map(|(part_id, _)| part_id).collect()
    }

    /// Returns the next tile to submit. Returns `None` if there is none, or if the cost of the in-flight tiles has
    /// reached `max_cost`.
    pub(super) fn next_request(&self, max_cost: u64) -> Option<TileRequest> {
        let in_flight_cost: u64 = self.in_flight.values().map(|request| request.key.cost()).sum();
        if in_flight_cost >= max_cost {
            return None;
        }
        let is_unsubmitted = |request: &&TileRequest| !self.in_flight.values().any(|other| other.is_same_tile(request));
        self.pending.values().rev().flatten().find(is_unsubmitted).cloned()
    }

    /// Records that a tile was submitted to the hosts as part `part_id`.
    pub(super) fn record_submitted(&mut self, part_id: u32, request: TileRequest) {
        self.in_flight.insert(part_id, request);
    }

    /// Returns the error of a view if one of its tiles failed.
    pub(super) fn view_error(&self, view_id: u64) -> Option<&TileError> {
        self.errors.get(&view_id)
    }

    /// Records the result of a part. Caches the tile on success, and otherwise fails the views that were waiting for
    /// it.
    pub(super) fn record_result(&mut self, part_id: u32, result: Result<Vec<u8>, TileError>, host_name: &str) {
        // A cancelled part still delivers a result if it finished before the cancellation.
        let Some(request) = self.in_flight.remove(&part_id) else { return };
        let iteration_counts = result.and_then(|bytes| {
            IterationBuffer::decode(&bytes, request.key.level.tile_samples, request.max_iterations)
                .ok_or(TileError::Invalid)
        });
        for (view_id, requests) in &mut self.pending {
            let old_len = requests.len();
            requests.retain(|other| !other.is_same_tile(&request));
            if let Err(error) = iteration_counts.as_ref()
                && requests.len() < old_len
            {
                self.errors.insert(*view_id, error.clone());
            }
        }
        if let Ok(counts) = iteration_counts {
            self.add_to_cache(
                request.key,
                ComputedTile { iteration_counts: Arc::new(counts), host_name: host_name.into() },
            );
        }
    }

    fn add_to_cache(&mut self, key: TileKey, tile: ComputedTile) {
        self.access_clock += 1;
        self.cache_bytes += tile.iteration_counts.memory_bytes();
        let cached = CachedTile { tile, last_used: self.access_clock };
        if let Some(replaced) = self.cache.insert(key, cached) {
            self.cache_bytes -= replaced.tile.iteration_counts.memory_bytes();
        }
        self.evict_if_full();
    }

    /// Evicts the least recently used quarter of the tiles if the cache exceeds its limit.
    fn evict_if_full(&mut self) {
        if self.cache_bytes <= MAX_CACHE_BYTES {
            return;
        }
        let mut use_times: Vec<u64> = self.cache.values().map(|cached| cached.last_used).collect();
        use_times.sort();
        let cutoff = use_times[use_times.len() / 4];
        self.cache.retain(|_, cached| cached.last_used > cutoff);
        self.cache_bytes = self.cache.values().map(|cached| cached.tile.iteration_counts.memory_bytes()).sum();
    }
}

#[cfg(test)]
mod tests {
    use kernels::CancelFlag;
    use kernels::mandelbrot::sheet::PREVIEW_LEVEL;

    use super::*;

    fn tile_request(column: u32, max_iterations: u32) -> TileRequest {
        let sheet = MapSheet::new("-0.5,0", "3", 800, max_iterations).unwrap();
        TileRequest {
            key: TileKey { sheet_id: 1, level: PREVIEW_LEVEL, position: (column, 8) },
            max_iterations,
            kernel_params: sheet.encode().into(),
        }
    }

    fn compute(request: &TileRequest) -> Vec<u8> {
        let kernel = kernels::find("mandelbrot").unwrap().load(&request.kernel_params).unwrap();
        kernel.compute(request.task_index(), &CancelFlag::default()).unwrap()
    }

    const FIRST_VIEW: u64 = 1;
    const SECOND_VIEW: u64 = 2;
    const UNLIMITED_COST: u64 = u64::MAX;

    #[test]
    fn newest_view_has_priority_and_unneeded_tiles_are_cancelled() {
        let part_id = 7;
        let mut scheduler = TileScheduler::default();
        scheduler.set_requests(FIRST_VIEW, [tile_request(6, 100), tile_request(7, 100)]);
        let first_request = scheduler.next_request(UNLIMITED_COST).unwrap();
        assert_eq!(first_request.key.position.0, 6);
        scheduler.record_submitted(part_id, first_request);
        scheduler.set_requests(SECOND_VIEW, [tile_request(7, 100), tile_request(8, 100)]);
        assert_eq!(scheduler.next_request(UNLIMITED_COST).unwrap().key.position.0, 7);
        assert!(scheduler.next_request(1).is_none(), "the in-flight limit is reached");
        assert!(scheduler.take_unneeded_parts().is_empty());
        scheduler.remove_view(FIRST_VIEW);
        assert_eq!(scheduler.take_unneeded_parts(), [part_id]);
        // A result that raced with the cancellation is ignored.
        scheduler.record_result(part_id, Ok(Vec::new()), "a");
        assert_eq!(scheduler.view_error(SECOND_VIEW), None);
    }

    #[test]
    fn cached_tile_serves_lower_iteration_limits() {
        let part_id = 1;
        let mut scheduler = TileScheduler::default();
        let request = tile_request(8, 500);
        scheduler.set_requests(FIRST_VIEW, [request.clone()]);
        scheduler.record_submitted(part_id, scheduler.next_request(UNLIMITED_COST).unwrap());
        assert!(scheduler.next_request(UNLIMITED_COST).is_none(), "the tile is already in flight");
        scheduler.record_result(part_id, Ok(compute(&request)), "a");
        assert_eq!(&*scheduler.cached_tile(request.key, 500).unwrap().host_name, "a");
        assert!(scheduler.cached_tile(request.key, 500).is_some() && scheduler.cached_tile(request.key, 20).is_some());
        assert!(
            scheduler.cached_tile(request.key, 501).is_none(),
            "unescaped samples must be recomputed for a higher limit"
        );
        scheduler.set_requests(SECOND_VIEW, [request]);
        assert!(scheduler.next_request(UNLIMITED_COST).is_none());
    }

    #[test]
    fn failed_tile_is_reported_and_not_retried() {
        let failed_part_id = 1;
        let mut scheduler = TileScheduler::default();
        scheduler.set_requests(FIRST_VIEW, [tile_request(6, 100)]);
        scheduler.record_submitted(failed_part_id, scheduler.next_request(UNLIMITED_COST).unwrap());
        let error = TileError::Task { reason: "no".to_owned() };
        scheduler.record_result(failed_part_id, Err(error.clone()), "a");
        assert_eq!((scheduler.view_error(FIRST_VIEW), scheduler.view_error(SECOND_VIEW)), (Some(&error), None));
        scheduler.remove_view(FIRST_VIEW);

        let malformed_part_id = 2;
        scheduler.set_requests(FIRST_VIEW, [tile_request(6, 100)]);
        scheduler.record_submitted(malformed_part_id, scheduler.next_request(UNLIMITED_COST).unwrap());
        scheduler.record_result(malformed_part_id, Ok(vec![1, 2, 3]), "a");
        assert!(scheduler.view_error(FIRST_VIEW).is_some());
        assert!(scheduler.next_request(UNLIMITED_COST).is_none());
    }
}
