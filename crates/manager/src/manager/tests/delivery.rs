//! Tests for results that cannot be delivered: output that is waiting to be printed, which delays tasks
//! (*backpressure*), and output files that cannot be committed to their destinations.

use super::*;

#[test]
fn backpressure_recalls_queued_attempts_but_allows_earlier_tasks() {
    let mut harness = ManagerHarness::new();
    harness
        .join(WORKER_1, SlotCount(1))
        .submit_tasks(9)
        .start(WORKER_1, attempt(1))
        .handle(ManagerEvent::Backpressure(Backpressure::All));
    assert!(harness.has_sent(&ToAgent::Recall { attempt: attempt(2) }));
    assert_eq!(harness.confirm_recall(WORKER_1, attempt(2)).assignments(), []);
    assert_eq!(harness.join(WORKER_2, SlotCount(4)).assignments(), []);
    // `After` blocks only the tasks that follow the given one, so tasks 0 and 1 may start.
    assert_eq!(harness.handle(ManagerEvent::Backpressure(Backpressure::After(task(1)))).assigned_tasks(), [task(1)]);
    assert_eq!(harness.kill(WORKER_1).assigned_tasks(), [task(0)]);
    assert!(!harness.handle(ManagerEvent::Backpressure(Backpressure::Off)).assignments().is_empty());
}

#[test]
fn aborted_commit_neither_finishes_task_nor_starts_dependents() {
    let mut harness = ManagerHarness::new();
    let producer = JobSpec { commits_outputs: true, ..test_job(TaskCount(1)) };
    let consumer = JobSpec { dependencies: vec![after_any_outcome(JOB_0)], ..test_job(TaskCount(1)) };
    harness
        .join(WORKER_1, SlotCount(1))
        .submit_all(vec![producer, consumer])
        .start(WORKER_1, attempt(1))
        .complete(WORKER_1, attempt(1));
    assert_eq!(harness.handle(ManagerEvent::CommitAborted { task: task(0) }).assignments(), []);
    assert!(
        !harness
            .effects
            .iter()
            .any(|effect| matches!(effect, ManagerEffect::Record(ManagerRecord::TaskFinished { .. })))
    );
    assert_eq!(harness.completion().map(|completion| completion.failed), Some(0));
}
