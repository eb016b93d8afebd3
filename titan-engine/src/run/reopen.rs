//! Decides which of the tasks that have finished in the log run again under a new manager.
//!
//! A change of manager alone reopens nothing. An interruption, a lost result and `--retry-failed` do.

use titan_manager::journal::{Entry, Past};
use titan_manager::{Lifecycle, Record, Saved};
use titan_proto::id::{JobId, TaskId};

use crate::batch::{Batch, Job};
use crate::state::dir::BatchDir;
use crate::state::now_ms;

/// Reopens the tasks that must run again, and the services that they need.
pub(super) fn unfinished_work(batch: &Batch, directory: &BatchDir, past: &mut Past, retries_failed: bool) {
    let services = || jobs(batch).filter_map(|(job, id)| Some((id, job.service.as_ref()?)));
    let restarts_failed = retries_failed || past.ended.is_some();
    let may_restart = |task: &TaskId| past.outcome(*task).is_some_and(|it| it != Lifecycle::Failed || restarts_failed);
    let mut replicas: Vec<TaskId> = services().flat_map(|(id, _)| tasks(past, id)).filter(may_restart).collect();

    past.reopen_stopped(retries_failed).into_iter().for_each(|task| directory.spool().remove(task));
    directory.reopen_without_result(past);

    replicas.retain(|task| !past.is_shut_down(task.job));
    let has_rebooted = batch.cluster.is_local() && past.boot != directory.boot();
    let is_restarted = |id| (has_rebooted && !past.is_shut_down(id)) || replicas.iter().any(|task| task.job == id);
    let emptied: Vec<JobId> =
        services().filter(|(id, service)| service.is_stateful && is_restarted(*id)).map(|(id, _)| id).collect();
    replicas.into_iter().for_each(|task| reopen_replica(directory, past, task));
    emptied.into_iter().for_each(|service| reopen_users(batch, directory, past, service));
}

/// Reopens a replica, with all of its restarts.
fn reopen_replica(directory: &BatchDir, past: &mut Past, task: TaskId) {
    let record = Record::Saved(Saved::Retries { task, state: Box::default() });
    let reset = Entry::Manager { record, at_ms: now_ms() };
    directory.journal().append([reset.clone()], None);
    past.add(reset, true);
    directory.reopen(past, task);
}

/// Reopens the tasks whose data a stateful service has lost, unless no task needs the service any more.
fn reopen_users(batch: &Batch, directory: &BatchDir, past: &mut Past, service: JobId) {
    let users =
        jobs(batch).filter(|(job, _)| job.service.is_none() && job.after.iter().any(|after| after.job == service));
    let (finished, unfinished): (Vec<TaskId>, Vec<TaskId>) =
        users.flat_map(|(_, id)| tasks(past, id)).partition(|task| past.has_ended(*task));
    if !unfinished.is_empty() {
        finished.into_iter().for_each(|task| directory.reopen(past, task));
    }
}

fn jobs(batch: &Batch) -> impl Iterator<Item = (&Job, JobId)> {
    batch.jobs.iter().zip((0..).map(JobId))
}

fn tasks(past: &Past, job: JobId) -> impl Iterator<Item = TaskId> + use<> {
    (0..past.tasks_of(job)).map(move |index| TaskId { job, index })
}
