//! Tests what a daemon selects from a real log.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use titan_manager::HostId;
use titan_proto::capture::CaptureChannel::{self, Content, Entry, Stderr, Stdout};
use titan_proto::capture::encode_header;
use titan_proto::id::{Epoch, TaskId};
use titan_raft::{BoxedStream, RaftConfig, ReplicaEnvironment, ReplicaId};
use titan_system::{BoxFuture, RealSystem, System};
use titan_wal::WalStorage;

use titan_raft::Raft;

use super::*;
use crate::record::encode_result_chunk_header;

struct SingleReplica(PathBuf);

impl ReplicaEnvironment for SingleReplica {
    fn open(&self, name: &str) -> io::Result<Arc<dyn WalStorage>> {
        RealSystem.open_log(&self.0.join(name))
    }

    fn uptime(&self) -> Duration {
        RealSystem.uptime()
    }

    fn connect(&self, _: ReplicaId) -> BoxFuture<'_, io::Result<BoxedStream>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }
}

/// Commits `records` to a new log. They start at position 1.
async fn commit(records: Vec<LogRecord>) -> (tempfile::TempDir, Raft) {
    let directory = tempfile::tempdir().unwrap();
    let system: Arc<dyn System> = Arc::new(RealSystem);
    titan_store::journal::BatchJournal::open(&system, directory.path(), |_, _| {}).unwrap().sync().unwrap();
    let config = RaftConfig { id: 1, replicas: vec![1], seed: 0 };
    let (raft, tasks) = titan_raft::start(config, Arc::new(SingleReplica(directory.path().into()))).unwrap();
    system.spawn_thread("raft", tasks.storage).unwrap();
    tokio::spawn(tasks.network);
    let record_count = 1 + records.len() as u64;
    raft.wait_for_leadership().await.propose(records);
    raft.status().wait_for(|status| status.committed_count == record_count).await.unwrap();
    (directory, raft)
}

fn attempt(number: u32) -> AttemptId {
    AttemptId { epoch: Epoch(1), number }
}

fn capture(records: &[(CaptureChannel, &str)]) -> Vec<u8> {
    let encode = |(channel, text): &(_, &str)| [&encode_header(*channel, text.len() as u32), text.as_bytes()].concat();
    records.iter().flat_map(encode).collect()
}

fn chunk(attempt_number: u32, offset: usize, body: &[u8]) -> LogRecord {
    let header = encode_result_chunk_header(attempt(attempt_number), offset as u64).into();
    LogRecord { header, body: Bytes::copy_from_slice(body) }
}

fn entries(entries: &[JournalEntry]) -> LogRecord {
    LogRecord { header: encode_entries_header(entries).unwrap().into(), body: Bytes::new() }
}

/// Returns the entry that assigns the attempt `number` to a task of the job `number`.
fn assignment(number: u32) -> JournalEntry {
    let task = TaskId { job: JobId(number), index: 0 };
    let record = ManagerRecord::AttemptAssigned { task, attempt: attempt(number), host: HostId(0) };
    JournalEntry::Manager { record, at_ms: 0 }
}

/// Returns the records that a stream from `position` carries.
fn select(base_dir: &Path, raft: &Raft, selection: LogSelection, position: u64) -> Vec<LogRecord> {
    let mut filter = LogFilter::new(
        selection,
        BTreeMap::new(),
        LoggedResults::new(std::sync::Arc::new(raft.clone()), &Arc::default()),
    );
    filter.read_history(base_dir, raft).unwrap();
    raft.read(position, usize::MAX).unwrap().iter().filter_map(|record| filter.apply(record).unwrap()).collect()
}

#[tokio::test]
async fn output_ends_at_first_file_wherever_chunks_and_stream_start() {
    let output = capture(&[(Stdout, "out"), (Stderr, ""), (Stderr, "error")]);
    let result = [output.clone(), capture(&[(Entry, "name"), (Content, "\x01\x01\0\0\0x")])].concat();
    for chunk_bytes in [1, 4, 7, output.len(), result.len()] {
        let chunks = result.chunks(chunk_bytes).enumerate().map(|(index, body)| chunk(1, index * chunk_bytes, body));
        let (directory, raft) = commit(chunks.collect()).await;
        for skipped_count in 0..result.len().div_ceil(chunk_bytes) {
            let selection = LogSelection::new(ResultPart::Output, FileLists::Included);
            let records = select(directory.path(), &raft, selection, 1 + skipped_count as u64);
            let bytes: Vec<u8> = records.into_iter().flat_map(|record| record.body).collect();
            assert_eq!(bytes, output.get(skipped_count * chunk_bytes..).unwrap_or_default(), "{chunk_bytes}");
        }
    }
}

#[tokio::test]
async fn each_job_gets_its_part_and_unknown_attempt_gets_largest_part() {
    let output = capture(&[(Stdout, "out")]);
    let result = [output.clone(), capture(&[(Entry, "name")])].concat();
    let chunks = (1..=4).map(|number| chunk(number, 0, &result));
    let (directory, raft) = commit([entries(&[1, 2, 3].map(assignment))].into_iter().chain(chunks).collect()).await;
    let results_by_job = [(JobId(1), ResultPart::Output), (JobId(2), ResultPart::Nothing)].into();
    let selection = LogSelection { results_by_job, ..LogSelection::EVERYTHING };
    // The stream starts after the assignments.
    let records = select(directory.path(), &raft, selection, 2);
    assert_eq!(records, [chunk(1, 0, &output), chunk(3, 0, &result), chunk(4, 0, &result)]);
}

#[tokio::test]
async fn file_lists_are_sent_only_if_selected() {
    let file_list = JournalEntry::FilesCommitted { task: TaskId { job: JobId(0), index: 0 }, files: Vec::new() };
    let record = entries(&[file_list, assignment(1)]);
    let (directory, raft) = commit(vec![record.clone(), chunk(1, 0, b"x")]).await;
    let select = |file_lists| select(directory.path(), &raft, LogSelection::new(ResultPart::Nothing, file_lists), 1);
    assert_eq!(select(FileLists::Included), [record]);
    assert_eq!(select(FileLists::Omitted), [entries(&[assignment(1)])]);
}

#[tokio::test]
async fn overlapping_chunks_of_two_leaders_are_read_once() {
    let chunks = [(0, "abcd"), (1, "b"), (2, "cdef"), (9, "after a gap")];
    let (_directory, raft) = commit(chunks.map(|(offset, text)| chunk(1, offset, text.as_bytes())).into()).await;
    let mut results = LoggedResults::new(std::sync::Arc::new(raft), &Arc::default());
    results.catch_up().unwrap();
    let mut buffer = [0; 5];
    assert!(results.read_at(attempt(1), 1, &mut buffer).unwrap());
    assert_eq!(&buffer, b"bcdef");
    assert!(!results.read_at(attempt(1), 9, &mut buffer).unwrap());
}
