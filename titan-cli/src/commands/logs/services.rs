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
pub(super) struct ServiceLogs(Vec<ReplicaLogPrinter>);

/// Incrementally prints the log of one service replica.
struct ReplicaLogPrinter {
    task: TaskId,
    /// Label that precedes each line to distinguish replicas. Empty if there is only one replica.
    prefix: String,
    /// The local log file that is being read. `None` until it has been opened.
    file: Option<File>,
    /// Length of the remote log at the previous poll. Only used for detached batches.
    previous_remote_len: u64,
    /// Output that has been read but not printed. Between polls, this is the last line if it has no newline yet.
    unprinted_output: Vec<u8>,
}

impl ServiceLogs {
    /// Finds the service logs of `tasks`, which are pairs of ID and label. Returns `None` if no task has a log.
    pub(super) fn find(batch_dir: &Path, tasks: impl Iterator<Item = (TaskId, String)>) -> Option<Self> {
        let progress = BatchProgress::read(batch_dir);
        let has_log = |task: TaskId| {
            log_paths(batch_dir, task).iter().any(|path| path.exists())
                || progress.iter().any(|progress| find_remote_tail(progress, task).is_some())
        };
        let new_printer = |(task, label): (TaskId, String)| ReplicaLogPrinter {
            task,
            prefix: label,
            file: None,
            previous_remote_len: 0,
            unprinted_output: Vec::new(),
        };
        let mut printers: Vec<ReplicaLogPrinter> = tasks.filter(|(task, _)| has_log(*task)).map(new_printer).collect();
        if let [only_printer] = &mut printers[..] {
            only_printer.prefix.clear();
        }
        (!printers.is_empty()).then_some(Self(printers))
    }

    /// Prints the output that was appended since the last call. On the last poll, also prints any unterminated line.
    pub(super) fn print_new_output(
        &mut self,
        batch_dir: &Path,
        as_json: bool,
        is_last_poll: bool,
    ) -> Result<(), CliError> {
        let progress = BatchProgress::read(batch_dir).unwrap_or_default();
        self.0.iter_mut().try_for_each(|printer| match find_remote_tail(&progress, printer.task) {
            Some(remote_tail) => printer.print_from_remote_tail(remote_tail, as_json, is_last_poll),
            None => printer.print_from_files(batch_dir, as_json, is_last_poll),
        })
    }
}

/// Returns the tail (the last bytes) of a replica's log, as reported by the hosts of a detached batch.
fn find_remote_tail(progress: &BatchProgress, task: TaskId) -> Option<&ServiceLogTail> {
    progress.logs.iter().find(|log| (log.job, log.task) == (task.job.0, task.index))
}

impl ReplicaLogPrinter {
    /// Prints new output from the log files in the local batch directory.
    fn print_from_files(&mut self, batch_dir: &Path, as_json: bool, is_last_poll: bool) -> Result<(), CliError> {
        let [rotated_path, current_path] = log_paths(batch_dir, self.task);
        if self.file.is_none() {
            // Start with the older, rotated part of the log, if there is one.
            self.file = File::open(rotated_path).ok();
            self.read_and_print(as_json)?;
            self.file = File::open(&current_path).ok();
        }
        self.read_and_print(as_json)?;
        // If the path now has a different inode, the log was rotated, so switch to the new file.
        let inode = |file: &File| file.metadata().map(|metadata| metadata.ino()).ok();
        let new_file =
            File::open(&current_path).ok().filter(|new_file| self.file.as_ref().and_then(inode) != inode(new_file));
        if new_file.is_some() {
            self.file = new_file;
            self.read_and_print(as_json)?;
        }
        self.flush_if_last_poll(as_json, is_last_poll)
    }

    /// Prints the part of a remote log's tail that has not been printed yet.
    ///
    /// The log may be shorter than at the previous poll, for example if the replica restarted on another host. In that
    /// case, the entire tail is printed.
    fn print_from_remote_tail(
        &mut self,
        remote_tail: &ServiceLogTail,
        as_json: bool,
        is_last_poll: bool,
    ) -> Result<(), CliError> {
        let ServiceLogTail { file_bytes, tail, .. } = remote_tail;
        let appended_len = if self.previous_remote_len > *file_bytes || self.previous_remote_len == 0 {
            tail.len() as u64
        } else {
            file_bytes - self.previous_remote_len
        };
        let unprinted_start = tail.len() - (appended_len as usize).min(tail.len());
        if appended_len > tail.len() as u64 {
            let omitted_bytes = appended_len - tail.len() as u64;
            self.unprinted_output.extend_from_slice(format!("\n[{omitted_bytes} bytes omitted]\n").as_bytes());
        }
        self.unprinted_output.extend_from_slice(&tail.as_bytes()[unprinted_start..]);
        self.previous_remote_len = *file_bytes;
        self.print_complete_lines(as_json)?;
        self.flush_if_last_poll(as_json, is_last_poll)
    }

    /// Prints the unterminated last line if no more output will be read.
    fn flush_if_last_poll(&mut self, as_json: bool, is_last_poll: bool) -> Result<(), CliError> {
        if is_last_poll && !self.unprinted_output.is_empty() {
            let partial_line = std::mem::take(&mut self.unprinted_output);
            self.print_lines(&partial_line, as_json)?;
        }
        Ok(())
    }

    /// Prints the complete lines in the buffer, and keeps the remainder.
    fn print_complete_lines(&mut self, as_json: bool) -> Result<(), CliError> {
        let complete_len =
            self.unprinted_output.iter().rposition(|byte| *byte == b'\n').map_or(0, |last_newline| last_newline + 1);
        let partial_line = self.unprinted_output.split_off(complete_len);
        let lines = std::mem::replace(&mut self.unprinted_output, partial_line);
        self.print_lines(&lines, as_json)
    }

    /// Reads the open log file to its end, and prints the complete lines.
    fn read_and_print(&mut self, as_json: bool) -> Result<(), CliError> {
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        while let Some(file) = &mut self.file {
            let length = file.read(&mut buffer).map_err(|error| read_error(&error))?;
            if length == 0 {
                break;
            }
            self.unprinted_output.extend_from_slice(&buffer[..length]);
            self.print_complete_lines(as_json)?;
        }
        Ok(())
    }

    fn print_lines(&self, lines: &[u8], as_json: bool) -> Result<(), CliError> {
        if as_json && !lines.is_empty() {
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
