//! Tests which results a journal makes reusable.

use titan_manager::journal::{BootId, CommittedFile, JobDisplayInfo, JournalEntry};
use titan_manager::{AcceptedResult, HostId, ManagerRecord, TaskOutcome};
use titan_proto::files::BlobId;
use titan_proto::id::{AttemptId, Epoch};
use titan_proto::message::ResultSummary;

use super::*;

const TASK: TaskId = TaskId { job: JobId(0), index: 0 };

fn record(record: ManagerRecord) -> JournalEntry {
    JournalEntry::Manager { record, at_ms: 0 }
}

/// Returns the entries of an attempt that completes the task and writes `path`, with a note on it.
fn completion(number: u32, path: &str, note: Option<OutputNoteKind>) -> Vec<JournalEntry> {
    let (task, attempt, host) = (TASK, AttemptId { epoch: Epoch(1), number }, HostId(0));
    let summary = ResultSummary { size_bytes: 0, crc: 0, run_time_us: 1 };
    let file = CommittedFile { path: path.into(), prefix_len: 0, content: CommittedContent::File(BlobId::of(path)) };
    let outcome = TaskOutcome {
        task,
        state: TaskLifecycle::Completed,
        attempt: Some(attempt),
        attempt_count: number,
        host: Some(host),
        has_result: true,
        process: None,
        reason: None,
    };
    let mut entries = vec![
        record(ManagerRecord::ResultAccepted(AcceptedResult { task, attempt, host, process: None, summary })),
        JournalEntry::FilesCommitted { task, files: vec![file] },
    ];
    entries.extend(note.map(|kind| JournalEntry::Output(OutputNote { task, path: path.into(), kind })));
    entries.push(record(ManagerRecord::TaskFinished { outcome, summary: Some(summary) }));
    entries
}

/// Returns the paths of the task's reusable files and of its caveats, or `None` if it is not reusable.
fn reusable_paths(entries: &[Vec<JournalEntry>]) -> Option<[Vec<String>; 2]> {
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
    history.apply(record(ManagerRecord::JobGrown { job: TASK.job, task_count: 1 }));
    history.apply(JournalEntry::TaskIdentified { task: TASK, identity: TaskIdentity([1; 16]) });
    for entry in entries.concat() {
        history.apply(entry);
    }
    let (_, _, result) = reusable_results(&history).pop()?;
    let text = |path: &[u8]| String::from_utf8_lossy(path).into_owned();
    let files = result.files.iter().map(|file| text(&file.file.path)).collect();
    Some([files, result.caveats.iter().map(|(path, _)| text(path)).collect()])
}

fn renamed() -> Option<OutputNoteKind> {
    Some(OutputNoteKind::Renamed { saved_as: "other".into(), conflicting_path: "old".into(), other_task: None })
}

#[test]
fn completed_task_is_reusable_unless_its_output_was_renamed() {
    let not_written = Some(OutputNoteKind::Caveat(OutputCaveat::NotWritten));
    assert_eq!(reusable_paths(&[completion(1, "old", not_written)]).unwrap(), [["old"], ["old"]]);
    assert_eq!(reusable_paths(&[completion(1, "old", renamed())]), None);
}

#[test]
fn reopened_task_is_reusable_only_with_its_next_result() {
    let reopened = vec![JournalEntry::Reopened { task: TASK }];
    for old_note in [None, renamed(), Some(OutputNoteKind::Caveat(OutputCaveat::Deleted))] {
        let entries = [completion(1, "old", old_note), reopened.clone(), completion(2, "new", None)];
        assert_eq!(reusable_paths(&entries[..2]), None);
        assert_eq!(reusable_paths(&entries).unwrap(), [vec!["new"], vec![]]);
    }
}
