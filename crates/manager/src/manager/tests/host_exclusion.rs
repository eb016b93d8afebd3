//! Tests for excluding a host, which then gets no further attempts of a task or job. A host is excluded for a task if
//! it rejects the task because of a missing requirement, and for a job if the job's setup fails on it.

use super::*;

/// Returns the outcome with which a host rejects a task because of a missing program.
fn missing_ffmpeg(host: HostId) -> AttemptOutcome {
    AttemptOutcome::host_unsuitable(format!("ffmpeg: command not found on render{}", host.0))
}

#[test]
fn unsuitable_host_is_excluded_without_using_retry() {
    let mut harness = ManagerHarness::new();
    harness.submit(job_without_retries(TaskCount(1))).join(WORKER_1, SlotCount(1)).join(WORKER_2, SlotCount(1)).finish(
        WORKER_1,
        attempt(1),
        missing_ffmpeg(HOST_1),
    );
    let reason = "ffmpeg: command not found on render1".to_owned();
    assert!(harness.has_reported(&ManagerReport::HostExcluded { task: task(0), host: HOST_1, reason }));
    assert_eq!(harness.assignments(), [assignment(WORKER_2, attempt(2), task(0))]);
    harness.kill(WORKER_2);
    assert_eq!(harness.assignments(), [], "the task waits because host 2 may reconnect");
    harness.join(WORKER_3, SlotCount(1)).complete(WORKER_3, attempt(3));
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 1, ..DONE_DEFAULTS }));
}

#[test]
fn task_rejected_by_every_host_fails_with_all_reasons() {
    let mut harness = ManagerHarness::new();
    harness
        .submit_tasks(1)
        .join(WORKER_1, SlotCount(1))
        .join(WORKER_2, SlotCount(1))
        .finish(WORKER_1, attempt(1), missing_ffmpeg(HOST_1))
        .finish(WORKER_2, attempt(2), missing_ffmpeg(HOST_2));
    assert_eq!(harness.completion(), Some(BatchCompletion { failed: 1, ..DONE_DEFAULTS }));
    let outcome = &harness.delivered_outcomes()[0];
    let expected_reason = "ffmpeg: command not found on render1; ffmpeg: command not found on render2";
    assert_eq!(outcome.reason.as_deref(), Some(expected_reason));
    assert_eq!(outcome.attempt, Some(attempt(2)));
    assert_eq!(outcome.attempt_count, 2);
}

#[test]
fn rejected_task_waits_for_host_that_is_launching() {
    let mut harness = ManagerHarness::new();
    harness.launch_host(HOST_2).submit_tasks(1).join(WORKER_1, SlotCount(1)).finish(
        WORKER_1,
        attempt(1),
        missing_ffmpeg(HOST_1),
    );
    assert_eq!(harness.completion(), None);
    harness.mark_host_down(HOST_2);
    assert_eq!(harness.completion(), Some(BatchCompletion { failed: 1, ..DONE_DEFAULTS }));
    assert_eq!(harness.delivered_outcomes()[0].reason.as_deref(), Some("ffmpeg: command not found on render1"));
}

#[test]
fn combined_rejection_reason_has_bounded_length() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(1);
    for n in 1..=40 {
        harness.launch_host(HostId(n));
    }
    for n in 1..=40 {
        let long_reason = format!("no ffmpeg on {n} {}", "x".repeat(1_000));
        harness.join(WorkerId(n), SlotCount(1)).finish(
            WorkerId(n),
            attempt(n),
            AttemptOutcome::host_unsuitable(long_reason),
        );
    }
    let reason = harness.delivered_outcomes()[0].reason.clone().unwrap();
    assert!(reason.chars().count() <= 2_000, "{}", reason.len());
}

#[test]
fn host_is_avoided_after_repeated_rejections() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(100).join(WORKER_1, SlotCount(1)).join(WORKER_2, SlotCount(1));
    let mut rejection_count = 0;
    for _ in 0..20 {
        let Some(attempt) = harness.first_attempt_on(WORKER_1) else { break };
        harness.finish(WORKER_1, attempt, missing_ffmpeg(HOST_1));
        rejection_count += 1;
    }
    // After five rejections, the job uses the host only as a last resort. A sixth attempt may already be queued on
    // the host by then.
    assert!((5..=6).contains(&rejection_count), "{rejection_count}");
    assert_eq!(harness.manager.counts().failed, 0);
}

fn setup_failure(host: HostId) -> AttemptOutcome {
    AttemptOutcome::setup_failed(format!("setup failed on render{} (exit status: 1): no module", host.0))
}

#[test]
fn setup_failure_excludes_host_for_that_job() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(50).submit_tasks(2).join(WORKER_1, SlotCount(1)).join(WORKER_2, SlotCount(1)).finish(
        WORKER_1,
        attempt(1),
        setup_failure(HOST_1),
    );
    let reason = "setup failed on render1 (exit status: 1): no module".to_owned();
    assert!(harness.has_reported(&ManagerReport::SetupFailed { task: task(0), host: HOST_1, reason }));
    let attempts_on_host_1 = harness.manager.workers.attempts().values().filter(|attempt| attempt.worker == WORKER_1);
    let job_0_attempt_count = attempts_on_host_1.filter(|attempt| attempt.task.job == JOB_0).count();
    assert!(job_0_attempt_count <= 1, "only the already queued attempt may remain, found {job_0_attempt_count}");
    for _ in 0..200 {
        let Some((&attempt, assignment)) = harness.manager.workers.attempts().iter().next() else { break };
        let worker = assignment.worker;
        let job = assignment.task.job;
        let outcome = if worker == WORKER_1 && job == JOB_0 { setup_failure(HOST_1) } else { success() };
        harness.finish(worker, attempt, outcome);
    }
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 52, ..DONE_DEFAULTS }));
}

#[test]
fn setup_failure_on_every_host_finishes_with_no_workers() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(3).join(WORKER_1, SlotCount(1)).join(WORKER_2, SlotCount(1));
    for _ in 0..6 {
        let Some((&attempt, assignment)) = harness.manager.workers.attempts().iter().next() else { break };
        let worker = assignment.worker;
        harness.finish(worker, attempt, setup_failure(HostId(worker.0)));
    }
    assert_eq!(harness.completion(), Some(BatchCompletion { cancelled: 3, ..NO_WORKERS_DEFAULTS }));
}

#[test]
fn failure_reason_lists_both_setup_failures_and_rejections() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(1).submit_tasks(1).join(WORKER_1, SlotCount(1)).join(WORKER_2, SlotCount(1));
    harness.finish(WORKER_1, attempt(1), setup_failure(HOST_1)).complete(WORKER_2, attempt(2)).finish(
        WORKER_2,
        attempt(3),
        missing_ffmpeg(HOST_2),
    );
    let outcome = &harness.delivered_outcomes().into_iter().find(|outcome| outcome.task == task(0)).unwrap();
    let expected_reason = "setup failed on render1 (exit status: 1): no module; ffmpeg: command not found on render2";
    assert_eq!(outcome.reason.as_deref(), Some(expected_reason));
}
