//! Tests of the histories that sequences of journal entries produce.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use titan_manager::journal::BootId;
use titan_manager::{BatchCompletion, FinishReason, TaskLifecycle, TaskOutcome, WasteReason};
use titan_proto::failure::FailureReason;
use titan_proto::id::Epoch;
use titan_system::{RealSystem, System};

use super::*;
use crate::journal::{BatchJournal, JOURNAL_FILE};

const HOST: HostId = HostId(0);

fn task(index: u32) -> TaskId {
    TaskId { job: JobId(0), index }
}

fn attempt(number: u32) -> AttemptId {
    AttemptId { epoch: Epoch(1), number }
}

fn record(record: ManagerRecord, at_ms: u64) -> JournalEntry {
    JournalEntry::Manager { record, at_ms }
}

fn manager_started(should_retry_failed: bool, at_ms: u64) -> JournalEntry {
    JournalEntry::ManagerStarted {
        epoch: Epoch(1),
        boot: BootId::Unknown,
        host_names: vec!["a".to_owned()],
        jobs: vec![JobDisplayInfo { name: "map".to_owned(), group_size: 1 }],
        plan_hash: Default::default(),
        should_retry_failed,
        at_ms,
    }
}

fn manager_exited(at_ms: u64) -> JournalEntry {
    let completion = BatchCompletion { completed: 0, failed: 0, cancelled: 0, reason: FinishReason::Cancelled };
    JournalEntry::ManagerExited { completion, exit_code: 130, is_final: false, at_ms }
}

fn assigned(index: u32, number: u32, at_ms: u64) -> JournalEntry {
    record(ManagerRecord::AttemptAssigned { task: task(index), attempt: attempt(number), host: HOST }, at_ms)
}

fn running(number: u32, at_ms: u64) -> JournalEntry {
    record(ManagerRecord::Saved(SavedState::Running { attempt: attempt(number), elapsed: Duration::ZERO }), at_ms)
}

fn attempt_failed(index: u32, number: u32, at_ms: u64) -> JournalEntry {
    let (task, attempt, reason) = (task(index), attempt(number), "exit 1".to_owned());
    record(ManagerRecord::AttemptFailed { task, attempt, host: HOST, reason, is_task_fault: true }, at_ms)
}

fn time_wasted(index: u32, number: u32, ran_ms: u64, at_ms: u64) -> JournalEntry {
    let (task, attempt, reason) = (task(index), attempt(number), WasteReason::Failed);
    JournalEntry::Timeline { event: TimelineEvent::AttemptWasted { task, attempt, host: HOST, ran_ms, reason }, at_ms }
}

fn finished(index: u32, state: TaskLifecycle, attempt_number: Option<u32>, reason: Option<&str>) -> JournalEntry {
    let outcome = TaskOutcome {
        task: task(index),
        state,
        attempt: attempt_number.map(attempt),
        attempt_count: attempt_number.is_some().into(),
        host: attempt_number.map(|_| HOST),
        has_result: false,
        process: None,
        reason: reason.map(FailureReason::from),
    };
    record(ManagerRecord::TaskFinished { outcome, summary: None }, 9_000)
}

/// Returns the first entries of a batch of three tasks that starts at 1,000 ms.
fn first_entries() -> [JournalEntry; 2] {
    [manager_started(false, 1_000), record(ManagerRecord::JobGrown { job: JobId(0), task_count: 3 }, 1_000)]
}

fn history_of(entries: impl IntoIterator<Item = JournalEntry>) -> BatchHistory {
    let mut history = BatchHistory::default();
    for entry in first_entries().into_iter().chain(entries) {
        history.apply(entry);
    }
    history
}

fn states(history: &BatchHistory) -> String {
    history.tasks().map(|task| task.state.as_str()).collect::<Vec<_>>().join(" ")
}

#[test]
fn unfinished_tasks_follow_their_manager() {
    let mut history = history_of([assigned(0, 1, 1_000), assigned(1, 2, 1_000), running(1, 2_000)]);
    assert_eq!(states(&history), "RUNNING SCHEDULED PENDING");
    history.end_manager_run();
    assert_eq!(states(&history), "PENDING PENDING PENDING");
    assert_eq!(history.tasks().map(|task| task.attempt_count()).collect::<Vec<_>>(), [1, 0, 0]);
    history.apply(finished(0, TaskLifecycle::Cancelled, None, None));
    history.apply(manager_exited(9_000));
    assert_eq!(states(&history), "CANCELLED CANCELLED CANCELLED");
    assert_eq!(history.tasks().map(|task| task.host_name()).collect::<Vec<_>>(), [Some("a"), None, None]);
    assert_eq!(history.task(task(2)).reason(), Some(STOPPED_REASON));
    history.apply(manager_started(false, 10_000));
    assert_eq!(states(&history), "PENDING PENDING PENDING");
    assert_eq!(history.task(task(0)).reason(), None);
}

#[test]
fn progress_lists_running_tasks_that_it_counts() {
    let count_and_ids = |history: &BatchHistory| {
        let progress = history.progress();
        (progress.running, progress.workers[0].running.iter().map(|task| task.id.clone()).collect::<Vec<_>>())
    };
    let mut history = history_of([assigned(0, 1, 1_000), assigned(1, 2, 1_000), running(2, 2_000)]);
    assert_eq!(count_and_ids(&history), (1, vec!["2".to_owned()]));
    history.end_manager_run();
    assert_eq!(count_and_ids(&history), (0, vec![]));
}

#[test]
fn adopted_attempt_is_counted_once() {
    let history =
        history_of([assigned(0, 1, 1_000), running(1, 2_000), manager_started(false, 5_000), assigned(0, 1, 5_000)]);
    let adopted = history.task(task(0));
    assert_eq!((adopted.state, adopted.attempt_count()), (TaskLifecycle::Running, 1));
    assert_eq!(adopted.attempt.unwrap().start_ms, 2_000);
}

#[test]
fn retry_clears_failure_and_cancellations_that_it_caused() {
    let dependent_reopened = record(ManagerRecord::Saved(SavedState::DependentReopened { task: task(1) }), 9_000);
    let failures = || {
        [
            attempt_failed(0, 1, 2_000),
            finished(0, TaskLifecycle::Failed, Some(1), Some("exit 1")),
            finished(1, TaskLifecycle::Cancelled, None, Some("task 1 FAILED")),
            finished(2, TaskLifecycle::Completed, Some(2), None),
        ]
    };
    assert_eq!(history_of(failures()).progress().retries, 0);
    let reopened = JournalEntry::Reopened { task: task(0) };
    for retry in [vec![reopened, dependent_reopened], vec![manager_exited(9_000), manager_started(true, 10_000)]] {
        let history = history_of(failures().into_iter().chain(retry));
        assert_eq!(states(&history), "PENDING PENDING COMPLETED");
        assert_eq!(history.failure_groups().as_slice(), []);
        assert_eq!(history.progress().retries, 1);
    }
}

#[test]
fn failure_without_attempt_does_not_reduce_retries() {
    let history = history_of([
        attempt_failed(0, 1, 2_000),
        finished(0, TaskLifecycle::Completed, Some(2), None),
        finished(1, TaskLifecycle::Failed, None, Some("no host has a GPU")),
    ]);
    assert_eq!(history.progress().retries, 1);
}

#[test]
fn failed_attempt_start_is_independent_of_entry_order() {
    let history = history_of([
        time_wasted(0, 1, 300, 2_000),
        attempt_failed(0, 1, 2_000),
        attempt_failed(1, 2, 3_000),
        time_wasted(1, 2, 400, 3_000),
        attempt_failed(2, 3, 5_000),
    ]);
    let intervals: Vec<_> =
        history.started_attempts().iter().map(|attempt| (attempt.start_ms, attempt.end_ms)).collect();
    assert_eq!(intervals, [(1_700, 2_000), (2_600, 3_000), (5_000, 5_000)], "the last attempt has no duration");
}

#[test]
fn reader_applies_each_entry_once_however_journal_grows() {
    let [source_dir, copy_dir] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let system: Arc<dyn System> = Arc::new(RealSystem);
    let journal = BatchJournal::open(&system, source_dir.path(), |_, _| {}).unwrap();
    let fault = || record(ManagerRecord::HostFault { host: HOST }, 2_000);
    for entry in first_entries().into_iter().chain([fault(), assigned(0, 1, 3_000), fault()]) {
        journal.append([entry], None);
        journal.sync().unwrap();
    }
    let bytes = fs::read(source_dir.path().join(JOURNAL_FILE)).unwrap();

    let mut reader = HistoryReader::new(copy_dir.path(), None);
    for length in 0..=bytes.len() {
        fs::write(copy_dir.path().join(JOURNAL_FILE), &bytes[..length]).unwrap();
        reader.catch_up().unwrap();
    }
    assert_eq!(states(&reader.history), "SCHEDULED PENDING PENDING");
    assert_eq!(reader.history.host_faults.len(), 2);
}

#[test]
fn long_journal_is_applied_whole_and_in_order() {
    const TASK_COUNT: u32 = 50_000;
    let dir = tempfile::tempdir().unwrap();
    let system: Arc<dyn System> = Arc::new(RealSystem);
    let journal = BatchJournal::open(&system, dir.path(), |_, _| {}).unwrap();
    let job_grown = record(ManagerRecord::JobGrown { job: JobId(0), task_count: TASK_COUNT }, 1_000);
    journal.append([manager_started(false, 1_000), job_grown], None);
    for index in 0..TASK_COUNT {
        let failed = finished(index, TaskLifecycle::Failed, Some(index), Some("exit 1"));
        journal.append([assigned(index, index, 2_000), failed], None);
    }
    journal.append([JournalEntry::Reopened { task: task(7) }], None);
    journal.sync().unwrap();
    assert!(fs::metadata(dir.path().join(JOURNAL_FILE)).unwrap().len() > reader::MIN_PIPELINED_BYTES);

    let history = HistoryReader::read_stopped(dir.path(), None).unwrap();
    let attempt_numbers = history.attempts.iter().map(|attempt| attempt.id.unwrap().number);
    assert!(attempt_numbers.eq(0..TASK_COUNT));
    assert_eq!(history.progress().failed, u64::from(TASK_COUNT - 1));
}

#[test]
fn handover_before_first_attempt_is_not_counted_as_run() {
    let mut history = history_of([manager_started(false, 2_000), assigned(0, 1, 2_000)]);
    assert_eq!(history.run_count(), 1);
    history.apply(manager_started(false, 5_000));
    assert_eq!(history.run_count(), 2);
}
