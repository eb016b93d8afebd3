//! Tests for requests that depend on the row, and for memory that grows. A worker has 1 GiB for each slot.

use std::sync::Arc;

use titan_proto::failure::{FailureKind, FailureReason};

use super::*;
use crate::row_limits::{RowError, RowLimitSource, RowLimits, SharedRowLimits};

fn killed() -> FailureReason {
    FailureReason::new(FailureKind::MemoryLimitExceeded, "out of memory")
}

/// The memory sizes of each row, in GiB. A row without sizes is invalid.
#[derive(Debug)]
struct SizesGib(&'static [&'static [u64]]);

impl RowLimitSource for SizesGib {
    fn rows_differ(&self) -> bool {
        self.0.len() > 1
    }

    fn limits(&self, index: u32, _: Option<&[Vec<u8>]>) -> Result<RowLimits, RowError> {
        match self.0[index as usize] {
            [] => Err(RowError::InvalidValue("invalid".to_owned())),
            sizes => Ok(RowLimits {
                memory_sizes_bytes: sizes.iter().map(|gib| gib << 30).collect(),
                ..RowLimits::default()
            }),
        }
    }
}

pub(super) fn job_with_sizes(rows: &'static [&[u64]]) -> JobSpec {
    let row_limits = Some(SharedRowLimits(Arc::new(SizesGib(rows))));
    JobSpec { row_limits, ..job_without_retries(TaskCount(rows.len() as u32)) }
}

fn reserved_gib(harness: &ManagerHarness, worker: WorkerId) -> u64 {
    harness.manager.workers[&worker].usage.memory_bytes >> 30
}

fn failed_indexes(harness: &ManagerHarness) -> Vec<u32> {
    harness.manager.failed_tasks().map(|task| task.index).collect()
}

#[test]
fn each_row_reserves_its_own_memory() {
    let mut harness = ManagerHarness::new();
    harness.submit(job_with_sizes(&[&[1], &[3], &[2]])).join(WORKER_1, SlotCount(4));
    assert_eq!(harness.assigned_tasks(), [task(0), task(1)]);
    assert_eq!(harness.complete(WORKER_1, attempt(1)).assigned_tasks(), []);
    assert_eq!(harness.complete(WORKER_1, attempt(2)).assigned_tasks(), [task(2)]);
}

#[test]
fn oversized_and_invalid_rows_fail_alone() {
    let mut harness = ManagerHarness::new();
    harness.submit(job_with_sizes(&[&[9], &[1], &[9], &[], &[1], &[9]])).join(WORKER_1, SlotCount(4));
    assert_eq!(harness.assigned_tasks(), [task(1), task(4)]);
    assert_eq!(failed_indexes(&harness), [0, 2, 3, 5]);
}

#[test]
fn row_that_waits_for_larger_host_lets_later_rows_pass() {
    let mut harness = ManagerHarness::new();
    harness.launch_host(HOST_2).submit(job_with_sizes(&[&[9], &[1]])).join(WORKER_1, SlotCount(4));
    assert_eq!(harness.assigned_tasks(), [task(1)]);
    assert_eq!(harness.join(WORKER_2, SlotCount(9)).assigned_tasks(), [task(0)]);
}

#[test]
fn row_does_not_wait_for_pool_whose_hosts_are_too_small() {
    let mut harness = ManagerHarness::new();
    harness.launch_host(HOST_2).submit(job_with_sizes(&[&[9], &[1]])).join(WORKER_1, SlotCount(4));
    harness.handle(ManagerEvent::PoolMeasured { hosts: vec![HOST_1, HOST_2], capacity: capacity(SlotCount(4)) });
    assert_eq!(failed_indexes(&harness), [0]);
}

#[test]
fn killed_task_gets_each_size_without_blaming_task_or_host() {
    let mut harness = ManagerHarness::new();
    harness.submit(job_with_sizes(&[&[1, 2, 4]])).join(WORKER_1, SlotCount(4));
    let host_health = format!("{:?}", harness.manager.host_health);
    assert_eq!(reserved_gib(harness.fail(WORKER_1, attempt(1), killed()), WORKER_1), 2);
    assert_eq!(reserved_gib(harness.fail(WORKER_1, attempt(2), killed()), WORKER_1), 4);
    assert_eq!(format!("{:?}", harness.manager.host_health), host_health);
    assert_eq!(failed_indexes(harness.fail(WORKER_1, attempt(3), killed())), [0]);
}

#[test]
fn other_failures_keep_the_size() {
    let mut harness = ManagerHarness::new();
    harness.submit(JobSpec { retries: 1, ..job_with_sizes(&[&[1, 2, 4]]) }).join(WORKER_1, SlotCount(4));
    harness.fail(WORKER_1, attempt(1), killed()).fail(WORKER_1, attempt(2), "exit 1");
    assert_eq!(reserved_gib(&harness, WORKER_1), 2);
}

#[test]
fn task_fails_if_no_host_has_its_next_size() {
    let mut harness = ManagerHarness::new();
    harness.submit(job_with_sizes(&[&[1, 9]])).join(WORKER_1, SlotCount(4)).fail(WORKER_1, attempt(1), killed());
    assert!(harness.delivered_outcomes()[0].reason.as_ref().unwrap().contains("9 GiB"));
}

#[test]
fn size_survives_failover() {
    let mut harness = ManagerHarness::new();
    harness.submit(job_with_sizes(&[&[1, 2]])).join(WORKER_1, SlotCount(2)).fail(WORKER_1, attempt(1), killed());
    harness.fail_over().reconnect(WORKER_1, running_attempt(attempt(2), task(0)));
    assert_eq!(reserved_gib(&harness, WORKER_1), 2, "the adopted attempt");
    assert_eq!(reserved_gib(harness.fail_over().reconnect_idle(WORKER_1), WORKER_1), 2, "a new attempt");
}

#[test]
fn overlapping_attempts_of_one_size_raise_it_once() {
    let mut harness = ManagerHarness::new();
    harness.submit(job_with_sizes(&[&[1, 2]])).join(WORKER_1, SlotCount(2)).start(WORKER_1, attempt(1));
    harness.join(WORKER_2, SlotCount(2)).advance_with_heartbeats(&[WORKER_2], UNHEALTHY_TIMEOUT + TICK_INTERVAL);
    harness.fail(WORKER_1, attempt(1), killed()).fail_over().reconnect(WORKER_2, running_attempt(attempt(2), task(0)));
    assert_eq!(reserved_gib(&harness, WORKER_2), 1);
    assert_eq!(reserved_gib(harness.fail(WORKER_2, attempt(2), killed()), WORKER_2), 2);
}

#[test]
fn large_row_reserves_only_one_worker() {
    let request = ResourceRequest { memory_bytes: 1 << 30, ..ResourceRequest::default() };
    let light_job = |task_count| JobSpec { request: request.clone(), ..test_job(TaskCount(task_count)) };
    let mut harness = ManagerHarness::new();
    harness.join(WORKER_1, SlotCount(2)).join(WORKER_2, SlotCount(2)).submit(light_job(2));
    harness.submit_all(vec![job_with_sizes(&[&[2], &[1], &[1]]), light_job(20)]);
    assert_eq!(harness.assigned_workers(), [WORKER_2]);
    assert_eq!(harness.complete(WORKER_1, attempt(1)).assigned_tasks(), [task_in(JOB_1, 0)]);
}
