//! The tasks that decided how long a batch took: each began when the one before it had ended.

use titan_proto::id::JobId;

use super::story::{Attempt, Outcome, Story};

/// Most tasks that are followed back, and most of those before one that are looked at.
const MAX_TASKS: usize = 2_000;
const MAX_LOOKED_AT: usize = 1_000;
/// Time that may pass between the end of one task and the start of the next, in milliseconds.
const SLACK_MS: u64 = 500;

/// A step of the path: tasks of a job that ran one after another on a host.
#[derive(Debug, Clone, Copy)]
pub(super) struct Step {
    /// The last of them.
    pub(super) attempt: Attempt,
    pub(super) tasks: u64,
    /// Time from the start of the first to the end of the last.
    pub(super) span_ms: u64,
    /// Time for which nothing that this step waited for ran, in milliseconds.
    pub(super) idle_ms: u64,
}

/// Follows the last task back to the beginning: to the last task that it waited for, or to the one whose slot it got.
pub(super) fn decisive(story: &Story) -> Vec<Step> {
    // Leaves out services and needless attempts: nothing waited for their end.
    let counts = |attempt: &&Attempt| attempt.outcome != Outcome::Slower && !story.is_service(attempt);
    let mut by_end: Vec<&Attempt> = story.attempts.iter().filter(counts).collect();
    by_end.sort_unstable_by_key(|attempt| attempt.end_ms);
    let Some(last) = by_end.last() else { return Vec::new() };
    let mut steps: Vec<Step> = Vec::new();
    let mut now = **last;
    for _ in 0..MAX_TASKS {
        let before = &by_end[..by_end.partition_point(|attempt| attempt.end_ms <= now.start_ms + SLACK_MS / 10)];
        let waits_for = |job: JobId| waited_for(story, now.task.job).contains(&job);
        let is_cause = |attempt: &&&Attempt| {
            attempt.start_ms < now.start_ms && (waits_for(attempt.task.job) || attempt.host == now.host)
        };
        let cause = before.iter().rev().take(MAX_LOOKED_AT).find(is_cause).map(|cause| **cause);
        let free_at = cause.map_or(story.first_ms(), |cause| cause.end_ms);
        let idle_ms = now.start_ms.saturating_sub(free_at);
        match steps.last_mut() {
            Some(step)
                if (step.attempt.task.job, step.attempt.host) == (now.task.job, now.host)
                    && step.idle_ms < SLACK_MS =>
            {
                step.tasks += 1;
                step.idle_ms = idle_ms;
                step.span_ms = step.attempt.end_ms - now.start_ms;
            }
            _ => steps.push(Step { attempt: now, tasks: 1, span_ms: now.span_ms(), idle_ms }),
        }
        match cause {
            Some(cause) => now = cause,
            None => break,
        }
    }
    steps.reverse();
    steps
}

fn waited_for(story: &Story, job: JobId) -> Vec<JobId> {
    let jobs = story.batch.as_ref().map(|batch| &batch.jobs[..]).unwrap_or_default();
    jobs.get(job.0 as usize).map(|job| job.after.iter().map(|after| after.job).collect()).unwrap_or_default()
}
