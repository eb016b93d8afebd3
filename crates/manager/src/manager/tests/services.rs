//! Tests for the readiness, restarts, placement and shutdown of services.
//!
//! A *client* is a job or task that depends on a service. To *retire* a replica is to stop it gracefully.

use titan_proto::service::ServiceEndpoint;

use super::*;
use crate::event::ServiceSpec;

/// The number of replicas of a service.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReplicaCount(pub(super) u32);

/// The port on which a replica listens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Port(pub(super) u16);

/// Returns a stateless service that is available once one of its replicas is ready. If there is only one replica, its
/// attempts must never overlap.
pub(super) fn service(name: &str, ReplicaCount(replica_count): ReplicaCount) -> JobSpec {
    JobSpec {
        name: name.to_owned(),
        service: Some(ServiceSpec { min_ready: 1, ..ServiceSpec::default() }),
        request: ResourceRequest { is_slotless: true, ..ResourceRequest::default() },
        rerun: if replica_count == 1 { RerunPolicy::Lost } else { RerunPolicy::Unresponsive },
        retry_delay: Some(secs(1)),
        priority: i32::MAX,
        ..test_job(TaskCount(replica_count))
    }
}

/// Returns a job without retries that depends on `service`.
pub(super) fn client_job(task_count: TaskCount, service: JobId) -> JobSpec {
    JobSpec { dependencies: vec![after_job(service)], ..job_without_retries(task_count) }
}

pub(super) fn endpoint(Port(port): Port) -> ServiceEndpoint {
    ServiceEndpoint { address: [10, 0, 0, 1].into(), ports: vec![("sql".to_owned(), port)] }
}

/// Returns the message that announces the endpoints of a service's ready replicas.
pub(super) fn endpoints_message(service: &str, ports: &[Port]) -> ToAgent {
    ToAgent::ServiceEndpoints {
        service: service.to_owned(),
        endpoints: ports.iter().map(|port| endpoint(*port)).collect(),
    }
}

impl ManagerHarness {
    /// Reports that the attempt of a replica is ready and listens on `port`.
    pub(super) fn mark_ready(&mut self, worker: WorkerId, attempt: AttemptId, port: Port) -> &mut Self {
        self.receive(worker, ToManager::ReplicaReady { attempt, endpoint: endpoint(port) })
    }

    /// Returns true if the most recent effects ask the attempt of a replica to stop gracefully.
    pub(super) fn has_sent_retire(&self, attempt: AttemptId) -> bool {
        self.has_sent(&ToAgent::Retire { attempt })
    }
}

#[test]
fn service_starts_before_its_clients_and_stops_after_them() {
    let mut harness = ManagerHarness::new();
    harness
        .join(WORKER_1, SlotCount(1))
        .submit_all(vec![service("db", ReplicaCount(1)), client_job(TaskCount(1), JOB_0)]);
    assert_eq!(harness.assigned_tasks(), [task(0)], "only the replica starts");
    harness.start(WORKER_1, attempt(1));
    assert_eq!(harness.assigned_tasks(), []);
    harness.mark_ready(WORKER_1, attempt(1), Port(5432));
    assert_eq!(harness.assigned_tasks(), [task_in(JOB_1, 0)]);
    assert!(harness.has_sent(&endpoints_message("db", &[Port(5432)])));
    harness.complete(WORKER_1, attempt(2));
    assert!(harness.has_sent_retire(attempt(1)));
    harness.complete(WORKER_1, attempt(1));
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 2, ..DONE_DEFAULTS }));
}

#[test]
fn services_stop_in_reverse_dependency_order() {
    let mut harness = ManagerHarness::new();
    let web = JobSpec { dependencies: vec![after_job(JOB_0)], ..service("web", ReplicaCount(1)) };
    let jobs = vec![service("db", ReplicaCount(1)), web, client_job(TaskCount(1), JOB_1)];
    harness
        .join(WORKER_1, SlotCount(1))
        .submit_all(jobs)
        .mark_ready(WORKER_1, attempt(1), Port(1))
        .mark_ready(WORKER_1, attempt(2), Port(2))
        .complete(WORKER_1, attempt(3));
    assert!(harness.has_sent_retire(attempt(2)));
    assert!(!harness.has_sent_retire(attempt(1)));
    harness.complete(WORKER_1, attempt(2));
    assert!(harness.has_sent_retire(attempt(1)));
}

#[test]
fn failed_service_restarts_while_client_tasks_wait() {
    let mut harness = ManagerHarness::new();
    harness
        .join(WORKER_1, SlotCount(1))
        .submit_all(vec![service("db", ReplicaCount(1)), client_job(TaskCount(2), JOB_0)])
        .mark_ready(WORKER_1, attempt(1), Port(1));
    harness.fail(WORKER_1, attempt(1), "exit 1");
    assert!(harness.has_sent(&endpoints_message("db", &[])));
    assert!(harness.has_sent(&ToAgent::Recall { attempt: attempt(3) }));
    harness.confirm_recall(WORKER_1, attempt(3)).complete(WORKER_1, attempt(2));
    assert_eq!(harness.assigned_tasks(), [], "no client task starts while the service is down");
    harness.advance(secs(5));
    harness.mark_ready(WORKER_1, attempt(4), Port(2));
    assert!(harness.has_sent(&endpoints_message("db", &[Port(2)])));
    assert_eq!(harness.assigned_tasks(), [task_in(JOB_1, 1)]);
}

#[test]
fn free_slot_recalls_queued_task_instead_of_starting_replica() {
    let mut harness = ManagerHarness::new();
    harness
        .join(WORKER_1, SlotCount(1))
        .submit_all(vec![service("db", ReplicaCount(1)), job_without_retries(TaskCount(2))])
        .start(WORKER_1, attempt(2))
        .fail(WORKER_1, attempt(1), "exit 1")
        .advance(secs(5));
    harness.join(WORKER_2, SlotCount(1));
    assert!(!harness.has_sent(&ToAgent::Recall { attempt: attempt(4) }), "the restarted replica is the newest attempt");
    assert!(harness.has_sent(&ToAgent::Recall { attempt: attempt(3) }));
}

#[test]
fn wait_reasons_mention_down_service_only_for_pending_clients() {
    let mut harness = ManagerHarness::new();
    harness
        .join(WORKER_1, SlotCount(1))
        .submit_all(vec![service("db", ReplicaCount(1)), client_job(TaskCount(2), JOB_0)])
        .mark_ready(WORKER_1, attempt(1), Port(1))
        .start(WORKER_1, attempt(2));
    harness.fail(WORKER_1, attempt(1), "exit 1").confirm_recall(WORKER_1, attempt(3));
    let restart_reason = "db failed and is waiting to be restarted (see the service's 'restart' setting)";
    assert_eq!(harness.manager.wait_reasons(), ["job is waiting for db, which is down", restart_reason]);
    harness.handle(ManagerEvent::CancelTask { task: task_in(JOB_1, 1) });
    assert_eq!(harness.manager.wait_reasons(), [restart_reason], "the remaining client task is already running");
}

#[test]
fn permanent_service_failure_fails_pending_clients_with_reason() {
    let mut harness = ManagerHarness::new();
    let jobs = vec![JobSpec { retries: 0, ..service("db", ReplicaCount(1)) }, client_job(TaskCount(3), JOB_0)];
    harness.join(WORKER_1, SlotCount(1)).submit_all(jobs).mark_ready(WORKER_1, attempt(1), Port(1)).fail(
        WORKER_1,
        attempt(1),
        "exit 1: no disk",
    );
    let states_and_reasons = |harness: &ManagerHarness| -> Vec<_> {
        harness
            .delivered_outcomes()
            .iter()
            .map(|outcome| (outcome.state, outcome.reason.as_ref().unwrap().to_string()))
            .collect()
    };
    let client_failure = vec![(TaskLifecycle::Failed, "service db failed permanently: exit 1: no disk".to_owned())];
    // The first outcome is that of the replica.
    assert_eq!(states_and_reasons(&harness)[1..], client_failure);
    harness.confirm_recall(WORKER_1, attempt(3));
    assert_eq!(states_and_reasons(&harness), client_failure);
    // The client task that was not recalled can still complete.
    harness.complete(WORKER_1, attempt(2));
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 1, failed: 3, ..DONE_DEFAULTS }));
}

#[test]
fn replica_retries_reset_after_sustained_readiness() {
    let mut harness = ManagerHarness::new();
    harness.join(WORKER_1, SlotCount(1)).submit(JobSpec { retries: 1, ..service("db", ReplicaCount(1)) });
    for number in 1..6 {
        harness.mark_ready(WORKER_1, attempt(number), Port(1)).advance_with_heartbeats(&[WORKER_1], secs(60)).fail(
            WORKER_1,
            attempt(number),
            "exit 1",
        );
        assert_eq!(harness.completion(), None, "attempt {number}");
        harness.advance_with_heartbeats(&[WORKER_1], secs(5));
    }
}

#[test]
fn replicas_spread_across_workers_and_min_ready_unblocks_clients() {
    let mut harness = ManagerHarness::new();
    let settings = ServiceSpec { min_ready: 2, ..ServiceSpec::default() };
    let web = JobSpec { service: Some(settings), ..service("web", ReplicaCount(4)) };
    harness
        .join(WORKER_1, SlotCount(1))
        .join(WORKER_2, SlotCount(1))
        .submit_all(vec![web, client_job(TaskCount(1), JOB_0)]);
    let mut workers = harness.assigned_workers();
    workers.sort_unstable();
    assert_eq!(workers, [WORKER_1, WORKER_1, WORKER_2, WORKER_2]);
    let first_replica = harness.first_attempt_on(WORKER_1).unwrap();
    harness.mark_ready(WORKER_1, first_replica, Port(1));
    assert_eq!(harness.assigned_tasks(), []);
    let second_replica = harness.first_attempt_on(WORKER_2).unwrap();
    harness.mark_ready(WORKER_2, second_replica, Port(2));
    assert_eq!(harness.assigned_tasks(), [task_in(JOB_1, 0)]);
}

#[test]
fn lost_replica_waits_for_lease_only_in_single_replica_service() {
    // The delay of 70 s is the lease plus a margin.
    for (replica_count, delay) in [(ReplicaCount(1), secs(70)), (ReplicaCount(2), Duration::ZERO)] {
        let mut harness = ManagerHarness::new();
        harness
            .join(WORKER_1, SlotCount(1))
            .submit(service("db", replica_count))
            .join(WORKER_2, SlotCount(1))
            .disconnect(WORKER_1);
        let has_moved = harness.assigned_workers().contains(&WORKER_2);
        assert_eq!(has_moved, delay.is_zero(), "{replica_count:?}");
        harness.advance_with_heartbeats(&[WORKER_2], delay);
        assert!(harness.first_attempt_on(WORKER_2).is_some(), "{replica_count:?}");
    }
}

#[test]
fn services_without_clients_run_until_cancelled() {
    let mut harness = ManagerHarness::new();
    let web = JobSpec { dependencies: vec![after_job(JOB_0)], ..service("web", ReplicaCount(1)) };
    let jobs = vec![service("db", ReplicaCount(1)), web];
    harness
        .join(WORKER_1, SlotCount(1))
        .submit_all(jobs)
        .mark_ready(WORKER_1, attempt(1), Port(1))
        .mark_ready(WORKER_1, attempt(2), Port(2))
        .advance_with_heartbeats(&[WORKER_1], secs(600));
    assert_eq!(harness.completion(), None);
    harness.handle(ManagerEvent::Cancel);
    assert!(harness.has_sent_retire(attempt(2)), "replicas are stopped gracefully");
    harness.complete(WORKER_1, attempt(2)).complete(WORKER_1, attempt(1));
    assert_eq!(
        harness.completion(),
        Some(BatchCompletion { cancelled: 2, ..CANCELLED_DEFAULTS }),
        "the replicas count as cancelled, so that a resume restarts them"
    );
}

#[test]
fn retired_service_completes_even_if_batch_is_cancelled() {
    let mut harness = ManagerHarness::new();
    harness
        .join(WORKER_1, SlotCount(1))
        .submit_all(vec![service("db", ReplicaCount(1)), client_job(TaskCount(1), JOB_0), test_job(TaskCount(1))])
        .mark_ready(WORKER_1, attempt(1), Port(1));
    harness.complete(WORKER_1, attempt(2)).complete(WORKER_1, attempt(3));
    harness.handle(ManagerEvent::Cancel).complete(WORKER_1, attempt(1));
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 3, ..CANCELLED_DEFAULTS }));
}

#[test]
fn cancelled_service_commits_its_outputs() {
    let mut harness = ManagerHarness::new();
    let db = JobSpec { commits_outputs: true, ..service("db", ReplicaCount(1)) };
    harness
        .join(WORKER_1, SlotCount(1))
        .submit(db)
        .mark_ready(WORKER_1, attempt(1), Port(1))
        .handle(ManagerEvent::Cancel)
        .complete(WORKER_1, attempt(1));
    assert!(harness.effects.iter().any(|effect| matches!(effect, ManagerEffect::Commit { .. })));
}

#[test]
fn failed_service_is_not_restarted_once_unneeded() {
    let mut harness = ManagerHarness::new();
    harness
        .join(WORKER_1, SlotCount(1))
        .submit_all(vec![service("db", ReplicaCount(1)), client_job(TaskCount(1), JOB_0)])
        .mark_ready(WORKER_1, attempt(1), Port(1));
    harness.fail(WORKER_1, attempt(1), "exit 1").complete(WORKER_1, attempt(2));
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 2, ..DONE_DEFAULTS }));
}

#[test]
fn unrelated_jobs_do_not_wait_for_service() {
    let mut harness = ManagerHarness::new();
    harness.join(WORKER_1, SlotCount(2)).submit_all(vec![
        service("db", ReplicaCount(1)),
        client_job(TaskCount(1), JOB_0),
        test_job(TaskCount(1)),
    ]);
    assert_eq!(harness.assigned_tasks(), [task(0), task_in(JOB_2, 0)]);
    harness.mark_ready(WORKER_1, attempt(1), Port(1)).fail(WORKER_1, attempt(1), "exit 1");
    harness.submit_all(vec![]).complete(WORKER_1, attempt(2));
    assert_eq!(harness.completion(), None);
}

#[test]
fn stateful_service_is_not_restarted_after_losing_data() {
    let stateful_settings =
        ServiceSpec { min_ready: 1, state: crate::ServiceState::Stateful, ..ServiceSpec::default() };
    let db = JobSpec { service: Some(stateful_settings), retries: 5, ..service("db", ReplicaCount(1)) };
    for has_stored_data in [false, true] {
        let mut harness = ManagerHarness::new();
        harness.join(WORKER_1, SlotCount(1)).submit_all(vec![db.clone(), client_job(TaskCount(2), JOB_0)]);
        if has_stored_data {
            harness.mark_ready(WORKER_1, attempt(1), Port(1)).complete(WORKER_1, attempt(2));
        }
        harness.fail(WORKER_1, attempt(1), "exit 1");
        harness.advance_with_heartbeats(&[WORKER_1], secs(10));
        if has_stored_data {
            harness.fail(WORKER_1, attempt(3), "no db");
        }
        let has_finished = harness.completion().is_some();
        assert_eq!(has_finished, has_stored_data, "a service that no task has used yet can restart");
        let reason = harness.manager.service_failure_reason(JOB_0).unwrap();
        assert_eq!(
            reason.contains("the service lost the data that tasks had stored in it"),
            has_stored_data,
            "{reason}"
        );
    }
}

#[test]
fn service_with_undeclared_state_fails_once_tasks_have_used_it_through_another_service() {
    let settings = ServiceSpec { min_ready: 1, state: crate::ServiceState::Undeclared, ..ServiceSpec::default() };
    let db = JobSpec { service: Some(settings), retries: 5, ..service("db", ReplicaCount(1)) };
    let api = JobSpec { dependencies: vec![after_job(JOB_0)], ..service("api", ReplicaCount(1)) };
    for is_used in [false, true] {
        let mut harness = ManagerHarness::new();
        harness.join(WORKER_1, SlotCount(1)).submit_all(vec![db.clone(), api.clone(), client_job(TaskCount(2), JOB_1)]);
        harness.mark_ready(WORKER_1, attempt(1), Port(1));
        if is_used {
            harness.mark_ready(WORKER_1, attempt(2), Port(2)).complete(WORKER_1, attempt(3));
        }
        harness.fail(WORKER_1, attempt(1), "exit 1");
        let reason = harness.manager.service_failure_reason(JOB_0).unwrap();
        assert_eq!(reason.contains("stateful = true") && reason.contains("stateful = false"), is_used, "{reason}");
    }
}

#[test]
fn service_restarts_when_referenced_endpoint_changes() {
    // The replica of `api` receives the address of `db` at startup.
    let settings = ServiceSpec { min_ready: 1, referenced_services: vec![JOB_0], ..ServiceSpec::default() };
    let api =
        JobSpec { service: Some(settings), dependencies: vec![after_job(JOB_0)], ..service("api", ReplicaCount(1)) };
    let mut harness = ManagerHarness::new();
    harness
        .join(WORKER_1, SlotCount(1))
        .submit_all(vec![service("db", ReplicaCount(1)), api])
        .mark_ready(WORKER_1, attempt(1), Port(1))
        .mark_ready(WORKER_1, attempt(2), Port(2));

    // The database restarts on the same port.
    harness.fail(WORKER_1, attempt(1), "exit 1").advance_with_heartbeats(&[WORKER_1], secs(5)).mark_ready(
        WORKER_1,
        attempt(3),
        Port(1),
    );
    assert!(!harness.has_sent_retire(attempt(2)));

    // The database restarts on another port.
    harness.fail(WORKER_1, attempt(3), "exit 1").advance_with_heartbeats(&[WORKER_1], secs(5)).mark_ready(
        WORKER_1,
        attempt(4),
        Port(5),
    );
    assert!(harness.has_sent_retire(attempt(2)));
}

/// Returns the event that starts a rolling update of the first job.
fn update_event(service: JobSpec) -> ManagerEvent {
    ManagerEvent::UpdateService { job: JOB_0, spec: Box::new(service) }
}

#[test]
fn update_replaces_replicas_one_at_a_time() {
    let mut harness = ManagerHarness::new();
    let web = service("web", ReplicaCount(2));
    harness.join(WORKER_1, SlotCount(1)).submit(web.clone()).mark_ready(WORKER_1, attempt(1), Port(1)).mark_ready(
        WORKER_1,
        attempt(2),
        Port(2),
    );
    harness.handle(update_event(web));
    assert!(harness.has_sent_retire(attempt(1)) && !harness.has_sent_retire(attempt(2)));
    harness.complete(WORKER_1, attempt(1));
    assert_eq!(harness.assigned_tasks(), [task(0)], "the retired replica restarts immediately");
    assert!(!harness.has_sent_retire(attempt(2)), "the only ready replica must keep running");
    harness.mark_ready(WORKER_1, attempt(3), Port(3));
    assert!(harness.has_sent_retire(attempt(2)));
    harness.fail(WORKER_1, attempt(2), "exit 143").mark_ready(WORKER_1, attempt(4), Port(4));
    harness.advance(secs(5));
    assert!(!harness.has_sent_retire(attempt(3)) && !harness.has_sent_retire(attempt(4)), "the update is complete");
}

#[test]
fn update_restarts_failed_service_immediately_and_resets_retries() {
    let mut harness = ManagerHarness::new();
    let db = JobSpec { retry_delay: Some(secs(5)), retries: 1, ..service("db", ReplicaCount(1)) };
    harness.join(WORKER_1, SlotCount(1)).submit(db.clone()).fail(WORKER_1, attempt(1), "exit 1");
    harness.handle(update_event(db));
    assert_eq!(harness.assigned_tasks(), [task(0)]);
    harness.fail(WORKER_1, attempt(2), "exit 1");
    harness.advance(secs(5));
    assert_eq!(harness.assigned_tasks(), [task(0)], "failures before the update do not count");
}
