//! Tests of the results file. The simulation and `tests/cli/absences.rs` test how the results reach a manager.

use std::cell::Cell;
use std::{fs, io};

use tempfile::TempDir;
use titan_proto::id::{Epoch, JobId};
use titan_proto::message::ResultSummary;

use super::*;
use crate::core::UnacknowledgedAttempt;

/// A location with room for `free_bytes` of data.
struct LimitedLocation {
    cache_dir: TempDir,
    free_bytes: Cell<u64>,
}

impl LimitedLocation {
    fn new(free_bytes: u64) -> Self {
        Self { cache_dir: TempDir::new().unwrap(), free_bytes: Cell::new(free_bytes) }
    }

    fn results_dir(&self) -> PathBuf {
        self.cache_dir.path().join("batch/results")
    }

    fn only_file(&self) -> PathBuf {
        let [path] = Vec::from_iter(titan_fs::cache::dir_entries(&self.results_dir())).try_into().unwrap();
        path
    }
}

impl ResultLocation for LimitedLocation {
    fn create_dir(&self) -> io::Result<PathBuf> {
        fs::create_dir_all(self.results_dir()).map(|()| self.results_dir())
    }

    fn reserve(&self, bytes: u64) -> io::Result<()> {
        self.free_bytes.set(self.free_bytes.get().checked_sub(bytes).ok_or(io::ErrorKind::StorageFull)?);
        Ok(())
    }
}

fn attempt(number: u32) -> AttemptId {
    AttemptId { epoch: Epoch(1), number }
}

fn completed(number: u32) -> UnacknowledgedAttempt {
    let outcome = AttemptOutcome::Completed(ResultSummary { size_bytes: 1, crc: 2, run_time_us: 3 });
    UnacknowledgedAttempt {
        attempt: attempt(number),
        task: TaskId { job: JobId(0), index: number },
        kernel_result: Bytes::new(),
        outcome_message: ToManager::Finished { attempt: attempt(number), outcome, process: None },
        notices: Vec::new(),
        is_wanted: true,
    }
}

fn read_output(file: &ResultFile, stored: &StoredAttempt) -> Vec<u8> {
    let read_part = |part: &StoredPart| match part {
        StoredPart::Output { range, .. } => file.read(range.clone()).unwrap(),
        _ => Vec::new(),
    };
    stored.parts.iter().flat_map(read_part).collect()
}

#[test]
fn interleaved_results_are_read_back() {
    let location = LimitedLocation::new(u64::MAX);
    let large_output: Vec<u8> = (0..3_000_000).map(|index| (index % 251) as u8).collect();
    let mut writer = ResultFileWriter::new(&location, "agent");
    writer.start_output(attempt(1), 100);
    writer.write_output(attempt(1), b"one ");
    writer.write_output(attempt(2), &large_output);
    writer.write_output(attempt(1), b"two");
    writer.write_outcome(completed(1));
    writer.write_outcome(completed(2));
    assert!(ResultFile::open(location.only_file()).is_none(), "the file is not complete yet");
    writer.finish().unwrap();

    let (file, attempts) = ResultFile::open(location.only_file()).unwrap();
    assert_eq!(attempts.iter().map(|stored| stored.first_offset).collect::<Vec<_>>(), [100, 0]);
    assert_eq!(read_output(&file, &attempts[0]), b"one two");
    assert!(read_output(&file, &attempts[1]) == large_output);
    assert_eq!(attempts[1].finished.outcome_message, completed(2).outcome_message);
}

#[test]
fn result_past_the_limit_is_stored_as_stopped() {
    let location = LimitedLocation::new(10);
    let mut writer = ResultFileWriter::new(&location, "agent");
    writer.write_output(attempt(1), b"more than ten bytes");
    writer.write_output(attempt(2), b"fits");
    writer.write_outcome(completed(1));
    writer.write_outcome(completed(2));
    assert_eq!(writer.finish().unwrap_err().kind(), io::ErrorKind::StorageFull);

    let (file, attempts) = ResultFile::open(location.only_file()).unwrap();
    let stopped = ToManager::Finished { attempt: attempt(1), outcome: AttemptOutcome::Cancelled, process: None };
    assert_eq!(attempts[0].finished.outcome_message, stopped);
    assert_eq!(attempts[1].finished.outcome_message, completed(2).outcome_message);
    assert_eq!(read_output(&file, &attempts[1]), b"fits");
}

#[test]
fn unwanted_results_leave_no_file() {
    let location = LimitedLocation::new(u64::MAX);
    let mut writer = ResultFileWriter::new(&location, "agent");
    writer.write_output(attempt(1), b"output of a cancelled task");
    writer.write_outcome(UnacknowledgedAttempt { is_wanted: false, ..completed(1) });
    writer.finish().unwrap();
    assert_eq!(fs::read_dir(location.cache_dir.path()).unwrap().count(), 0);
}

#[test]
fn truncated_file_offers_no_result() {
    let location = LimitedLocation::new(u64::MAX);
    let mut writer = ResultFileWriter::new(&location, "agent");
    writer.write_output(attempt(1), b"output");
    writer.write_outcome(completed(1));
    writer.finish().unwrap();
    let path = location.only_file();
    let bytes = fs::read(&path).unwrap();
    for length in 0..bytes.len() {
        fs::write(&path, &bytes[..length]).unwrap();
        assert!(ResultFile::open(path.clone()).is_none_or(|(_, attempts)| attempts.is_empty()), "{length} bytes");
    }
}
