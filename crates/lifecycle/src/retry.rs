//! The command that hints suggest for a retry, with higher limits for tasks that ran out of time or memory.

use std::collections::BTreeSet;

use titan_manager::{RowLimits, TaskLifecycle};
use titan_proto::failure::{FailureKind, FailureReason};
use titan_proto::id::JobId;
use titan_spec::batch::{Job, JobValues};
use titan_store::StoredBatch;
use titan_store::history::{BatchHistory, TaskView};

const MIB: u64 = 1 << 20;

/// Returns the command that retries the failed tasks of a stored batch, or `None` if only a new batch can succeed.
pub fn suggest_command(batch: &StoredBatch, history: &BatchHistory) -> Option<String> {
    use FailureKind::{InputCollision, OutputCollision, UndeclaredServiceState, UnsetVariable};
    let failed_tasks = history.tasks().filter(|task| task.state == TaskLifecycle::Failed);
    let mut kinds = failed_tasks.filter_map(|task| task.own_reason().map(FailureReason::kind)).peekable();
    let needs_new_batch = kinds.peek().is_some()
        && kinds.all(|kind| matches!(kind, InputCollision | OutputCollision | UndeclaredServiceState | UnsetVariable));
    (!needs_new_batch && !batch.is_embedded()).then(|| RetryLimits::new(history, None).format_command(batch))
}

#[derive(Default)]
pub struct RetryLimits {
    timeout_s: Option<u64>,
    memory_mib: Option<u64>,
    /// Whether a task was killed for its memory, and no host has more.
    pub needs_larger_host: bool,
}

/// A limit that tasks have exceeded.
struct ExceededLimit {
    /// The largest amount that has proved too small.
    insufficient: u64,
    /// The largest limit of any task that a retry would run in the same jobs.
    largest_remaining: u64,
}

impl RetryLimits {
    pub fn new(history: &BatchHistory, max_host_memory_bytes: Option<u64>) -> Self {
        let timeout_ms = ExceededLimit::find(history, FailureKind::TimedOut, |_, limits| limits.timeout_ms);
        let memory_mib = ExceededLimit::find(history, FailureKind::MemoryLimitExceeded, |task, limits| {
            // A limit that is enforced by polling can be exceeded by far.
            let peak_bytes = task.process().map_or(0, |process| process.max_rss_bytes);
            limits.memory_sizes_bytes.iter().copied().fold(peak_bytes, u64::max).div_ceil(MIB)
        });
        let host_mib = max_host_memory_bytes.map_or(u64::MAX, |bytes| bytes / MIB);
        let needs_larger_host = memory_mib.as_ref().is_some_and(|limit| limit.insufficient >= host_mib);
        let max_mib = if needs_larger_host { u64::MAX } else { host_mib };
        Self {
            timeout_s: timeout_ms.map(|limit| limit.raised().div_ceil(1_000)),
            memory_mib: memory_mib.map(|limit| limit.raised().min(max_mib)),
            needs_larger_host,
        }
    }

    /// Returns true if a retry needs higher limits than the batch has.
    pub fn are_raised(&self) -> bool {
        self.timeout_s.is_some() || self.memory_mib.is_some()
    }

    pub fn format_command(&self, batch: &StoredBatch) -> String {
        let timeout = self.timeout_s.map_or_default(|seconds| format!(" --timeout {seconds}s"));
        let memory = self.memory_mib.map_or_default(|mib| format!(" --memory {mib}M"));
        batch.resume_command(&format!(" --retry-failed{timeout}{memory}"))
    }
}

impl ExceededLimit {
    /// Returns `None` if no task has failed with `kind`. Services are ignored, because a resume keeps their limits.
    fn find(
        history: &BatchHistory,
        kind: FailureKind,
        amount: impl Fn(TaskView<'_>, RowLimits) -> u64,
    ) -> Option<Self> {
        let kind_of = |task: &TaskView<'_>| task.own_reason().map(FailureReason::kind);
        let amount_of = |task: TaskView<'_>| {
            let values: Vec<Vec<u8>> = task.values().into_iter().map(Vec::from).collect();
            Some(amount(task, row_limits(history.job(task.task.job)?, task.task.index, &values)?))
        };
        let exceeding_tasks =
            || history.tasks().filter(|task| kind_of(task) == Some(kind) && !history.is_service(task.task.job));
        let insufficient = exceeding_tasks().filter_map(amount_of).max().filter(|amount| *amount > 0)?;
        let jobs: BTreeSet<JobId> = exceeding_tasks().map(|task| task.task.job).collect();
        let remaining_tasks = history
            .tasks()
            .filter(|task| jobs.contains(&task.task.job) && task.state != TaskLifecycle::Completed)
            // The limits of a row that is too large for the hosts would fail all others too.
            .filter(|task| kind_of(task) != Some(FailureKind::NoSuitableHost));
        Some(Self { insufficient, largest_remaining: remaining_tasks.filter_map(amount_of).max()? })
    }

    /// The new limit replaces those of all rows, so it must not lower any of them.
    fn raised(&self) -> u64 {
        self.insufficient.saturating_mul(2).max(self.largest_remaining)
    }
}

/// Returns the limits of a task, or `None` if they are invalid.
pub fn row_limits(job: &Job, task_index: u32, values: &[Vec<u8>]) -> Option<RowLimits> {
    let position = if let JobValues::Array(array) = &job.values { array.position(task_index) } else { task_index };
    job.limits.for_row(values, u64::from(position) + 1).ok()
}
