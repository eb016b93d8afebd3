//! Tests for workers in time-limited allocations, such as those of Slurm.

use super::*;
use crate::event::Allocation;

/// Returns the capacity of a single-slot worker whose allocation expires after `remaining_time`.
fn capacity_expiring_in(remaining_time: Duration) -> WorkerCapacity {
    let allocation = Allocation { remaining_time: Some(remaining_time), time_limit_label: "-t 1h".to_owned() };
    WorkerCapacity { allocation: Some(allocation), ..capacity(SlotCount(1)) }
}

fn job_with_timeout(task_count: TaskCount, timeout: Duration) -> JobSpec {
    let work = JobPayload::Kernel { name: "a".to_owned(), params: Vec::new(), timeout_ms: timeout.as_secs() * 1_000 };
    JobSpec { work, ..test_job(task_count) }
}

#[test]
fn task_starts_only_in_allocation_with_enough_time() {
    let mut harness = ManagerHarness::new();
    harness
        .handle(ManagerEvent::HostOnDemand { host: HOST_1 })
        .join_with_capacity(WORKER_1, capacity_expiring_in(secs(60)))
        .submit_all(vec![job_with_timeout(TaskCount(2), secs(300)), job_with_timeout(TaskCount(1), secs(20))]);
    assert_eq!(harness.assigned_tasks(), [task_in(JOB_1, 0)]);
    harness.complete(WORKER_1, attempt(1));
    let expected_reason = "no host has enough time left in its allocation for another task (Titan estimates the time needed \
         from the task's timeout or the duration of similar tasks)";
    assert_eq!(harness.manager.wait_reasons(), [expected_reason]);
    harness.join_with_capacity(WORKER_2, capacity_expiring_in(secs(3_600)));
    assert_eq!(harness.assigned_tasks(), [task(0)]);
    assert_eq!(harness.manager.wait_reasons(), [] as [&str; 0]);
}

#[test]
fn task_fails_after_allocation_expires_twice() {
    let mut harness = ManagerHarness::new();
    harness.handle(ManagerEvent::HostOnDemand { host: HOST_1 }).submit_tasks(1);
    for (worker, attempt) in [(WORKER_1, attempt(1)), (WORKER_2, attempt(2))] {
        harness.join_with(
            WorkerBuilder::with_capacity(worker, capacity_expiring_in(secs(60))).on_host(HOST_1).with_clean_host(),
        );
        harness.start(worker, attempt).advance_with_heartbeats(&[worker], secs(60)).kill(worker);
    }
    assert_eq!(harness.completion(), Some(BatchCompletion { failed: 1, ..DONE_DEFAULTS }));
    let had_faults = harness
        .journal
        .iter()
        .any(|entry| matches!(entry, JournalEntry::Manager { record: ManagerRecord::HostFault { .. }, .. }));
    assert!(!had_faults, "an expired allocation is not a host fault");
}

#[test]
fn idle_worker_is_released_and_its_host_can_rejoin() {
    let mut harness = ManagerHarness::new();
    harness
        .join_with_capacity(WORKER_1, capacity_expiring_in(secs(3_600)))
        .submit_tasks(2)
        .handle(ManagerEvent::ReleaseWorker { worker: WORKER_1 });
    assert!(harness.manager.workers.get(WORKER_1).is_some(), "a worker with attempts is not released");
    harness.complete(WORKER_1, attempt(1)).submit_all(vec![]).complete(WORKER_1, attempt(2));

    let mut harness = ManagerHarness::new();
    harness
        .join_with_capacity(WORKER_1, capacity_expiring_in(secs(3_600)))
        .join(WORKER_2, SlotCount(1))
        .submit(open_job(TaskCount(0)));
    harness.handle(ManagerEvent::ReleaseWorker { worker: WORKER_1 });
    assert!(harness.effects.contains(&ManagerEffect::CloseSession { worker: WORKER_1 }));
    let (waiting_tasks, missing_workers) = harness.manager.unmet_demand();
    assert_eq!((waiting_tasks, missing_workers), (0, 0));
    harness.join_with(
        WorkerBuilder::with_capacity(WORKER_3, capacity_expiring_in(secs(3_600))).on_host(HOST_1).with_clean_host(),
    );
    assert_eq!(harness.manager.workers.healthy_count(), 2);
}
