//! What each task and attempt requests. A job with a fixed request stores nothing per task.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use titan_proto::command::AttemptLimits;
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::JobPayload;

use super::JobTable;
use crate::control::ParameterValues;
use crate::event::ResourceRequest;
use crate::row_limits::{MemoryRaise, RowError, RowLimitSource, RowLimits, SharedRowLimits};
use crate::worker::AssignedAttempt;

/// The limits of a row, or why it has none.
type Row = Arc<Result<RowLimits, RowError>>;

/// The limits of one job's rows.
#[derive(Debug)]
pub(super) struct RowTable {
    source: Arc<dyn RowLimitSource>,
    rows_differ: bool,
    rows: Vec<Row>,
    /// Lets equal rows share their storage.
    distinct_rows: BTreeSet<Row>,
    /// The most cores and bytes of memory that any attempt can get.
    largest: (u32, u64),
    /// By task index. A FAILED task keeps its entry, so that a retry skips the sizes that were too small.
    raises: BTreeMap<u32, Vec<MemoryRaise>>,
}

impl RowTable {
    pub(super) fn new(SharedRowLimits(source): SharedRowLimits, raises: BTreeMap<u32, Vec<MemoryRaise>>) -> Self {
        Self {
            rows_differ: source.rows_differ(),
            source,
            rows: Vec::new(),
            distinct_rows: BTreeSet::new(),
            largest: (0, 0),
            raises,
        }
    }

    /// Reads the missing ones among the first `row_count` rows.
    pub(super) fn grow_to(&mut self, row_count: u32) {
        for index in self.rows.len() as u32..row_count {
            let row = self.read(index, None);
            self.rows.push(row);
        }
    }

    pub(super) fn forget_raises(&mut self, index: u32) {
        self.raises.remove(&index);
    }

    fn read(&mut self, index: u32, added_values: Option<&[Vec<u8>]>) -> Row {
        let row = self.source.limits(index, added_values);
        if let Some(equal_row) = self.distinct_rows.get(&row) {
            return Arc::clone(equal_row);
        }
        if let Ok(RowLimits { cpus, memory_sizes_bytes, .. }) = &row {
            self.largest =
                (self.largest.0.max(*cpus), memory_sizes_bytes.iter().copied().fold(self.largest.1, u64::max));
        }
        let row = Arc::new(row);
        self.distinct_rows.insert(Arc::clone(&row));
        row
    }
}

impl JobTable {
    /// Returns the request of a task's next attempt.
    pub(crate) fn request(&self, task: TaskId) -> Cow<'_, ResourceRequest> {
        self.request_with(task.job, self.limits(task, None))
    }

    /// Returns what an attempt holds, even if its task has since got more memory or has finished.
    pub(crate) fn attempt_request(&self, attempt: &AssignedAttempt) -> Cow<'_, ResourceRequest> {
        self.request_with(attempt.task.job, attempt.limits)
    }

    /// Returns a request that covers every attempt of a job's known rows.
    pub(crate) fn largest_request(&self, job: JobId) -> Cow<'_, ResourceRequest> {
        let largest = self[job].row_table.as_ref().map(|table| table.largest);
        self.request_with(job, largest.map(|(cpus, memory_bytes)| AttemptLimits { cpus, memory_bytes, timeout_ms: 0 }))
    }

    fn request_with(&self, job: JobId, limits: Option<AttemptLimits>) -> Cow<'_, ResourceRequest> {
        let shared = &self[job].spec.request;
        limits.map_or(Cow::Borrowed(shared), |AttemptLimits { cpus, memory_bytes, .. }| {
            Cow::Owned(ResourceRequest { cpus, memory_bytes, ..shared.clone() })
        })
    }

    /// Returns the limits with which `attempt` was assigned, or else those of the task's next attempt. Returns `None`
    /// if the job's limits apply.
    pub(crate) fn limits(&self, task: TaskId, attempt: Option<AttemptId>) -> Option<AttemptLimits> {
        let row = self.row(task)?.ok()?;
        let applies = |raise: &&MemoryRaise| attempt.is_none_or(|attempt| attempt > raise.last_old_attempt);
        let raised_bytes = self.raises(task).iter().filter(applies).map(|raise| raise.memory_bytes).max();
        // The user may have replaced the sizes since the raise.
        let memory_bytes =
            raised_bytes.filter(|bytes| row.memory_sizes_bytes.contains(bytes)).unwrap_or(row.memory_sizes_bytes[0]);
        Some(AttemptLimits { cpus: row.cpus, memory_bytes, timeout_ms: row.timeout_ms })
    }

    /// Returns a task's timeout, or zero if it has none.
    pub(crate) fn timeout_ms(&self, task: TaskId) -> u64 {
        match (self.row(task), &self[task.job].spec.work) {
            (Some(Ok(row)), _) => row.timeout_ms,
            (_, JobPayload::Command(command)) => command.timeout_ms,
            (_, JobPayload::Kernel { timeout_ms, .. }) => *timeout_ms,
        }
    }

    /// Returns true if a job's tasks are not interchangeable for placement, even before their first attempts.
    pub(crate) fn rows_differ(&self, job: JobId) -> bool {
        self[job].row_table.as_ref().is_some_and(|table| table.rows_differ)
    }

    /// Returns why a task cannot run, if its row has no valid limits.
    pub(crate) fn row_error(&self, task: TaskId) -> Option<&RowError> {
        self.row(task)?.err()
    }

    pub(crate) fn has_row_errors(&self, job: JobId, mut indexes: Range<u32>) -> bool {
        self.rows_differ(job) && indexes.any(|index| self.row_error(TaskId { job, index }).is_some())
    }

    /// Returns the size that follows the one with which an attempt has run, if there is one.
    pub(crate) fn next_memory_bytes(&self, task: TaskId, attempt: AttemptId) -> Option<u64> {
        let exceeded_bytes = self.limits(task, Some(attempt))?.memory_bytes;
        self.row(task)?.ok()?.memory_sizes_bytes.iter().copied().find(|bytes| *bytes > exceeded_bytes)
    }

    pub(crate) fn raise_memory(&mut self, task: TaskId, raise: MemoryRaise) {
        let table = self.job_mut(task.job).row_table.as_mut().expect("only a job with row limits has several sizes");
        table.raises.entry(task.index).or_default().push(raise);
    }

    pub(crate) fn has_raised_memory(&self, task: TaskId) -> bool {
        !self.raises(task).is_empty()
    }

    /// Reads the limits of the rows that the user has added, before the job grows by them.
    pub(crate) fn read_added_rows(&mut self, job: JobId, added_rows: &[ParameterValues]) {
        let Some(table) = &mut self.job_mut(job).row_table else { return };
        for values in added_rows {
            let row = table.read(table.rows.len() as u32, Some(values));
            table.rows.push(row);
        }
    }

    /// Reads the limits of a reopened task again. If it failed under a previous manager, the source lacked its values.
    pub(crate) fn reread_row(&mut self, task: TaskId) {
        if self.row_error(task).is_some()
            && let Some(table) = &mut self.job_mut(task.job).row_table
        {
            table.rows[task.index as usize] = table.read(task.index, None);
        }
    }

    /// Records that a job's next row may be one that fits no host.
    pub(crate) fn request_row_check(&mut self, job: JobId) {
        if self.rows_differ(job) {
            self.row_checks.insert(job);
        }
    }

    pub(crate) fn pop_row_check(&mut self) -> Option<JobId> {
        self.row_checks.pop_first()
    }

    fn row(&self, task: TaskId) -> Option<Result<&RowLimits, &RowError>> {
        Some(Result::as_ref(self[task.job].row_table.as_ref()?.rows.get(task.index as usize)?))
    }

    fn raises(&self, task: TaskId) -> &[MemoryRaise] {
        self[task.job].row_table.as_ref().and_then(|table| table.raises.get(&task.index)).map_or(&[], Vec::as_slice)
    }
}
