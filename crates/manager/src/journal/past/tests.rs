//! Rebuilding the state of a batch from journal entries.

use super::*;
use crate::journal::tests::began;

const TASK: TaskId = TaskId { job: JobId(0), index: 0 };

fn record(record: Record) -> Entry {
    Entry::Manager { record, at_ms: 0 }
}

fn ended(state: Lifecycle) -> Entry {
    let end = TaskEnd {
        task: TASK,
        state,
        attempt: None,
        attempts: 1,
        host: None,
        has_result: false,
        process: None,
        reason: None,
    };
    record(Record::Ended { end, summary: None })
}

fn kept() -> Kept {
    let summary = ResultSummary { bytes: 1, crc: 2, compute_us: 3 };
    let attempt = AttemptId { epoch: Epoch(1), number: 1 };
    Kept { task: TASK, attempt, host: HostId(0), process: None, summary }
}

/// The first manager has come to its end.
fn over(end: End, exit_code: u8, is_final: bool) -> Entry {
    let verdict = Verdict { end, completed: 1, failed: 0, cancelled: 0 };
    Entry::Ended { verdict, exit_code, is_final, at_ms: 5 }
}

fn past_of(entries: &[Entry]) -> Past {
    Past::of([began(1, false)].into_iter().chain(entries.iter().cloned()))
}

fn state_after(entries: &[Entry]) -> PastState {
    past_of(entries).tasks[&TASK].state.clone()
}

#[test]
fn what_is_completed_stays_and_what_was_stopped_waits_again() {
    let told = Entry::Told { task: TASK };
    let completed = [ended(Lifecycle::Completed), told.clone(), began(2, true)];
    assert_eq!(state_after(&completed), PastState::Settled);
    assert_eq!(state_after(&[ended(Lifecycle::Cancelled), told.clone(), began(2, false)]), PastState::Open);
    let failed = [ended(Lifecycle::Failed), told];
    let is_failed = |state| matches!(state, PastState::Ended(end) if end.is_told);
    assert!(is_failed(state_after(&failed)));
    assert_eq!(state_after(&[&failed[..], &[began(2, true)]].concat()), PastState::Open);
    assert!(is_failed(state_after(&[&failed[..], &[began(2, false)]].concat())));
}

#[test]
fn a_result_that_is_kept_is_put_in_its_place_by_the_next_manager() {
    let kept_state = PastState::Kept(Box::new(kept()));
    let noted = record(Record::Kept(kept()));
    assert_eq!(state_after(&[noted.clone(), began(2, false)]), kept_state);
    assert_eq!(state_after(&[noted, ended(Lifecycle::Cancelled), began(2, false)]), kept_state);
}

#[test]
fn a_result_of_another_batch_counts_only_when_its_files_are_noted() {
    let nothing = ResultSummary { bytes: 0, crc: 0, compute_us: 0 };
    let reused = record(Record::Kept(Kept { summary: nothing, ..kept() }));
    assert_eq!(past_of(std::slice::from_ref(&reused)).half_reused(), [TASK]);
    assert_eq!(past_of(&[reused, ended(Lifecycle::Completed)]).half_reused(), []);
    assert_eq!(past_of(&[record(Record::Kept(kept()))]).half_reused(), []);
}

#[test]
fn what_may_still_run_is_known_by_its_attempt() {
    let attempt = |number| AttemptId { epoch: Epoch(1), number };
    let given = |number| record(Record::Given { task: TASK, attempt: attempt(number), host: HostId(0) });
    let past = Past::of([given(1), given(2), record(Record::Over { attempt: attempt(1) })]);
    assert_eq!(past.given.keys().copied().collect::<Vec<_>>(), [attempt(2)]);
}

#[test]
fn an_agent_that_heard_no_goodbye_is_waited_for() {
    let attempt = AttemptId { epoch: Epoch(1), number: 1 };
    let given = record(Record::Given { task: TASK, attempt, host: HostId(0) });
    let over_by = |end| over(end, 130, false);
    let may_have_agents = |entries: &[Entry]| past_of(entries).may_have_agents;
    let resumed = || began(2, false);
    assert!(!may_have_agents(&[]), "it is the first manager");
    assert!(may_have_agents(&[resumed()]), "the first one has crashed");
    assert!(may_have_agents(&[over_by(End::NoWorkers), resumed()]));
    assert!(!may_have_agents(&[over_by(End::Cancelled), resumed()]));
    assert!(may_have_agents(&[given.clone(), over_by(End::Cancelled), resumed()]), "its host was out of reach");
    let ended_there = record(Record::Over { attempt });
    assert!(!may_have_agents(&[given.clone(), ended_there, over_by(End::Cancelled), resumed()]));
    let elsewhere = [given, ended(Lifecycle::Completed), over_by(End::Cancelled), resumed()];
    assert!(!may_have_agents(&elsewhere), "another attempt has brought its task to its end");
}

#[test]
fn totals_are_told_again_without_harm_and_values_stay_until_their_task_is_told_of() {
    let grown = || record(Record::Grown { job: JobId(0), tasks: 2 });
    let taken = |index| Entry::Taken { task: TaskId { index, ..TASK }, values: vec![vec![1]] };
    let entries = [began(1, false), taken(0), grown(), began(2, false), taken(1), taken(2), grown()];
    let entries = entries.into_iter().chain([ended(Lifecycle::Completed), Entry::Told { task: TASK }]);
    let mut past = Past::of(entries);
    assert_eq!((past.counts().total, past.marks(JobId(0)).len()), (2, 3));
    assert_eq!((past.values(TASK), past.values(TaskId { index: 2, ..TASK })), (None, Some(vec![vec![1]])));
    past.add(over(End::Done, 0, true), true);
    assert!(past.ended.is_some_and(|ended| ended.is_final));
    let counts = past.counts();
    assert_eq!((counts.completed, counts.cancelled), (1, 1), "what was never tried is CANCELLED when all is over");
}

#[test]
fn values_are_read_again_only_where_some_could_not_be() {
    let is_closed_after = |exit_code| {
        let taken = Entry::Taken { task: TASK, values: vec![vec![1]] };
        let closed = record(Record::Closed { job: JobId(0) });
        past_of(&[taken, closed, over(End::Done, exit_code, false)]).is_closed(JobId(0))
    };
    assert!(!is_closed_after(2), "an older titan has closed a list that it couldn't read");
    assert!(is_closed_after(143), "all had run, and whoever reads the output was waited for");
}

#[test]
fn a_cancel_request_outlasts_managers_and_the_last_service_files_win() {
    let files = |byte| Entry::ServiceFiles { job: JobId(0), digest: BlobId([byte; 32]) };
    assert!(!past_of(&[]).is_cancel_requested);
    let past = past_of(&[files(1), Entry::CancelRequested, files(2), over(End::Cancelled, 130, false), began(2, true)]);
    assert!(past.is_cancel_requested);
    assert_eq!(past.service_files, SortedMap::from([(JobId(0), BlobId([2; 32]))]));
}

#[test]
fn a_boot_is_stored_as_a_string() {
    use titan_proto::codec::{decode, encode};
    for (boot, stored) in [(Boot::Unknown, ""), (Boot::Machine("id".into()), "id"), (Boot::Replicated, "deputies")] {
        let bytes = encode(&stored.to_owned()).unwrap();
        assert_eq!(encode(&boot).unwrap(), bytes);
        assert_eq!(decode::<Boot>(&bytes).unwrap(), boot);
    }
}
