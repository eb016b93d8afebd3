//! Tests for speculative attempts, which duplicate *stragglers*: unusually slow tasks at the end of a batch.

use super::*;

/// Runs `job` on two single-slot workers until task 1 is a straggler, and then sends a tick.
///
/// Worker 1 completes three tasks in one second each. Worker 2 runs task 1 as `attempt(2)`, and is still running it ten
/// seconds later.
fn run_until_straggler(config: ManagerConfig, job: JobSpec) -> ManagerHarness {
    let mut harness = run_quick_tasks(config, job);
    harness.advance_without_ticks(secs(10)).handle(ManagerEvent::Tick);
    harness
}

fn run_quick_tasks(config: ManagerConfig, job: JobSpec) -> ManagerHarness {
    let mut harness = ManagerHarness::with_config(config);
    // Requesting memory prevents tasks from being queued on a busy worker.
    let request = ResourceRequest { memory_bytes: 1, ..ResourceRequest::default() };
    harness.submit(JobSpec { request, ..job }).join(WORKER_1, SlotCount(1)).join(WORKER_2, SlotCount(1));
    for quick_attempt in [attempt(1), attempt(3), attempt(4)] {
        harness.start(WORKER_1, quick_attempt).advance_without_ticks(secs(1));
        harness.start(WORKER_2, attempt(2)).complete(WORKER_1, quick_attempt);
    }
    harness
}

/// Asserts that the only new assignment duplicates task 1 on worker 1, and returns its attempt.
fn expect_speculative_attempt(harness: &ManagerHarness) -> AttemptId {
    let [assignment] = harness.assignments()[..] else { panic!("{:?}", harness.effects) };
    assert_eq!((assignment.worker, assignment.task), (WORKER_1, task(1)));
    assignment.attempt
}

#[test]
fn straggler_gets_speculative_attempt_in_idle_slot() {
    let mut harness = run_until_straggler(test_config(), test_job(TaskCount(4)));
    let speculative_attempt = expect_speculative_attempt(&harness);
    harness.handle(ManagerEvent::Tick);
    assert_eq!(harness.assignments(), [], "the task gets no third attempt");
    harness.start(WORKER_1, speculative_attempt).complete(WORKER_1, speculative_attempt);
    assert!(harness.has_sent(&ToAgent::Cancel { attempt: attempt(2) }), "{:?}", harness.effects);
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 4, ..DONE_DEFAULTS }));
}

#[test]
fn speculation_is_skipped_when_forbidden_or_no_slot_is_idle() {
    // The attempts of a fenced job's tasks must never overlap.
    assert_eq!(run_until_straggler(test_config(), fenced_job(TaskCount(4))).assignments(), []);
    // The fifth task occupies the slot of worker 1.
    assert_eq!(run_until_straggler(test_config(), test_job(TaskCount(5))).assignments(), []);
    let no_speculation_config = ManagerConfig { speculates: false, ..test_config() };
    assert_eq!(run_until_straggler(no_speculation_config, test_job(TaskCount(4))).assignments(), []);
    let start_delay_config = ManagerConfig { start_delay: secs(1), ..test_config() };
    assert_eq!(run_until_straggler(start_delay_config, test_job(TaskCount(4))).assignments(), []);
}

#[test]
fn task_whose_result_is_being_transferred_is_no_straggler() {
    for (reporting_worker, expected_count) in [(WORKER_2, 0), (WORKER_1, 1)] {
        let mut harness = run_quick_tasks(test_config(), test_job(TaskCount(4)));
        harness.receive(reporting_worker, ToManager::SendingResults { attempts: vec![attempt(2)] });
        harness.advance_without_ticks(secs(10)).handle(ManagerEvent::Tick);
        assert_eq!(harness.assignments().len(), expected_count, "only the attempt's own worker is believed");
    }
}

#[test]
fn interruption_does_not_cancel_attempt_whose_result_is_being_transferred() {
    let mut harness = run_quick_tasks(test_config(), test_job(TaskCount(4)));
    harness.receive(WORKER_2, ToManager::SendingResults { attempts: vec![attempt(2)] }).handle(ManagerEvent::Cancel);
    assert_eq!(harness.completion(), None);
    assert!(!harness.has_sent(&ToAgent::Cancel { attempt: attempt(2) }));
    harness.advance_without_ticks(secs(1)).handle(ManagerEvent::Tick);
    assert_eq!(harness.completion().map(|completion| completion.cancelled), Some(1));
    assert!(!harness.has_sent(&ToAgent::Cancel { attempt: attempt(2) }));
}

#[test]
fn task_that_waits_for_its_inputs_is_no_straggler() {
    // Worker 1 does not start the fifth task.
    let mut harness = run_quick_tasks(test_config(), test_job(TaskCount(5)));
    harness.complete(WORKER_2, attempt(2)).advance_without_ticks(secs(10)).handle(ManagerEvent::Tick);
    assert_eq!(harness.assignments(), []);
}

#[test]
fn failed_speculative_attempt_does_not_affect_original() {
    let mut harness = run_until_straggler(test_config(), job_without_retries(TaskCount(4)));
    let speculative_attempt = expect_speculative_attempt(&harness);
    harness.start(WORKER_1, speculative_attempt).fail(WORKER_1, speculative_attempt, "exit 1");
    assert!(harness.delivered_outcomes().is_empty());
    assert_eq!(harness.completion(), None);
    harness.handle(ManagerEvent::Tick);
    assert_eq!(harness.assignments(), [], "worker 1 gets no further attempt of the task");
    harness.complete(WORKER_2, attempt(2));
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 4, ..DONE_DEFAULTS }));
}

#[test]
fn lost_speculative_attempt_still_counts_after_original_is_adopted() {
    let job = || test_job(TaskCount(4));
    let mut harness = run_until_straggler(test_config(), job());
    let speculative_attempt = expect_speculative_attempt(&harness);
    harness.start(WORKER_1, speculative_attempt).disconnect(WORKER_1);
    let mut harness = harness.crash_and_relaunch_hosts();
    let offer = vec![finished_attempt(attempt(2), task(1))];
    let successor = WorkerBuilder::new(WORKER_3, SlotCount(1)).on_host(HOST_2).with_held_attempts(offer);
    harness.submit(job()).join_with(successor).complete(WORKER_3, attempt(2));
    let outcome = harness.delivered_outcomes().into_iter().find(|outcome| outcome.task == task(1)).unwrap();
    assert_eq!(outcome.attempt_count, 2);
}

#[test]
fn failure_of_original_attempt_counts_despite_speculation() {
    let mut harness = run_until_straggler(test_config(), job_without_retries(TaskCount(4)));
    harness.fail(WORKER_2, attempt(2), "exit 1");
    assert_eq!(harness.delivered_outcomes().len(), 1);
}
