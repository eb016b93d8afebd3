//! Decides when a task gets an idle task directory, when it makes a new copy of its inputs, and when it waits for disk space.

use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use titan_platform::sync::lock;
use titan_proto::command::ProjectId;
use titan_proto::files::{Entry, EntryKind};

use super::workspace::Workspace;
use crate::cache;

/// Maximum time between two checks whether a waiting task was stopped.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Estimated cost of a copy.
const COPY_BYTES_PER_SECOND: f64 = 1e9;
const COPY_TIME_PER_FILE: Duration = Duration::from_micros(40);
/// A copy that takes less time is made at once, in parallel with others.
const CHEAP_COPY: Duration = Duration::from_millis(10);
/// Inputs below this size are copied without checking the free space.
const MIN_CHECKED_BYTES: u64 = 1 << 20;

/// The task directories of an agent.
#[derive(Debug, Default)]
pub(crate) struct Pool {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The most recently used one is last.
    idle: Vec<(Option<ProjectId>, Workspace)>,
    /// Number of attempts that will release their directories.
    busy: usize,
    most_busy: usize,
    /// Bytes that are about to be copied.
    copying_bytes: u64,
    is_copying_shared: bool,
    /// Total time that tasks have waited for an idle directory since the last copy. A new copy is made once this reaches its cost,
    /// so short tasks share few copies, and long ones soon have one each.
    waited: Duration,
}

/// What an attempt needs.
pub(crate) struct Demand<'a> {
    pub(crate) shared: Option<&'a Arc<Vec<Entry>>>,
    pub(crate) shared_bytes: u64,
    pub(crate) own_bytes: u64,
    pub(crate) project: Option<ProjectId>,
    /// The directory in which the task directory will be.
    pub(crate) parent: &'a Path,
    /// True if the last copy failed for lack of space.
    pub(crate) was_full: bool,
}

/// The right to use a task directory.
#[derive(Debug)]
pub(crate) struct Permit {
    pool: Arc<Pool>,
    copying_bytes: u64,
    is_copying_shared: bool,
}

pub(crate) fn total_bytes(entries: &[Entry]) -> u64 {
    entries.iter().map(|entry| if let EntryKind::File { bytes, .. } = entry.kind { bytes } else { 0 }).sum()
}

impl Pool {
    /// Waits until the attempt may proceed, with an idle directory or with a new one. `keeps_waiting` is told whether the cause is
    /// disk space; if it returns false, this returns `None`.
    pub(crate) fn acquire(
        self: &Arc<Self>,
        demand: &Demand<'_>,
        mut keeps_waiting: impl FnMut(bool) -> bool,
    ) -> Option<(Permit, Option<Workspace>)> {
        let files = demand.shared.map_or(0, |shared| shared.len() as u32);
        let cost =
            Duration::from_secs_f64(demand.shared_bytes as f64 / COPY_BYTES_PER_SECOND) + COPY_TIME_PER_FILE * files;
        let mut state = lock(&self.state);
        let busy_when_full = demand.was_full.then_some(state.busy);
        loop {
            let reusable = state.find_idle(demand);
            let bytes = demand.own_bytes + if reusable.is_some() { 0 } else { demand.shared_bytes };
            let is_still_full = reusable.is_none() && busy_when_full.is_some_and(|busy| state.busy >= busy);
            let lacks_space = is_still_full || !has_space(demand.parent, bytes, state.copying_bytes);
            if lacks_space && let Some(unneeded) = (0..state.idle.len()).find(|index| Some(*index) != reusable) {
                cache::remove(&state.idle.remove(unneeded).1.path);
                continue;
            }
            let is_expensive = reusable.is_none() && cost >= CHEAP_COPY;
            let may_copy = !is_expensive || (!state.is_copying_shared && state.waited >= cost);
            // Without another attempt that frees space or a directory, waiting is pointless.
            if state.busy == 0 || (may_copy && !lacks_space) {
                state.add_busy();
                state.copying_bytes += bytes;
                if is_expensive {
                    state.is_copying_shared = true;
                    state.waited = Duration::ZERO;
                }
                let permit = Permit { pool: Arc::clone(self), copying_bytes: bytes, is_copying_shared: is_expensive };
                return Some((permit, reusable.map(|index| state.idle.remove(index).1)));
            }
            drop(state);
            if !keeps_waiting(lacks_space) {
                return None;
            }
            let started = Instant::now();
            state =
                self.changed.wait_timeout(lock(&self.state), POLL_INTERVAL).unwrap_or_else(PoisonError::into_inner).0;
            if !state.is_copying_shared {
                state.waited += started.elapsed();
            }
        }
    }

    pub(crate) fn has_idle(&self, demand: &Demand<'_>) -> bool {
        lock(&self.state).find_idle(demand).is_some()
    }

    /// Admits an attempt that already has a directory.
    pub(crate) fn admit(self: &Arc<Self>) -> Permit {
        lock(&self.state).add_busy();
        Permit { pool: Arc::clone(self), copying_bytes: 0, is_copying_shared: false }
    }

    /// Takes all idle directories of synced projects.
    pub(crate) fn drain_projects(&self) -> Vec<(ProjectId, Workspace)> {
        let idle = std::mem::take(&mut lock(&self.state).idle);
        idle.into_iter().filter_map(|(project, workspace)| Some((project?, workspace))).collect()
    }
}

impl State {
    fn add_busy(&mut self) {
        self.busy += 1;
        self.most_busy = self.most_busy.max(self.busy);
    }

    fn find_idle(&self, demand: &Demand<'_>) -> Option<usize> {
        let shared = demand.shared?;
        let same = self.idle.iter().rposition(|(_, idle)| Arc::ptr_eq(&idle.shared, shared));
        same.or_else(|| self.idle.iter().rposition(|(project, _)| project.is_some() && *project == demand.project))
    }
}

/// Returns true if a copy fits beside those in progress, with a margin for the outputs of running tasks.
fn has_space(directory: &Path, bytes: u64, copying_bytes: u64) -> bool {
    let fits =
        |free: rustix::fs::StatVfs| free.f_bavail.saturating_mul(free.f_frsize) >= copying_bytes + bytes + bytes / 8;
    bytes < MIN_CHECKED_BYTES || rustix::fs::statvfs(directory).map_or(true, fits)
}

impl Permit {
    /// Notes that the inputs are copied.
    pub(crate) fn finish_copying(&mut self) {
        let mut state = lock(&self.pool.state);
        state.copying_bytes -= std::mem::take(&mut self.copying_bytes);
        state.is_copying_shared &= !std::mem::take(&mut self.is_copying_shared);
    }

    /// Returns true if another attempt will release a directory.
    pub(crate) fn has_others(&self) -> bool {
        let state = lock(&self.pool.state);
        state.busy > 1 || !state.idle.is_empty()
    }

    /// Makes a directory that holds only shared inputs available to other attempts.
    pub(crate) fn release(self, project: Option<ProjectId>, workspace: Workspace) {
        let mut state = lock(&self.pool.state);
        state.idle.push((project, workspace));
        let oldest = (state.idle.len() > state.most_busy).then(|| state.idle.remove(0));
        drop(state);
        oldest.iter().for_each(|(_, workspace)| cache::remove(&workspace.path));
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.finish_copying();
        lock(&self.pool.state).busy -= 1;
        self.pool.changed.notify_all();
    }
}
