//! Keeps the host's caches from taking the disk space that a command needs.
//!
//! Once a command has its own copy of its inputs, their blobs become evictable. A command that fills the disk faster
//! than the caches shrink runs once more, without using up a retry.

use std::collections::BTreeSet;
use std::sync::Mutex;

use titan_platform::sync::lock;
use titan_proto::id::{JobId, TaskId};

use crate::files::StagedInputs;
use crate::files::eviction::{CacheEvictor, EvictionMark, ReportedShortage};

/// How much of the end of stderr is searched for a message about disk space.
const STDERR_TAIL_BYTES: usize = 4 << 10;

/// The state that all attempts on a host share.
#[derive(Debug, Default)]
pub(super) struct DiskSpaceGuard {
    /// The jobs with shared inputs of which a task has started.
    started_jobs: Mutex<BTreeSet<JobId>>,
    /// The tasks that have had their rerun.
    rerun_tasks: Mutex<BTreeSet<TaskId>>,
}

/// The evidence of whether one command has lacked disk space.
pub(super) struct DiskSpaceWatch {
    start_mark: EvictionMark,
    stderr_tail: Vec<u8>,
}

impl DiskSpaceGuard {
    /// Makes room for a command whose inputs are in its directory.
    pub(super) fn prepare_start(
        &self,
        evictor: &CacheEvictor,
        task: TaskId,
        inputs: &mut StagedInputs,
    ) -> DiskSpaceWatch {
        // Stdin is read from the blob store.
        if inputs.stdin_segments.is_empty() {
            inputs.task_pin = None;
        }
        if let Some(pin) = inputs.shared_pin.take() {
            // A job that has started a second task probably has more, although none may be queued here yet.
            let is_first_task = lock(&self.started_jobs).insert(task.job);
            evictor.set_spare_pin((!is_first_task).then_some(pin));
        }
        if lock(&self.rerun_tasks).contains(&task) {
            evictor.evict_for_task(ReportedShortage::DiskFull, evictor.mark());
        } else {
            evictor.keep_headroom(0);
        }
        DiskSpaceWatch { start_mark: evictor.mark(), stderr_tail: Vec::new() }
    }

    /// Evicts caches if a failed command has lacked disk space. Returns true if its task should run again.
    pub(super) fn grant_rerun(&self, evictor: &CacheEvictor, task: TaskId, watch: &DiskSpaceWatch) -> bool {
        evictor.evict_for_task(watch.reported_shortage(), watch.start_mark) && lock(&self.rerun_tasks).insert(task)
    }
}

impl DiskSpaceWatch {
    pub(super) fn on_stderr(&mut self, chunk: &[u8]) {
        self.stderr_tail.extend_from_slice(&chunk[chunk.len().saturating_sub(STDERR_TAIL_BYTES)..]);
        self.stderr_tail.drain(..self.stderr_tail.len().saturating_sub(STDERR_TAIL_BYTES));
    }

    /// Looks for the system's error messages. A program that deletes its partial output leaves no other trace.
    fn reported_shortage(&self) -> ReportedShortage {
        let text = String::from_utf8_lossy(&self.stderr_tail).to_lowercase();
        if text.contains("disk quota exceeded") || text.contains("disc quota exceeded") {
            ReportedShortage::QuotaExceeded
        } else if text.contains("no space left on device") {
            ReportedShortage::DiskFull
        } else {
            ReportedShortage::None
        }
    }
}
