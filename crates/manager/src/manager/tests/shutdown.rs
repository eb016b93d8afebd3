//! Tests for halting and cancelling a batch.
//!
//! A halt stops the batch early, usually because a [`HaltCondition`] is met. *Halt now* stops the running tasks, and
//! *halt soon* lets them finish.

use super::*;

#[test]
fn halt_soon_lets_running_tasks_finish() {
    let mut harness = ManagerHarness::with_config(halt_soon_config(HaltCondition::Failed(1)));
    harness
        .submit(job_without_retries(TaskCount(9)))
        .join(WORKER_1, SlotCount(2))
        .start(WORKER_1, attempt(1))
        .start(WORKER_1, attempt(2));
    harness.fail(WORKER_1, attempt(1), "no");
    assert_eq!(harness.assignments(), []);
    assert!(!harness.has_sent(&ToAgent::Cancel { attempt: attempt(2) }));
    harness.complete(WORKER_1, attempt(2));
    assert_eq!(
        harness.completion(),
        Some(BatchCompletion { completed: 1, failed: 1, cancelled: 7, ..HALTED_WITH_FAILURE_DEFAULTS })
    );
}

#[test]
fn halt_event_recalls_queued_attempts_and_starts_no_more() {
    let mut harness = ManagerHarness::new();
    harness
        .submit(job_without_retries(TaskCount(9)))
        .join(WORKER_1, SlotCount(1))
        .start(WORKER_1, attempt(1))
        .handle(ManagerEvent::Halt);
    assert!(harness.has_sent(&ToAgent::Recall { attempt: attempt(2) }), "the queued attempt is recalled");
    harness.handle(ManagerEvent::Halt).fail(WORKER_1, attempt(1), "no room");
    assert_eq!(harness.assignments(), []);
    harness.confirm_recall(WORKER_1, attempt(2));
    assert_eq!(harness.completion(), Some(BatchCompletion { failed: 1, cancelled: 8, ..HALTED_WITH_FAILURE_DEFAULTS }));
}

#[test]
fn cancelling_delivers_unstarted_tasks_as_one_range() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(10_000).handle(ManagerEvent::Cancel);
    assert!(harness.effects.len() < 5, "{} effects", harness.effects.len());
    let outcomes = harness.delivered_outcomes();
    assert!(outcomes.iter().map(|outcome| outcome.task.index).eq(0..10_000));
    assert!(outcomes.iter().all(|outcome| outcome.state == TaskLifecycle::Cancelled && !outcome.must_be_journaled()));
}

#[test]
fn halt_now_cancels_running_tasks() {
    let mut harness = ManagerHarness::with_config(halt_now_config(HaltCondition::Completed(1)));
    harness
        .submit_tasks(2)
        .join(WORKER_1, SlotCount(2))
        .start(WORKER_1, attempt(1))
        .start(WORKER_1, attempt(2))
        .complete(WORKER_1, attempt(1));
    assert!(harness.has_sent(&ToAgent::Cancel { attempt: attempt(2) }));
    harness.finish(WORKER_1, attempt(2), AttemptOutcome::Cancelled);
    assert_eq!(
        harness.completion(),
        Some(BatchCompletion { completed: 1, cancelled: 1, ..HALTED_WITH_SUCCESS_DEFAULTS })
    );
}

#[test]
fn halt_on_finished_count_succeeds_only_without_failures() {
    for (outcome, expected) in
        [(success(), HALTED_WITH_SUCCESS_DEFAULTS), (AttemptOutcome::failed("no"), HALTED_WITH_FAILURE_DEFAULTS)]
    {
        let mut harness = ManagerHarness::with_config(halt_now_config(HaltCondition::CompletedOrFailed(1)));
        harness.submit(job_without_retries(TaskCount(1))).submit_tasks(3).join(WORKER_1, SlotCount(1)).finish(
            WORKER_1,
            attempt(1),
            outcome,
        );
        assert_eq!(harness.completion().map(|completion| completion.reason), Some(expected.reason));
    }
}

#[test]
fn halt_on_percentage_requires_three_finished_tasks() {
    let mut harness = ManagerHarness::with_config(halt_now_config(HaltCondition::FailedPercent(30)));
    harness.submit(job_without_retries(TaskCount(4))).join(WORKER_1, SlotCount(4));
    harness.fail(WORKER_1, attempt(1), "no").complete(WORKER_1, attempt(2));
    assert!(!harness.has_sent(&ToAgent::Cancel { attempt: attempt(4) }));
    harness.complete(WORKER_1, attempt(3));
    assert!(harness.has_sent(&ToAgent::Cancel { attempt: attempt(4) }));
}

#[test]
fn cancelling_tasks_frees_slots_for_others() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(4).join(WORKER_1, SlotCount(1)).start(WORKER_1, attempt(1));
    harness.handle(ManagerEvent::CancelTask { task: task(0) });
    assert!(harness.has_sent(&ToAgent::Cancel { attempt: attempt(1) }));
    harness.handle(ManagerEvent::CancelTask { task: task(3) }).finish(WORKER_1, attempt(1), AttemptOutcome::Cancelled);
    harness.handle(ManagerEvent::CancelTask { task: task(0) });
    harness.complete(WORKER_1, attempt(2)).complete(WORKER_1, attempt(3));
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 2, cancelled: 2, ..DONE_DEFAULTS }));
}

#[test]
fn cancel_includes_task_waiting_for_old_attempt_to_stop() {
    let mut harness = ManagerHarness::with_config(ManagerConfig { epoch: Epoch(2), ..test_config() });
    harness.submit(fenced_job(TaskCount(1)));
    let stopping_attempt = HeldAttempt { state: HeldAttemptState::Stopping, ..running_attempt(attempt(1), task(0)) };
    let held_attempts = vec![stopping_attempt, running_attempt(attempt(2), task(0))];
    harness.join_with(WorkerBuilder::new(WORKER_1, SlotCount(2)).with_held_attempts(held_attempts));
    harness.finish(WORKER_1, attempt(1), AttemptOutcome::Cancelled).handle(ManagerEvent::Cancel);
    assert_eq!(harness.completion(), Some(BatchCompletion { cancelled: 1, ..CANCELLED_DEFAULTS }));
}

#[test]
fn follower_delivers_outcomes_that_arrive_after_halt() {
    // A follower schedules nothing, and only replays the leader's journal records.
    let mut harness = ManagerHarness::with_config(ManagerConfig {
        is_follower: true,
        ..halt_soon_config(HaltCondition::Completed(1))
    });
    harness.submit_tasks(3);
    for index in 0..2 {
        let outcome = TaskOutcome {
            task: task(index),
            state: TaskLifecycle::Completed,
            attempt: Some(attempt(index + 1)),
            attempt_count: 1,
            host: Some(HOST_1),
            has_result: true,
            process: None,
            reason: None,
        };
        let summary = Some(RESULT_SUMMARY);
        harness.handle(ManagerEvent::Replicated(ManagerRecord::TaskFinished { outcome: outcome.clone(), summary }));
        assert_eq!(harness.delivered_outcomes(), std::slice::from_ref(&outcome));
    }
    harness.handle(ManagerEvent::LeaderFinished(HALTED_WITH_SUCCESS_DEFAULTS.reason));
    assert_eq!(
        harness.completion(),
        Some(BatchCompletion { completed: 2, cancelled: 1, ..HALTED_WITH_SUCCESS_DEFAULTS })
    );
}

#[test]
fn cancel_overrides_halt_in_progress() {
    let mut harness = ManagerHarness::with_config(halt_soon_config(HaltCondition::Completed(1)));
    harness
        .submit_tasks(2)
        .join(WORKER_1, SlotCount(2))
        .start(WORKER_1, attempt(1))
        .start(WORKER_1, attempt(2))
        .complete(WORKER_1, attempt(1))
        .handle(ManagerEvent::Cancel);
    assert!(harness.has_sent(&ToAgent::Cancel { attempt: attempt(2) }));
    harness.finish(WORKER_1, attempt(2), AttemptOutcome::Cancelled);
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 1, cancelled: 1, ..CANCELLED_DEFAULTS }));
}

#[test]
fn cancel_includes_tasks_waiting_for_dependencies() {
    let mut harness = ManagerHarness::new();
    harness
        .submit_tasks(1)
        .submit(JobSpec { dependencies: vec![after_job(JOB_0)], ..test_job(TaskCount(3)) })
        .join(WORKER_1, SlotCount(1))
        .handle(ManagerEvent::Cancel);
    harness.finish(WORKER_1, attempt(1), AttemptOutcome::Cancelled);
    assert_eq!(harness.completion(), Some(BatchCompletion { cancelled: 4, ..CANCELLED_DEFAULTS }));
}

#[test]
fn queued_attempts_are_cancelled_before_running_ones() {
    let mut harness = ManagerHarness::new();
    harness
        .submit_tasks(4)
        .join(WORKER_1, SlotCount(2))
        .start(WORKER_1, attempt(1))
        .start(WORKER_1, attempt(2))
        .handle(ManagerEvent::Cancel);
    // Cancelling a running attempt first would free a slot in which the queued attempt could start.
    let cancelled_attempts = harness.effects.iter().filter_map(|effect| match effect {
        ManagerEffect::Send { message: ToAgent::Cancel { attempt }, .. } => Some(*attempt),
        _ => None,
    });
    assert_eq!(cancelled_attempts.collect::<Vec<_>>(), [attempt(3), attempt(2), attempt(1)]);
}

#[test]
fn no_task_starts_while_halt_triggering_task_commits() {
    let mut harness = ManagerHarness::with_config(halt_soon_config(HaltCondition::Completed(1)));
    harness.submit(JobSpec { commits_outputs: true, ..test_job(TaskCount(2)) }).join(WORKER_1, SlotCount(1));
    assert_eq!(harness.complete(WORKER_1, attempt(1)).assignments(), []);
    harness.handle(ManagerEvent::Committed { task: task(0), error: None });
    assert_eq!(
        harness.completion(),
        Some(BatchCompletion { completed: 1, cancelled: 1, ..HALTED_WITH_SUCCESS_DEFAULTS })
    );
}
