//! Tests for workers that join, become unresponsive or are lost, and for hosts that go down.

use super::*;

#[test]
fn tasks_of_lost_worker_are_requeued() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(4).join(WORKER_1, SlotCount(2)).disconnect(WORKER_1);
    assert!(harness.has_reported(&ManagerReport::WorkerLost { host: HOST_1, requeued_count: 3 }));
    assert_eq!(harness.completion(), None, "the host's agent is being relaunched");
    harness.join(WORKER_2, SlotCount(4));
    assert_eq!(harness.assignments().len(), 4);
}

#[test]
fn unresponsive_worker_task_is_duplicated_and_first_completion_wins() {
    let mut harness = ManagerHarness::new();
    // The open job keeps the batch running, so that the manager still handles the late completion.
    harness.submit_tasks(1).submit(open_job(TaskCount(0))).join(WORKER_1, SlotCount(1)).start(WORKER_1, attempt(1));
    // Worker 1 becomes unresponsive after 30 s without contact.
    harness.join(WORKER_2, SlotCount(1)).advance(secs(15)).heartbeat(WORKER_2).advance(secs(15));
    assert_eq!(harness.assignments(), [assignment(WORKER_2, attempt(2), task(0))]);
    harness.complete(WORKER_1, attempt(1));
    assert!(harness.has_sent(&ToAgent::Cancel { attempt: attempt(2) }));
    harness.complete(WORKER_2, attempt(2));
    assert!(harness.effects.contains(&ManagerEffect::DiscardResult { attempt: attempt(2) }));
    assert!(harness.has_sent(&ToAgent::Acknowledge { attempt: attempt(2) }));
    assert_eq!(harness.manager.counts().completed, 1);
}

#[test]
fn recovered_worker_keeps_its_task() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(1).join(WORKER_1, SlotCount(1)).advance(UNHEALTHY_TIMEOUT);
    assert_eq!(harness.manager.workers().next().unwrap().health, WorkerHealth::Unhealthy);
    harness.heartbeat(WORKER_1);
    assert_eq!(harness.manager.workers().next().unwrap().health, WorkerHealth::Healthy);
    harness.join(WORKER_2, SlotCount(1));
    assert_eq!(harness.assignments(), [], "the recovered worker still has the task");
}

#[test]
fn manager_suspension_does_not_mark_workers_unhealthy() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(1).join(WORKER_1, SlotCount(1)).advance(secs(5));
    // An hour without ticks simulates that the manager's process was suspended.
    harness.advance_without_ticks(secs(3_600));
    harness.handle(ManagerEvent::Tick);
    assert_eq!(harness.manager.workers().next().unwrap().health, WorkerHealth::Healthy);
    harness.advance(UNHEALTHY_TIMEOUT);
    assert_eq!(harness.manager.workers().next().unwrap().health, WorkerHealth::Unhealthy);
}

#[test]
fn crash_limit_counts_only_losses_of_running_attempts() {
    // Loses the task's worker `loss_count` times, each time while the task is in the given state.
    let completion_after_losses = |loss_count, state| {
        let mut harness = ManagerHarness::new();
        harness.submit_tasks(1);
        for number in 1..=loss_count {
            let worker = WorkerId(number);
            harness.join(worker, SlotCount(1));
            if state == TaskLifecycle::Running {
                harness.start(worker, attempt(number));
            }
            harness.disconnect(worker);
        }
        harness.completion()
    };
    // The default crash limit is 5.
    assert_eq!(completion_after_losses(4, TaskLifecycle::Running), None);
    assert_eq!(
        completion_after_losses(5, TaskLifecycle::Running),
        Some(BatchCompletion { failed: 1, ..DONE_DEFAULTS })
    );
    assert_eq!(completion_after_losses(9, TaskLifecycle::Scheduled), None);
}

#[test]
fn crashing_task_does_not_fail_other_task_on_same_worker() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(2);
    // Both tasks are lost together four times, which is one less than the crash limit.
    for n in 1..=4 {
        let worker = WorkerId(n);
        harness.join(worker, SlotCount(2)).start(worker, attempt(2 * n - 1)).start(worker, attempt(2 * n)).kill(worker);
    }
    // The manager now runs them separately.
    let crashing_worker = WorkerId(5);
    assert_eq!(harness.join(crashing_worker, SlotCount(2)).assigned_tasks(), [task(0)]);
    harness.start(crashing_worker, attempt(9)).kill(crashing_worker);
    let healthy_worker = WorkerId(6);
    harness.join(healthy_worker, SlotCount(2)).start(healthy_worker, attempt(10)).complete(healthy_worker, attempt(10));
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 1, failed: 1, ..DONE_DEFAULTS }));
}

#[test]
fn no_task_starts_before_min_workers_join() {
    let mut harness = ManagerHarness::with_config(ManagerConfig { min_workers: 2, ..test_config() });
    harness.launch_host(HOST_1).launch_host(HOST_2).submit_tasks(2).join(WORKER_1, SlotCount(1));
    assert_eq!(harness.assignments(), []);
    harness.join(WORKER_2, SlotCount(1));
    assert_eq!(harness.assignments().len(), 2);
    harness.mark_host_down(HOST_2);
    assert_eq!(harness.completion(), None, "min_workers applies only to the start of the batch");
}

#[test]
fn batch_finishes_when_min_workers_cannot_be_reached() {
    let mut harness = ManagerHarness::with_config(ManagerConfig { min_workers: 2, ..test_config() });
    harness.launch_host(HOST_1).launch_host(HOST_2).submit_tasks(2).join(WORKER_1, SlotCount(1)).mark_host_down(HOST_2);
    assert_eq!(harness.completion(), Some(BatchCompletion { cancelled: 2, ..NO_WORKERS_DEFAULTS }));
}

#[test]
fn losing_last_host_cancels_remaining_tasks() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(3).join(WORKER_1, SlotCount(1)).complete(WORKER_1, attempt(1)).mark_host_down(HOST_1);
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 1, cancelled: 2, ..NO_WORKERS_DEFAULTS }));
}

#[test]
fn worker_with_insufficient_memory_is_reported_and_unused() {
    let mut harness = ManagerHarness::new();
    harness.submit(JobSpec { slot_memory_bytes: 2 << 30, ..test_job(TaskCount(1)) });
    harness.launch_host(HOST_2).join(WORKER_1, SlotCount(1));
    let slot_bytes = 1 << 30;
    let required_bytes = 2 << 30;
    assert!(harness.has_reported(&ManagerReport::InsufficientMemory { host: HOST_1, slot_bytes, required_bytes }));
    assert_eq!(harness.assignments(), []);
    harness.mark_host_down(HOST_2);
    assert_eq!(harness.completion().map(|completion| completion.reason), Some(FinishReason::NoWorkers));
}

#[test]
fn tasks_too_large_for_every_worker_are_cancelled() {
    let mut harness = ManagerHarness::new();
    harness
        .submit_tasks(1)
        .submit(JobSpec { slot_memory_bytes: 2 << 30, ..test_job(TaskCount(2)) })
        .join(WORKER_1, SlotCount(1));
    assert_eq!(harness.completion(), None, "the task that fits is still running");
    harness.complete(WORKER_1, attempt(1));
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 1, cancelled: 2, ..NO_WORKERS_DEFAULTS }));
}

#[test]
fn messages_from_wrong_worker_or_about_unknown_attempt_are_ignored() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(1).join(WORKER_1, SlotCount(1)).join(WORKER_2, SlotCount(1)).complete(WORKER_2, attempt(1));
    assert_eq!(harness.manager.counts().completed, 0, "attempt 1 is not assigned to worker 2");
    assert!(
        !harness.effects.contains(&ManagerEffect::DiscardResult { attempt: attempt(1) }),
        "the result belongs to worker 1"
    );
    let unknown_worker = WorkerId(9);
    let unknown_attempt = attempt(77);
    harness.complete(unknown_worker, attempt(1)).confirm_recall(WORKER_1, unknown_attempt);
    assert_eq!(harness.manager.lifecycle(task(0)), TaskLifecycle::Scheduled);
}

fn config_with_host_wait_timeout(host_wait_timeout: Duration) -> ManagerConfig {
    ManagerConfig { host_wait_timeout, ..test_config() }
}

#[test]
fn slow_first_launch_is_reported_as_outage_only_once_it_fails() {
    let config =
        ManagerConfig { waits_for_initially_unreachable_hosts: true, ..config_with_host_wait_timeout(secs(300)) };
    let mut harness = ManagerHarness::with_config(config);
    let is_outage = |effect: &ManagerEffect| matches!(effect, ManagerEffect::Report(ManagerReport::NoHostsUp { .. }));
    harness.launch_host(HOST_1).submit_tasks(1).advance(secs(60));
    assert!(!harness.effects.iter().any(is_outage));
    harness.fail_launch(HOST_1).advance(TICK_INTERVAL);
    assert!(harness.effects.iter().any(is_outage));
}

#[test]
fn host_outage_is_reported_once_and_times_out() {
    let mut harness = ManagerHarness::with_config(config_with_host_wait_timeout(secs(300)));
    harness.launch_host(HOST_1).submit_tasks(2).join(WORKER_1, SlotCount(1)).kill(WORKER_1).fail_launch(HOST_1);
    let outage_report_count = |harness: &ManagerHarness| {
        let is_outage_report =
            |effect: &&ManagerEffect| matches!(effect, ManagerEffect::Report(ManagerReport::NoHostsUp { .. }));
        harness.effects.iter().filter(is_outage_report).count()
    };
    harness.effects.clear();
    assert_eq!(outage_report_count(harness.advance(secs(5))), 0);
    assert_eq!(outage_report_count(harness.advance(secs(280))), 1);
    assert_eq!(harness.completion(), None);
    harness.advance(secs(15));
    assert_eq!(harness.completion(), Some(BatchCompletion { cancelled: 2, ..NO_WORKERS_DEFAULTS }));
}

#[test]
fn batch_continues_if_host_connects_before_timeout() {
    let mut harness = ManagerHarness::with_config(config_with_host_wait_timeout(secs(300)));
    harness
        .launch_host(HOST_1)
        .submit_tasks(1)
        .join(WORKER_1, SlotCount(1))
        .kill(WORKER_1)
        .advance(secs(290))
        .join(WORKER_2, SlotCount(1));
    assert_eq!(harness.assignments(), [assignment(WORKER_2, attempt(2), task(0))]);
    harness.advance(secs(25)).complete(WORKER_2, attempt(2));
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 1, ..DONE_DEFAULTS }));
}

#[test]
fn host_wait_timeout_cancels_tasks_and_closes_unresponsive_sessions() {
    let mut harness = ManagerHarness::with_config(config_with_host_wait_timeout(secs(40)));
    harness
        .launch_host(HOST_1)
        .submit_tasks(3)
        .join(WORKER_1, SlotCount(2))
        .start(WORKER_1, attempt(1))
        .advance(secs(45));
    assert_eq!(harness.completion(), Some(BatchCompletion { cancelled: 3, ..NO_WORKERS_DEFAULTS }));
    assert!(harness.effects.contains(&ManagerEffect::CloseSession { worker: WORKER_1 }));
}

#[test]
fn initial_host_wait_lasts_until_launch_fails() {
    let config =
        ManagerConfig { waits_for_initially_unreachable_hosts: true, ..config_with_host_wait_timeout(secs(60)) };
    let mut harness = ManagerHarness::with_config(config);
    harness.launch_host(HOST_1).submit_tasks(1).advance(secs(90));
    assert_eq!(harness.completion(), None, "the timeout does not interrupt a launch in progress");
    harness.fail_launch(HOST_1).advance(secs(5));
    assert_eq!(harness.completion(), Some(BatchCompletion { cancelled: 1, ..NO_WORKERS_DEFAULTS }));
}

#[test]
fn manager_suspension_does_not_count_toward_host_wait_timeout() {
    let mut harness = ManagerHarness::with_config(config_with_host_wait_timeout(secs(60)));
    harness
        .launch_host(HOST_1)
        .submit_tasks(1)
        .join(WORKER_1, SlotCount(1))
        .kill(WORKER_1)
        .fail_launch(HOST_1)
        .advance(secs(5));
    // An hour without ticks simulates that the manager's process was suspended.
    harness.advance_without_ticks(secs(3_600));
    harness.fail_launch(HOST_1).handle(ManagerEvent::Tick);
    assert_eq!(harness.completion(), None);
    harness.advance(secs(60));
    assert_eq!(harness.completion(), Some(BatchCompletion { cancelled: 1, ..NO_WORKERS_DEFAULTS }));
}

#[test]
fn host_wait_timeout_leaves_tasks_that_need_missing_host_for_a_resume() {
    let mut harness = ManagerHarness::with_config(config_with_host_wait_timeout(secs(60)));
    let request = ResourceRequest { cpus: 4, ..ResourceRequest::default() };
    let large_job = JobSpec { request, ..test_job(TaskCount(1)) };
    harness
        .launch_host(HOST_1)
        .launch_host(HOST_2)
        .submit_all(vec![large_job, test_job(TaskCount(1))])
        .join(WORKER_1, SlotCount(4))
        .join(WORKER_2, SlotCount(1));
    harness.kill(WORKER_1).fail_launch(HOST_1).advance_with_heartbeats(&[WORKER_2], secs(55));
    assert_eq!(harness.manager.counts().failed, 0);
    harness.heartbeat(WORKER_2).advance(secs(10));
    assert_eq!((harness.manager.counts().failed, harness.completion()), (0, None));
    let small_task_attempt = *harness.manager.workers.attempts().keys().next().unwrap();
    harness.complete(WORKER_2, small_task_attempt);
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 1, cancelled: 1, ..NO_WORKERS_DEFAULTS }));
}

#[test]
fn worker_joining_after_host_wait_timeout_gets_tasks() {
    let mut harness = ManagerHarness::with_config(config_with_host_wait_timeout(secs(60)));
    harness
        .launch_host(HOST_1)
        .launch_host(HOST_2)
        .submit_tasks(9)
        .join(WORKER_1, SlotCount(1))
        .join(WORKER_2, SlotCount(1))
        .kill(WORKER_1)
        .fail_launch(HOST_1);
    harness.advance_with_heartbeats(&[WORKER_2], secs(70)).join(WORKER_3, SlotCount(1));
    assert!(!harness.assignments().is_empty());
}

#[test]
fn waiting_for_min_workers_times_out() {
    let config = ManagerConfig {
        waits_for_initially_unreachable_hosts: true,
        min_workers: 2,
        ..config_with_host_wait_timeout(secs(60))
    };
    let mut harness = ManagerHarness::with_config(config);
    harness
        .launch_host(HOST_1)
        .launch_host(HOST_2)
        .submit_tasks(1)
        .join(WORKER_1, SlotCount(1))
        .fail_launch(HOST_2)
        .advance_with_heartbeats(&[WORKER_1], secs(55));
    assert_eq!(harness.completion(), None);
    harness.heartbeat(WORKER_1).advance(secs(5));
    assert_eq!(harness.completion(), Some(BatchCompletion { cancelled: 1, ..NO_WORKERS_DEFAULTS }));
}
