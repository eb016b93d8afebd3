//! Tests of the results file. The simulation and `tests/cli/hosts/absences.rs` test how the results reach a manager.

use std::cell::Cell;
use std::path::Path;
use std::{fs, io};

use tempfile::TempDir;
use titan_proto::capture::{CaptureChannel, encode_header};
use titan_proto::id::{Epoch, JobId};
use titan_proto::message::ResultSummary;

use super::*;
use crate::core::UnacknowledgedAttempt;

/// A location in which no file can be created while `is_full` is set.
struct LimitedLocation {
    cache_dir: TempDir,
    is_full: Cell<bool>,
}

impl LimitedLocation {
    fn new() -> Self {
        Self { cache_dir: TempDir::new().unwrap(), is_full: Cell::new(false) }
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
        if self.is_full.get() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        fs::create_dir_all(self.results_dir()).map(|()| self.results_dir())
    }

    fn retain_outputs(&self, _: TaskId, _: AttemptId, _: &[Vec<u8>]) -> io::Result<Vec<PathBuf>> {
        Ok(Vec::new())
    }
}

fn attempt(number: u32) -> AttemptId {
    AttemptId { epoch: Epoch(1), number }
}

/// Returns an attempt that has completed with `result`.
fn completed(number: u32, result: &[u8]) -> UnacknowledgedAttempt {
    let outcome = AttemptOutcome::Completed(ResultSummary {
        size_bytes: result.len() as u64,
        crc: crc32fast::hash(result),
        run_time_us: 3,
    });
    UnacknowledgedAttempt {
        attempt: attempt(number),
        task: TaskId { job: JobId(0), index: number },
        kernel_result: Bytes::new(),
        outcome_message: ToManager::Finished { attempt: attempt(number), outcome, process: None },
        notices: Vec::new(),
        is_wanted: true,
    }
}

/// Returns the stored output of each attempt in a file, or the first damage.
fn read_outputs(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    let (file, index) = ResultFile::open(path.to_owned()).ok_or(io::ErrorKind::Unsupported)?;
    let read_output = |stored: &StoredAttempt| {
        let mut reader = AttemptReader::new(stored);
        let mut output = Vec::new();
        while let Some(StoredChunk::Output { offset, data }) = reader.next_chunk(&file, stored)? {
            assert_eq!(offset, stored.first_offset + output.len() as u64);
            output.extend(data);
        }
        Ok(output)
    };
    index.damage.map_or_else(|| index.attempts.iter().map(read_output).collect(), Err)
}

#[test]
fn interleaved_results_are_read_back() {
    let location = LimitedLocation::new();
    let large_output: Vec<u8> = (0..3_000_000).map(|index| (index % 251) as u8).collect();
    let mut writer = ResultFileWriter::new(&location, "agent");
    writer.start_output(attempt(1), 5);
    writer.write_output(attempt(1), b"one ");
    writer.write_output(attempt(2), &large_output);
    writer.write_output(attempt(1), b"two");
    writer.write_outcome(completed(1, b"zero one two"));
    writer.write_outcome(completed(2, &large_output));
    assert!(ResultFile::open(location.only_file()).is_none(), "the file is not complete yet");
    writer.finish().unwrap();

    let (_, ResultIndex { attempts, .. }) = ResultFile::open(location.only_file()).unwrap();
    assert_eq!(attempts.iter().map(|stored| stored.first_offset).collect::<Vec<_>>(), [5, 0]);
    assert_eq!(attempts[1].finished, completed(2, &large_output));
    assert!(read_outputs(&location.only_file()).unwrap() == [&b"one two"[..], &large_output]);
}

#[test]
fn result_that_does_not_fit_is_stored_as_stopped_with_a_warning() {
    let location = LimitedLocation::new();
    let mut writer = ResultFileWriter::new(&location, "agent");
    location.is_full.set(true);
    writer.write_output(attempt(1), b"does not fit");
    location.is_full.set(false);
    writer.write_output(attempt(2), b"fits");
    writer.write_outcome(completed(1, b"does not fit"));
    writer.write_outcome(completed(2, b"fits"));
    assert_eq!(writer.finish().unwrap_err().kind(), io::ErrorKind::StorageFull);

    let (_, ResultIndex { attempts, .. }) = ResultFile::open(location.only_file()).unwrap();
    let stopped = ToManager::Finished { attempt: attempt(1), outcome: AttemptOutcome::Cancelled, process: None };
    assert_eq!(attempts[0].finished.outcome_message, stopped);
    assert!(matches!(attempts[0].finished.notices[..], [ToManager::Warning { .. }]));
    assert_eq!(attempts[1].finished, completed(2, b"fits"));
    assert_eq!(read_outputs(&location.only_file()).unwrap(), [&b""[..], b"fits"]);
}

#[test]
fn unwanted_results_leave_no_file() {
    let location = LimitedLocation::new();
    let mut writer = ResultFileWriter::new(&location, "agent");
    writer.write_output(attempt(1), b"output of a cancelled task");
    writer.write_outcome(UnacknowledgedAttempt { is_wanted: false, ..completed(1, b"") });
    writer.finish().unwrap();
    assert_eq!(fs::read_dir(location.cache_dir.path()).unwrap().count(), 0);
}

/// Stores a result with an output file, of which the manager has `received_bytes`. The file's content is not
/// copied. Returns the location, the path of the output file and the result.
fn store_with_output_file(received_bytes: usize) -> (LimitedLocation, PathBuf, Vec<u8>) {
    const CONTENT: &[u8] = b"the content of an output file";
    let location = LimitedLocation::new();
    let output_path = location.cache_dir.path().join("batch/0.1_1-1/out");
    fs::create_dir_all(output_path.parent().unwrap()).unwrap();
    fs::write(&output_path, CONTENT).unwrap();
    let mut result = b"before".to_vec();
    let extent =
        OutputFileExtent { offset: 6, path: b"out".to_vec(), size_bytes: CONTENT.len() as u64, record_bytes: 10 };
    for content in CONTENT.chunks(10) {
        result.extend([&encode_header(CaptureChannel::Content, content.len() as u32)[..], content].concat());
    }
    result.extend(b"after");
    let mut writer = ResultFileWriter::new(&location, "agent");
    writer.add_output_file(attempt(1), extent);
    writer.start_output(attempt(1), received_bytes as u64);
    for data in result[received_bytes..].chunks(7) {
        writer.write_output(attempt(1), data);
    }
    writer.write_outcome(completed(1, &result));
    writer.finish().unwrap();
    assert!(!fs::read(location.only_file()).unwrap().windows(10).any(|window| window == &CONTENT[10..20]));
    (location, output_path, result)
}

#[test]
fn output_file_is_read_back_from_any_offset_without_a_copy() {
    let (.., result) = store_with_output_file(0);
    for received_bytes in 0..=result.len() {
        let (location, ..) = store_with_output_file(received_bytes);
        assert_eq!(read_outputs(&location.only_file()).unwrap(), [&result[received_bytes..]], "{received_bytes}");
    }
}

#[test]
fn damage_to_any_byte_never_yields_a_wrong_result() {
    // The checksum of the whole result is of no use if the manager has its start.
    let (location, output_path, result) = store_with_output_file(1);
    for path in [location.only_file(), output_path] {
        let bytes = fs::read(&path).unwrap();
        for index in 0..bytes.len() {
            fs::write(&path, &bytes[..index]).unwrap();
            assert!(read_outputs(&location.only_file()).is_err(), "{index} bytes of {}", path.display());
            let mut changed_bytes = bytes.clone();
            changed_bytes[index] ^= 0x10;
            fs::write(&path, changed_bytes).unwrap();
            // The checksum of absent data has no effect.
            let outputs = read_outputs(&location.only_file());
            assert!(outputs.is_err() || outputs.unwrap() == [&result[1..]], "byte {index} of {}", path.display());
        }
        fs::write(&path, bytes).unwrap();
    }
}
