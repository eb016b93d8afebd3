//! Decides which of the journal's finished tasks are reopened, which means that they run again under a new manager.
//!
//! A change of manager alone reopens nothing. Tasks are reopened after an interruption, if their result was lost, or by
//! `--retry-failed`.

use std::collections::{BTreeMap, BTreeSet};

use titan_manager::journal::{JournalEntry, RecoveredState};
use titan_manager::{ManagerRecord, SavedState, TaskLifecycle};
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_spec::batch::{Batch, Job};
use titan_store::cursors;
use titan_store::dir::BatchDir;
use titan_system::now_ms;

/// Reopens the tasks that must run again, and the services that they need.
pub(super) fn reopen_tasks_and_services(
    batch: &Batch,
    directory: &BatchDir,
    recovered: &mut RecoveredState,
    should_retry_failed: bool,
) {
    let service_ids: Vec<JobId> =
        jobs_with_ids(batch).filter(|(job, _)| job.service.is_some()).map(|(_, id)| id).collect();
    let should_restart_failed_replicas = should_retry_failed || recovered.was_stopped();
    let replicas = service_ids.iter().flat_map(|id| task_ids(recovered, *id));
    let stopped_replicas: Vec<(TaskId, TaskLifecycle)> = replicas
        .filter_map(|task| Some((task, recovered.final_state(task)?)))
        .filter(|(_, state)| *state != TaskLifecycle::Failed || should_restart_failed_replicas)
        .collect();
    reopen_tasks(directory, recovered, should_retry_failed);

    let has_rebooted = batch.cluster.is_local() && recovered.boot != directory.boot_id();
    let has_lost_state = |id: JobId| {
        batch.jobs[id.0 as usize].is_stateful()
            && (has_rebooted || stopped_replicas.iter().any(|(task, _)| task.job == id))
    };
    // If a stateful service has lost its data, the tasks that depend on it run again. Those tasks may require more
    // services, so repeat until nothing changes.
    let required_ids = loop {
        let required_ids = required_services(batch, recovered);
        let lost_ids: BTreeSet<JobId> = required_ids.iter().copied().filter(|id| has_lost_state(*id)).collect();
        let dependent_jobs = jobs_with_ids(batch)
            .filter(|(job, _)| job.service.is_none() && !batch.services_used_by(job).is_disjoint(&lost_ids));
        let dependent_tasks = dependent_jobs.flat_map(|(_, id)| task_ids(recovered, id));
        let finished_tasks: BTreeSet<TaskId> =
            dependent_tasks.filter(|task| recovered.final_state(*task).is_some()).collect();
        if finished_tasks.is_empty() {
            break required_ids;
        }
        for task in finished_tasks {
            directory.reopen_task(recovered, task);
        }
    };
    let passing_services = batch.services_that_may_pass_data();
    for (task, state) in stopped_replicas.into_iter().filter(|(task, _)| required_ids.contains(&task.job)) {
        if state == TaskLifecycle::Failed {
            reset_restart_count(directory, recovered, task);
        }
        if !passing_services.contains(&task.job) {
            recovered.forget_readiness(task);
        }
        directory.reopen_task(recovered, task);
    }
}

/// Reopens the tasks that were cancelled, are being retried, or have lost their results.
pub(super) fn reopen_tasks(directory: &BatchDir, recovered: &mut RecoveredState, should_retry_failed: bool) {
    let spool = directory.spool();
    let is_unsuccessful =
        |(task, _): &(TaskId, AttemptId)| recovered.final_state(*task) != Some(TaskLifecycle::Completed);
    let earlier_attempts: BTreeMap<TaskId, AttemptId> = recovered.result_attempts().filter(is_unsuccessful).collect();
    let reopened_tasks = recovered.prepare_resume(should_retry_failed);
    // A reopened task's old result is removed from the spool (the on-disk store of results), unless it belongs to a
    // failure whose output was partly printed. The rest of that output must be printed first, or the next task's output
    // would start in the middle of a line.
    let partly_printed_results = cursors::started_results(directory.path());
    recovered
        .superseded_failures
        .retain(|task, outcome| partly_printed_results.contains(&(*task, outcome.attempt)) && spool.has_result(*task));
    for task in reopened_tasks.into_iter().filter(|task| !recovered.superseded_failures.contains_key(task)) {
        spool.remove_superseded(task, earlier_attempts.get(&task).copied());
    }
    directory.reopen_tasks_without_results(recovered);
}

/// Returns the services that must be running.
///
/// A service without dependents runs as long as any regular job has work, or indefinitely if the batch has only
/// services.
fn required_services(batch: &Batch, recovered: &RecoveredState) -> BTreeSet<JobId> {
    let has_work = |id: JobId| {
        !recovered.is_closed(id) || task_ids(recovered, id).any(|task| recovered.final_state(task).is_none())
    };
    let (services, regular_jobs): (Vec<_>, Vec<_>) = jobs_with_ids(batch).partition(|(job, _)| job.service.is_some());
    let mut required_ids = BTreeSet::new();
    // A job depends only on earlier jobs, so reverse order visits each service after its dependents.
    for (_, id) in services.into_iter().rev().filter(|(_, id)| !recovered.is_service_shut_down(*id)) {
        let is_active = |dependent: JobId| match batch.jobs[dependent.0 as usize].service {
            Some(_) => required_ids.contains(&dependent),
            None => has_work(dependent),
        };
        let is_required = match dependents(batch, id).next() {
            Some(_) => dependents(batch, id).any(is_active),
            None => regular_jobs.is_empty() || regular_jobs.iter().any(|(_, other)| has_work(*other)),
        };
        required_ids.extend(is_required.then_some(id));
    }
    required_ids
}

/// Clears the retry state of a service replica, so that it gets its full number of restarts again.
fn reset_restart_count(directory: &BatchDir, recovered: &mut RecoveredState, task: TaskId) {
    let entry = JournalEntry::Manager {
        record: ManagerRecord::Saved(SavedState::Retries { task, state: Box::default() }),
        at_ms: now_ms(),
    };
    directory.journal().append([entry.clone()], None);
    let is_synced = true;
    recovered.apply(entry, is_synced);
}

fn dependents(batch: &Batch, id: JobId) -> impl Iterator<Item = JobId> {
    jobs_with_ids(batch)
        .filter(move |(job, _)| job.dependencies.iter().any(|dependency| dependency.job == id))
        .map(|(_, dependent)| dependent)
}

fn jobs_with_ids(batch: &Batch) -> impl Iterator<Item = (&Job, JobId)> {
    batch.jobs.iter().zip((0..).map(JobId))
}

fn task_ids(recovered: &RecoveredState, job: JobId) -> impl Iterator<Item = TaskId> + use<> {
    (0..recovered.task_count(job)).map(move |index| TaskId { job, index })
}
