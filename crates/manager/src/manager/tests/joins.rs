//! Tests for joins by key, and for jobs whose rows are read at run time.

use std::sync::Arc;

use super::*;
use crate::control::{ControlCommand, RequestId};
use crate::join::{KeyJoin, KeyJoins};

fn joins(upstream_keys: &[u32], keys: &[u32]) -> KeyJoins {
    [(0, Arc::new(KeyJoin::new(upstream_keys.to_vec(), keys.to_vec())))].into()
}

/// Starts three tasks with the keys 0, 1 and 0, for which three tasks with the keys 1, 0 and 1 wait.
fn start_joined_jobs() -> ManagerHarness {
    let upstream = job_without_retries(TaskCount(3));
    let downstream = JobSpec {
        dependencies: vec![after_matching_task(JOB_0)],
        joins: joins(&[0, 1, 0], &[1, 0, 1]),
        ..upstream.clone()
    };
    let mut harness = ManagerHarness::new();
    harness.join(WORKER_1, SlotCount(9)).submit_all(vec![upstream, downstream]);
    harness
}

/// Starts a producer, a job that fans out over its outputs, and a job that is joined with that one.
fn start_fan_out() -> ManagerHarness {
    let producer = job_without_retries(TaskCount(1));
    let deferred = |dependency| JobSpec { dependencies: vec![dependency], awaits_rows: true, ..producer.clone() };
    let mut harness = ManagerHarness::new();
    harness.join(WORKER_1, SlotCount(9)).submit_all(vec![
        producer.clone(),
        deferred(after_job(JOB_0)),
        deferred(after_matching_task(JOB_1)),
    ]);
    harness
}

fn retry_first_task(harness: &mut ManagerHarness, cancelled_tasks: &[TaskId]) {
    harness.handle(ManagerEvent::Control { request: RequestId(1), control: ControlCommand::Retry(vec![task(0)]) });
    for &task in cancelled_tasks.iter().chain([&task(0)]) {
        harness.handle(ManagerEvent::Reopened { task });
    }
}

#[test]
fn group_starts_as_soon_as_it_is_complete() {
    let mut harness = start_joined_jobs();
    assert_eq!(harness.complete(WORKER_1, attempt(1)).assigned_tasks(), []);
    assert_eq!(harness.complete(WORKER_1, attempt(2)).assigned_tasks(), [task_in(JOB_1, 0), task_in(JOB_1, 2)]);
    assert_eq!(harness.complete(WORKER_1, attempt(3)).assigned_tasks(), [task_in(JOB_1, 1)]);
}

#[test]
fn failure_cancels_only_its_group_until_it_is_retried() {
    let mut harness = start_joined_jobs();
    let outcomes = harness.fail(WORKER_1, attempt(1), "no").delivered_outcomes();
    assert_eq!(outcomes.iter().map(|outcome| outcome.task).collect::<Vec<_>>(), [task(0), task_in(JOB_1, 1)]);
    retry_first_task(&mut harness, &[task_in(JOB_1, 1)]);
    assert_eq!(harness.complete(WORKER_1, attempt(3)).assigned_tasks(), []);
    assert_eq!(harness.complete(WORKER_1, attempt(4)).assigned_tasks(), [task_in(JOB_1, 1)]);
}

#[test]
fn join_counts_the_tasks_that_finished_before_its_rows_were_read() {
    let mut harness = start_fan_out();
    assert!(harness.complete(WORKER_1, attempt(1)).effects.contains(&ManagerEffect::ReadRows { job: JOB_1 }));
    assert!(!harness.manager.needs_rows(JOB_2));
    harness.handle(ManagerEvent::RowsRead { job: JOB_1, task_count: 2, joins: KeyJoins::new() });
    assert_eq!(harness.assigned_tasks(), [task_in(JOB_1, 0), task_in(JOB_1, 1)]);
    assert!(harness.effects.contains(&ManagerEffect::ReadRows { job: JOB_2 }) && harness.manager.counts().is_growing);
    harness.complete(WORKER_1, attempt(2));
    harness.handle(ManagerEvent::RowsRead { job: JOB_2, task_count: 2, joins: joins(&[0, 1], &[1, 0]) });
    assert_eq!(harness.assigned_tasks(), [task_in(JOB_2, 1)]);
    assert!(!harness.manager.counts().is_growing);
}

#[test]
fn invalid_rows_fail_one_task_and_cancel_the_dependents() {
    let mut harness = start_fan_out();
    harness.complete(WORKER_1, attempt(1)).handle(ManagerEvent::RowsInvalid { job: JOB_1, reason: "no".to_owned() });
    let BatchCompletion { completed, failed, cancelled, .. } = harness.completion().unwrap();
    assert_eq!([completed, failed, cancelled], [1, 1, 1]);
}

#[test]
fn jobs_without_rows_have_no_tasks() {
    let mut harness = start_fan_out();
    harness.complete(WORKER_1, attempt(1));
    for job in [JOB_1, JOB_2] {
        harness.handle(ManagerEvent::RowsRead { job, task_count: 0, joins: KeyJoins::new() });
    }
    let BatchCompletion { completed, failed, cancelled, .. } = harness.completion().unwrap();
    assert_eq!([completed, failed, cancelled], [1, 0, 0]);
}
