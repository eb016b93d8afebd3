//! Finds the critical path: the chain of tasks that determined the duration of the batch.

use titan_proto::id::JobId;
use titan_store::history::{AttemptRecord, AttemptStatus, BatchHistory};

/// Maximum number of tasks to trace back.
const MAX_PATH_TASKS: usize = 2_000;
/// Maximum number of earlier attempts to examine when searching for a task's predecessor.
const MAX_CANDIDATES: usize = 1_000;
/// Consecutive tasks of one job on one host are merged into a step if the gap between them is shorter than this.
const MERGE_GAP_MS: u64 = 500;
/// How late the end of an attempt may be recorded.
const MAX_RECORDING_DELAY_MS: u64 = MERGE_GAP_MS / 10;

/// One attempt, or several that completed tasks of the same job consecutively on one host.
#[derive(Debug, Clone, Copy)]
pub(super) struct CriticalPathStep<'a> {
    pub(super) last_attempt: &'a AttemptRecord,
    pub(super) task_count: u64,
    /// Time from the start of the first task to the end of the last.
    pub(super) duration_ms: u64,
    /// Time between the end of the previous step and the start of this one.
    pub(super) idle_ms: u64,
}

/// Traces the critical path backward from the last task to finish, and returns its steps in chronological order.
///
/// An attempt's predecessor is the last attempt to end before it among those of its task, its dependencies and its host.
pub(super) fn find_critical_path<'a>(
    history: &BatchHistory,
    attempts: &[&'a AttemptRecord],
) -> Vec<CriticalPathStep<'a>> {
    // No task waits for a service or a superseded attempt to finish.
    let is_relevant =
        |attempt: &&AttemptRecord| attempt.status != AttemptStatus::Superseded && !history.is_service(attempt.task.job);
    let mut attempts_by_end: Vec<&AttemptRecord> = attempts.iter().copied().filter(is_relevant).collect();
    attempts_by_end.sort_unstable_by_key(|attempt| attempt.end_ms);
    let Some(last_attempt) = attempts_by_end.last() else { return Vec::new() };
    let mut steps: Vec<CriticalPathStep<'a>> = Vec::new();
    let mut current = *last_attempt;
    let first_event_ms = history.first_event_ms();
    for _ in 0..MAX_PATH_TASKS {
        // End times are recorded with a small delay, so a predecessor may appear to overlap `current` slightly.
        let candidates = &attempts_by_end
            [..attempts_by_end.partition_point(|attempt| attempt.end_ms <= current.start_ms + MAX_RECORDING_DELAY_MS)];
        let dependencies = history.job(current.task.job).map_or(&[][..], |job| &job.dependencies);
        let is_dependency = |job: JobId| dependencies.iter().any(|dependency| dependency.job == job);
        let is_predecessor = |attempt: &&&AttemptRecord| {
            let may_have_delayed =
                attempt.task == current.task || attempt.host == current.host || is_dependency(attempt.task.job);
            attempt.start_ms < current.start_ms && may_have_delayed
        };
        let predecessor = candidates.iter().rev().take(MAX_CANDIDATES).find(is_predecessor).copied();
        let ready_at_ms = predecessor.map_or(first_event_ms, |predecessor| predecessor.end_ms);
        let idle_ms = current.start_ms.saturating_sub(ready_at_ms);
        let can_extend = |step: &CriticalPathStep<'_>| {
            let last = step.last_attempt;
            let has_same_job_and_host = last.task.job == current.task.job && last.host == current.host;
            let are_both_completed =
                last.status == AttemptStatus::Completed && current.status == AttemptStatus::Completed;
            has_same_job_and_host && are_both_completed && step.idle_ms < MERGE_GAP_MS
        };
        // Steps are collected in reverse, so the last one follows `current`. Extend that step backward if possible.
        match steps.last_mut() {
            Some(step) if can_extend(step) => {
                step.task_count += 1;
                step.idle_ms = idle_ms;
                step.duration_ms = step.last_attempt.end_ms - current.start_ms;
            }
            _ => steps.push(CriticalPathStep {
                last_attempt: current,
                task_count: 1,
                duration_ms: current.duration_ms(),
                idle_ms,
            }),
        }
        match predecessor {
            Some(predecessor) => current = predecessor,
            None => break,
        }
    }
    steps.reverse();
    steps
}
