//! Service logs, stored in the batch directory. Each replica of a service runs as a task, and is identified by its task
//! ID. It has a current log file and one rotated file, both of bounded size.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use titan_proto::id::{JobId, TaskId};

use super::progress::ServiceLogTail;

/// Subdirectory of the batch directory that holds the logs.
const LOGS_DIR: &str = "services";
/// Size at which a log file is rotated.
const MAX_FILE_BYTES: u64 = 8 << 20;
/// Maximum size of one log tail that is sent to a remote client.
const MAX_TAIL_BYTES: u64 = 16 << 10;
/// Maximum combined size of a batch's log tails.
const MAX_TOTAL_TAIL_BYTES: u64 = 1 << 20;

/// Writes the output of a batch's service replicas to their log files.
#[derive(Debug)]
pub struct ServiceLogWriter {
    dir: PathBuf,
    /// The current log file of each replica, and its length.
    open_files: BTreeMap<TaskId, (File, u64)>,
}

impl ServiceLogWriter {
    pub fn new(batch_dir: &Path) -> Self {
        Self { dir: batch_dir.join(LOGS_DIR), open_files: BTreeMap::new() }
    }

    /// Appends to a replica's log. `omitted_bytes` is the amount of output that was dropped before `text`.
    pub fn write(&mut self, task: TaskId, text: &[u8], omitted_bytes: u64) -> io::Result<()> {
        if self.open_files.get(&task).is_none_or(|(_, file_bytes)| *file_bytes >= MAX_FILE_BYTES) {
            let log_file = self.open_or_rotate(task)?;
            self.open_files.insert(task, log_file);
        }
        let Some((file, file_bytes)) = self.open_files.get_mut(&task) else { return Ok(()) };
        let gap_notice = if omitted_bytes > 0 { format!("\n[{omitted_bytes} bytes omitted]\n") } else { String::new() };
        *file_bytes += (gap_notice.len() + text.len()) as u64;
        file.write_all(&[gap_notice.as_bytes(), text].concat())
    }

    /// Opens a replica's current log file, after rotating it if it is full. Returns the file and its length.
    fn open_or_rotate(&self, task: TaskId) -> io::Result<(File, u64)> {
        fs_err::create_dir_all(&self.dir)?;
        let [rotated_path, current_path] = log_paths_in(&self.dir, task);
        if fs::metadata(&current_path).is_ok_and(|metadata| metadata.len() >= MAX_FILE_BYTES) {
            fs_err::rename(&current_path, rotated_path)?;
        }
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(current_path)?;
        let file_bytes = file.metadata()?.len();
        Ok((file, file_bytes))
    }
}

/// Returns the paths of a replica's rotated and current log files, in that order. Either may be missing.
pub fn log_paths(batch_dir: &Path, task: TaskId) -> [PathBuf; 2] {
    log_paths_in(&batch_dir.join(LOGS_DIR), task)
}

/// Returns the tail of each replica's log. Empty logs are omitted.
pub fn read_tails(batch_dir: &Path) -> Vec<ServiceLogTail> {
    let tasks = tasks_with_logs(batch_dir);
    let max_bytes = MAX_TAIL_BYTES.min(MAX_TOTAL_TAIL_BYTES / tasks.len().max(1) as u64);
    let read_tail = |task: &TaskId| {
        let [(_, rotated_tail), (file_bytes, current_tail)] =
            log_paths(batch_dir, *task).map(|path| read_file_tail(&path, max_bytes).unwrap_or_default());
        let rotated_tail_bytes = rotated_tail.len().min((max_bytes as usize).saturating_sub(current_tail.len()));
        let bytes = [&rotated_tail[rotated_tail.len() - rotated_tail_bytes..], &current_tail].concat();
        let to_text =
            |chunk: std::str::Utf8Chunk<'_>| format!("{}{}", chunk.valid(), "?".repeat(chunk.invalid().len()));
        let tail = bytes.utf8_chunks().map(to_text).collect();
        ServiceLogTail { job: task.job.0, task: task.index, file_bytes, tail }
    };
    tasks.iter().map(read_tail).filter(|log| !log.tail.is_empty()).collect()
}

/// Appends the tails that the hosts of a detached batch have reported to the local logs.
pub fn append_tails(batch_dir: &Path, tails: &[ServiceLogTail]) -> io::Result<()> {
    let mut writer = ServiceLogWriter::new(batch_dir);
    for ServiceLogTail { job, task, file_bytes, tail } in tails {
        let omitted_bytes = file_bytes.saturating_sub(tail.len() as u64);
        writer.write(TaskId { job: JobId(*job), index: *task }, tail.as_bytes(), omitted_bytes)?;
    }
    Ok(())
}

fn tasks_with_logs(batch_dir: &Path) -> BTreeSet<TaskId> {
    let parse_name = |name: &str| {
        let mut numbers = name.split('.').map(|part| part.parse().ok());
        Some(TaskId { job: JobId(numbers.next()??), index: numbers.next()?? })
    };
    // The directory exists only once a service has printed something.
    let entries = fs::read_dir(batch_dir.join(LOGS_DIR)).into_iter().flatten().flatten();
    entries.filter_map(|entry| parse_name(entry.file_name().to_str()?)).collect()
}

/// Returns a file's length and its last `max_bytes` bytes.
fn read_file_tail(path: &Path, max_bytes: u64) -> io::Result<(u64, Vec<u8>)> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(max_bytes)))?;
    let mut bytes = Vec::new();
    file.take(max_bytes.min(length)).read_to_end(&mut bytes)?;
    Ok((length, bytes))
}

fn log_paths_in(dir: &Path, task: TaskId) -> [PathBuf; 2] {
    ["1.log", "log"].map(|extension| dir.join(format!("{task}.{extension}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_spans_rotated_file_and_replaces_invalid_utf8() {
        let batch_dir = tempfile::tempdir().unwrap();
        let task = TaskId { job: JobId(1), index: 0 };
        let mut writer = ServiceLogWriter::new(batch_dir.path());
        writer.write(task, &vec![b'x'; MAX_FILE_BYTES as usize], 0).unwrap();
        writer.write(task, b"caf\xe9\n", 0).unwrap();
        let [log] = <[ServiceLogTail; 1]>::try_from(read_tails(batch_dir.path())).unwrap();
        assert_eq!((log.file_bytes, log.tail.len() as u64), (5, MAX_TAIL_BYTES));
        assert!(log.tail.ends_with("xxcaf?\n"));
    }

    #[test]
    fn appended_tail_follows_local_log_and_marks_gap() {
        let [remote_dir, local_dir] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let task = TaskId { job: JobId(2), index: 1 };
        let tail = "x".repeat(MAX_TAIL_BYTES as usize);
        ServiceLogWriter::new(local_dir.path()).write(task, b"before", 0).unwrap();
        ServiceLogWriter::new(remote_dir.path()).write(task, format!("gap{tail}").as_bytes(), 0).unwrap();
        append_tails(local_dir.path(), &read_tails(remote_dir.path())).unwrap();
        let [_, current_path] = log_paths(local_dir.path(), task);
        assert_eq!(fs::read_to_string(current_path).unwrap(), format!("before\n[3 bytes omitted]\n{tail}"));
    }

    #[test]
    fn rotation_bounds_log_and_keeps_latest_output() {
        let batch_dir = tempfile::tempdir().unwrap();
        let task = TaskId { job: JobId(1), index: 0 };
        let chunk = vec![b'x'; 1 << 20];
        let mut writer = ServiceLogWriter::new(batch_dir.path());
        for _ in 0..20 {
            writer.write(task, &chunk, 0).unwrap();
        }
        writer = ServiceLogWriter::new(batch_dir.path());
        writer.write(task, b"the end", 7).unwrap();
        let [rotated_contents, current_contents] =
            log_paths(batch_dir.path(), task).map(|path| fs::read(path).unwrap());
        assert_eq!(rotated_contents.len() as u64, MAX_FILE_BYTES);
        assert!(current_contents.len() < 8 << 20 && current_contents.ends_with(b"\n[7 bytes omitted]\nthe end"));
    }
}
