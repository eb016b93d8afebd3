//! Tests for the lifecycle of a task: placement, queuing, outcomes and retries.
//!
//! A worker queues attempts that do not fit into its slots. The manager can *recall* (take back) a queued attempt.

use super::*;
use crate::state::retries::MAX_INPUT_CHANGES;

#[test]
fn task_goes_from_pending_to_completed() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(1);
    assert_eq!(harness.manager.lifecycle(task(0)), TaskLifecycle::Pending);
    harness.join(WORKER_1, SlotCount(1));
    assert_eq!(harness.manager.lifecycle(task(0)), TaskLifecycle::Scheduled);
    harness.start(WORKER_1, attempt(1));
    assert_eq!(harness.manager.lifecycle(task(0)), TaskLifecycle::Running);
    harness.complete(WORKER_1, attempt(1));
    assert_eq!(harness.manager.lifecycle(task(0)), TaskLifecycle::Completed);
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 1, ..DONE_DEFAULTS }));
}

#[test]
fn outcome_is_journaled_before_acknowledgment_and_delivery() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(1).join(WORKER_1, SlotCount(1)).complete(WORKER_1, attempt(1));
    let index_of = |predicate: fn(&ManagerEffect) -> bool| harness.effects.iter().position(predicate).unwrap();
    let accept_index = index_of(|effect| matches!(effect, ManagerEffect::AcceptResult { .. }));
    let record_index = index_of(|effect| matches!(effect, ManagerEffect::Record(ManagerRecord::TaskFinished { .. })));
    let deliver_index = index_of(|effect| matches!(effect, ManagerEffect::Deliver { .. }));
    let acknowledge_index =
        index_of(|effect| matches!(effect, ManagerEffect::Send { message: ToAgent::Acknowledge { .. }, .. }));
    assert!(accept_index < record_index && record_index < deliver_index && record_index < acknowledge_index);
}

#[test]
fn free_slots_are_filled_before_queues() {
    let mut harness = ManagerHarness::new();
    harness
        .launch_host(HOST_1)
        .launch_host(HOST_2)
        .join(WORKER_1, SlotCount(2))
        .join(WORKER_2, SlotCount(1))
        .submit_tasks(9);
    let workers = harness.assigned_workers();
    let mut first_three_workers = workers[..3].to_vec();
    first_three_workers.sort_unstable();
    assert_eq!(first_three_workers, [WORKER_1, WORKER_1, WORKER_2]);
    // Each worker also queues one attempt per slot.
    let assignment_count = |worker| workers.iter().filter(|&&other| other == worker).count();
    assert_eq!(assignment_count(WORKER_1), 4);
    assert_eq!(assignment_count(WORKER_2), 2);
}

#[test]
fn distant_worker_queues_tasks_for_its_round_trips() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(100).join(WORKER_1, SlotCount(1)).join(WORKER_2, SlotCount(1));
    for _ in 0..3 {
        harness.manager.jobs.record_duration(task(0).job, std::time::Duration::from_millis(100));
    }
    let round_trip = std::time::Duration::from_millis(300);
    harness.handle(ManagerEvent::RoundTripMeasured { worker: WORKER_2, round_trip });
    assert_eq!([WORKER_1, WORKER_2].map(|worker| harness.manager.workers[&worker].queue_len), [2, 8]);
}

#[test]
fn worker_queue_is_limited_to_fair_share() {
    let mut harness = ManagerHarness::new();
    for host in 1..=4 {
        harness.launch_host(HostId(host));
    }
    harness.submit_tasks(8).join(WORKER_1, SlotCount(4));
    // Four tasks fill the slots. The other four are shared among four hosts, so the worker queues only one.
    assert_eq!(harness.assignments().len(), 5);
}

#[test]
fn idle_worker_takes_over_queued_attempt() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(6).join(WORKER_1, SlotCount(3)).complete(WORKER_1, attempt(1)).complete(WORKER_1, attempt(2));
    assert_eq!(harness.manager.counts().scheduled, 4, "three tasks fill the slots and one is queued");
    harness.join(WORKER_2, SlotCount(1));
    assert!(harness.has_sent(&ToAgent::Recall { attempt: attempt(6) }));
    harness.confirm_recall(WORKER_1, attempt(6));
    assert_eq!(harness.assignments(), [assignment(WORKER_2, attempt(7), task(5))]);
}

#[test]
fn recall_leaves_started_attempt_on_its_worker() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(2).join(WORKER_1, SlotCount(1)).join(WORKER_2, SlotCount(1));
    assert!(harness.has_sent(&ToAgent::Recall { attempt: attempt(2) }));
    harness.start(WORKER_1, attempt(2)).receive(WORKER_1, ToManager::AlreadyStarted { attempt: attempt(2) });
    assert_eq!(harness.assignments(), []);
    assert_eq!(harness.manager.lifecycle(task(1)), TaskLifecycle::Running);
}

#[test]
fn failed_task_is_retried_elsewhere_until_retries_run_out() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(1).join(WORKER_1, SlotCount(1)).join(WORKER_2, SlotCount(1)).fail(WORKER_1, attempt(1), "no");
    assert_eq!(harness.assignments(), [assignment(WORKER_2, attempt(2), task(0))]);
    harness.fail(WORKER_2, attempt(2), "no");
    assert_eq!(harness.assignments(), [assignment(WORKER_1, attempt(3), task(0))]);
    harness.fail(WORKER_1, attempt(3), "never");
    assert_eq!(harness.completion(), Some(BatchCompletion { failed: 1, ..DONE_DEFAULTS }));
    let outcome = &harness.delivered_outcomes()[0];
    assert_eq!(outcome.state, TaskLifecycle::Failed);
    assert_eq!(outcome.attempt, Some(attempt(3)));
    assert_eq!(outcome.attempt_count, 3);
    assert_eq!(outcome.host, Some(HOST_1));
    assert_eq!(outcome.reason.as_deref(), Some("never"));
    assert!(!outcome.has_result);
}

#[test]
fn job_submitted_after_cancel_is_cancelled() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(1).join(WORKER_1, SlotCount(1)).handle(ManagerEvent::Cancel).submit_tasks(2).finish(
        WORKER_1,
        attempt(1),
        AttemptOutcome::Cancelled,
    );
    assert_eq!(harness.completion(), Some(BatchCompletion { cancelled: 3, ..CANCELLED_DEFAULTS }));
}

#[test]
fn cancel_keeps_completed_results_and_waits_for_attempts() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(5).join(WORKER_1, SlotCount(2)).handle(ManagerEvent::Cancel);
    assert!(harness.has_sent(&ToAgent::Cancel { attempt: attempt(1) }));
    harness.complete(WORKER_1, attempt(1));
    for number in 2..=4 {
        assert_eq!(harness.completion(), None);
        harness.finish(WORKER_1, attempt(number), AttemptOutcome::Cancelled);
    }
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 1, cancelled: 4, ..CANCELLED_DEFAULTS }));
}

#[test]
fn open_job_grows_until_closed() {
    let mut harness = ManagerHarness::new();
    harness.submit(open_job(TaskCount(1))).join(WORKER_1, SlotCount(1)).complete(WORKER_1, attempt(1));
    assert_eq!(harness.completion(), None);
    harness.handle(ManagerEvent::Grow { job: JOB_0, new_task_count: 1 });
    assert_eq!(harness.assignments(), [assignment(WORKER_1, attempt(2), task(1))]);
    harness.handle(ManagerEvent::Close { job: JOB_0 }).complete(WORKER_1, attempt(2));
    assert_eq!(harness.completion().map(|completion| completion.completed), Some(2));
}

#[test]
fn configured_placement_policy_selects_workers() {
    let cases = [
        (Placement::RoundRobin, [WORKER_1, WORKER_2, WORKER_1]),
        (Placement::BinPacking, [WORKER_2, WORKER_2, WORKER_1]),
    ];
    for (policy, expected_workers) in cases {
        let mut harness = ManagerHarness::with_config(ManagerConfig { policy, ..test_config() });
        harness.join(WORKER_1, SlotCount(4)).join(WORKER_2, SlotCount(2)).submit_tasks(3);
        assert_eq!(harness.assigned_workers(), expected_workers, "{policy:?}");
    }
}

#[test]
fn task_state_is_compact_enough_for_million_tasks() {
    let mut harness = ManagerHarness::new();
    harness.handle_unchecked(ManagerEvent::Submit(vec![test_job(TaskCount(1_000_000))]));
    assert!(size_of::<Task>() <= 40, "{}", size_of::<Task>());
    assert_eq!(harness.manager.counts().total, 1_000_000);
}

#[test]
fn recalled_message_is_ignored_for_running_attempt() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(1).join(WORKER_1, SlotCount(1)).join(WORKER_2, SlotCount(1)).start(WORKER_1, attempt(1));
    harness.confirm_recall(WORKER_1, attempt(1));
    assert_eq!(harness.assignments(), []);
    assert_eq!(harness.manager.lifecycle(task(0)), TaskLifecycle::Running);
}

#[test]
fn recalled_message_is_ignored_for_superseded_running_attempt() {
    let mut harness = ManagerHarness::new();
    harness
        .submit(open_job(TaskCount(1)))
        .join(WORKER_1, SlotCount(1))
        .start(WORKER_1, attempt(1))
        .join(WORKER_2, SlotCount(1));
    harness
        .advance_with_heartbeats(&[WORKER_2], UNHEALTHY_TIMEOUT)
        .start(WORKER_2, attempt(2))
        .complete(WORKER_2, attempt(2));
    assert!(harness.has_sent(&ToAgent::Cancel { attempt: attempt(1) }), "{:?}", harness.effects);
    harness.confirm_recall(WORKER_1, attempt(1));
    assert_eq!(
        harness.first_attempt_on(WORKER_1),
        Some(attempt(1)),
        "the attempt occupies its slot until it has stopped"
    );
}

#[test]
fn permanent_failure_keeps_result_of_last_attempt() {
    let failure_with_result = || {
        let result = Some(RESULT_SUMMARY);
        AttemptOutcome::Failed { reason: "exit 3".into(), cause: FailureCause::Task, result }
    };
    let mut harness = ManagerHarness::new();
    harness.submit(JobSpec { retries: 1, ..test_job(TaskCount(1)) }).join(WORKER_1, SlotCount(1)).finish(
        WORKER_1,
        attempt(1),
        failure_with_result(),
    );
    assert!(
        harness.effects.contains(&ManagerEffect::DiscardResult { attempt: attempt(1) }),
        "the result is discarded because a retry follows"
    );
    harness.finish(WORKER_1, attempt(2), failure_with_result());
    let index_of = |predicate: fn(&ManagerEffect) -> bool| harness.effects.iter().position(predicate).unwrap();
    let accept_index = index_of(|effect| matches!(effect, ManagerEffect::AcceptResult { .. }));
    assert!(accept_index < index_of(|effect| matches!(effect, ManagerEffect::Record(_))));
    let outcome = &harness.delivered_outcomes()[0];
    assert_eq!((outcome.attempt, outcome.state), (Some(attempt(2)), TaskLifecycle::Failed));
    assert!(outcome.has_result);
}

#[test]
fn attempt_count_includes_lost_attempts() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(1).join(WORKER_1, SlotCount(1)).kill(WORKER_1).join(WORKER_2, SlotCount(1)).fail(
        WORKER_2,
        attempt(2),
        "no",
    );
    let is_expected_start = |effect: &ManagerEffect| matches!(*effect, ManagerEffect::Start { attempt: id, task: started, attempt_count: 3, .. } if (id, started) == (attempt(3), task(0)));
    assert!(harness.effects.iter().any(is_expected_start), "{:?}", harness.effects);
}

#[test]
fn attempt_count_excludes_recalled_attempts() {
    let mut harness = ManagerHarness::new();
    harness
        .submit_tasks(2)
        .join(WORKER_1, SlotCount(1))
        .join(WORKER_2, SlotCount(1))
        .confirm_recall(WORKER_1, attempt(2));
    let is_expected_start = |effect: &ManagerEffect| matches!(*effect, ManagerEffect::Start { attempt: id, task: started, attempt_count: 1, .. } if (id, started) == (attempt(3), task(1)));
    assert!(harness.effects.iter().any(is_expected_start), "{:?}", harness.effects);
}

#[test]
fn higher_priority_tasks_and_their_retries_start_first() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(2).submit(JobSpec { priority: 1, ..test_job(TaskCount(2)) }).join(WORKER_1, SlotCount(1));
    assert_eq!(
        harness.assigned_tasks(),
        [task_in(JOB_1, 0), task_in(JOB_1, 1)],
        "one task fills the slot and one is queued"
    );
    harness.fail(WORKER_1, attempt(1), "no");
    assert_eq!(harness.assigned_tasks(), [task_in(JOB_1, 0)], "the retry takes precedence over the lower-priority job");
}

#[test]
fn retries_for_changed_inputs_are_limited() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(1).join(WORKER_1, SlotCount(1));
    let attempt_count = (1..).find(|&number| {
        harness.start(WORKER_1, attempt(number)).finish(
            WORKER_1,
            attempt(number),
            AttemptOutcome::inputs_changed("its input x is gone"),
        );
        !harness.delivered_outcomes().is_empty()
    });
    // The change that reaches the limit counts as the task's first failure. The task's regular retries follow.
    assert_eq!(attempt_count, Some(MAX_INPUT_CHANGES + test_job(TaskCount(1)).retries));
    let outcome = &harness.delivered_outcomes()[0];
    assert_eq!((outcome.state, outcome.reason.as_deref()), (TaskLifecycle::Failed, Some("its input x is gone")));
}

#[test]
fn tasks_requeued_from_lost_host_form_one_placement_candidate() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(100).join(WORKER_1, SlotCount(16)).join(WORKER_2, SlotCount(4)).mark_host_down(HOST_1);
    assert!(harness.manager.queue.len() > 50);
    // The queue's heads are the candidates for placement. Interchangeable tasks are represented by the first one.
    assert_eq!(harness.manager.queue.heads().count(), 1);
}
