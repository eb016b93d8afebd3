//! Finds the jobs whose results are older than those of a task that they depend on.
//!
//! A job with `when = "finished"` runs even if a dependency has failed, and does not run again if that dependency is
//! retried while the batch runs.

use std::collections::{BTreeMap, BTreeSet};

use titan_manager::TaskLifecycle;
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::Batch;
use titan_spec::order::TaskOrder;
use titan_store::history::{AttemptIndex, BatchHistory};

/// Returns the outdated jobs of a batch. A job that has run and depends on an outdated job is outdated too.
pub(super) fn outdated_jobs(history: &BatchHistory, batch: &Batch) -> BTreeSet<JobId> {
    let dependency_order =
        TaskOrder::new(batch.jobs.iter().zip(history.jobs.iter().map(|job| job.group_size)), &history.rows);
    // When each completed task last started.
    let mut starts: BTreeMap<TaskId, AttemptIndex> = BTreeMap::new();
    let mut first_start_by_job: BTreeMap<JobId, AttemptIndex> = BTreeMap::new();
    let mut retried_tasks = Vec::new();
    for task in history.tasks().filter(|task| task.state == TaskLifecycle::Completed) {
        let Some(start) = task.latest_attempt_index() else { continue };
        starts.insert(task.task, start);
        let earliest = first_start_by_job.entry(task.task.job).or_insert(start);
        *earliest = start.min(*earliest);
        if task.was_unsuccessful() {
            retried_tasks.push((task.task, start));
        }
    }
    let mut outdated_job_ids = BTreeSet::new();
    for (&job, &first_start) in &first_start_by_job {
        // Tests whether a task of `job` depends on the retried task, but started before the retry did.
        let started_before_retry_of = |&(task, retry_start): &(TaskId, AttemptIndex)| {
            if task.job >= job || first_start >= retry_start {
                return false;
            }
            let successors = dependency_order.related_tasks(task, job);
            let next_started = |task| starts.range(task..).next().map(|(task, _)| *task);
            successors.is_some_and(|tasks| tasks.intersect(next_started).any(|task| starts[&task] < retry_start))
        };
        let dependencies = &batch.jobs[job.0 as usize].dependencies;
        let depends_on_outdated = dependencies.iter().any(|dependency| outdated_job_ids.contains(&dependency.job));
        if depends_on_outdated || retried_tasks.iter().any(started_before_retry_of) {
            outdated_job_ids.insert(job);
        }
    }
    outdated_job_ids
}
