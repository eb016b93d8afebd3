//! Tests for the causes with which attempts end. The harness checks that every running attempt ends exactly once.

use super::*;
use crate::effect::WasteReason::{Failed, Lost, Stopped, Superseded};

/// Returns a harness in which the only task has been running for five seconds as `attempt(1)`.
fn run_task() -> ManagerHarness {
    let mut harness = ManagerHarness::new();
    harness.submit(test_job(TaskCount(1))).join(WORKER_1, SlotCount(1)).start(WORKER_1, attempt(1)).advance(secs(5));
    harness
}

#[test]
fn running_attempt_ends_with_its_cause_and_duration() {
    let wasted = |reason| [(attempt(1), EndCause::Wasted(reason), secs(5))];
    assert_eq!(
        run_task().complete(WORKER_1, attempt(1)).ended_attempts(),
        [(attempt(1), EndCause::Succeeded, secs(5))]
    );
    assert_eq!(run_task().fail(WORKER_1, attempt(1), "exit 1").ended_attempts(), wasted(Failed));
    assert_eq!(run_task().disconnect(WORKER_1).ended_attempts(), wasted(Lost));
    assert_eq!(run_task().handle(ManagerEvent::CancelTask { task: task(0) }).ended_attempts(), wasted(Stopped));
    assert_eq!(run_task().handle(ManagerEvent::Abandon).ended_attempts(), wasted(Stopped));
}

#[test]
fn attempt_that_never_started_has_no_end() {
    let mut harness = ManagerHarness::new();
    harness.submit(test_job(TaskCount(1))).join(WORKER_1, SlotCount(1)).kill(WORKER_1);
    assert_eq!(harness.ended_attempts(), []);
}

#[test]
fn slower_of_two_attempts_is_superseded() {
    let mut harness = run_task();
    harness.join(WORKER_2, SlotCount(1)).advance_with_heartbeats(&[WORKER_2], UNHEALTHY_TIMEOUT);
    harness.start(WORKER_2, attempt(2)).complete(WORKER_2, attempt(2));
    assert_eq!(
        harness.ended_attempts(),
        [(attempt(1), EndCause::Wasted(Superseded), secs(35)), (attempt(2), EndCause::Succeeded, secs(0))]
    );
}
