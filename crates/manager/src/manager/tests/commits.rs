//! Tests for committing a task's output files (moving them to their destinations), which must happen before the task is
//! COMPLETED.

use super::*;

/// Returns a job whose only task commits its outputs, and a job that depends on it.
fn producer_and_consumer() -> Vec<JobSpec> {
    let producer = JobSpec { commits_outputs: true, retries: 1, ..test_job(TaskCount(1)) };
    let consumer = JobSpec { dependencies: vec![after_job(JOB_0)], ..test_job(TaskCount(1)) };
    vec![producer, consumer]
}

fn commit_success_event() -> ManagerEvent {
    ManagerEvent::Committed { task: task(0), error: None }
}

fn commit_failure_event(error: &str) -> ManagerEvent {
    ManagerEvent::Committed { task: task(0), error: Some(error.into()) }
}

#[test]
fn task_completes_and_unblocks_dependents_only_after_commit() {
    let mut harness = ManagerHarness::new();
    harness.join(WORKER_1, SlotCount(1)).submit_all(producer_and_consumer()).complete(WORKER_1, attempt(1));
    let result =
        AcceptedResult { task: task(0), attempt: attempt(1), host: HOST_1, process: None, summary: RESULT_SUMMARY };
    let [
        ManagerEffect::AcceptResult { .. },
        ManagerEffect::Record(record),
        ManagerEffect::Commit { .. },
        ManagerEffect::Send { message, .. },
    ] = &harness.effects[..]
    else {
        panic!("{:?}", harness.effects);
    };
    assert_eq!(*record, ManagerRecord::ResultAccepted(result));
    assert_eq!(*message, ToAgent::Acknowledge { attempt: attempt(1) });
    assert_eq!(harness.manager.lifecycle(task(0)), TaskLifecycle::Running);
    harness.handle(commit_success_event());
    assert_eq!(harness.manager.lifecycle(task(0)), TaskLifecycle::Completed);
    assert_eq!(harness.delivered_outcomes().len(), 1);
    assert_eq!(harness.assignments().len(), 1);
}

#[test]
fn failed_commit_fails_task_keeps_result_and_cancels_dependents() {
    let mut harness = ManagerHarness::new();
    harness
        .join(WORKER_1, SlotCount(1))
        .submit_all(producer_and_consumer())
        .complete(WORKER_1, attempt(1))
        .handle(commit_failure_event("no room"));
    let [producer, consumer] = &harness.delivered_outcomes()[..] else { panic!("{:?}", harness.effects) };
    assert_eq!((producer.state, producer.reason.as_deref()), (TaskLifecycle::Failed, Some("no room")));
    assert!(producer.has_result);
    assert_eq!(consumer.state, TaskLifecycle::Cancelled);
    assert_eq!(harness.completion(), Some(BatchCompletion { failed: 1, cancelled: 1, ..DONE_DEFAULTS }));
}

#[test]
fn pending_commit_delays_finish_despite_host_loss_or_cancel() {
    let mut harness = ManagerHarness::new();
    harness
        .launch_host(HOST_1)
        .join(WORKER_1, SlotCount(1))
        .submit_all(producer_and_consumer())
        .complete(WORKER_1, attempt(1))
        .disconnect(WORKER_1)
        .mark_host_down(HOST_1);
    assert_eq!(harness.completion(), None);
    harness.handle(ManagerEvent::Cancel);
    assert_eq!(harness.completion(), None);
    harness.handle(commit_success_event());
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 1, cancelled: 1, ..CANCELLED_DEFAULTS }));
}

#[test]
fn abandoned_batch_does_not_wait_for_pending_commit() {
    let mut harness = ManagerHarness::new();
    harness
        .join(WORKER_1, SlotCount(1))
        .submit_all(producer_and_consumer())
        .submit_tasks(1)
        .complete(WORKER_1, attempt(1))
        .handle(ManagerEvent::Abandon);
    assert_eq!(harness.completion(), Some(BatchCompletion { cancelled: 3, ..CANCELLED_DEFAULTS }));
}

#[test]
fn success_cancels_duplicate_attempt_before_commit() {
    let mut harness = ManagerHarness::new();
    harness
        .join(WORKER_1, SlotCount(1))
        .submit_all(producer_and_consumer())
        .advance(UNHEALTHY_TIMEOUT)
        .join(WORKER_2, SlotCount(1));
    assert_eq!(harness.assignments(), [assignment(WORKER_2, attempt(2), task(0))]);
    harness.complete(WORKER_2, attempt(2));
    assert!(harness.has_sent(&ToAgent::Cancel { attempt: attempt(1) }), "{:?}", harness.effects);
    harness.complete(WORKER_1, attempt(1)).handle(commit_success_event());
    assert_eq!(harness.manager.counts().completed, 1);
}
