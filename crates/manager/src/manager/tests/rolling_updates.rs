//! Tests for rolling updates during which a replica fails or the manager is replaced.
//!
//! A rolling update *retires* (gracefully stops) a service's replicas one at a time, and restarts each with the new
//! version. The update stops when a replica of the new version fails.

use super::services::{Port, ReplicaCount, service};
use super::*;

/// The wait reason after the first replica (task 0) has failed during an update.
const UPDATE_STOPPED_REASON: &str = "the update of web is stopped because replica 1 failed: exit 1";

/// Returns a service with three replicas and no retries.
fn web_service() -> JobSpec {
    JobSpec { retries: 0, ..service("web", ReplicaCount(3)) }
}

impl ManagerHarness {
    fn has_sent_any_retire(&self) -> bool {
        self.effects.iter().any(|effect| matches!(effect, ManagerEffect::Send { message: ToAgent::Retire { .. }, .. }))
    }

    /// Journals and starts a rolling update of the first job.
    fn update_service(&mut self, spec: JobSpec) -> &mut Self {
        self.journal.push(JournalEntry::ServiceUpdated { job: JOB_0, definition: Vec::new() });
        self.handle(ManagerEvent::UpdateService { job: JOB_0, spec: Box::new(spec) })
    }

    /// Reconnects a worker with a running replica, and then marks the replica as ready. Worker `n` runs task `n - 1`.
    fn reconnect_replica(&mut self, worker: WorkerId, attempt: AttemptId) -> &mut Self {
        let replica = running_attempt(attempt, task(worker.0 - 1));
        self.join_with(WorkerBuilder::new(worker, SlotCount(1)).with_held_attempts(vec![replica]));
        assert!(!self.has_sent_any_retire() && self.assignments().is_empty(), "{:?}", self.effects);
        self.mark_ready(worker, attempt, Port(1))
    }
}

/// Starts a ready replica on each of three workers, and then updates the service.
///
/// On return, the first replica has stopped, and its new version is assigned as attempt 4 but is not ready yet.
fn start_update(service: JobSpec) -> ManagerHarness {
    let mut harness = ManagerHarness::new();
    harness
        .join(WORKER_1, SlotCount(1))
        .join(WORKER_2, SlotCount(1))
        .join(WORKER_3, SlotCount(1))
        .submit(service.clone());
    harness
        .mark_ready(WORKER_1, attempt(1), Port(1))
        .mark_ready(WORKER_2, attempt(2), Port(1))
        .mark_ready(WORKER_3, attempt(3), Port(1))
        .update_service(service)
        .complete(WORKER_1, attempt(1));
    assert_eq!(harness.assignments(), [assignment(WORKER_1, attempt(4), task(0))]);
    harness
}

#[test]
fn update_continues_after_failover_once_all_replicas_are_ready() {
    let mut harness = start_update(web_service()).crash_and_relaunch_hosts();
    harness.submit(web_service());
    assert!(!harness.reconnect_replica(WORKER_2, attempt(2)).has_sent_any_retire());
    harness.reconnect_replica(WORKER_1, attempt(4));
    assert!(!harness.has_sent_any_retire(), "the third host has not reconnected");
    harness.reconnect_replica(WORKER_3, attempt(3));
    assert!(harness.has_sent_retire(attempt(2)) && !harness.has_sent_retire(attempt(3)));
    assert!(!harness.complete(WORKER_2, attempt(2)).has_sent_any_retire());
    assert!(harness.mark_ready(WORKER_2, epoch_2_attempt(1), Port(1)).has_sent_retire(attempt(3)));
    harness.complete(WORKER_3, attempt(3)).mark_ready(WORKER_3, epoch_2_attempt(2), Port(1));
    assert!(!harness.has_sent_any_retire());
}

#[test]
fn update_reaches_replicas_whose_hosts_reconnect_later() {
    let mut harness = start_update(web_service()).crash_and_relaunch_hosts();
    harness
        .submit(web_service())
        .update_service(web_service())
        .reconnect_replica(WORKER_1, attempt(4))
        .reconnect_replica(WORKER_2, attempt(2))
        .reconnect_replica(WORKER_3, attempt(3));
    assert!(harness.has_sent_retire(attempt(4)));
}

#[test]
fn failed_update_keeps_old_replicas_until_next_update() {
    let mut harness = start_update(web_service());
    harness.fail(WORKER_1, attempt(4), "exit 1");
    assert!(harness.delivered_outcomes().is_empty() && !harness.has_sent_any_retire());
    harness.advance_with_heartbeats(&[WORKER_1, WORKER_2, WORKER_3], secs(600));
    assert_eq!(harness.manager.counts().failed, 0);
    assert_eq!(harness.manager.workers.attempts().len(), 2);
    assert_eq!(harness.manager.wait_reasons(), [UPDATE_STOPPED_REASON]);
    assert_eq!(harness.update_service(web_service()).assignments(), [assignment(WORKER_1, attempt(5), task(0))]);
    assert!(!harness.has_sent_any_retire() && harness.manager.wait_reasons().is_empty());
    assert!(harness.mark_ready(WORKER_1, attempt(5), Port(1)).has_sent_retire(attempt(2)));
}

#[test]
fn failed_update_stays_stopped_after_failover() {
    let mut harness = start_update(web_service());
    harness.fail(WORKER_1, attempt(4), "exit 1");
    let mut harness = harness.crash_and_relaunch_hosts();
    harness.submit(web_service());
    assert!(harness.manager.wait_reasons().iter().any(|reason| *reason == UPDATE_STOPPED_REASON));
    harness.join(WORKER_1, SlotCount(1)).fail(WORKER_1, epoch_2_attempt(1), "exit 1");
    harness.reconnect_replica(WORKER_2, attempt(2)).reconnect_replica(WORKER_3, attempt(3));
    assert!(!harness.has_sent_any_retire());
    assert_eq!(harness.manager.wait_reasons(), [UPDATE_STOPPED_REASON]);
    assert_eq!(harness.manager.counts().failed, 0);
}

#[test]
fn update_continues_once_failed_replica_stays_ready() {
    let mut harness = start_update(JobSpec { retries: 5, ..web_service() });
    harness.fail(WORKER_1, attempt(4), "exit 1").advance_with_heartbeats(&[WORKER_1, WORKER_2, WORKER_3], secs(5));
    let [retry] = harness.assignments()[..] else { panic!("{:?}", harness.effects) };
    // The restarted replica must stay ready for 60 s before the update continues.
    harness
        .mark_ready(retry.worker, retry.attempt, Port(1))
        .advance_with_heartbeats(&[WORKER_1, WORKER_2, WORKER_3], secs(55));
    assert_eq!(harness.manager.wait_reasons(), [UPDATE_STOPPED_REASON]);
    assert!(harness.advance_with_heartbeats(&[WORKER_1, WORKER_2, WORKER_3], secs(5)).has_sent_retire(attempt(2)));
}

#[test]
fn new_update_replaces_unready_replica_first() {
    let mut harness = start_update(web_service());
    assert!(harness.update_service(web_service()).has_sent_retire(attempt(4)));
    assert!(!harness.has_sent_retire(attempt(2)));
}

#[test]
fn setup_failure_on_every_host_only_stops_update() {
    let mut harness = start_update(web_service());
    for number in 4..=6 {
        let [Assignment { worker, .. }] = harness.assignments()[..] else { panic!("{:?}", harness.effects) };
        let setup_failure =
            AttemptOutcome::Failed { reason: "exit 1".into(), cause: FailureCause::Setup, result: None };
        harness.finish(worker, attempt(number), setup_failure);
    }
    assert_eq!(harness.manager.shutdown.completion(), None);
    assert_eq!(harness.manager.wait_reasons(), [UPDATE_STOPPED_REASON]);
    assert_eq!(harness.update_service(web_service()).assignments(), [assignment(WORKER_1, attempt(7), task(0))]);
}

#[test]
fn suspended_replica_fails_when_no_other_replica_remains() {
    // A replica that has no retries left during an update is suspended: it waits for the next update instead of
    // failing.
    let mut harness = start_update(web_service());
    harness.fail(WORKER_1, attempt(4), "exit 1").fail(WORKER_2, attempt(2), "exit 2");
    harness.fail(WORKER_3, attempt(3), "exit 2");
    assert_eq!(harness.completion(), Some(BatchCompletion { failed: 3, ..DONE_DEFAULTS }));
}

#[test]
fn stopped_update_can_be_cancelled() {
    let mut harness = start_update(web_service());
    harness
        .fail(WORKER_1, attempt(4), "exit 1")
        .handle(ManagerEvent::Cancel)
        .complete(WORKER_2, attempt(2))
        .complete(WORKER_3, attempt(3));
    assert_eq!(harness.completion(), Some(BatchCompletion { cancelled: 3, ..CANCELLED_DEFAULTS }));
}

#[test]
fn last_replica_failure_is_final_only_after_update_completes() {
    let advance_update_to_last_replica = || {
        let mut harness = start_update(web_service());
        harness
            .mark_ready(WORKER_1, attempt(4), Port(1))
            .complete(WORKER_2, attempt(2))
            .mark_ready(WORKER_2, attempt(5), Port(1))
            .complete(WORKER_3, attempt(3));
        harness
    };

    // The replica fails before it is ready, so the next update restarts it.
    let mut harness = advance_update_to_last_replica();
    harness.fail(WORKER_3, attempt(6), "exit 1").update_service(web_service());
    assert_eq!(harness.assignments(), [assignment(WORKER_3, attempt(7), task(2))]);

    // The replica fails after it was ready, when the update is already complete.
    let mut harness = advance_update_to_last_replica();
    harness.mark_ready(WORKER_3, attempt(6), Port(1)).fail(WORKER_3, attempt(6), "exit 1");
    assert_eq!(harness.manager.counts().failed, 1);
}
