//! Tests which results a record gets from journals, and how records are stored.

use std::fs;

use titan_manager::journal::{
    BootId, CommittedContent, JobDisplayInfo, JournalEntry, NamedFilesCheck, OutputNote, OutputNoteKind, SignaturePart,
    WorkdirKind,
};
use titan_manager::{AcceptedResult, HostId, ManagerRecord, TaskLifecycle, TaskOutcome};
use titan_proto::id::{AttemptId, Epoch, JobId, TaskId};
use titan_proto::message::ResultSummary;
use titan_store::BatchStore;
use titan_store::history::BatchHistory;

use super::merge::BatchResults;
use super::store::{self, ProjectLocation, RecordStore};
use super::*;
use crate::files::part_list::part_list;

const TASK: TaskId = TaskId { job: JobId(0), index: 0 };

fn manager_entry(record: ManagerRecord) -> JournalEntry {
    JournalEntry::Manager { record, at_ms: 0 }
}

/// Returns the entries of an attempt that starts with a version of the command.
fn start(key: u64, command: u64) -> Vec<JournalEntry> {
    let parts = part_list([(SignaturePart::Command, command)].into_iter());
    let signature = Box::new(StoredSignature { key, parts, shared_inputs: None, workdir: WorkdirKind::Scratch });
    vec![JournalEntry::TaskSigned { task: TASK, signature }]
}

/// Returns the entries that complete the task with `paths` as its outputs, and with a note on each.
fn completion(paths: &[&str], note: Option<OutputNoteKind>) -> Vec<JournalEntry> {
    let (task, attempt, host) = (TASK, AttemptId { epoch: Epoch(1), number: 1 }, HostId(0));
    let summary = ResultSummary { size_bytes: 0, crc: 0, run_time_us: 1 };
    let file = |path: &&str| CommittedFile {
        path: (*path).into(),
        prefix_len: 0,
        content: CommittedContent::File(BlobId::of(path)),
    };
    let outcome = TaskOutcome {
        task,
        state: TaskLifecycle::Completed,
        attempt: Some(attempt),
        attempt_count: 1,
        host: Some(host),
        has_result: true,
        process: None,
        reason: None,
    };
    let mut entries = vec![
        manager_entry(ManagerRecord::ResultAccepted(AcceptedResult { task, attempt, host, process: None, summary })),
        JournalEntry::FilesCommitted { task, files: paths.iter().map(file).collect() },
    ];
    entries.extend(note.map(|kind| JournalEntry::Output(OutputNote { task, path: paths[0].into(), kind })));
    entries.push(manager_entry(ManagerRecord::TaskFinished { outcome, summary: Some(summary) }));
    entries
}

/// Adds a batch of one task, which started at `time_ms`.
fn merge(record: &mut Record, time_ms: u64, entries: &[Vec<JournalEntry>]) {
    let mut history = BatchHistory::default();
    history.apply(JournalEntry::ManagerStarted {
        epoch: Epoch(1),
        boot: BootId::Unknown,
        host_names: vec!["a".to_owned()],
        jobs: vec![JobDisplayInfo { name: "job".to_owned(), group_size: 1 }],
        plan_hash: BlobId::default(),
        should_retry_failed: false,
        at_ms: 0,
    });
    history.apply(manager_entry(ManagerRecord::JobGrown { job: TASK.job, task_count: 1 }));
    for entry in entries.concat() {
        history.apply(entry);
    }
    let key = BatchKey { started_at_ms: time_ms, id: String::new() };
    record.merge(&BatchResults::new(key, &history, u64::MAX), BTreeMap::new());
}

/// Returns the start time and the outputs of each reusable result.
fn results(record: &Record) -> Vec<(u64, String)> {
    let describe = |task: &RecordedTask| {
        let paths = task.result.as_ref().ok()?.files.iter().map(|(file, _)| String::from_utf8_lossy(&file.path));
        Some((task.run.started_at_ms, paths.collect()))
    };
    record.jobs.values().flat_map(|job| &job.tasks).filter_map(describe).collect()
}

/// Merges the batches in both orders and repeatedly, and returns the results, which must not depend on that.
#[track_caller]
fn results_of(batches: &[&[Vec<JournalEntry>]]) -> Vec<(u64, String)> {
    let (mut forward, mut backward) = (Record::default(), Record::default());
    for (time_ms, entries) in (1..).zip(batches).chain((1..).zip(batches)) {
        merge(&mut forward, time_ms, entries);
    }
    for (index, entries) in batches.iter().enumerate().rev() {
        merge(&mut backward, index as u64 + 1, entries);
    }
    assert_eq!(results(&forward), results(&backward));
    results(&forward)
}

#[test]
fn only_the_last_complete_result_in_place_is_reusable() {
    let renamed =
        || Some(OutputNoteKind::Renamed { saved_as: "other".into(), conflicting_path: "old".into(), other_task: None });
    let not_written = Some(OutputNoteKind::Caveat(OutputCaveat::NotWritten));
    assert_eq!(results_of(&[&[start(1, 1), completion(&["old"], not_written)]]), [(1, "old".to_owned())]);
    let changed = JournalEntry::NamedFilesChecked { task: TASK, check: NamedFilesCheck::Changed("script".into()) };
    assert_eq!(results_of(&[&[start(1, 1), completion(&["old"], None), vec![changed]]]), []);
    let reopened = vec![JournalEntry::Reopened { task: TASK }];
    let entries = [start(1, 1), completion(&["old"], renamed()), reopened, completion(&["new"], None)];
    assert_eq!([results_of(&[&entries[..2]]), results_of(&[&entries[..3]])], [[], []]);
    assert_eq!(results_of(&[&entries]), [(1, "new".to_owned())]);
}

#[test]
fn start_with_another_signature_ends_a_result() {
    let first = [start(1, 1), completion(&["a"], None)];
    assert_eq!(results_of(&[&first, &[start(1, 2), completion(&["a"], None)]]), [(2, "a".to_owned())]);
    assert_eq!(results_of(&[&first, &[start(1, 2)]]), []);
}

#[test]
fn interrupted_repetition_ends_only_a_result_without_files() {
    assert_eq!(results_of(&[&[start(1, 1), completion(&["a"], None)], &[start(1, 1)]]), [(1, "a".to_owned())]);
    assert_eq!(results_of(&[&[start(1, 1), completion(&[], None)], &[start(1, 1)]]), []);
}

#[test]
fn other_row_in_the_same_position_ends_only_a_result_without_files() {
    let other_row = [start(2, 2), completion(&[], None)];
    assert_eq!(results_of(&[&[start(1, 1), completion(&[], None)], &other_row]), [(2, String::new())]);
    assert_eq!(results_of(&[&[start(1, 1), completion(&["a"], None)], &other_row]).len(), 2);
}

#[test]
fn record_over_the_limit_forgets_its_oldest_results() {
    let mut record = Record::default();
    for number in 1..=100 {
        merge(&mut record, number, &[start(number, 1), completion(&[&format!("{number:01000}")], None)]);
    }
    let dir = tempfile::tempdir().unwrap();
    let (store, location) = (BatchStore::new(dir.path()), ProjectLocation::new(&dir.path().join("b.toml"), dir.path()));
    let mut records = RecordStore::lock(&store).unwrap();
    records.write_within(&location.identity(), record, 100_000).unwrap();
    let times: Vec<u64> = results(&records.load(&location).unwrap()).into_iter().map(|(time_ms, _)| time_ms).collect();
    assert!(times.len() > 10 && times.iter().copied().eq(101 - times.len() as u64..=100), "{times:?}");
    assert!(store::list(&store)[0].size_bytes < 101_000);
    assert!(records.warnings[0].contains("forgotten its oldest results"));
}

#[test]
fn any_damage_to_a_record_gives_a_warning_and_an_empty_record() {
    let dir = tempfile::tempdir().unwrap();
    let (store, location) = (BatchStore::new(dir.path()), ProjectLocation::new(&dir.path().join("b.toml"), dir.path()));
    let mut record = Record::default();
    merge(&mut record, 1, &[start(1, 1), completion(&["a"], None)]);
    let mut records = RecordStore::lock(&store).unwrap();
    records.write_within(&location.identity(), record, usize::MAX).unwrap();
    assert_eq!(results(&records.load(&location).unwrap()).len(), 1);
    let path = &store::list(&store)[0].path;
    let bytes = fs::read(path).unwrap();
    for position in 0..bytes.len() {
        let mut flipped = bytes.clone();
        flipped[position] ^= 1;
        for damaged in [&flipped, &bytes[..position]] {
            fs::write(path, damaged).unwrap();
            assert_eq!(results(&records.load(&location).unwrap()), []);
            assert!(records.warnings.pop().unwrap().contains("starting a new record"));
        }
    }
}

#[test]
fn spellings_of_one_file_in_an_old_record_are_merged() {
    let file = |content: &str, recorded_at_ms, was_created| WrittenFile {
        job: content.to_owned(),
        was_created,
        versions: vec![WrittenVersion { blob: BlobId::of(content), attributes: None, recorded_at_ms }],
        ..WrittenFile::default()
    };
    let written = BTreeMap::from([(b"./r/x".to_vec(), file("new", 2, false)), (b"r/x".to_vec(), file("old", 1, true))]);
    let empty = Record::default();
    let stored = (&empty.runs, &empty.jobs, written, &empty.written_dirs, &empty.exports);
    let record: Record = titan_proto::codec::decode_large(&titan_proto::codec::encode_large(&stored).unwrap()).unwrap();
    let file = &record.written[&LocalPath::new("r/x")];
    assert_eq!((record.written.len(), file.job.as_str(), file.was_created), (1, "new", true));
    assert!(file.has_version(BlobId::of("new")) && file.has_version(BlobId::of("old")));
}
