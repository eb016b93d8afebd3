//! Submits the tiles that views need to the hosts, and wakes the waiting request handlers when results arrive.
//!
//! A *page* is a browser tab that shows the explorer, and a *view* is the region that a page displays.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use titan::{Cluster, Error, HostState, Kernel, Parts};
use titan_platform::sync::lock;

use super::tile_scheduler::{TileError, TileRequest, TileScheduler};

/// Amount of work to keep in flight for each *slot* (a host's capacity for one task), so that slots do not idle during
/// network round trips. It equals eight tiles of 128 × 128 pixels at one sample per pixel.
const IN_FLIGHT_SAMPLES_PER_SLOT: u64 = 8 * 128 * 128;
/// That amount covers a round trip of this length. Distant hosts get a multiple of it, up to a limit.
const COVERED_ROUND_TRIP: Duration = Duration::from_millis(40);
const MAX_COVERED_ROUND_TRIPS: u64 = 8;
/// Maximum time that [`ViewHandle::wait_for`] blocks without a state change, so that its caller can check for a
/// disconnect.
const WAIT_TIMEOUT: Duration = Duration::from_millis(250);

/// Connects the [`TileScheduler`] to the batch that computes the tiles.
pub(super) struct TileService {
    state: Mutex<TileServiceState>,
    state_changed: Condvar,
    /// The running batch, in which each tile is one part (task).
    parts: Parts,
    last_view_id: AtomicU64,
}

#[derive(Default)]
pub(super) struct TileServiceState {
    pub(super) scheduler: TileScheduler,
    /// The sequence number and view ID of each page's latest view, by page ID.
    latest_views: BTreeMap<u64, (u64, u64)>,
    /// When each part in flight was submitted.
    submission_times: BTreeMap<u32, Instant>,
    /// The shortest time that a tile has taken. Previews need little computation, so this is about a round trip.
    min_latency: Option<Duration>,
    /// The error that stopped the batch, if any.
    failure: Option<Error>,
}

impl TileServiceState {
    fn record_latency(&mut self, part_id: u32) {
        if let Some(submitted_at) = self.submission_times.remove(&part_id) {
            self.min_latency = Some(submitted_at.elapsed().min(self.min_latency.unwrap_or(Duration::MAX)));
        }
    }

    fn in_flight_samples_per_slot(&self) -> u64 {
        let round_trips = self.min_latency.unwrap_or_default().div_duration_f64(COVERED_ROUND_TRIP).ceil() as u64;
        round_trips.clamp(1, MAX_COVERED_ROUND_TRIPS) * IN_FLIGHT_SAMPLES_PER_SLOT
    }
}

/// A handle to an open view. Dropping it cancels the view's outstanding tile requests.
pub(super) struct ViewHandle<'s> {
    service: &'s TileService,
    page_id: u64,
    view_id: u64,
}

impl TileService {
    /// Starts the batch on the cluster's hosts.
    pub(super) fn start(cluster: &Cluster) -> Result<Self, Error> {
        titan::init();
        let parts = Kernel::new("mandelbrot").start(cluster)?;
        Ok(Self { state: Mutex::default(), state_changed: Condvar::new(), parts, last_view_id: AtomicU64::new(0) })
    }

    /// Receives computed tiles until the batch stops or fails.
    fn receive_results(&self) {
        loop {
            let next_part = self.parts.next();
            let mut state = self.lock();
            match next_part {
                Ok(Some(part)) => {
                    state.record_latency(part.number);
                    let result = part.result.map_err(|reason| TileError::Task { reason });
                    state.scheduler.record_result(part.number, result, part.host.as_deref().unwrap_or_default());
                }
                Ok(None) => return,
                Err(error) => {
                    state.failure = Some(error);
                    return;
                }
            }
            self.dispatch(&mut state);
            drop(state);
            self.state_changed.notify_all();
        }
    }

    /// Spawns the thread that receives computed tiles.
    pub(super) fn spawn_result_thread(self: &Arc<Self>) -> std::io::Result<JoinHandle<()>> {
        let service = Arc::clone(self);
        thread::Builder::new().name("tiles".to_owned()).spawn(move || service.receive_results())
    }

    /// Stops the batch. The result thread exits once all hosts have been notified.
    pub(super) fn stop(&self) {
        self.parts.end();
    }

    /// Returns the error that stopped the batch, if any.
    pub(super) fn failure(&self) -> Option<Error> {
        self.lock().failure.clone()
    }

    /// Returns the current state of each host.
    pub(super) fn hosts(&self) -> Vec<HostState> {
        self.parts.hosts()
    }

    /// Opens a view for a page. `sequence` is the order in which the page issued its views. The view supersedes those
    /// with a lower `sequence`, even if their HTTP requests arrive later.
    pub(super) fn open_view(&self, page_id: u64, sequence: u64) -> ViewHandle<'_> {
        let view_id = self.last_view_id.fetch_add(1, Ordering::Relaxed) + 1;
        let mut state = self.lock();
        let is_latest =
            state.latest_views.get(&page_id).is_none_or(|(latest_sequence, _)| *latest_sequence <= sequence);
        if is_latest && let Some((_, previous_id)) = state.latest_views.insert(page_id, (sequence, view_id)) {
            state.scheduler.remove_view(previous_id);
        }
        drop(state);
        self.state_changed.notify_all();
        ViewHandle { service: self, page_id, view_id }
    }

    /// Cancels the tiles that no view needs anymore, and submits pending tiles up to the in-flight limit.
    fn dispatch(&self, state: &mut TileServiceState) {
        for part_id in state.scheduler.take_unneeded_parts() {
            state.submission_times.remove(&part_id);
            self.parts.cancel(part_id);
        }
        let total_slots: u32 = self.parts.hosts().iter().map(|host| host.slots).sum();
        let max_in_flight_samples = u64::from(total_slots.max(1)) * state.in_flight_samples_per_slot();
        while let Some(request) = state.scheduler.next_request(max_in_flight_samples) {
            let part_id = self.parts.add(&request.kernel_params, request.task_index());
            state.scheduler.record_submitted(part_id, request);
            state.submission_times.insert(part_id, Instant::now());
        }
    }

    fn lock(&self) -> MutexGuard<'_, TileServiceState> {
        lock(&self.state)
    }
}

impl ViewHandle<'_> {
    /// Requests tiles in priority order, replacing this view's earlier requests.
    pub(super) fn request_tiles(&self, requests: impl IntoIterator<Item = TileRequest>) {
        let mut state = self.service.lock();
        if self.is_latest(&state) {
            state.scheduler.set_requests(self.view_id, requests);
            self.service.dispatch(&mut state);
        }
    }

    /// Blocks until `poll` returns a value. Returns `None` after [`WAIT_TIMEOUT`] without a state change. Fails if the
    /// view was superseded or one of its tiles failed.
    pub(super) fn wait_for<T>(
        &self,
        mut poll: impl FnMut(&mut TileScheduler) -> Option<T>,
    ) -> Result<Option<T>, TileError> {
        let mut state = self.service.lock();
        loop {
            if !self.is_latest(&state) {
                return Err(TileError::Superseded);
            }
            if let Some(error) = state.scheduler.view_error(self.view_id) {
                return Err(error.clone());
            }
            if let Some(value) = poll(&mut state.scheduler) {
                return Ok(Some(value));
            }
            let (guard, wait_result) =
                self.service.state_changed.wait_timeout(state, WAIT_TIMEOUT).unwrap_or_else(PoisonError::into_inner);
            if wait_result.timed_out() {
                return Ok(None);
            }
            state = guard;
        }
    }

    fn is_latest(&self, state: &TileServiceState) -> bool {
        state.latest_views.get(&self.page_id).is_some_and(|(_, latest_id)| *latest_id == self.view_id)
    }
}

impl Drop for ViewHandle<'_> {
    fn drop(&mut self) {
        let mut state = self.service.lock();
        state.scheduler.remove_view(self.view_id);
        if self.is_latest(&state) {
            state.latest_views.remove(&self.page_id);
        }
        self.service.dispatch(&mut state);
    }
}
