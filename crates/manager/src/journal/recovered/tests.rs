//! Tests of rebuilding the state of a batch from journal entries.

use super::*;
use crate::AcceptedResult;
use crate::journal::tests::manager_started;

const TASK: TaskId = TaskId { job: JobId(0), index: 0 };
const EXIT_USAGE: u8 = 2;
const EXIT_SIGINT: u8 = 130;
const EXIT_SIGTERM: u8 = 143;

fn record(record: ManagerRecord) -> JournalEntry {
    JournalEntry::Manager { record, at_ms: 0 }
}

fn first_start() -> JournalEntry {
    let should_retry_failed = false;
    manager_started(1, should_retry_failed)
}

fn resume() -> JournalEntry {
    let should_retry_failed = false;
    manager_started(2, should_retry_failed)
}

fn resume_retrying_failed() -> JournalEntry {
    let should_retry_failed = true;
    manager_started(2, should_retry_failed)
}

fn task_finished(state: TaskLifecycle) -> JournalEntry {
    let outcome = TaskOutcome {
        task: TASK,
        state,
        attempt: None,
        attempt_count: 1,
        host: None,
        has_result: false,
        process: None,
        reason: None,
    };
    record(ManagerRecord::TaskFinished { outcome, summary: None })
}

fn accepted_result() -> AcceptedResult {
    let summary = ResultSummary { size_bytes: 1, crc: 2, run_time_us: 3 };
    let attempt = AttemptId { epoch: Epoch(1), number: 1 };
    AcceptedResult { task: TASK, attempt, host: HostId(0), process: None, summary }
}

fn completion(reason: FinishReason) -> BatchCompletion {
    BatchCompletion { reason, completed: 1, failed: 0, cancelled: 0 }
}

fn resumable_exit(reason: FinishReason, exit_code: u8) -> JournalEntry {
    JournalEntry::ManagerExited { completion: completion(reason), exit_code, is_final: false, at_ms: 5 }
}

fn final_exit() -> JournalEntry {
    JournalEntry::ManagerExited { completion: completion(FinishReason::Done), exit_code: 0, is_final: true, at_ms: 5 }
}

/// Rebuilds the state from the first manager's start entry, followed by `entries`.
fn recover(entries: &[JournalEntry]) -> RecoveredState {
    RecoveredState::from_entries([first_start()].into_iter().chain(entries.iter().cloned()))
}

fn state_after(entries: &[JournalEntry]) -> RecoveredTaskState {
    recover(entries).tasks[&TASK].state.clone()
}

#[test]
fn resume_reopens_cancelled_tasks_and_optionally_failed_tasks() {
    let task_reported = JournalEntry::TaskReported { task: TASK };
    let completed_entries = [task_finished(TaskLifecycle::Completed), task_reported.clone(), resume_retrying_failed()];
    assert_eq!(state_after(&completed_entries), RecoveredTaskState::Reported);
    let cancelled_entries = [task_finished(TaskLifecycle::Cancelled), task_reported.clone(), resume()];
    assert_eq!(state_after(&cancelled_entries), RecoveredTaskState::Unfinished);
    let failed_entries = [task_finished(TaskLifecycle::Failed), task_reported];
    let is_reported_failure = |state| matches!(state, RecoveredTaskState::Finished(finished) if finished.is_reported);
    assert!(is_reported_failure(state_after(&failed_entries)));
    assert_eq!(
        state_after(&[&failed_entries[..], &[resume_retrying_failed()]].concat()),
        RecoveredTaskState::Unfinished
    );
    assert!(is_reported_failure(state_after(&[&failed_entries[..], &[resume()]].concat())));
}

#[test]
fn next_manager_commits_accepted_result() {
    let expected = RecoveredTaskState::Committing(Box::new(accepted_result()));
    let acceptance = record(ManagerRecord::ResultAccepted(accepted_result()));
    assert_eq!(state_after(&[acceptance.clone(), resume()]), expected);
    assert_eq!(state_after(&[acceptance, task_finished(TaskLifecycle::Cancelled), resume()]), expected);
}

#[test]
fn reused_result_is_partial_until_task_finishes() {
    // A task that reuses the result of another batch is "partially reused" until the journal records that it has
    // finished. A reused result is recognized by having no run time.
    let empty_summary = ResultSummary { size_bytes: 0, crc: 0, run_time_us: 0 };
    let reuse = record(ManagerRecord::ResultAccepted(AcceptedResult { summary: empty_summary, ..accepted_result() }));
    assert_eq!(recover(std::slice::from_ref(&reuse)).partially_reused_tasks(), [TASK]);
    assert_eq!(recover(&[reuse, task_finished(TaskLifecycle::Completed)]).partially_reused_tasks(), []);
    assert_eq!(recover(&[record(ManagerRecord::ResultAccepted(accepted_result()))]).partially_reused_tasks(), []);
}

#[test]
fn attempts_of_one_task_are_tracked_separately() {
    let attempt = |number| AttemptId { epoch: Epoch(1), number };
    let assign =
        |number| record(ManagerRecord::AttemptAssigned { task: TASK, attempt: attempt(number), host: HostId(0) });
    let state = RecoveredState::from_entries([
        assign(1),
        assign(2),
        record(ManagerRecord::AttemptDropped { attempt: attempt(1) }),
    ]);
    assert_eq!(state.assigned_attempts.keys().copied().collect::<Vec<_>>(), [attempt(2)]);
}

#[test]
fn agents_may_remain_unless_previous_manager_shut_them_down() {
    let attempt = AttemptId { epoch: Epoch(1), number: 1 };
    let assignment = record(ManagerRecord::AttemptAssigned { task: TASK, attempt, host: HostId(0) });
    let exit = |reason| resumable_exit(reason, EXIT_SIGINT);
    let may_have_running_agents = |entries: &[JournalEntry]| recover(entries).may_have_running_agents;
    assert!(!may_have_running_agents(&[]), "there is no previous manager");
    assert!(may_have_running_agents(&[resume()]), "the previous manager crashed");
    assert!(may_have_running_agents(&[exit(FinishReason::NoWorkers), resume()]));
    assert!(!may_have_running_agents(&[exit(FinishReason::Cancelled), resume()]));
    assert!(
        may_have_running_agents(&[assignment.clone(), exit(FinishReason::Cancelled), resume()]),
        "the attempt's host was unreachable"
    );
    let attempt_dropped = record(ManagerRecord::AttemptDropped { attempt });
    assert!(!may_have_running_agents(&[assignment.clone(), attempt_dropped, exit(FinishReason::Cancelled), resume()]));
    let entries = [assignment, task_finished(TaskLifecycle::Completed), exit(FinishReason::Cancelled), resume()];
    assert!(!may_have_running_agents(&entries), "another attempt completed the task");
}

#[test]
fn job_growth_is_idempotent_and_values_persist_until_reported() {
    let job_grown = || record(ManagerRecord::JobGrown { job: JobId(0), task_count: 2 });
    let values_read = |index| JournalEntry::ValuesRead { task: TaskId { index, ..TASK }, values: vec![vec![1]] };
    let entries = [first_start(), values_read(0), job_grown(), resume(), values_read(1), values_read(2), job_grown()];
    let entries =
        entries.into_iter().chain([task_finished(TaskLifecycle::Completed), JournalEntry::TaskReported { task: TASK }]);
    let mut state = RecoveredState::from_entries(entries);
    assert_eq!((state.counts().total, state.fingerprints(JobId(0)).len()), (2, 3));
    assert_eq!((state.take_values(TASK), state.take_values(TaskId { index: 2, ..TASK })), (None, Some(vec![vec![1]])));
    let is_synced = true;
    state.apply(final_exit(), is_synced);
    assert!(state.exit.is_some_and(|exit| exit.is_final));
    let counts = state.counts();
    assert_eq!((counts.completed, counts.cancelled), (1, 1), "tasks that never started are CANCELLED after the exit");
}

#[test]
fn job_is_reopened_only_after_input_error() {
    let is_closed_after = |exit_code| {
        let values_read = JournalEntry::ValuesRead { task: TASK, values: vec![vec![1]] };
        let job_closed = record(ManagerRecord::JobClosed { job: JobId(0) });
        recover(&[values_read, job_closed, resumable_exit(FinishReason::Done, exit_code)]).is_closed(JobId(0))
    };
    assert!(!is_closed_after(EXIT_USAGE), "older versions closed a job whose input they could not read");
    assert!(is_closed_after(EXIT_SIGTERM), "all tasks had run, and Titan was only waiting for the output's reader");
}

#[test]
fn cancel_request_and_latest_service_digest_survive_resume() {
    let service_files_changed = |byte| JournalEntry::ServiceFilesChanged { job: JobId(0), digest: BlobId([byte; 32]) };
    assert!(!recover(&[]).is_cancel_requested);
    let state = recover(&[
        service_files_changed(1),
        JournalEntry::CancelRequested,
        service_files_changed(2),
        resumable_exit(FinishReason::Cancelled, EXIT_SIGINT),
        resume_retrying_failed(),
    ]);
    assert!(state.is_cancel_requested);
    assert_eq!(state.service_digests, BTreeMap::from([(JobId(0), BlobId([2; 32]))]));
}

#[test]
fn boot_id_is_encoded_as_string() {
    use titan_proto::codec::{decode, encode};
    for (boot, text) in [(BootId::Unknown, ""), (BootId::Machine("id".into()), "id"), (BootId::Replicated, "deputies")]
    {
        let bytes = encode(&text.to_owned()).unwrap();
        assert_eq!(encode(&boot).unwrap(), bytes);
        assert_eq!(decode::<BootId>(&bytes).unwrap(), boot);
    }
}
