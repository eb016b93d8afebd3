//! Tests for draining hosts, which get no new attempts.
//!
//! A service replica on a draining host waits for its running *clients*, the tasks that depend on the service. The
//! replica is then *retired* (stopped gracefully) and restarted on another host.

use super::services::{Port, ReplicaCount, client_job, service};
use super::*;
use crate::event::ServiceSpec;

impl ManagerHarness {
    /// Replaces the set of draining hosts.
    fn set_draining(&mut self, hosts: &[HostId]) -> &mut Self {
        self.handle(ManagerEvent::Drain { hosts: hosts.iter().copied().collect() })
    }
}

#[test]
fn draining_host_finishes_running_attempts_and_gets_no_more() {
    let mut harness = ManagerHarness::new();
    harness.join(WORKER_1, SlotCount(1)).submit_tasks(4).start(WORKER_1, attempt(1)).set_draining(&[HOST_1, HOST_2]);
    assert!(harness.has_sent(&ToAgent::Recall { attempt: attempt(2) }));
    assert_eq!(harness.manager.draining_attempt_count(), 2);
    assert_eq!(harness.confirm_recall(WORKER_1, attempt(2)).assignments(), []);
    assert_eq!(harness.complete(WORKER_1, attempt(1)).assignments(), []);
    assert_eq!(
        harness.join(WORKER_2, SlotCount(1)).assignments(),
        [],
        "the drain also applies to a host that joins later"
    );
    harness.advance_with_heartbeats(&[WORKER_1, WORKER_2], secs(1_200));
    assert_eq!(harness.manager.draining_attempt_count(), 0);
    assert_eq!(harness.manager.shutdown.completion(), None);
    assert_eq!(harness.manager.wait_reasons(), ["every host is being drained"]);
    assert!(!harness.set_draining(&[]).assignments().is_empty());
}

#[test]
fn draining_attempt_count_excludes_unresponsive_hosts() {
    let mut harness = ManagerHarness::new();
    harness
        .join(WORKER_1, SlotCount(1))
        .submit_tasks(1)
        .start(WORKER_1, attempt(1))
        .set_draining(&[HOST_1])
        .advance(UNHEALTHY_TIMEOUT);
    assert_eq!(harness.manager.draining_attempt_count(), 0);
}

#[test]
fn replica_leaves_draining_host_once_running_clients_finish() {
    let mut harness = ManagerHarness::new();
    let db = JobSpec { retries: 0, ..service("db", ReplicaCount(1)) };
    harness
        .join(WORKER_1, SlotCount(1))
        .submit_all(vec![db, client_job(TaskCount(2), JOB_0)])
        .mark_ready(WORKER_1, attempt(1), Port(1))
        .start(WORKER_1, attempt(2))
        .set_draining(&[HOST_1]);
    assert!(!harness.has_sent_retire(attempt(1)));
    harness.join(WORKER_2, SlotCount(1)).confirm_recall(WORKER_1, attempt(3));
    assert_eq!(harness.assignments(), [], "no client task starts while its service is about to move");
    assert!(harness.complete(WORKER_1, attempt(2)).has_sent_retire(attempt(1)));
    harness.fail(WORKER_1, attempt(1), "exit 143");
    assert_eq!(harness.assignments(), [assignment(WORKER_2, attempt(4), task(0))]);
    assert_eq!(harness.manager.draining_attempt_count(), 0);
    assert_eq!(harness.mark_ready(WORKER_2, attempt(4), Port(2)).assigned_tasks(), [task_in(JOB_1, 1)]);
    assert_eq!(harness.manager.counts().failed, 0);
}

#[test]
fn stateful_replica_is_detected_and_never_moved() {
    let stateful_settings =
        ServiceSpec { min_ready: 1, state: crate::ServiceState::Stateful, ..ServiceSpec::default() };
    let mut harness = ManagerHarness::new();
    harness
        .join(WORKER_1, SlotCount(1))
        .submit(JobSpec { service: Some(stateful_settings), ..service("db", ReplicaCount(1)) })
        .join(WORKER_2, SlotCount(1));
    assert_eq!(harness.manager.stateful_service_on(&[HOST_1, HOST_2].into()), Some("db"));
    assert_eq!(harness.manager.stateful_service_on(&[HOST_2].into()), None);
    assert!(!harness.mark_ready(WORKER_1, attempt(1), Port(1)).set_draining(&[HOST_1]).has_sent_retire(attempt(1)));
}
