//! Keeps the host's caches from taking the disk space that a command needs.
//!
//! Once a command has its own copy of its inputs, their blobs become evictable. A command that fills the disk faster
//! than the caches shrink fails, and the manager decides whether it may run again.

use std::collections::BTreeSet;
use std::sync::Mutex;

use titan_platform::sync::lock;
use titan_proto::failure::FailureReason;
use titan_proto::id::{JobId, TaskId};
use titan_proto::message::{AttemptOutcome, FailureCause};

use super::attempt::CommandAttempt;
use crate::files::eviction::{CacheEvictor, EvictionMark, ReportedShortage};
use crate::files::{StagedInputs, retained};

/// How much of the end of stderr is searched for a message about disk space.
const STDERR_TAIL_BYTES: usize = 4 << 10;

/// The state that all attempts on a host share.
#[derive(Debug, Default)]
pub(super) struct DiskSpaceGuard {
    /// The jobs with shared inputs of which a task has started.
    started_jobs: Mutex<BTreeSet<JobId>>,
    /// The tasks for which caches were evicted after a failure.
    relieved_tasks: Mutex<BTreeSet<TaskId>>,
}

/// The evidence of whether one command has lacked disk space.
pub(super) struct DiskSpaceWatch {
    start_mark: EvictionMark,
    stderr_tail: Vec<u8>,
}

/// The lack of disk space that has made a command fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shortage {
    /// Caches have been evicted since the command started, so it may now succeed.
    Relieved,
    Remaining,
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
        if lock(&self.relieved_tasks).contains(&task) {
            evictor.evict_for_task(ReportedShortage::DiskFull, evictor.mark());
        } else {
            evictor.keep_headroom(0);
        }
        DiskSpaceWatch { start_mark: evictor.mark(), stderr_tail: Vec::new() }
    }

    /// Evicts caches if a failed command has lacked disk space. Returns `None` if there is no sign of that.
    pub(super) fn relieve(&self, evictor: &CacheEvictor, task: TaskId, watch: &DiskSpaceWatch) -> Option<Shortage> {
        let reported_shortage = watch.reported_shortage();
        if evictor.evict_for_task(reported_shortage, watch.start_mark) && lock(&self.relieved_tasks).insert(task) {
            return Some(Shortage::Relieved);
        }
        (reported_shortage != ReportedShortage::None).then_some(Shortage::Remaining)
    }
}

impl Shortage {
    /// Adds the shortage to the outcome of the attempt that it has failed.
    pub(super) fn explain(self, outcome: &mut AttemptOutcome, attempt: &CommandAttempt) {
        let AttemptOutcome::Failed { reason, cause: cause @ FailureCause::Task, .. } = outcome else { return };
        *reason = FailureReason::new(reason.kind(), format!("{reason}{}", retained::full_disk_note()));
        if self == Self::Relieved {
            *cause = FailureCause::CacheEvicted;
            attempt
                .warn("a task failed on a full disk, so Titan cleared its caches and that attempt's files".to_owned());
        }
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
