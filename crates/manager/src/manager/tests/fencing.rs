//! Tests for *fenced* tasks, whose attempts must never overlap.
//!
//! While a lost agent may still be running such a task, the task is *held*: it cannot start on another worker.

use super::*;

/// Time for which tasks are held after the last contact with their worker: the lease of 60 s plus a margin of 10 s.
const HOLD_DURATION: Duration = secs(70);

#[test]
fn fenced_task_waits_for_lease_of_lost_agent() {
    let mut harness = ManagerHarness::new();
    harness
        .submit(fenced_job(TaskCount(1)))
        .join(WORKER_1, SlotCount(1))
        .start(WORKER_1, attempt(1))
        .join(WORKER_2, SlotCount(1))
        .disconnect(WORKER_1);
    assert!(harness.has_reported(&ManagerReport::TasksHeld { host: HOST_1, task_count: 1, max_delay: HOLD_DURATION }));
    assert!(harness.has_reported(&ManagerReport::WorkerLost { host: HOST_1, requeued_count: 0 }));
    assert_eq!(harness.assignments(), []);
    assert_eq!(harness.manager.next_wakeup(), Some(harness.now + HOLD_DURATION));
    harness.advance_with_heartbeats(&[WORKER_2], secs(65));
    assert_eq!(harness.first_attempt_on(WORKER_2), None);
    harness.heartbeat(WORKER_2).advance(secs(5));
    assert_eq!(harness.assignments(), [assignment(WORKER_2, attempt(2), task(0))]);
    assert_eq!(harness.manager.next_wakeup(), None);
}

#[test]
fn any_event_releases_expired_holds() {
    let mut harness = ManagerHarness::new();
    harness
        .submit(fenced_job(TaskCount(1)))
        .join(WORKER_1, SlotCount(1))
        .join(WORKER_2, SlotCount(1))
        .disconnect(WORKER_1);
    harness.advance_without_ticks(HOLD_DURATION);
    harness.heartbeat(WORKER_2);
    assert_eq!(
        harness.assignments(),
        [assignment(WORKER_2, attempt(2), task(0))],
        "the task was held although it was only SCHEDULED"
    );
}

#[test]
fn only_fenced_tasks_are_held_until_agent_is_confirmed_dead() {
    let start_task_on_worker_1 = |job: JobSpec| {
        let mut harness = ManagerHarness::new();
        harness.submit(job).join(WORKER_1, SlotCount(1)).start(WORKER_1, attempt(1)).join(WORKER_2, SlotCount(1));
        harness
    };
    let rerun = assignment(WORKER_2, attempt(2), task(0));
    assert_eq!(start_task_on_worker_1(test_job(TaskCount(1))).disconnect(WORKER_1).assignments(), [rerun]);
    assert_eq!(start_task_on_worker_1(fenced_job(TaskCount(1))).kill(WORKER_1).assignments(), [rerun]);
    let mut harness = start_task_on_worker_1(fenced_job(TaskCount(1)));
    assert_eq!(harness.disconnect(WORKER_1).assignments(), []);
    harness.kill(WORKER_1);
    assert_eq!(harness.assignments(), [rerun], "confirming the agent's death later also releases the task");
}

#[test]
fn lease_expiry_closes_session_and_holds_tasks_briefly() {
    let mut harness = ManagerHarness::new();
    harness.submit(fenced_job(TaskCount(1))).join(WORKER_1, SlotCount(1)).start(WORKER_1, attempt(1)).advance(secs(55));
    assert!(!harness.effects.contains(&ManagerEffect::CloseSession { worker: WORKER_1 }));
    harness.advance(secs(5));
    assert!(harness.effects.contains(&ManagerEffect::CloseSession { worker: WORKER_1 }));
    let max_delay = secs(10);
    assert!(harness.has_reported(&ManagerReport::TasksHeld { host: HOST_1, task_count: 1, max_delay }));
    assert_eq!(harness.manager.next_wakeup(), Some(harness.now + max_delay));
}

#[test]
fn unresponsive_worker_keeps_fenced_task() {
    let mut harness = ManagerHarness::new();
    harness
        .submit(fenced_job(TaskCount(1)))
        .join(WORKER_1, SlotCount(1))
        .start(WORKER_1, attempt(1))
        .advance(secs(15))
        .join(WORKER_2, SlotCount(1))
        .advance(secs(20));
    assert_eq!(harness.manager.workers().next().unwrap().health, WorkerHealth::Unhealthy);
    assert_eq!(harness.assignments(), []);
    assert_eq!(harness.manager.wait_reasons(), [] as [&str; 0]);
    assert_eq!(harness.manager.lease_wait().map(|wait| wait.hosts), Some(vec![HOST_1]));
}

#[test]
fn held_tasks_keep_batch_open_until_cancel_or_no_hosts() {
    let mut harness = ManagerHarness::new();
    harness
        .submit(fenced_job(TaskCount(1)))
        .join(WORKER_1, SlotCount(1))
        .join(WORKER_2, SlotCount(1))
        .disconnect(WORKER_1)
        .mark_host_down(HOST_1);
    assert_eq!(harness.completion(), None);
    harness.mark_host_down(HOST_2);
    assert_eq!(harness.completion(), Some(BatchCompletion { cancelled: 1, ..NO_WORKERS_DEFAULTS }));

    let mut harness = ManagerHarness::new();
    harness
        .submit(fenced_job(TaskCount(1)))
        .join(WORKER_1, SlotCount(1))
        .disconnect(WORKER_1)
        .handle(ManagerEvent::Cancel);
    assert_eq!(harness.completion(), Some(BatchCompletion { cancelled: 1, ..CANCELLED_DEFAULTS }));
    assert_eq!(harness.manager.next_wakeup(), None);
}

#[test]
fn lease_wait_counts_down_until_rescheduling() {
    let mut harness = ManagerHarness::new();
    harness
        .submit(fenced_job(TaskCount(1)))
        .join(WORKER_1, SlotCount(1))
        .start(WORKER_1, attempt(1))
        .join(WORKER_2, SlotCount(1))
        .advance_with_heartbeats(&[WORKER_2], secs(25));
    assert_eq!(harness.manager.lease_wait(), None);
    // The worker is UNHEALTHY after 30 s and lost after 60 s.
    for remaining_secs in (5..=40).rev().step_by(5) {
        harness.advance_with_heartbeats(&[WORKER_2], secs(5));
        let wait = LeaseWait {
            hosts: vec![HOST_1],
            jobs: [task(0).job].into(),
            task_count: 1,
            remaining_time: secs(remaining_secs),
        };
        assert_eq!(harness.manager.lease_wait(), Some(wait));
    }
    harness.advance_with_heartbeats(&[WORKER_2], secs(5));
    assert_eq!(harness.assignments(), [assignment(WORKER_2, attempt(2), task(0))]);
    assert_eq!(harness.manager.lease_wait(), None);
}

#[test]
fn lease_wait_appears_after_resume_once_hold_is_reported() {
    let mut harness = ManagerHarness::new();
    harness.submit(fenced_job(TaskCount(2))).join(WORKER_1, SlotCount(2));
    let mut harness = harness.crash_and_resume();
    // After a resume, the manager reports a hold only once it has lasted for 10 s.
    harness.submit(fenced_job(TaskCount(2))).join(WORKER_2, SlotCount(1)).advance_with_heartbeats(&[WORKER_2], secs(5));
    assert_eq!(harness.manager.lease_wait(), None);
    harness.advance_with_heartbeats(&[WORKER_2], secs(5));
    let wait = LeaseWait { hosts: vec![HOST_1], jobs: [task(0).job].into(), task_count: 2, remaining_time: secs(60) };
    assert_eq!(harness.manager.lease_wait(), Some(wait));
}

#[test]
fn unfenced_task_never_waits_for_lease() {
    let start_task_on_worker_1 = || {
        let mut harness = ManagerHarness::new();
        harness.submit_tasks(1).join(WORKER_1, SlotCount(1)).start(WORKER_1, attempt(1)).join(WORKER_2, SlotCount(1));
        harness
    };
    let mut unresponsive_harness = start_task_on_worker_1();
    let mut disconnected_harness = start_task_on_worker_1();
    let mut resumed_harness = start_task_on_worker_1().crash_and_resume();
    unresponsive_harness.advance_with_heartbeats(&[WORKER_2], UNHEALTHY_TIMEOUT);
    disconnected_harness.disconnect(WORKER_1);
    resumed_harness.submit_tasks(1).join(WORKER_2, SlotCount(1));
    for harness in [unresponsive_harness, disconnected_harness, resumed_harness] {
        assert_eq!(harness.assigned_tasks(), [task(0)]);
        assert_eq!(harness.manager.lease_wait(), None);
    }
}
