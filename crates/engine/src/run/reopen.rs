//! Decides which of the tasks that have finished in the log run again under a new manager.
//!
//! A change of manager alone reopens nothing. An interruption, a lost result and `--retry-failed` do.

use titan_collections::SortedSet;
use titan_manager::journal::{Entry, Past};
use titan_manager::{Lifecycle, Record, Saved};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::{Batch, Job};
use titan_store::dir::BatchDir;
use titan_store::{cursors, now_ms};

/// Reopens the tasks that must run again, and the services that they need.
pub(super) fn unfinished_work(batch: &Batch, directory: &BatchDir, past: &mut Past, retries_failed: bool) {
    let services: Vec<JobId> = jobs(batch).filter(|(job, _)| job.service.is_some()).map(|(_, id)| id).collect();
    let restarts_failed = retries_failed || past.was_stopped();
    let replicas = services.iter().flat_map(|id| tasks(past, *id));
    let stopped: Vec<(TaskId, Lifecycle)> = replicas
        .filter_map(|task| Some((task, past.outcome(task)?)))
        .filter(|(_, outcome)| *outcome != Lifecycle::Failed || restarts_failed)
        .collect();
    stopped_tasks(directory, past, retries_failed);

    let has_rebooted = batch.cluster.is_local() && past.boot != directory.boot();
    let is_emptied = |id: JobId| {
        let is_stateful = batch.jobs[id.0 as usize].service.as_ref().is_some_and(|service| service.is_stateful);
        is_stateful && (has_rebooted || stopped.iter().any(|(task, _)| task.job == id))
    };
    // A task whose data a service has lost runs again, and may need further services.
    let needed = loop {
        let needed = needed_services(batch, past);
        let users = needed.iter().filter(|id| is_emptied(**id)).flat_map(|id| dependents(batch, *id));
        let users = users.filter(|id| !services.contains(id)).flat_map(|id| tasks(past, id));
        let finished: SortedSet<TaskId> = users.filter(|task| past.outcome(*task).is_some()).collect();
        if finished.is_empty() {
            break needed;
        }
        finished.into_iter().for_each(|task| directory.reopen(past, task));
    };
    for (task, outcome) in stopped.into_iter().filter(|(task, _)| needed.contains(&task.job)) {
        if outcome == Lifecycle::Failed {
            reset_restarts(directory, past, task);
        }
        directory.reopen(past, task);
    }
}

/// Reopens the tasks that were cancelled, are retried, or have lost their results.
pub(super) fn stopped_tasks(directory: &BatchDir, past: &mut Past, retries_failed: bool) {
    let spool = directory.spool();
    let reopened = past.reopen_stopped(retries_failed);
    // A failure that was printed in part is finished first, or the next result would continue its last line.
    let started = cursors::started_results(directory.path());
    past.superseded.retain(|task, end| started.contains(&(*task, end.attempt)) && spool.has(*task));
    reopened.into_iter().filter(|task| !past.superseded.contains_key(task)).for_each(|task| spool.remove(task));
    directory.reopen_without_result(past);
}

/// Returns the services that must be running. One that no job names runs as long as any job, or alone.
fn needed_services(batch: &Batch, past: &Past) -> SortedSet<JobId> {
    let has_work = |id: JobId| !past.is_closed(id) || tasks(past, id).any(|task| past.outcome(task).is_none());
    let (services, others): (Vec<_>, Vec<_>) = jobs(batch).partition(|(job, _)| job.service.is_some());
    let mut needed = SortedSet::new();
    // A job depends only on earlier ones.
    for (_, id) in services.into_iter().rev().filter(|(_, id)| !past.is_shut_down(*id)) {
        let is_active = |user: JobId| match batch.jobs[user.0 as usize].service {
            Some(_) => needed.contains(&user),
            None => has_work(user),
        };
        let is_needed = match dependents(batch, id).next() {
            Some(_) => dependents(batch, id).any(is_active),
            None => others.is_empty() || others.iter().any(|(_, other)| has_work(*other)),
        };
        needed.extend(is_needed.then_some(id));
    }
    needed
}

fn reset_restarts(directory: &BatchDir, past: &mut Past, task: TaskId) {
    let reset =
        Entry::Manager { record: Record::Saved(Saved::Retries { task, state: Box::default() }), at_ms: now_ms() };
    directory.journal().append([reset.clone()], None);
    past.add(reset, true);
}

fn dependents(batch: &Batch, id: JobId) -> impl Iterator<Item = JobId> {
    jobs(batch).filter(move |(job, _)| job.after.iter().any(|after| after.job == id)).map(|(_, dependent)| dependent)
}

fn jobs(batch: &Batch) -> impl Iterator<Item = (&Job, JobId)> {
    batch.jobs.iter().zip((0..).map(JobId))
}

fn tasks(past: &Past, job: JobId) -> impl Iterator<Item = TaskId> + use<> {
    (0..past.tasks_of(job)).map(move |index| TaskId { job, index })
}
