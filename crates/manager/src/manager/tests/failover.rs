//! Tests that a failover to a new manager does not change a batch's behavior, even if healthy hosts reconnect late.
//!
//! The new manager *adopts* (takes over) the attempts that reconnecting workers still hold. A halt stops the batch
//! early: *halt now* stops running tasks, and *halt soon* lets them finish. To *retire* a service is to stop it
//! gracefully.

use super::services::{Port, ReplicaCount, client_job, service};
use super::*;
use crate::journal::{BootId, RecoveredState};

impl ManagerHarness {
    /// Replaces the manager with a new one that has the same configuration, hosts and jobs. No worker has
    /// reconnected yet.
    pub(super) fn fail_over(&mut self) -> &mut Self {
        self.fail_over_with(self.manager.jobs().cloned().collect())
    }

    pub(super) fn fail_over_with(&mut self, jobs: Vec<JobSpec>) -> &mut Self {
        let previous_epoch = self.manager.config.epoch;
        let epoch = Epoch(previous_epoch.0 + 1);
        let should_retry_failed = false;
        let mut start_entry = manager_started(epoch.0, should_retry_failed);
        if let JournalEntry::ManagerStarted { boot, .. } = &mut start_entry {
            *boot = BootId::Replicated;
        }
        self.journal.push(start_entry);
        let mut recovered = RecoveredState::from_entries(self.journal.clone());
        // The state has the epoch of the new start entry, but `Manager::resumed` expects that of the previous manager.
        recovered.epoch = previous_epoch;
        let config = ManagerConfig { epoch, ..self.manager.config.clone() };
        let previous_manager = std::mem::replace(&mut self.manager, Manager::resumed(config, recovered));
        for &host in previous_manager.hosts.keys() {
            self.launch_host(host);
        }
        self.submit_all(jobs)
    }

    /// Reconnects a two-slot worker whose host runs no attempts.
    pub(super) fn reconnect_idle(&mut self, worker: WorkerId) -> &mut Self {
        self.join_with(WorkerBuilder::new(worker, SlotCount(2)).with_clean_host())
    }

    /// Reconnects a two-slot worker that offers one attempt for adoption. Its host runs no other attempts.
    pub(super) fn reconnect(&mut self, worker: WorkerId, held_attempt: HeldAttempt) -> &mut Self {
        self.join_with(
            WorkerBuilder::new(worker, SlotCount(2)).with_clean_host().with_held_attempts(vec![held_attempt]),
        )
    }
}

/// Submits nine tasks without retries, and starts the first two on workers 1 and 2.
fn start_two_tasks(config: ManagerConfig, rerun: RerunPolicy) -> ManagerHarness {
    let mut harness = ManagerHarness::with_config(config);
    harness
        .submit(JobSpec { rerun, ..job_without_retries(TaskCount(9)) })
        .join(WORKER_1, SlotCount(1))
        .join(WORKER_2, SlotCount(1))
        .start(WORKER_1, attempt(1))
        .start(WORKER_2, attempt(2));
    harness
}

#[test]
fn no_task_is_repeated_while_its_host_reconnects() {
    for rerun in [RerunPolicy::Anytime, RerunPolicy::Unresponsive, RerunPolicy::Lost] {
        let mut harness = ManagerHarness::new();
        harness
            .submit(JobSpec { rerun, ..test_job(TaskCount(1)) })
            .join(WORKER_1, SlotCount(1))
            .join(WORKER_2, SlotCount(1))
            .start(WORKER_1, attempt(1));
        harness.fail_over().fail_launch(HOST_1).reconnect_idle(WORKER_2).advance(secs(25));
        assert_eq!(harness.assignments(), []);
        assert_eq!(harness.reconnect(WORKER_1, running_attempt(attempt(1), task(0))).assignments(), []);
        assert_eq!(
            harness.complete(WORKER_1, attempt(1)).completion(),
            Some(BatchCompletion { completed: 1, ..DONE_DEFAULTS })
        );
    }
}

#[test]
fn missing_host_delays_only_its_own_tasks_until_unhealthy() {
    let mut harness = ManagerHarness::new();
    harness.launch_host(HOST_2).submit_tasks(2).join(WORKER_1, SlotCount(1)).start(WORKER_1, attempt(1));
    assert_eq!(harness.fail_over().reconnect_idle(WORKER_2).assigned_tasks(), [task(1)]);
    assert_eq!(harness.advance_with_heartbeats(&[WORKER_2], UNHEALTHY_TIMEOUT).assigned_tasks(), [task(0)]);
}

#[test]
fn running_tasks_finish_after_halt_soon() {
    for rerun in [RerunPolicy::Anytime, RerunPolicy::Lost] {
        let mut harness = start_two_tasks(halt_soon_config(HaltCondition::Failed(1)), rerun);
        harness.fail(WORKER_1, attempt(1), "no").fail_over().reconnect_idle(WORKER_1).fail_over();
        harness.reconnect(WORKER_2, running_attempt(attempt(2), task(1)));
        assert!(!harness.has_sent(&ToAgent::Cancel { attempt: attempt(2) }));
        harness.complete(WORKER_2, attempt(2));
        assert_eq!(
            harness.completion(),
            Some(BatchCompletion { completed: 1, failed: 1, cancelled: 7, ..HALTED_WITH_FAILURE_DEFAULTS })
        );
    }
}

#[test]
fn running_tasks_are_stopped_after_halt_now() {
    let mut harness = start_two_tasks(halt_now_config(HaltCondition::Failed(1)), RerunPolicy::Lost);
    harness.fail(WORKER_1, attempt(1), "no").fail_over();
    harness.reconnect(WORKER_2, running_attempt(attempt(2), task(1)));
    assert!(harness.has_sent(&ToAgent::Cancel { attempt: attempt(2) }));
    harness.finish(WORKER_2, attempt(2), AttemptOutcome::Cancelled);
    assert_eq!(harness.completion(), Some(BatchCompletion { failed: 1, cancelled: 8, ..HALTED_WITH_FAILURE_DEFAULTS }));
}

#[test]
fn halt_now_does_not_wait_for_unresponsive_host_lease() {
    for should_fail_over in [false, true] {
        let mut harness = start_two_tasks(halt_now_config(HaltCondition::Failed(1)), RerunPolicy::Lost);
        harness.fail(WORKER_1, attempt(1), "no");
        if should_fail_over {
            harness.fail_over();
        }
        harness.handle(ManagerEvent::StopTimedOut);
        assert_eq!(
            harness.completion(),
            Some(BatchCompletion { failed: 1, cancelled: 8, ..HALTED_WITH_FAILURE_DEFAULTS })
        );
    }
}

#[test]
fn no_task_starts_while_unreported_outcomes_could_trigger_halt() {
    let mut harness = start_two_tasks(halt_soon_config(HaltCondition::Failed(1)), RerunPolicy::Lost);
    harness.fail_over().reconnect(WORKER_2, finished_attempt(attempt(2), task(1))).complete(WORKER_2, attempt(2));
    assert_eq!(harness.assignments(), []);
    assert_eq!(harness.reconnect(WORKER_1, finished_attempt(attempt(1), task(0))).assignments(), []);
    harness.fail(WORKER_1, attempt(1), "no");
    assert_eq!(
        harness.completion(),
        Some(BatchCompletion { completed: 1, failed: 1, cancelled: 7, ..HALTED_WITH_FAILURE_DEFAULTS })
    );
}

#[test]
fn halt_persists_after_failure_percentage_drops() {
    let mut harness = start_two_tasks(halt_soon_config(HaltCondition::FailedPercent(30)), RerunPolicy::Lost);
    harness
        .join(WORKER_3, SlotCount(1))
        .complete(WORKER_1, attempt(1))
        .complete(WORKER_2, attempt(2))
        .start(WORKER_1, attempt(4))
        .start(WORKER_2, attempt(5));
    // One failure among three finished tasks triggers the halt. Later completions bring the rate below 30%.
    harness
        .fail(WORKER_3, attempt(3), "no")
        .complete(WORKER_1, attempt(4))
        .fail_over()
        .reconnect(WORKER_2, running_attempt(attempt(5), task(4)));
    harness.complete(WORKER_2, attempt(5));
    assert_eq!(
        harness.completion(),
        Some(BatchCompletion { completed: 4, failed: 1, cancelled: 4, ..HALTED_WITH_FAILURE_DEFAULTS })
    );
}

#[test]
fn service_that_was_stopping_commits_its_outputs() {
    for rerun in [RerunPolicy::Unresponsive, RerunPolicy::Lost] {
        for held_attempt in [running_attempt(attempt(1), task(0)), finished_attempt(attempt(1), task(0))] {
            let mut harness = ManagerHarness::new();
            let db = JobSpec { commits_outputs: true, rerun, ..service("db", ReplicaCount(1)) };
            harness
                .join(WORKER_1, SlotCount(1))
                .submit_all(vec![db, client_job(TaskCount(1), JOB_0)])
                .mark_ready(WORKER_1, attempt(1), Port(1))
                .complete(WORKER_1, attempt(2));
            harness.fail_over().reconnect(WORKER_1, held_attempt).complete(WORKER_1, attempt(1));
            assert!(harness.effects.contains(&ManagerEffect::Commit { task: task(0) }), "{rerun:?}, {held_attempt:?}");
        }
    }
}

#[test]
fn adopted_service_is_retired_gracefully_in_cancelled_batch() {
    let mut harness = ManagerHarness::new();
    harness.join(WORKER_1, SlotCount(1)).submit(service("db", ReplicaCount(1))).mark_ready(
        WORKER_1,
        attempt(1),
        Port(1),
    );
    assert_eq!(harness.fail_over().handle(ManagerEvent::Cancel).completion(), None);
    assert!(harness.reconnect(WORKER_1, running_attempt(attempt(1), task(0))).has_sent_retire(attempt(1)));
}

#[test]
fn task_keeps_running_after_its_service_fails() {
    let mut harness = ManagerHarness::new();
    let db = JobSpec { retries: 0, ..service("db", ReplicaCount(1)) };
    harness
        .join(WORKER_1, SlotCount(1))
        .submit_all(vec![db, client_job(TaskCount(1), JOB_0)])
        .mark_ready(WORKER_1, attempt(1), Port(1))
        .start(WORKER_1, attempt(2))
        .fail(WORKER_1, attempt(1), "no");
    harness.fail_over().reconnect(WORKER_1, running_attempt(attempt(2), task_in(JOB_1, 0)));
    harness.complete(WORKER_1, attempt(2));
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 1, failed: 1, ..DONE_DEFAULTS }));
}

#[test]
fn replica_restart_count_and_uptime_survive_failover() {
    let mut harness = ManagerHarness::new();
    let db = JobSpec { retries: 1, ..service("db", ReplicaCount(1)) };
    harness.join(WORKER_1, SlotCount(1)).submit(db).fail(WORKER_1, attempt(1), "no").advance(secs(5)).mark_ready(
        WORKER_1,
        attempt(2),
        Port(1),
    );
    harness
        .advance_with_heartbeats(&[WORKER_1], secs(40))
        .fail_over()
        .reconnect(WORKER_1, running_attempt(attempt(2), task(0)));
    harness.mark_ready(WORKER_1, attempt(2), Port(1));
    assert_eq!(harness.manager.replicas()[0].restarts, 1);
    harness.advance_with_heartbeats(&[WORKER_1], secs(20)).fail(WORKER_1, attempt(2), "no");
    harness.advance(secs(5));
    assert_eq!(
        harness.assigned_tasks(),
        [task(0)],
        "being ready for a minute in total has reset the replica's retries"
    );
}

#[test]
fn last_replica_failure_survives_failover() {
    let mut harness = ManagerHarness::new();
    let db = JobSpec { retries: 1, ..service("db", ReplicaCount(1)) };
    harness.join(WORKER_1, SlotCount(1)).submit(db).fail(WORKER_1, attempt(1), "no").fail_over();
    assert_eq!(harness.manager.replicas()[0].failure.as_deref(), Some("no"));
}

#[test]
fn failover_keeps_retry_count_and_delay_but_cancel_clears_delay() {
    for is_cancelled in [false, true] {
        let mut harness = ManagerHarness::new();
        let job = JobSpec { retries: 1, retry_delay: Some(secs(25)), ..test_job(TaskCount(1)) };
        harness.submit(job).join(WORKER_1, SlotCount(1)).fail(WORKER_1, attempt(1), "no").advance(secs(10));
        if is_cancelled {
            harness.handle(ManagerEvent::Cancel).fail_over().reconnect_idle(WORKER_1);
            assert_eq!(harness.assignments().len(), 1);
        } else {
            assert_eq!(harness.fail_over().reconnect_idle(WORKER_1).advance(secs(10)).assignments(), []);
            assert_eq!(harness.advance(secs(5)).assignments().len(), 1);
        }
        harness.fail(WORKER_1, epoch_2_attempt(1), "no");
        assert_eq!(harness.completion(), Some(BatchCompletion { failed: 1, ..DONE_DEFAULTS }));
    }
}

#[test]
fn lagging_clock_does_not_extend_retry_delay() {
    let mut harness = ManagerHarness::new();
    harness.now = Timestamp::from_millis(1 << 30);
    let job = JobSpec { retry_delay: Some(secs(10)), ..test_job(TaskCount(1)) };
    harness.submit(job).join(WORKER_1, SlotCount(1)).fail(WORKER_1, attempt(1), "no");
    // The new manager's clock is far behind that of the previous one.
    harness.now = Timestamp::default();
    assert_eq!(harness.fail_over().reconnect_idle(WORKER_1).advance(secs(10)).assignments().len(), 1);
}

#[test]
fn start_delay_and_elapsed_time_survive_failover() {
    let mut harness = ManagerHarness::with_config(ManagerConfig { start_delay: secs(25), ..test_config() });
    harness.submit_tasks(2).join(WORKER_1, SlotCount(2)).start(WORKER_1, attempt(1));
    for elapsed in [10, 20].map(secs) {
        harness.advance(secs(10)).fail_over().reconnect(WORKER_1, running_attempt(attempt(1), task(0)));
        assert_eq!(harness.assignments(), []);
        assert!(harness.has_reported(&ManagerReport::Adopted {
            task: task(0),
            attempt: attempt(1),
            host: HOST_1,
            elapsed
        }));
    }
    assert_eq!(harness.advance(secs(5)).assigned_tasks(), [task(1)]);
}

#[test]
fn crash_count_survives_failover() {
    let mut harness = ManagerHarness::with_config(ManagerConfig { crash_limit: 2, ..test_config() });
    harness
        .submit_tasks(1)
        .join(WORKER_1, SlotCount(1))
        .start(WORKER_1, attempt(1))
        .kill(WORKER_1)
        .join(WORKER_2, SlotCount(1))
        .start(WORKER_2, attempt(2));
    harness.fail_over().reconnect(WORKER_2, running_attempt(attempt(2), task(0)));
    assert_eq!(harness.kill(WORKER_2).completion(), Some(BatchCompletion { failed: 1, ..DONE_DEFAULTS }));
}

#[test]
fn quarantine_and_exclusion_survive_failover_but_not_resume() {
    let mut harness = ManagerHarness::new();
    harness.launch_host(HOST_2).submit_tasks(3).join(WORKER_1, SlotCount(3)).join(WORKER_2, SlotCount(3));
    for number in 1..=3 {
        harness.finish(WORKER_1, attempt(number), AttemptOutcome::host_degraded("the disk is full"));
    }
    harness.fail_over();
    assert!(harness.manager.host_health.is_quarantined(HOST_1));
    assert!(harness.manager.cluster().is_excluded(task(0), HOST_1));
    let mut harness = harness.crash_and_resume();
    harness.submit_tasks(3);
    assert!(!harness.manager.host_health.is_quarantined(HOST_1));
    assert!(!harness.manager.cluster().is_excluded(task(0), HOST_1));
}

#[test]
fn handover_waits_for_draining_host_to_reconnect() {
    // A handover is a planned move to another manager. It waits until no attempts remain on the draining hosts.
    let mut harness = ManagerHarness::new();
    harness
        .submit_tasks(2)
        .join(WORKER_1, SlotCount(1))
        .start(WORKER_1, attempt(1))
        .fail_over()
        .handle(ManagerEvent::Drain { hosts: [HOST_1].into() });
    assert!(harness.manager.draining_attempt_count() > 0);
    assert_eq!(harness.reconnect_idle(WORKER_1).manager.draining_attempt_count(), 0);
}
