//! Tests for the delay before a failed task is retried.

use titan_proto::command::{CommandJob, TaskWorkdir};

use super::*;

/// Returns a single-task job with enough retries for every test.
fn retrying_job(retry_delay: Option<Duration>) -> JobSpec {
    JobSpec { retries: 9, retry_delay, ..test_job(TaskCount(1)) }
}

/// The number of times that a test fails a task.
#[derive(Debug, Clone, Copy)]
struct FailureCount(u32);

/// Fails the job's task repeatedly and returns the reported retry delays. Asserts that each retry waits for its delay.
fn collect_retry_delays(job: JobSpec, FailureCount(failure_count): FailureCount) -> Vec<Duration> {
    let mut harness = ManagerHarness::new();
    harness.submit(job).join(WORKER_1, SlotCount(1));
    let fail_and_await_retry = |number| {
        harness.fail(WORKER_1, attempt(number), "no");
        let delay = harness.effects.iter().find_map(|effect| match effect {
            ManagerEffect::Report(ManagerReport::AttemptFailed { retry_after, .. }) => Some(*retry_after),
            _ => None,
        });
        let delay = delay.expect("the failed attempt should be reported");
        if !delay.is_zero() {
            assert_eq!(harness.assignments(), []);
            assert_eq!(harness.manager.next_wakeup(), Some(harness.now + delay));
            harness.advance_without_ticks(delay).heartbeat(WORKER_1);
        }
        assert_eq!(
            harness.assignments(),
            [assignment(WORKER_1, attempt(number + 1), task(0))],
            "the retry starts once its delay has elapsed"
        );
        delay
    };
    (1..=failure_count).map(fail_and_await_retry).collect()
}

#[test]
fn retry_delay_doubles_up_to_limit() {
    assert_eq!(collect_retry_delays(retrying_job(Some(secs(50))), FailureCount(5)), [50, 100, 200, 300, 300].map(secs));
    assert_eq!(
        collect_retry_delays(retrying_job(Some(secs(1_000))), FailureCount(2)),
        [secs(1_000); 2],
        "the limit never shortens the configured delay"
    );
}

#[test]
fn default_retry_delay_applies_only_to_spawn_failures() {
    let command = CommandJob {
        name: "test".into(),
        env: vec![],
        setup: None,
        workdir: TaskWorkdir::Inherited,
        timeout_ms: 0,
        kill_after_ms: 0,
        nice: 0,
        cpus: 0,
        memory_bytes: 0,
        resources: vec![],
        captures_output: true,
        service: None,
        required_services: Vec::new(),
        caches_outputs: false,
        setup_shell: None,
        copies_inputs_for_setup: false,
        project: None,
        environment: None,
        gpu_thousandths: 0,
    };
    let command_job = JobSpec { work: JobPayload::Command(command), ..retrying_job(None) };
    // The harness reports failures without a process exit status, which for a command means that it was not spawned.
    assert_eq!(collect_retry_delays(command_job.clone(), FailureCount(3)), [1, 2, 4].map(secs));
    assert_eq!(
        collect_retry_delays(JobSpec { retry_delay: Some(Duration::ZERO), ..command_job }, FailureCount(2)),
        [Duration::ZERO; 2]
    );
    assert_eq!(
        collect_retry_delays(retrying_job(None), FailureCount(2)),
        [Duration::ZERO; 2],
        "a kernel has no process to spawn"
    );
}

#[test]
fn retry_delay_frees_slot_and_keeps_batch_open() {
    let mut harness = ManagerHarness::new();
    harness.submit(JobSpec { retry_delay: Some(secs(1)), ..test_job(TaskCount(2)) }).join(WORKER_1, SlotCount(1));
    harness
        .start(WORKER_1, attempt(1))
        .fail(WORKER_1, attempt(1), "no")
        .start(WORKER_1, attempt(2))
        .complete(WORKER_1, attempt(2));
    assert_eq!(harness.completion(), None);
    assert_eq!(harness.manager.wait_reasons().len(), 1);
    harness.advance_without_ticks(secs(1));
    harness.handle(ManagerEvent::Tick).complete(WORKER_1, attempt(3));
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 2, ..DONE_DEFAULTS }));
}

#[test]
fn cancel_and_halt_do_not_wait_for_retry_delay() {
    let mut harness = ManagerHarness::new();
    harness.submit(retrying_job(Some(secs(1)))).join(WORKER_1, SlotCount(1)).fail(WORKER_1, attempt(1), "no");
    harness.handle(ManagerEvent::Cancel);
    assert_eq!(harness.completion(), Some(BatchCompletion { cancelled: 1, ..CANCELLED_DEFAULTS }));

    let mut harness = ManagerHarness::with_config(halt_soon_config(HaltCondition::Completed(1)));
    harness.submit(JobSpec { retry_delay: Some(secs(1)), ..test_job(TaskCount(2)) }).join(WORKER_1, SlotCount(2));
    harness.fail(WORKER_1, attempt(1), "no").complete(WORKER_1, attempt(2));
    assert_eq!(
        harness.completion(),
        Some(BatchCompletion { completed: 1, cancelled: 1, ..HALTED_WITH_SUCCESS_DEFAULTS })
    );
}

#[test]
fn losing_last_host_cancels_task_awaiting_retry() {
    let mut harness = ManagerHarness::new();
    harness
        .submit(retrying_job(Some(secs(1))))
        .join(WORKER_1, SlotCount(1))
        .fail(WORKER_1, attempt(1), "no")
        .mark_host_down(HOST_1);
    assert_eq!(harness.completion(), Some(BatchCompletion { cancelled: 1, ..NO_WORKERS_DEFAULTS }));
}

#[test]
fn retry_waits_for_another_host_and_reports_it() {
    let mut harness = ManagerHarness::new();
    let request = ResourceRequest { memory_bytes: 1, ..ResourceRequest::default() };
    harness.join(WORKER_1, SlotCount(1)).join(WORKER_2, SlotCount(1));
    harness.submit(JobSpec { retries: 1, request, ..test_job(TaskCount(2)) }).start(WORKER_2, attempt(2));
    assert_eq!(harness.fail(WORKER_1, attempt(1), "no").assignments(), []);
    let reasons = harness.manager.wait_reasons();
    assert!(reasons.iter().any(|reason| reason.to_string().ends_with("to be retried on another host")), "{reasons:?}");
    assert!(reasons.iter().any(|reason| reason.to_string().contains("is waiting for a free slot")), "{reasons:?}");
    assert_eq!(harness.complete(WORKER_2, attempt(2)).assignments(), [assignment(WORKER_2, attempt(3), task(0))]);
}
