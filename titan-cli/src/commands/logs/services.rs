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
    id: String,
    /// Whether each line starts with `id`, to distinguish replicas.
    has_prefix: bool,
    /// The local log file that is being read. `None` until it has been opened.
    file: Option<File>,
    /// The tail of the remote log at the previous poll. Only used for detached batches.
    previous_remote_tail: Option<ServiceLogTail>,
    /// Output that has been read but not printed. Between polls, this is the last line if it has no newline yet.
    unprinted_output: Vec<u8>,
}

impl ServiceLogs {
    /// Finds the service logs of `tasks`, each with the id that users know. Returns `None` if no task has a log.
    pub(super) fn find(batch_dir: &Path, tasks: impl Iterator<Item = (TaskId, String)>) -> Option<Self> {
        let progress = BatchProgress::read(batch_dir);
        let has_log = |task: TaskId| {
            log_paths(batch_dir, task).iter().any(|path| path.exists())
                || progress.iter().any(|progress| find_remote_tail(progress, task).is_some())
        };
        let new_printer = |(task, id): (TaskId, String)| ReplicaLogPrinter {
            task,
            id,
            has_prefix: true,
            file: None,
            previous_remote_tail: None,
            unprinted_output: Vec::new(),
        };
        let mut printers: Vec<ReplicaLogPrinter> = tasks.filter(|(task, _)| has_log(*task)).map(new_printer).collect();
        if let [only_printer] = &mut printers[..] {
            only_printer.has_prefix = false;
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
        for printer in &mut self.0 {
            match find_remote_tail(&progress, printer.task) {
                Some(remote_tail) => printer.print_from_remote_tail(remote_tail, as_json, is_last_poll)?,
                None => printer.print_from_files(batch_dir, as_json, is_last_poll)?,
            }
        }
        Ok(())
    }
}

/// Returns the tail (the last bytes) of a replica's log, as reported by the hosts of a detached batch.
fn find_remote_tail(progress: &BatchProgress, task: TaskId) -> Option<&ServiceLogTail> {
    progress.logs.iter().find(|log| (log.job, log.task) == (task.job.0, task.index))
}

/// Returns the output that was appended to a remote log between two polls, with a notice if some of it was missed.
fn new_remote_output(previous: Option<&ServiceLogTail>, current: &ServiceLogTail) -> Vec<u8> {
    let tail = current.tail.as_bytes();
    let Some(previous) = previous else { return tail.to_vec() };
    let Some(appended_bytes) = current.file_bytes.checked_sub(previous.file_bytes) else {
        // The log was rotated, or a new leader has started a new one. Everything in the current file is new. The part
        // of the tail before it comes from the rotated file, and may repeat the end of the previous tail.
        let rotated_len = tail.len().saturating_sub(current.file_bytes as usize);
        let repeated_len = (0..=rotated_len).rfind(|len| previous.tail.as_bytes().ends_with(&tail[..*len]));
        return tail[repeated_len.unwrap_or(0)..].to_vec();
    };
    match appended_bytes.checked_sub(tail.len() as u64) {
        Some(omitted_bytes @ 1..) => [format!("\n[{omitted_bytes} bytes omitted]\n").as_bytes(), tail].concat(),
        _ => tail[tail.len() - appended_bytes as usize..].to_vec(),
    }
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
            // The old file may have grown between the read above and the rotation.
            self.read_and_print(as_json)?;
            self.file = new_file;
            self.read_and_print(as_json)?;
        }
        self.flush_if_last_poll(as_json, is_last_poll)
    }

    /// Prints the part of a remote log's tail that has not been printed yet.
    fn print_from_remote_tail(
        &mut self,
        remote_tail: &ServiceLogTail,
        as_json: bool,
        is_last_poll: bool,
    ) -> Result<(), CliError> {
        self.unprinted_output.extend(new_remote_output(self.previous_remote_tail.as_ref(), remote_tail));
        self.previous_remote_tail = Some(remote_tail.clone());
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
            let text = titan_store::json::bytes_to_json(lines);
            let object = json!({ "id": self.id, "job": self.task.job.0, "task": self.task.index, "stream": "log", "text": text });
            return crate::stdio::print_json("output", object).map(drop);
        }
        if !self.has_prefix {
            return print(lines).map(drop);
        }
        let prefix = format!("{} | ", printable(&self.id));
        let prefixed_lines: Vec<u8> =
            lines.split_inclusive(|byte| *byte == b'\n').flat_map(|line| [prefix.as_bytes(), line].concat()).collect();
        print(prefixed_lines).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log_tail(file_bytes: u64, tail: &str) -> ServiceLogTail {
        ServiceLogTail { job: 0, task: 0, file_bytes, tail: tail.to_owned() }
    }

    #[test]
    fn remote_output_is_printed_once() {
        let previous = log_tail(100, "a\nb\nc\n");
        assert_eq!(new_remote_output(None, &previous), b"a\nb\nc\n");
        assert_eq!(new_remote_output(Some(&previous), &previous), b"");
        assert_eq!(new_remote_output(Some(&previous), &log_tail(102, "b\nc\nd\n")), b"d\n");
        assert_eq!(new_remote_output(Some(&previous), &log_tail(110, "f\ng\nh\n")), b"\n[4 bytes omitted]\nf\ng\nh\n");
    }

    #[test]
    fn remote_output_is_not_repeated_after_rotation() {
        let previous = log_tail(100, "a\nb\nc\n");
        // The rotated file ends with `d`, and the current file holds `e`.
        assert_eq!(new_remote_output(Some(&previous), &log_tail(2, "c\nd\ne\n")), b"d\ne\n");
        // A new log is printed in full, even if it starts like the end of the old one.
        assert_eq!(new_remote_output(Some(&previous), &log_tail(4, "c\nd\n")), b"c\nd\n");
    }
}
