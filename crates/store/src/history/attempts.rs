//! The attempts of a batch's tasks: where and when each ran, and how it ended.
//!
//! Journals are incomplete by design. The start of a short attempt is not journaled, and older formats also omit most
//! assignments. Every method therefore accepts an attempt that it has not seen before, and keeps the best times that it
//! has been given.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use titan_manager::{AcceptedResult, HostId, TaskLifecycle, TaskOutcome, WasteReason};
use titan_proto::command::ProcessExit;
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::ResultSummary;

use super::task_table::PerTask;

/// Number of a task's newest attempts that an entry may refer to. A service can have any number of older ones.
const MAX_SEARCHED_ATTEMPTS: usize = 64;

/// How far an attempt has come, or how it ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptStatus {
    /// The attempt is queued on its host.
    Scheduled,
    /// The attempt was taken back before it was known to have started.
    Withdrawn,
    /// The attempt is running, or its output files are being committed.
    Running,
    Completed,
    /// The attempt failed, and so did its task.
    Failed,
    /// The attempt failed, and its task was retried.
    Retried,
    /// The attempt was lost together with its agent.
    Lost,
    /// The batch or the task was stopped.
    Stopped,
    /// Another attempt of the same task finished first.
    Superseded,
}

impl AttemptStatus {
    /// Returns the status as a phrase for the user.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Scheduled => "SCHEDULED",
            Self::Withdrawn => "withdrawn",
            Self::Running => "RUNNING",
            Self::Completed => "COMPLETED",
            Self::Failed => "FAILED",
            Self::Retried => "failed and retried",
            Self::Lost => "lost in a host failure",
            Self::Stopped => "stopped",
            Self::Superseded => "stopped (another attempt finished first)",
        }
    }
}

/// One execution of a task.
#[derive(Debug, Clone)]
pub struct AttemptRecord {
    pub task: TaskId,
    /// `None` for a result that was copied from another batch.
    pub id: Option<AttemptId>,
    pub host: HostId,
    pub status: AttemptStatus,
    /// When the attempt started. Until that is known, when it was assigned.
    pub start_ms: u64,
    /// When the attempt ended, or was last known to be running.
    pub end_ms: u64,
    /// The run time as measured by the host.
    pub run_time_us: Option<u64>,
    pub process: Option<ProcessExit>,
    /// Why the attempt failed.
    pub reason: Option<Arc<String>>,
    /// Whether the attempt failed because of its task and not because of its host.
    pub is_task_fault: bool,
    /// Whether the attempt's result was stored as that of its task.
    pub has_result: bool,
    /// Whether the attempt succeeded and its outputs were received. They may not have been committed.
    pub was_accepted: bool,
    /// The task's previous attempt.
    previous: Option<AttemptIndex>,
}

/// How much of an attempt's stdout and stderr a reader shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputExtent {
    Whole,
    /// The last bytes of each stream.
    Tails {
        stdout_bytes: usize,
        stderr_bytes: usize,
    },
}

impl OutputExtent {
    /// Returns the limits on stdout and on stderr.
    pub fn max_bytes(self) -> [usize; 2] {
        match self {
            Self::Whole => [usize::MAX; 2],
            Self::Tails { stdout_bytes, stderr_bytes } => [stdout_bytes, stderr_bytes],
        }
    }

    pub fn covers(self, other: Self) -> bool {
        self.max_bytes().into_iter().zip(other.max_bytes()).all(|(own_bytes, other_bytes)| own_bytes >= other_bytes)
    }
}

/// The position of an attempt in the order in which attempts were assigned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AttemptIndex(u32);

impl AttemptRecord {
    pub fn duration_ms(&self) -> u64 {
        self.end_ms.saturating_sub(self.start_ms)
    }

    pub fn has_started(&self) -> bool {
        !matches!(self.status, AttemptStatus::Scheduled | AttemptStatus::Withdrawn)
    }

    /// Returns `true` if the attempt has not ended.
    pub fn is_live(&self) -> bool {
        matches!(self.status, AttemptStatus::Scheduled | AttemptStatus::Running)
    }

    pub(super) fn set_failure(&mut self, reason: Arc<String>, is_task_fault: bool) {
        self.reason = Some(reason);
        self.is_task_fault = is_task_fault;
    }

    /// Records what the host has measured. The attempt has ended at `end_ms`.
    fn set_measurements(&mut self, process: Option<ProcessExit>, summary: Option<ResultSummary>) {
        self.process = process.or(self.process);
        let run_time_us = self.process.map(|process| process.wall_us).or(summary.map(|summary| summary.run_time_us));
        self.run_time_us = run_time_us.or(self.run_time_us);
        self.start_ms = self.run_time_us.map_or(self.start_ms, |micros| self.end_ms.saturating_sub(micros / 1_000));
    }
}

#[derive(Debug, Default)]
pub(super) struct AttemptLog {
    records: Vec<AttemptRecord>,
    latest_by_task: PerTask<Option<AttemptIndex>>,
    /// The attempts that have not ended.
    live: BTreeMap<AttemptId, AttemptIndex>,
    /// When an attempt last ended on each host.
    last_end_ms: BTreeMap<HostId, u64>,
}

impl AttemptLog {
    pub(super) fn iter(&self) -> impl Iterator<Item = &AttemptRecord> {
        self.records.iter()
    }

    pub(super) fn get(&self, index: AttemptIndex) -> &AttemptRecord {
        &self.records[index.0 as usize]
    }

    /// Returns the attempts of a task, newest first.
    pub(super) fn of_task(&self, task: TaskId) -> impl Iterator<Item = &AttemptRecord> {
        self.indexes_of_task(task).map(|index| self.get(index))
    }

    /// Records that an attempt was sent to a host, or that a new manager has adopted it there.
    pub(super) fn assign(&mut self, task: TaskId, id: AttemptId, host: HostId, at_ms: u64) {
        let index = self.find_or_insert(task, Some(id), host, at_ms);
        let record = self.get_mut(index);
        record.status = match record.status {
            AttemptStatus::Scheduled | AttemptStatus::Withdrawn => AttemptStatus::Scheduled,
            AttemptStatus::Running | AttemptStatus::Stopped => AttemptStatus::Running,
            // A download can journal a record twice.
            _ => return,
        };
        self.live.insert(id, index);
    }

    pub(super) fn start(&mut self, id: AttemptId, start_ms: u64) {
        if let Some(&index) = self.live.get(&id) {
            let record = self.get_mut(index);
            record.status = AttemptStatus::Running;
            record.start_ms = start_ms;
        }
    }

    pub(super) fn start_if_scheduled(&mut self, id: AttemptId, start_ms: u64) {
        if self.live.get(&id).is_some_and(|index| self.get(*index).status == AttemptStatus::Scheduled) {
            self.start(id, start_ms);
        }
    }

    /// Records that the running attempts have lasted until `now_ms`.
    pub(super) fn extend_running(&mut self, now_ms: u64) {
        for index in self.live.values() {
            self.records[index.0 as usize].end_ms = now_ms;
        }
    }

    /// Records that the manager no longer waits for an attempt.
    pub(super) fn abandon(&mut self, id: AttemptId, at_ms: u64) {
        if let Some(&index) = self.live.get(&id) {
            let status = if self.get(index).has_started() { AttemptStatus::Stopped } else { AttemptStatus::Withdrawn };
            self.end(index, status, at_ms);
        }
    }

    pub(super) fn abandon_all(&mut self, at_ms: u64) {
        let ids: Vec<AttemptId> = self.live.keys().copied().collect();
        for id in ids {
            self.abandon(id, at_ms);
        }
    }

    /// Records that an attempt has failed. It counts as retried until its task fails.
    pub(super) fn fail(&mut self, task: TaskId, id: AttemptId, host: HostId, at_ms: u64) -> &mut AttemptRecord {
        let index = self.find_or_insert(task, Some(id), host, at_ms);
        if !self.get(index).has_started() {
            // The attempt may have been queued until the previous one on its host ended.
            let previous_end_ms = self.last_end_ms.get(&host).copied().unwrap_or(0);
            self.get_mut(index).start_ms = self.get(index).start_ms.max(previous_end_ms).min(at_ms);
        }
        self.end(index, AttemptStatus::Retried, at_ms)
    }

    /// Records that an attempt ran during `interval_ms` without completing its task.
    pub(super) fn waste(
        &mut self,
        task: TaskId,
        id: AttemptId,
        host: HostId,
        interval_ms: Range<u64>,
        reason: WasteReason,
    ) {
        let index = self.find_or_insert(task, Some(id), host, interval_ms.start);
        let record = self.get_mut(index);
        // A manager that has adopted an attempt may not know how long it had already run.
        let was_adopted = record.has_started() && reason != WasteReason::Failed;
        record.start_ms = if was_adopted { record.start_ms.min(interval_ms.start) } else { interval_ms.start };
        let status = match reason {
            // The task's outcome is journaled before or after this event, and takes precedence.
            _ if matches!(record.status, AttemptStatus::Failed | AttemptStatus::Completed) => record.status,
            WasteReason::Failed => AttemptStatus::Retried,
            WasteReason::Lost => AttemptStatus::Lost,
            WasteReason::Stopped => AttemptStatus::Stopped,
            WasteReason::Superseded => AttemptStatus::Superseded,
        };
        self.end(index, status, interval_ms.end);
    }

    /// Records that an attempt had been running during `interval_ms` when its manager was killed. The manager's last
    /// progress snapshot may be older than its journal, so an attempt that has ended stays as it is.
    pub(super) fn orphan(&mut self, task: TaskId, id: AttemptId, host: HostId, interval_ms: Range<u64>) {
        let index = self.find_or_insert(task, Some(id), host, interval_ms.start);
        let record = self.get(index);
        if record.is_live() || record.status == AttemptStatus::Withdrawn {
            self.end(index, AttemptStatus::Stopped, interval_ms.end).start_ms = interval_ms.start;
        }
    }

    /// Records that an attempt has succeeded. It counts as running until its output files are committed.
    pub(super) fn accept(&mut self, result: &AcceptedResult, at_ms: u64) {
        let index = self.find_or_insert(result.task, Some(result.attempt), result.host, at_ms);
        self.live.insert(result.attempt, index);
        let record = self.get_mut(index);
        record.status = AttemptStatus::Running;
        record.end_ms = at_ms;
        record.has_result = true;
        record.was_accepted = true;
        record.set_measurements(result.process, Some(result.summary));
    }

    /// Records that nothing ran for the accepted attempt of a task.
    pub(super) fn withdraw_accepted(&mut self, task: TaskId, at_ms: u64) {
        let accepted = self.indexes_of_task(task).next().filter(|index| self.get(*index).is_live());
        if let Some(index) = accepted {
            self.end(index, AttemptStatus::Withdrawn, at_ms).has_result = false;
        }
    }

    /// Ends the attempts of a finished task, and returns the one that its outcome refers to.
    pub(super) fn finish_task(
        &mut self,
        outcome: &TaskOutcome,
        summary: Option<ResultSummary>,
        at_ms: u64,
    ) -> Option<AttemptIndex> {
        let final_attempt = outcome.host.map(|host| self.find_or_insert(outcome.task, outcome.attempt, host, at_ms));
        if let Some(index) = final_attempt {
            let AttemptRecord { status, end_ms, .. } = *self.get(index);
            let end_ms = if status == AttemptStatus::Retried { end_ms } else { at_ms };
            let status = match outcome.state {
                TaskLifecycle::Completed => AttemptStatus::Completed,
                TaskLifecycle::Failed => AttemptStatus::Failed,
                _ if status == AttemptStatus::Retried => status,
                _ => AttemptStatus::Stopped,
            };
            let record = self.end(index, status, end_ms);
            record.has_result |= outcome.has_result;
            record.set_measurements(outcome.process, summary);
        }
        let live_attempts = self.of_task(outcome.task).filter(|attempt| attempt.is_live());
        for id in live_attempts.filter_map(|attempt| attempt.id).collect::<Vec<_>>() {
            self.abandon(id, at_ms);
        }
        final_attempt
    }

    /// Records that a finished task runs again.
    pub(super) fn reopen(&mut self, task: TaskId) {
        let failed_attempt = self.indexes_of_task(task).find(|index| self.get(*index).status == AttemptStatus::Failed);
        if let Some(index) = failed_attempt {
            self.get_mut(index).status = AttemptStatus::Retried;
        }
    }

    fn end(&mut self, index: AttemptIndex, status: AttemptStatus, at_ms: u64) -> &mut AttemptRecord {
        let record = &mut self.records[index.0 as usize];
        record.status = status;
        record.end_ms = at_ms;
        if let Some(id) = record.id {
            self.live.remove(&id);
        }
        if record.has_started() {
            self.last_end_ms.insert(record.host, at_ms);
        }
        record
    }

    fn find_or_insert(&mut self, task: TaskId, id: Option<AttemptId>, host: HostId, at_ms: u64) -> AttemptIndex {
        let existing_index =
            self.indexes_of_task(task).take(MAX_SEARCHED_ATTEMPTS).find(|index| self.get(*index).id == id);
        existing_index.unwrap_or_else(|| {
            let index = AttemptIndex(self.records.len() as u32);
            self.records.push(AttemptRecord {
                task,
                id,
                host,
                status: AttemptStatus::Scheduled,
                start_ms: at_ms,
                end_ms: at_ms,
                run_time_us: None,
                process: None,
                reason: None,
                is_task_fault: false,
                has_result: false,
                was_accepted: false,
                previous: self.latest_by_task.get_mut(task).replace(index),
            });
            index
        })
    }

    pub(super) fn indexes_of_task(&self, task: TaskId) -> impl Iterator<Item = AttemptIndex> {
        let latest = self.latest_by_task.get(task).copied().flatten();
        std::iter::successors(latest, |index| self.get(*index).previous)
    }

    fn get_mut(&mut self, index: AttemptIndex) -> &mut AttemptRecord {
        &mut self.records[index.0 as usize]
    }
}
