//! Finds the critical path: the chain of tasks that determined the duration of the batch.

use titan_proto::id::JobId;

use super::history::{AttemptRecord, AttemptStatus, BatchHistory};

/// Maximum number of tasks to trace back.
const MAX_PATH_TASKS: usize = 2_000;
/// Maximum number of earlier attempts to examine when searching for a task's predecessor.
const MAX_CANDIDATES: usize = 1_000;
/// Consecutive tasks of one job on one host are merged into a step if the gap between them is shorter than this.
const MERGE_GAP_MS: u64 = 500;
/// How late the end of an attempt may be recorded.
const MAX_RECORDING_DELAY_MS: u64 = MERGE_GAP_MS / 10;

/// One or more tasks of the same job that ran consecutively on one host.
#[derive(Debug, Clone, Copy)]
pub(super) struct CriticalPathStep {
    pub(super) last_attempt: AttemptRecord,
    pub(super) task_count: u64,
    /// Time from the start of the first task to the end of the last.
    pub(super) duration_ms: u64,
    /// Time between the end of the previous step and the start of this one.
    pub(super) idle_ms: u64,
}

/// Traces the critical path backward from the last task to finish, and returns its steps in chronological order.
///
/// A task's predecessor is the last task to finish before it among its dependencies and the tasks on its host.
pub(super) fn find_critical_path(history: &BatchHistory) -> Vec<CriticalPathStep> {
    // No task waits for a service or a superseded attempt to finish.
    let is_relevant =
        |attempt: &&AttemptRecord| attempt.status != AttemptStatus::Superseded && !history.is_service(attempt);
    let mut attempts_by_end: Vec<&AttemptRecord> = history.attempts.iter().filter(is_relevant).collect();
    attempts_by_end.sort_unstable_by_key(|attempt| attempt.end_ms);
    let Some(last_attempt) = attempts_by_end.last() else { return Vec::new() };
    let mut steps: Vec<CriticalPathStep> = Vec::new();
    let mut current = **last_attempt;
    for _ in 0..MAX_PATH_TASKS {
        // End times are recorded with a small delay, so a predecessor may appear to overlap `current` slightly.
        let candidates = &attempts_by_end
            [..attempts_by_end.partition_point(|attempt| attempt.end_ms <= current.start_ms + MAX_RECORDING_DELAY_MS)];
        let is_dependency = |job: JobId| dependency_jobs(history, current.task.job).contains(&job);
        let is_predecessor = |attempt: &&&AttemptRecord| {
            attempt.start_ms < current.start_ms && (is_dependency(attempt.task.job) || attempt.host == current.host)
        };
        let predecessor =
            candidates.iter().rev().take(MAX_CANDIDATES).find(is_predecessor).map(|predecessor| **predecessor);
        let ready_at_ms = predecessor.map_or(history.first_event_ms(), |predecessor| predecessor.end_ms);
        let idle_ms = current.start_ms.saturating_sub(ready_at_ms);
        // Steps are collected in reverse, so the last one follows `current`. Extend that step backward if possible.
        match steps.last_mut() {
            Some(step)
                if (step.last_attempt.task.job, step.last_attempt.host) == (current.task.job, current.host)
                    && step.idle_ms < MERGE_GAP_MS =>
            {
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

fn dependency_jobs(history: &BatchHistory, job: JobId) -> Vec<JobId> {
    let jobs = history.batch.as_ref().map(|batch| &batch.jobs[..]).unwrap_or_default();
    jobs.get(job.0 as usize)
        .map(|job| job.dependencies.iter().map(|dependency| dependency.job).collect())
        .unwrap_or_default()
}
