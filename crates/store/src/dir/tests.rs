use titan_config::ErrorKind;
use titan_manager::journal::recovered::ManagerExit;
use titan_manager::{BatchCompletion, FinishReason, ManagerRecord, TaskLifecycle, TaskOutcome};
use titan_proto::command::ProcessExit;
use titan_proto::files::BlobId;
use titan_proto::id::{AttemptId, Epoch, JobId, TaskId};
use titan_proto::message::ResultSummary;

use super::*;
use crate::end_marker::BatchLifecycle;
use crate::lock::batch_holder;
use crate::specification::reject_legacy;
use crate::{BatchStore, create_test_batch};

fn start_epoch(batch: &BatchDir, epoch: u32) {
    let epoch = Epoch(epoch);
    let plan_hash = BlobId([0; 32]);
    let boot = BootId::Unknown;
    let start_entry = JournalEntry::ManagerStarted {
        epoch,
        boot,
        host_names: Vec::new(),
        jobs: Vec::new(),
        plan_hash,
        should_retry_failed: false,
        at_ms: 0,
    };
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(batch.record_start(start_entry)).unwrap();
}

#[test]
fn unstarted_batch_is_removed_on_drop() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store_dir = temp_dir.path().join("titan/batches");
    let batch = create_test_batch(&store_dir);
    let temp_file = temp_dir.path().join(format!("x-{}", batch.id()));
    let temp_files = batch.temp_files();
    temp_files.create(&temp_file, || fs::write(&temp_file, "x")).unwrap();
    let foreign_file = temp_dir.path().join(format!("theirs-{}", batch.id()));
    fs::write(&foreign_file, "").unwrap();
    assert!(temp_files.create(&foreign_file, || fs::create_dir(&foreign_file)).is_err(), "the path already exists");
    assert!(batch.path().is_dir());
    drop(batch);
    assert!(!temp_file.exists() && foreign_file.exists());
    assert!(temp_files.create(&temp_file, || Ok(())).is_err(), "the registry is closed");
    let remaining_names: Vec<_> = fs::read_dir(&store_dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(remaining_names, [".lock"]);
}

#[test]
fn only_one_process_can_open_started_batch() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = BatchStore::new(temp_dir.path());
    let batch = create_test_batch(temp_dir.path());
    start_epoch(&batch, 1);
    let id = batch.id().clone();
    let stored_batch = store.resolve(id.as_str()).unwrap();
    let error = store.open(&stored_batch, &reject_legacy).unwrap_err();
    assert_eq!(error.kind, ErrorKind::Usage);
    let message = error.problem;
    assert!(message.contains(&format!("titan process {} on ", std::process::id())), "{message}");
    assert_eq!(batch_holder(&stored_batch.path).unwrap().pid, std::process::id());
    drop(batch);
    let opened = store.open(&stored_batch, &reject_legacy).unwrap();
    assert_eq!((opened.recovered.epoch, opened.directory.id()), (Epoch(1), &id));
}

#[test]
fn open_removes_progress_file_that_killed_process_was_writing() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = BatchStore::new(temp_dir.path());
    let batch = create_test_batch(temp_dir.path());
    start_epoch(&batch, 1);
    let stored_batch = store.resolve(batch.id().as_str()).unwrap();
    drop(batch);
    let partial_path = stored_batch.path.join("live.json.new");
    fs::write(&partial_path, "{").unwrap();
    let _opened = store.open(&stored_batch, &reject_legacy).unwrap();
    assert!(!partial_path.exists());
}

#[test]
fn finished_batch_keeps_outcome_and_removes_spool() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = BatchStore::new(temp_dir.path());
    let batch = create_test_batch(temp_dir.path());
    start_epoch(&batch, 1);
    let completion = BatchCompletion { reason: FinishReason::Done, completed: 1, failed: 0, cancelled: 0 };
    batch
        .record_exit(ManagerExit { completion, exit_code: 0, is_final: true, at_ms: 0 }, BatchLifecycle::Completed)
        .unwrap();
    let stored_batch = store.resolve(batch.id().as_str()).unwrap();
    drop(batch);
    assert!(!stored_batch.path.join(SPOOL_DIR).exists());
    let opened = store.open(&stored_batch, &reject_legacy).unwrap();
    assert!(opened.recovered.exit.is_some_and(|exit| exit.is_final && exit.completion == completion));
}

#[test]
fn corrupt_journal_is_reported_and_left_unchanged() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = BatchStore::new(temp_dir.path());
    let batch = create_test_batch(temp_dir.path());
    start_epoch(&batch, 1);
    start_epoch(&batch, 2);
    let stored_batch = store.resolve(batch.id().as_str()).unwrap();
    drop(batch);
    let journal_path = stored_batch.path.join("journal");
    let mut bytes = fs::read(&journal_path).unwrap();
    // Corrupt the first entry, which follows the 16-byte file header.
    bytes[50] ^= 1;
    fs::write(&journal_path, &bytes).unwrap();
    let error = store.open(&stored_batch, &reject_legacy).unwrap_err();
    assert_eq!(error.kind, ErrorKind::Local);
    assert!(error.problem.contains("journal: the file is corrupt at byte 16"), "the error must give the offset");
    assert_eq!(fs::read(&journal_path).unwrap(), bytes);
}

/// Opens a batch that has a corrupt result. Returns `true` if the result is discarded so that its task runs again,
/// and `false` if opening fails. `process_exit` is `None` for a kernel task, which has no process.
fn reruns_task_with_corrupt_result(process_exit: Option<ProcessExit>) -> bool {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = BatchStore::new(temp_dir.path());
    let batch = create_test_batch(temp_dir.path());
    start_epoch(&batch, 1);
    let task = TaskId { job: JobId(0), index: 3 };
    let outcome = TaskOutcome {
        task,
        state: TaskLifecycle::Completed,
        attempt: Some(AttemptId { epoch: Epoch(1), number: 1 }),
        attempt_count: 1,
        host: None,
        has_result: true,
        process: process_exit,
        reason: None,
    };
    let summary = Some(ResultSummary { size_bytes: 5, crc: 1, run_time_us: 1 });
    let finished_entry = JournalEntry::Manager { record: ManagerRecord::TaskFinished { outcome, summary }, at_ms: 0 };
    for entry in [finished_entry, JournalEntry::ValuesRead { task, values: Vec::new() }] {
        batch.journal().append_and_flush([entry], None);
        batch.journal().sync().unwrap();
    }
    let result_path = batch.spool().path(task);
    fs::write(&result_path, "").unwrap();
    let stored_batch = store.resolve(batch.id().as_str()).unwrap();
    drop(batch);
    match store.open(&stored_batch, &reject_legacy) {
        Ok(opened) => {
            assert!(opened.recovered.required_results().is_empty() && !result_path.exists());
            true
        }
        Err(error) => {
            assert!(error.problem.contains("the stored result is corrupt or was modified"));
            false
        }
    }
}

#[test]
fn corrupt_result_is_recomputed_only_for_kernel_tasks() {
    assert!(reruns_task_with_corrupt_result(None));
    assert!(!reruns_task_with_corrupt_result(Some(ProcessExit::default())));
}
