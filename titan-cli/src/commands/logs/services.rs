//! Prints service logs, which may grow and be rotated while the batch is running.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde_json::json;
use titan_config::text::printable;
use titan_proto::id::TaskId;
use titan_store::progress::{BatchProgress, ServiceLogTail};
use titan_store::service_logs::log_paths;

use super::{READ_BUFFER_BYTES, read_error};
use crate::exit::CliError;
use crate::stdio::print;

/// The logs of a service's replicas.
pub(super) struct ServiceLogs(Vec<ReplicaLogTail>);

/// Incrementally prints the log of one service replica.
struct ReplicaLogTail {
    task: TaskId,
    /// Label that precedes each line to distinguish replicas. Empty if there is only one replica.
    prefix: String,
    file: Option<File>,
    /// Length of the remote log at the previous poll. Only used for detached batches.
    last_seen_bytes: u64,
    /// Buffered output that does not end in a newline yet.
    partial_line: Vec<u8>,
}

impl ServiceLogs {
    /// Finds the service logs of `tasks`, which are pairs of ID and label. Returns `None` if no task has a log.
    pub(super) fn find(batch_dir: &Path, tasks: impl Iterator<Item = (TaskId, String)>) -> Option<Self> {
        let progress = BatchProgress::read(batch_dir);
        let has_log = |task: TaskId| {
            log_paths(batch_dir, task).iter().any(|file| file.exists())
                || progress.iter().any(|progress| find_remote_tail(progress, task).is_some())
        };
        let new_log = |(task, label): (TaskId, String)| ReplicaLogTail {
            task,
            prefix: label,
            file: None,
            last_seen_bytes: 0,
            partial_line: Vec::new(),
        };
        let mut logs: Vec<ReplicaLogTail> = tasks.filter(|(task, _)| has_log(*task)).map(new_log).collect();
        if let [only_log] = &mut logs[..] {
            only_log.prefix.clear();
        }
        (!logs.is_empty()).then_some(Self(logs))
    }

    /// Prints the output that was appended since the last call. On the last poll, also prints any unterminated line.
    pub(super) fn print_new_output(
        &mut self,
        batch_dir: &Path,
        json: bool,
        is_last_poll: bool,
    ) -> Result<(), CliError> {
        let progress = BatchProgress::read(batch_dir).unwrap_or_default();
        self.0.iter_mut().try_for_each(|log| match find_remote_tail(&progress, log.task) {
            Some(remote_tail) => log.print_from_remote_tail(remote_tail, json, is_last_poll),
            None => log.print_from_files(batch_dir, json, is_last_poll),
        })
    }
}

/// Returns the tail of a replica's log, as reported by the hosts of a detached batch.
fn find_remote_tail(progress: &BatchProgress, task: TaskId) -> Option<&ServiceLogTail> {
    progress.logs.iter().find(|log| (log.job, log.task) == (task.job.0, task.index))
}

impl ReplicaLogTail {
    fn print_from_files(&mut self, batch_dir: &Path, json: bool, is_last_poll: bool) -> Result<(), CliError> {
        let [rotated_path, current_path] = log_paths(batch_dir, self.task);
        if self.file.is_none() {
            self.file = File::open(rotated_path).ok();
            self.read_and_print(json)?;
            self.file = File::open(&current_path).ok();
        }
        self.read_and_print(json)?;
        // If the path now has a different inode, the log was rotated, so switch to the new file.
        let inode = |file: &File| file.metadata().map(|metadata| metadata.ino()).ok();
        let new_file =
            File::open(&current_path).ok().filter(|new_file| self.file.as_ref().and_then(inode) != inode(new_file));
        if new_file.is_some() {
            self.file = new_file;
            self.read_and_print(json)?;
        }
        self.flush_if_last_poll(json, is_last_poll)
    }

    /// Prints the part of a remote log's tail that has not been printed yet.
    ///
    /// The log may be shorter than at the previous poll, for example if the replica restarted on another host. In that
    /// case, the entire tail is printed.
    fn print_from_remote_tail(
        &mut self,
        remote_tail: &ServiceLogTail,
        json: bool,
        is_last_poll: bool,
    ) -> Result<(), CliError> {
        let ServiceLogTail { bytes, tail, .. } = remote_tail;
        let new_bytes = if self.last_seen_bytes > *bytes || self.last_seen_bytes == 0 {
            tail.len() as u64
        } else {
            bytes - self.last_seen_bytes
        };
        let new_start = tail.len() - (new_bytes as usize).min(tail.len());
        if new_bytes > tail.len() as u64 {
            let omitted_bytes = new_bytes - tail.len() as u64;
            self.partial_line.extend_from_slice(format!("\n[{omitted_bytes} bytes omitted]\n").as_bytes());
        }
        self.partial_line.extend_from_slice(&tail.as_bytes()[new_start..]);
        self.last_seen_bytes = *bytes;
        self.print_complete_lines(json)?;
        self.flush_if_last_poll(json, is_last_poll)
    }

    /// Prints the unterminated last line if no more output will be read.
    fn flush_if_last_poll(&mut self, json: bool, is_last_poll: bool) -> Result<(), CliError> {
        if is_last_poll && !self.partial_line.is_empty() {
            let partial_line = std::mem::take(&mut self.partial_line);
            self.print_lines(&partial_line, json)?;
        }
        Ok(())
    }

    /// Prints the complete lines in the buffer, and keeps the remainder.
    fn print_complete_lines(&mut self, json: bool) -> Result<(), CliError> {
        let complete_len =
            self.partial_line.iter().rposition(|byte| *byte == b'\n').map_or(0, |last_newline| last_newline + 1);
        let partial_line = self.partial_line.split_off(complete_len);
        let lines = std::mem::replace(&mut self.partial_line, partial_line);
        self.print_lines(&lines, json)
    }

    fn read_and_print(&mut self, json: bool) -> Result<(), CliError> {
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        while let Some(file) = &mut self.file {
            let length = file.read(&mut buffer).map_err(|error| read_error(&error))?;
            if length == 0 {
                break;
            }
            self.partial_line.extend_from_slice(&buffer[..length]);
            self.print_complete_lines(json)?;
        }
        Ok(())
    }

    fn print_lines(&self, lines: &[u8], json: bool) -> Result<(), CliError> {
        if json && !lines.is_empty() {
            let text = titan_lifecycle::logs::task_json::bytes_to_json(lines);
            let object = json!({ "job": self.task.job.0, "task": self.task.index, "stream": "log", "text": text });
            return crate::stdio::print_json("output", object).map(drop);
        }
        if self.prefix.is_empty() {
            return print(lines).map(drop);
        }
        let prefix = format!("{} | ", printable(&self.prefix));
        let prefixed_lines: Vec<u8> =
            lines.split_inclusive(|byte| *byte == b'\n').flat_map(|line| [prefix.as_bytes(), line].concat()).collect();
        print(prefixed_lines).map(drop)
    }
}
