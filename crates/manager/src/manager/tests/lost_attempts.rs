//! Tests that the results which an agent has stored are accepted from its successor, and that the manager's absence is
//! no crash.

use super::*;
use crate::journal::RecoveredState;

/// Returns a harness whose only worker has timed out while it ran a fenced task.
fn lose_only_worker(crash_limit: u32) -> ManagerHarness {
    let mut harness = ManagerHarness::with_config(ManagerConfig { crash_limit, ..test_config() });
    harness.submit(fenced_job_without_retries(TaskCount(1))).reconnect_idle(WORKER_1).start(WORKER_1, attempt(1));
    harness.advance(secs(120));
    harness
}

/// Returns a new agent on host 1 that offers the result of the first attempt.
fn successor() -> WorkerBuilder {
    let offer = vec![finished_attempt(attempt(1), task(0))];
    WorkerBuilder::new(WORKER_3, SlotCount(2)).on_host(HOST_1).with_clean_host().with_held_attempts(offer)
}

#[test]
fn stored_result_is_accepted() {
    let mut harness = lose_only_worker(1);
    assert_eq!(harness.join_with(successor()).assignments(), []);
    assert_eq!(
        harness.complete(WORKER_3, attempt(1)).completion(),
        Some(BatchCompletion { completed: 1, ..DONE_DEFAULTS })
    );
}

#[test]
fn adopted_attempt_counts_once() {
    let job = || JobSpec { commits_outputs: true, ..fenced_job_without_retries(TaskCount(1)) };
    let interruptions: [fn(&mut ManagerHarness) -> &mut ManagerHarness; 4] = [
        |harness| harness,
        |harness| harness.disconnect(WORKER_1),
        |harness| harness.handle(ManagerEvent::Cancel).advance(secs(120)),
        |harness| harness.disconnect(WORKER_1).handle(ManagerEvent::Cancel).advance(secs(120)),
    ];
    for (index, interrupt) in interruptions.into_iter().enumerate() {
        let mut harness = ManagerHarness::new();
        interrupt(harness.submit(job()).reconnect_idle(WORKER_1).start(WORKER_1, attempt(1)));
        let mut harness = harness.crash_and_relaunch_hosts();
        harness.submit(job()).join_with(successor()).complete(WORKER_3, attempt(1));
        let journaled_count = RecoveredState::from_entries(harness.journal.clone()).tasks[&task(0)].attempt_count;
        harness.handle(ManagerEvent::Committed { task: task(0), error: None });
        assert_eq!((harness.delivered_outcomes()[0].attempt_count, journaled_count), (1, 1), "interruption {index}");
    }
}

#[test]
fn host_may_report_if_its_lease_has_expired_during_a_suspension() {
    let mut harness = ManagerHarness::new();
    harness.submit(fenced_job_without_retries(TaskCount(1))).reconnect_idle(WORKER_1).start(WORKER_1, attempt(1));
    harness.reconnect_idle(WORKER_2).disconnect(WORKER_1).advance(TICK_INTERVAL).advance_without_ticks(secs(3600));
    harness.advance_with_heartbeats(&[WORKER_2], secs(20));
    assert_eq!(harness.first_attempt_on(WORKER_2), None);
    harness.join_with(successor()).complete(WORKER_3, attempt(1));
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 1, ..DONE_DEFAULTS }));
}

#[test]
fn stored_result_is_declined_once_the_task_has_started_again() {
    let mut harness = lose_only_worker(3);
    harness.reconnect_idle(WORKER_2).advance_with_heartbeats(&[WORKER_2], secs(120));
    let rerun = harness.first_attempt_on(WORKER_2).unwrap();
    harness.start(WORKER_2, rerun).join_with(successor());
    assert_eq!(harness.complete(WORKER_3, attempt(1)).completion(), None);
    assert_eq!(harness.complete(WORKER_2, rerun).completion(), Some(BatchCompletion { completed: 1, ..DONE_DEFAULTS }));
}

#[test]
fn replaced_agents_count_toward_neither_crash_limit_nor_quarantine() {
    let mut harness = ManagerHarness::with_config(ManagerConfig { crash_limit: 1, ..test_config() });
    harness.submit(fenced_job_without_retries(TaskCount(1)));
    harness.join(WORKER_1, SlotCount(1));
    for number in 1..10 {
        let (worker, successor) = (WorkerId(number), WorkerId(number + 1));
        assert_eq!(harness.assignments(), [assignment(worker, attempt(number), task(0))]);
        harness.start(worker, attempt(number)).handle(ManagerEvent::AgentReplaced { worker });
        let offer = vec![finished_attempt(attempt(number), task(0))];
        harness.join_with(
            WorkerBuilder::new(successor, SlotCount(1)).on_host(HOST_1).with_clean_host().with_held_attempts(offer),
        );
        harness.finish(successor, attempt(number), AttemptOutcome::Cancelled);
    }
}
