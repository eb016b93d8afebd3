//! Reuses workspaces between the tasks of a batch. A workspace is a task directory with a copy of a job's shared
//! inputs.
//!
//! The pool decides whether an attempt takes an idle workspace, copies its inputs into a new one, or waits for a
//! workspace or for disk space.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use titan_fs::cache::{self, CacheEntry};
use titan_platform::sync::lock;
use titan_proto::command::ProjectId;
use titan_proto::files::{FileEntry, FileEntryKind};

use super::spare_copies::SpareCopies;
use super::workspace::TaskWorkspace;

/// Maximum interval between checks of whether a waiting attempt was stopped.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The assumed time to create a file, without its content.
const COPY_TIME_PER_FILE: Duration = Duration::from_micros(40);
/// Copies whose files take at least this long to create run one at a time, because they would contend for the file
/// system's metadata. Other copies start immediately, however large their files are.
const EXPENSIVE_COPY_THRESHOLD: Duration = Duration::from_millis(10);
/// Inputs below this size are copied without checking the free space.
const MIN_SPACE_CHECK_BYTES: u64 = 1 << 20;

/// The idle workspaces of an agent, and admission control for creating new ones.
#[derive(Debug, Default)]
pub(crate) struct WorkspacePool {
    state: Mutex<WorkspacePoolState>,
    permit_released: Condvar,
    pub(crate) spares: Arc<SpareCopies>,
}

#[derive(Debug, Default)]
struct WorkspacePoolState {
    /// The idle workspaces, least recently used first. Each has the ID of the user's project that it is a copy of, if
    /// any.
    idle: Vec<(Option<ProjectId>, TaskWorkspace)>,
    /// Number of attempts that hold a permit and will eventually give up their workspace.
    active_permits: usize,
    /// The highest value of `active_permits` so far, which limits the number of idle workspaces.
    peak_permits: usize,
    /// Total size of the copies in progress.
    copying_bytes: u64,
    is_expensive_copy_running: bool,
    /// Total time that attempts have waited since the last expensive copy. The next expensive copy starts once this
    /// reaches that copy's estimated duration. Short tasks therefore share a few workspaces, while long tasks soon get
    /// one each.
    total_wait: Duration,
}

/// Describes the workspace that an attempt needs.
pub(crate) struct WorkspaceRequest<'a> {
    /// The inputs that all tasks of the job share.
    pub(crate) shared_inputs: Option<&'a Arc<Vec<FileEntry>>>,
    pub(crate) shared_input_bytes: u64,
    pub(crate) task_input_bytes: u64,
    pub(crate) project: Option<ProjectId>,
    /// The directory in which the workspace will be created.
    pub(crate) parent_dir: &'a Path,
    /// Whether the attempt's previous copy failed because the disk was full.
    pub(crate) was_disk_full: bool,
}

/// Permission to use a workspace. Dropping the permit wakes the waiting attempts.
#[derive(Debug)]
pub(crate) struct WorkspacePermit {
    pool: Arc<WorkspacePool>,
    copying_bytes: u64,
    is_expensive_copy: bool,
}

pub(crate) fn total_bytes(entries: &[FileEntry]) -> u64 {
    entries
        .iter()
        .map(|entry| if let FileEntryKind::File { size_bytes, .. } = entry.kind { size_bytes } else { 0 })
        .sum()
}

impl WorkspacePool {
    /// Blocks until the attempt may proceed. Returns a permit, and an idle workspace if one can be reused. Otherwise,
    /// the caller must create a new workspace.
    ///
    /// Calls `should_keep_waiting` before each wait, passing whether the cause is a lack of disk space. Returns `None`
    /// if the callback returns false.
    pub(crate) fn acquire(
        self: &Arc<Self>,
        request: &WorkspaceRequest<'_>,
        mut should_keep_waiting: impl FnMut(bool) -> bool,
    ) -> Option<(WorkspacePermit, Option<TaskWorkspace>)> {
        let file_count = request.shared_inputs.map_or(0, |shared_inputs| shared_inputs.len() as u32);
        let copy_time = COPY_TIME_PER_FILE * file_count;
        let mut state = lock(&self.state);
        let permits_at_disk_full = request.was_disk_full.then_some(state.active_permits);
        loop {
            let reusable_index = state.find_idle(request);
            let copy_bytes =
                request.task_input_bytes + if reusable_index.is_some() { 0 } else { request.shared_input_bytes };
            // After a copy has filled the disk, assume that it stays full until fewer attempts are active.
            let is_disk_still_full = reusable_index.is_none()
                && permits_at_disk_full.is_some_and(|earlier_permits| state.active_permits >= earlier_permits);
            let lacks_space = is_disk_still_full || !has_space(request.parent_dir, copy_bytes, state.copying_bytes);
            // Free disk space by deleting an idle workspace that this attempt cannot use.
            if lacks_space
                && let Some(unneeded_index) = (0..state.idle.len()).find(|index| Some(*index) != reusable_index)
            {
                cache::force_remove(&state.idle.remove(unneeded_index).1.path);
                continue;
            }
            if lacks_space && let Some(path) = self.spares.first_path() {
                self.spares.remove(&path);
                continue;
            }
            let is_expensive = reusable_index.is_none() && copy_time >= EXPENSIVE_COPY_THRESHOLD;
            let may_copy = !is_expensive || (!state.is_expensive_copy_running && state.total_wait >= copy_time);
            // Never wait if no attempt is active, because nothing would free a workspace or disk space.
            if state.active_permits == 0 || (may_copy && !lacks_space) {
                state.add_permit();
                state.copying_bytes += copy_bytes;
                if is_expensive {
                    state.is_expensive_copy_running = true;
                    state.total_wait = Duration::ZERO;
                }
                let permit = WorkspacePermit {
                    pool: Arc::clone(self),
                    copying_bytes: copy_bytes,
                    is_expensive_copy: is_expensive,
                };
                return Some((permit, reusable_index.map(|index| state.idle.remove(index).1)));
            }
            drop(state);
            if !should_keep_waiting(lacks_space) {
                return None;
            }
            let started = Instant::now();
            state = self
                .permit_released
                .wait_timeout(lock(&self.state), POLL_INTERVAL)
                .unwrap_or_else(PoisonError::into_inner)
                .0;
            if !state.is_expensive_copy_running {
                state.total_wait += started.elapsed();
            }
        }
    }

    pub(crate) fn has_idle(&self, request: &WorkspaceRequest<'_>) -> bool {
        lock(&self.state).find_idle(request).is_some()
    }

    /// Returns a permit for an attempt that already has a workspace.
    pub(crate) fn acquire_without_waiting(self: &Arc<Self>) -> WorkspacePermit {
        lock(&self.state).add_permit();
        WorkspacePermit { pool: Arc::clone(self), copying_bytes: 0, is_expensive_copy: false }
    }

    /// Returns the directory that holds the idle workspaces and the spare copies, if there are any.
    pub(super) fn idle_dir(&self) -> Option<PathBuf> {
        let workspace_path = lock(&self.state).idle.first().map(|(_, workspace)| workspace.path.clone());
        Some(workspace_path.or_else(|| self.spares.first_path())?.parent()?.to_owned())
    }

    /// Lists the spare copies, and then the idle workspaces, least recently used first.
    pub(super) fn list_idle(&self) -> Vec<CacheEntry> {
        let to_entry = |(_, workspace): &(_, TaskWorkspace)| CacheEntry {
            path: workspace.path.clone(),
            size_bytes: total_bytes(&workspace.shared_inputs),
            idle_time: Duration::ZERO,
        };
        let mut entries = self.spares.list();
        entries.extend(lock(&self.state).idle.iter().map(to_entry));
        entries
    }

    /// Deletes a workspace or a spare copy, unless an attempt has taken it.
    pub(super) fn remove_idle(&self, path: &Path) {
        self.spares.remove(path);
        let removed = lock(&self.state).idle.extract_if(.., |(_, workspace)| workspace.path == path).next();
        if removed.is_some() {
            cache::force_remove(path);
        }
    }

    /// Empties the pool, and returns the idle workspaces that are copies of a user's project.
    pub(crate) fn drain_project_workspaces(&self) -> Vec<(ProjectId, TaskWorkspace)> {
        let idle = std::mem::take(&mut lock(&self.state).idle);
        idle.into_iter().filter_map(|(project, workspace)| Some((project?, workspace))).collect()
    }
}

impl WorkspacePoolState {
    fn add_permit(&mut self) {
        self.active_permits += 1;
        self.peak_permits = self.peak_permits.max(self.active_permits);
    }

    /// Returns the index of an idle workspace with the same shared inputs, or else of one from the same project.
    fn find_idle(&self, request: &WorkspaceRequest<'_>) -> Option<usize> {
        let shared_inputs = request.shared_inputs?;
        let exact_match =
            self.idle.iter().rposition(|(_, workspace)| Arc::ptr_eq(&workspace.shared_inputs, shared_inputs));
        exact_match
            .or_else(|| self.idle.iter().rposition(|(project, _)| project.is_some() && *project == request.project))
    }
}

/// Returns true if `needed_bytes` fit on the disk in addition to the copies in progress, with a margin of one eighth
/// for the outputs of running tasks.
fn has_space(dir: &Path, needed_bytes: u64, copying_bytes: u64) -> bool {
    let fits = |stats: rustix::fs::StatVfs| {
        stats.f_bavail.saturating_mul(stats.f_frsize) >= copying_bytes + needed_bytes + needed_bytes / 8
    };
    needed_bytes < MIN_SPACE_CHECK_BYTES || rustix::fs::statvfs(dir).map_or(true, fits)
}

impl WorkspacePermit {
    /// Records that the attempt has finished copying its inputs.
    pub(crate) fn finish_copying(&mut self) {
        self.end_copy();
        let slots = lock(&self.pool.state).peak_permits;
        self.pool.spares.on_task_started(slots);
    }

    fn end_copy(&mut self) {
        let mut state = lock(&self.pool.state);
        state.copying_bytes -= std::mem::take(&mut self.copying_bytes);
        state.is_expensive_copy_running &= !std::mem::take(&mut self.is_expensive_copy);
    }

    /// Returns true if another workspace is active or idle, so that waiting can free disk space.
    pub(crate) fn has_other_workspaces(&self) -> bool {
        let state = lock(&self.pool.state);
        state.active_permits > 1 || !state.idle.is_empty() || self.pool.spares.first_path().is_some()
    }

    /// Returns a workspace to the pool. The workspace must contain only shared inputs.
    pub(crate) fn release_workspace(self, project: Option<ProjectId>, workspace: TaskWorkspace) {
        let mut state = lock(&self.pool.state);
        state.idle.push((project, workspace));
        let evicted = if state.idle.len() > state.peak_permits { Some(state.idle.remove(0)) } else { None };
        drop(state);
        if let Some((_, workspace)) = evicted {
            workspace.spare_shared_inputs();
            cache::force_remove(&workspace.path);
        }
    }
}

impl Drop for WorkspacePermit {
    fn drop(&mut self) {
        self.end_copy();
        lock(&self.pool.state).active_permits -= 1;
        self.pool.permit_released.notify_all();
    }
}
