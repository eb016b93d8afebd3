//! Tests for replacing service replicas on unreachable hosts.

use super::services::{Port, ReplicaCount, client_job, endpoints_message, service};
use super::*;

fn service_and_client() -> Vec<JobSpec> {
    vec![service("web", ReplicaCount(2)), client_job(TaskCount(1), JOB_0)]
}

/// Returns a harness with ready replicas on workers 1 and 2, a dependent task on worker 2, and an idle worker 3.
fn harness_with_running_service() -> ManagerHarness {
    let mut harness = ManagerHarness::new();
    harness
        .join(WORKER_1, SlotCount(1))
        .join(WORKER_2, SlotCount(2))
        .submit_all(service_and_client())
        .mark_ready(WORKER_1, attempt(1), Port(1))
        .mark_ready(WORKER_2, attempt(2), Port(2))
        .join(WORKER_3, SlotCount(1));
    harness
}

/// Returns the host of the first replica, and its port if the replica is ready.
fn first_replica_location(harness: &ManagerHarness) -> (Option<HostId>, Option<Port>) {
    let replica = harness.manager.replicas().remove(0);
    (replica.host, replica.endpoint.map(|endpoint| Port(endpoint.ports[0].1)))
}

#[test]
fn replica_on_unresponsive_host_is_replaced_immediately() {
    let mut harness = harness_with_running_service();
    harness.advance_with_heartbeats(&[WORKER_2, WORKER_3], UNHEALTHY_TIMEOUT);
    assert_eq!(harness.assignments(), [assignment(WORKER_3, attempt(4), task(0))]);
    assert!(harness.has_sent(&endpoints_message("web", &[Port(2)])));
    assert_eq!(first_replica_location(&harness), (Some(HOST_3), None));
    harness.mark_ready(WORKER_3, attempt(4), Port(3));
    assert!(harness.has_sent(&endpoints_message("web", &[Port(3), Port(2)])));
    assert!(harness.has_sent(&ToAgent::Cancel { attempt: attempt(1) }));
    harness.mark_ready(WORKER_1, attempt(1), Port(1));
    assert!(!harness.has_sent(&endpoints_message("web", &[Port(1), Port(2)])));
    assert_eq!(harness.finish(WORKER_1, attempt(1), AttemptOutcome::Cancelled).assignments(), []);
    assert_eq!(first_replica_location(&harness), (Some(HOST_3), Some(Port(3))));
}

#[test]
fn original_replica_stays_if_host_recovers_first() {
    let mut harness = harness_with_running_service();
    harness.advance_with_heartbeats(&[WORKER_2, WORKER_3], UNHEALTHY_TIMEOUT).heartbeat(WORKER_1);
    assert!(harness.has_sent(&ToAgent::Cancel { attempt: attempt(4) }));
    assert!(harness.has_sent(&endpoints_message("web", &[Port(1), Port(2)])));
    assert_eq!(first_replica_location(&harness), (Some(HOST_1), Some(Port(1))));
}

#[test]
fn replacement_on_unresponsive_host_is_also_replaced() {
    let mut harness = harness_with_running_service();
    harness.advance_with_heartbeats(&[WORKER_2, WORKER_3], secs(10)).advance_with_heartbeats(&[WORKER_2], secs(25));
    assert_eq!(harness.assignments(), [assignment(WORKER_2, attempt(5), task(0))]);
}

#[test]
fn sole_replica_is_not_replaced_before_lease_expires() {
    let mut harness = ManagerHarness::new();
    harness
        .join(WORKER_1, SlotCount(1))
        .submit(service("db", ReplicaCount(1)))
        .mark_ready(WORKER_1, attempt(1), Port(1))
        .join(WORKER_2, SlotCount(1));
    assert_eq!(harness.advance_with_heartbeats(&[WORKER_2], UNHEALTHY_TIMEOUT).assignments(), []);
    assert_eq!(harness.manager.lease_wait().map(|wait| wait.task_count), Some(1));
}

#[test]
fn after_failover_replica_is_replaced_unless_host_reconnects() {
    let mut harness = harness_with_running_service().crash_and_relaunch_hosts();
    let worker_2 =
        WorkerBuilder::new(WORKER_2, SlotCount(2)).with_held_attempts(vec![running_attempt(attempt(2), task(1))]);
    harness.submit_all(service_and_client()).join_with(worker_2).join(WORKER_3, SlotCount(1));
    harness.advance_with_heartbeats(&[WORKER_2, WORKER_3], secs(25));
    assert_eq!(harness.manager.lifecycle(task(0)), TaskLifecycle::Pending);
    assert_eq!(harness.manager.lease_wait(), None);
    harness.advance_with_heartbeats(&[WORKER_2, WORKER_3], secs(5));
    assert_eq!(harness.assignments(), [assignment(WORKER_3, epoch_2_attempt(1), task(0))]);
    // Host 1 reconnects too late, so its replica is cancelled.
    let worker_1 =
        WorkerBuilder::new(WORKER_1, SlotCount(1)).with_held_attempts(vec![running_attempt(attempt(1), task(0))]);
    harness.join_with(worker_1);
    assert!(harness.has_sent(&ToAgent::Cancel { attempt: attempt(1) }));
    harness.mark_ready(WORKER_1, attempt(1), Port(1));
    assert_eq!(first_replica_location(&harness), (Some(HOST_3), None));
}

#[test]
fn replica_restarts_immediately_if_host_reconnects_without_it() {
    let mut harness = harness_with_running_service().crash_and_relaunch_hosts();
    harness.submit_all(service_and_client()).join(WORKER_1, SlotCount(1));
    assert_eq!(harness.assignments(), [assignment(WORKER_1, epoch_2_attempt(1), task(0))]);
}
