//! Tests for quarantines, during which a host gets no tasks. A host is quarantined after repeated *faults*: failures
//! that are attributed to the host instead of the task.

use super::*;

/// The default duration of a host's first quarantine.
const QUARANTINE_DURATION: Duration = secs(300);

fn host_fault() -> AttemptOutcome {
    AttemptOutcome::host_degraded("no scratch folder on render1: No space left on device")
}

/// Submits nine tasks to two single-slot hosts, and fails `fault_count` consecutive attempts on host 1 with a host
/// fault. Host 2 does not finish any attempt.
fn harness_after_faults(fault_count: u32) -> ManagerHarness {
    let mut harness = ManagerHarness::with_config(ManagerConfig { speculates: false, ..test_config() });
    harness
        .launch_host(HOST_1)
        .launch_host(HOST_2)
        .submit_tasks(9)
        .join(WORKER_1, SlotCount(1))
        .join(WORKER_2, SlotCount(1));
    for _ in 0..fault_count {
        harness.inject_host_1_fault();
    }
    harness
}

impl ManagerHarness {
    /// Fails the oldest attempt on host 1 with a host fault.
    fn inject_host_1_fault(&mut self) -> &mut Self {
        let attempt = self.first_attempt_on(WORKER_1).expect("host 1 should have an attempt");
        self.finish(WORKER_1, attempt, host_fault())
    }

    fn is_host_1_quarantined(&self) -> bool {
        self.manager.workers().any(|worker| worker.host == HOST_1 && worker.is_quarantined)
    }
}

/// Returns the report that host 1 is quarantined after three faults.
fn quarantine_report(duration: Duration) -> ManagerReport {
    let reason = "no scratch folder on render1: No space left on device".into();
    ManagerReport::Quarantined { host: HOST_1, consecutive_faults: 3, reason, duration }
}

#[test]
fn three_consecutive_faults_quarantine_host_temporarily() {
    let mut harness = harness_after_faults(3);
    assert!(harness.has_reported(&quarantine_report(QUARANTINE_DURATION)));
    assert!(harness.is_host_1_quarantined());
    let queued_attempt = harness.first_attempt_on(WORKER_1).unwrap();
    assert!(harness.has_sent(&ToAgent::Recall { attempt: queued_attempt }));
    harness.confirm_recall(WORKER_1, queued_attempt);
    let attempts_per_worker: Vec<_> =
        harness.manager.workers.values().map(crate::worker::Worker::assigned_count).collect();
    assert_eq!(attempts_per_worker, [0, 2]);
    harness.advance_with_heartbeats(&[WORKER_1, WORKER_2], secs(295));
    assert!(harness.is_host_1_quarantined());
    harness.advance_with_heartbeats(&[WORKER_1, WORKER_2], secs(5));
    assert!(!harness.is_host_1_quarantined());
    harness.inject_host_1_fault();
    assert!(
        harness.has_reported(&quarantine_report(QUARANTINE_DURATION * 2)),
        "one more fault quarantines the host again, for twice as long"
    );
}

#[test]
fn completed_task_resets_consecutive_faults() {
    let mut harness = harness_after_faults(2);
    let attempt = harness.first_attempt_on(WORKER_1).unwrap();
    harness.complete(WORKER_1, attempt).inject_host_1_fault().inject_host_1_fault();
    assert!(!harness.is_host_1_quarantined());
    harness.inject_host_1_fault();
    assert!(harness.is_host_1_quarantined());
}

#[test]
fn last_available_host_is_never_quarantined() {
    let mut harness = harness_after_faults(3);
    assert!(harness.is_host_1_quarantined());
    for _ in 0..5 {
        let attempt = harness.first_attempt_on(WORKER_2).unwrap();
        harness.finish(WORKER_2, attempt, host_fault());
        assert!(harness.manager.workers().any(|worker| !worker.is_quarantined));
    }
}

#[test]
fn task_avoids_faulty_host_while_another_is_launching() {
    let mut harness = ManagerHarness::new();
    harness.launch_host(HOST_1).launch_host(HOST_2).submit_tasks(1).join(WORKER_1, SlotCount(1)).inject_host_1_fault();
    assert_eq!(harness.assignments(), []);
    harness.join(WORKER_2, SlotCount(1));
    // Host 1 is excluded for the task, so host 2 has no alternative. Each fault on host 2 therefore uses up one of the
    // task's three attempts.
    for failure_count in 1..=3 {
        let attempt = harness.first_attempt_on(WORKER_2).expect("the task should be retried on host 2");
        harness.finish(WORKER_2, attempt, host_fault());
        assert_eq!(harness.manager.counts().failed, u64::from(failure_count == 3));
    }
}

#[test]
fn missing_requirements_do_not_count_as_host_faults() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(9).join(WORKER_1, SlotCount(1)).join(WORKER_2, SlotCount(1));
    for _ in 0..4 {
        if let Some(attempt) = harness.first_attempt_on(WORKER_1) {
            harness.finish(WORKER_1, attempt, AttemptOutcome::host_unsuitable("ffmpeg: command not found"));
        }
    }
    assert!(!harness.is_host_1_quarantined());
}

#[test]
fn quarantine_is_lifted_early_when_host_is_needed() {
    let mut harness = harness_after_faults(3);
    assert!(harness.is_host_1_quarantined());
    harness.kill(WORKER_2);
    assert!(harness.has_reported(&ManagerReport::QuarantineLifted { host: HOST_1, is_early: true }));
    assert!(!harness.is_host_1_quarantined());
}

#[test]
fn quarantined_host_is_preferred_to_one_on_which_the_job_only_fails() {
    let mut harness = ManagerHarness::with_config(ManagerConfig { speculates: false, ..test_config() });
    harness.join(WORKER_1, SlotCount(1)).join(WORKER_2, SlotCount(1)).submit(job_without_retries(TaskCount(60)));
    let attempt = harness.first_attempt_on(WORKER_1).unwrap();
    harness.complete(WORKER_1, attempt).inject_host_1_fault().inject_host_1_fault().inject_host_1_fault();
    assert!(harness.is_host_1_quarantined());
    while let Some(attempt) = harness.first_attempt_on(WORKER_2) {
        harness.finish(WORKER_2, attempt, AttemptOutcome::failed("missing library"));
    }
    assert!(!harness.is_host_1_quarantined());
    assert!(harness.manager.counts().failed <= 6, "{:?}", harness.manager.counts());
}

#[test]
fn repeated_agent_losses_quarantine_host() {
    let mut harness = ManagerHarness::new();
    // The last available host is never quarantined, so the test needs a second one.
    harness.launch_host(HOST_1).launch_host(HostId(9)).submit_tasks(40).join(WorkerId(9), SlotCount(1));
    for worker in [WORKER_1, WORKER_2, WORKER_3] {
        harness.join_with(WorkerBuilder::new(worker, SlotCount(1)).on_host(HOST_1).with_clean_host()).kill(worker);
    }
    let reason = "the agent was lost".into();
    assert!(harness.has_reported(&ManagerReport::Quarantined {
        host: HOST_1,
        consecutive_faults: 3,
        reason,
        duration: QUARANTINE_DURATION
    }));
}

#[test]
fn zero_duration_disables_quarantine_and_maximum_does_not_overflow() {
    for (quarantine_duration, expects_quarantine) in [(Duration::ZERO, false), (Duration::MAX, true)] {
        let mut harness = ManagerHarness::with_config(ManagerConfig { quarantine_duration, ..test_config() });
        harness
            .submit_tasks(9)
            .join(WORKER_1, SlotCount(1))
            .join(WORKER_2, SlotCount(1))
            .inject_host_1_fault()
            .inject_host_1_fault()
            .inject_host_1_fault();
        assert_eq!(harness.is_host_1_quarantined(), expects_quarantine);
    }
}
