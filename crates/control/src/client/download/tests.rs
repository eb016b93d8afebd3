//! Tests for assembling results from the replicated log.

use titan_manager::{AcceptedResult, HostId};
use titan_proto::id::{Epoch, JobId, TaskId};
use titan_proto::message::ResultSummary;
use titan_store::spool::batch_spool;

use super::*;

const LOG_START: DownloadCursor = DownloadCursor { results_position: 0, entries_position: 0 };
/// The `is_synced` argument of `RecoveredState::apply`.
const IS_SYNCED: bool = true;

fn attempt(attempt_number: u32) -> AttemptId {
    AttemptId { epoch: Epoch(1), number: attempt_number }
}

fn chunk_record(attempt_number: u32, offset: u64, body: &str) -> (RecordHeader, &str) {
    (RecordHeader::ResultChunk { attempt: attempt(attempt_number), offset }, body)
}

/// Returns the entry that accepts an attempt's result, which must be "one" for attempt 1 and "two" otherwise.
fn result_accepted(attempt_number: u32) -> JournalEntry {
    let task = TaskId { job: JobId(0), index: attempt_number };
    let content = if attempt_number == 1 { b"one" } else { b"two" };
    let summary = ResultSummary { size_bytes: 3, crc: crc32fast::hash(content), run_time_us: 0 };
    let accepted = AcceptedResult { task, attempt: attempt(attempt_number), host: HostId(0), process: None, summary };
    JournalEntry::Manager { record: ManagerRecord::ResultAccepted(accepted), at_ms: 0 }
}

fn entries_record(entries: &[JournalEntry]) -> (RecordHeader, &'static str) {
    (RecordHeader::Entries(entries.to_vec()), "")
}

type EntriesAndCursor = (Vec<JournalEntry>, DownloadCursor);

/// Downloads `log`, resuming from `cursor`. Returns the entries and the new cursor for each record that has
/// entries, and the results of attempts 1 and 2.
fn download(log: &[(RecordHeader, &str)], cursor: DownloadCursor) -> (Vec<EntriesAndCursor>, [Option<String>; 2]) {
    let DownloadCursor { results_position, entries_position } = cursor;
    let directory = tempfile::tempdir().unwrap();
    let mut recovered = RecoveredState::default();
    let spool = batch_spool(directory.path());
    spool.create_dir().unwrap();
    recovered.apply(JournalEntry::Downloaded { results_position, entries_position }, IS_SYNCED);
    let mut assembler = ResultAssembler::new(&spool, &recovered);
    let remaining_log = log[assembler.next_position as usize..].iter().cloned();
    let entries_and_cursors =
        remaining_log.filter_map(|(header, body)| assembler.add_record(header, body.as_bytes()).unwrap()).collect();
    let read_result = |attempt_number| {
        spool.open_attempt_result(attempt(attempt_number)).unwrap().map(|file| io::read_to_string(file).unwrap())
    };
    (entries_and_cursors, [1, 2].map(read_result))
}

/// Returns a log in which the result of attempt 1 is accepted between two chunks of the result of attempt 2.
fn interleaved_log() -> [(RecordHeader, &'static str); 6] {
    let first_entries = entries_record(&[JournalEntry::CancelRequested, result_accepted(1)]);
    let second_entries = entries_record(&[result_accepted(2)]);
    [
        (RecordHeader::Empty, ""),
        chunk_record(1, 0, "one"),
        chunk_record(2, 0, "tw"),
        first_entries,
        chunk_record(2, 2, "o"),
        second_entries,
    ]
}

#[test]
fn cursor_stays_at_start_of_unfinished_result() {
    let (entries_and_cursors, results) = download(&interleaved_log(), LOG_START);
    let expected_first = (
        vec![JournalEntry::CancelRequested, result_accepted(1)],
        DownloadCursor { results_position: 2, entries_position: 4 },
    );
    assert_eq!(
        entries_and_cursors,
        [expected_first, (vec![result_accepted(2)], DownloadCursor { results_position: 6, entries_position: 6 })]
    );
    assert_eq!(results, [Some("one".to_owned()), Some("two".to_owned())]);
}

#[test]
fn resumed_download_completes_results_and_replays_only_result_entries() {
    let (entries_and_cursors, [_, second_result]) =
        download(&interleaved_log(), DownloadCursor { results_position: 2, entries_position: 4 });
    assert_eq!(
        entries_and_cursors[0],
        (vec![result_accepted(1)], DownloadCursor { results_position: 2, entries_position: 4 })
    );
    assert_eq!(second_result.unwrap(), "two");
}

#[test]
fn resumed_download_skips_retried_results() {
    let directory = tempfile::tempdir().unwrap();
    let mut recovered = RecoveredState::default();
    recovered.apply(JournalEntry::Downloaded { results_position: 0, entries_position: 1 }, IS_SYNCED);
    recovered.retried_attempts.insert(attempt(1));
    let mut assembler = ResultAssembler::new(&batch_spool(directory.path()), &recovered);
    assert_eq!(
        assembler.add_record(entries_record(&[result_accepted(1), result_accepted(2)]).0, b"").unwrap().unwrap().0,
        [result_accepted(2)]
    );
}

#[test]
fn overlapping_chunks_from_two_leaders_are_stored_once() {
    let log = [
        chunk_record(1, 0, "on"),
        (RecordHeader::Empty, ""),
        chunk_record(1, 1, "ne"),
        entries_record(&[result_accepted(1)]),
    ];
    assert_eq!(download(&log, LOG_START).1[0].as_deref(), Some("one"));
}

#[test]
fn result_with_wrong_checksum_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let mut assembler = ResultAssembler::new(&batch_spool(directory.path()), &RecoveredState::default());
    assembler.add_record(chunk_record(1, 0, "").0, b"eno").unwrap();
    assert!(
        assembler.add_record(entries_record(&[result_accepted(1)]).0, b"").unwrap_err().to_string().contains("corrupt")
    );
}

#[test]
fn failed_attempt_output_is_retained_until_task_finishes() {
    let task = TaskId { job: JobId(0), index: 1 };
    let host = HostId(0);
    let reason = String::new();
    let record = ManagerRecord::AttemptFailed { task, attempt: attempt(1), host, reason, is_task_fault: true };
    let log = [
        chunk_record(1, 0, "one"),
        entries_record(&[JournalEntry::Manager { record, at_ms: 0 }]),
        entries_record(&[result_accepted(1)]),
    ];
    assert_eq!(download(&log, LOG_START).1[0].as_deref(), Some("one"));
}

#[test]
fn dropped_attempt_discards_output_and_advances_cursor() {
    let dropped = JournalEntry::Manager { record: ManagerRecord::AttemptDropped { attempt: attempt(1) }, at_ms: 0 };
    let (entries_and_cursors, results) = download(&[chunk_record(1, 0, "on"), entries_record(&[dropped])], LOG_START);
    assert_eq!(
        (entries_and_cursors[0].1, results),
        (DownloadCursor { results_position: 2, entries_position: 2 }, [None, None])
    );
}

#[test]
fn interrupted_download_continues_large_result_and_verifies_it() {
    let content = vec![b'x'; 100_000];
    let (first_part, second_part) = content.split_at(60_000);
    let summary = ResultSummary { size_bytes: content.len() as u64, crc: crc32fast::hash(&content), run_time_us: 0 };
    let task = TaskId { job: JobId(0), index: 1 };
    let result = AcceptedResult { task, attempt: attempt(1), host: HostId(0), process: None, summary };
    let accepted = JournalEntry::Manager { record: ManagerRecord::ResultAccepted(result), at_ms: 0 };
    for is_damaged in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let spool = batch_spool(directory.path());
        spool.create_dir().unwrap();
        let stored_part = if is_damaged { &[0; 60_000] } else { first_part };
        ResultAssembler::new(&spool, &RecoveredState::default())
            .add_record(chunk_record(1, 0, "").0, stored_part)
            .unwrap();

        let mut assembler = ResultAssembler::new(&spool, &RecoveredState::default());
        assembler.stored_result_bytes = spool.take_over_large_partial_results();
        assert_eq!(assembler.follow_start().stored_result_bytes, [(attempt(1), 60_000)].into());
        // The daemon omits the body that this machine has.
        assembler.add_record(chunk_record(1, 0, "").0, b"").unwrap();
        assembler.add_record(chunk_record(1, 60_000, "").0, second_part).unwrap();
        let is_accepted = assembler.add_record(RecordHeader::Entries(vec![accepted.clone()]), b"").is_ok();
        let stored = spool.open_attempt_result(attempt(1)).unwrap().map(|file| io::read_to_string(file).unwrap());
        assert_eq!(is_accepted, !is_damaged);
        assert!(stored.map(String::into_bytes) == is_accepted.then(|| content.clone()));
    }
}
