//! `--joblog FILE`: a log in GNU parallel's nine-column format, with one line per executed task.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};

use titan_engine::sinks::record::TaskRecord;
use titan_fs::error_with_path;
use titan_manager::{TaskLifecycle, TaskOutcome};
use titan_proto::failure::{FailureKind, FailureReason};

/// The default name of the local host.
const LOCALHOST: &str = "localhost";

const COLUMN_COUNT: usize = 9;
const START_TIME_COLUMN: usize = 2;
const EXIT_CODE_COLUMN: usize = 6;
const SIGNAL_COLUMN: usize = 7;
/// Number of bytes at the end of a log that are searched for its last line.
const TAIL_BYTES: u64 = 256 << 10;
const HEADER: &str = "Seq\tHost\tStarttime\tJobRuntime\tSend\tReceive\tExitval\tSignal\tCommand\n";

pub struct JobLog {
    path: PathBuf,
    /// `None` until the first write if the path is a FIFO, because opening a FIFO blocks until it has a reader.
    file: Option<File>,
    /// The last line of a resumed log, used to skip a duplicate. If Titan was killed after writing that line but before
    /// journaling the task as reported, the resumed batch reports the task again.
    last_line: Option<Vec<u8>>,
}

impl JobLog {
    /// Creates a new log, replacing any existing file.
    pub fn create(path: &Path) -> io::Result<Self> {
        let is_pipe = fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_fifo());
        let file =
            if is_pipe { None } else { Some(create_with_header(path).map_err(|error| error_with_path(path, &error))?) };
        Ok(Self { path: path.to_owned(), file, last_line: None })
    }

    /// Opens the log of a resumed batch for appending. An incomplete last line is removed.
    pub fn resume(path: &Path) -> io::Result<Self> {
        let is_file = fs::metadata(path).is_ok_and(|metadata| metadata.is_file());
        if !is_file {
            return Self::create(path);
        }
        let open_log = || {
            let file = File::options().read(true).append(true).open(path)?;
            let last_line = truncate_partial_line(&file)?;
            Ok(Self { path: path.to_owned(), file: Some(file), last_line })
        };
        open_log().map_err(|error: io::Error| error_with_path(path, &error))
    }

    /// Opens a log for appending, if the task of its last line will not be reported again.
    pub fn open_append(path: &Path) -> io::Result<Self> {
        let has_content = fs::metadata(path).is_ok_and(|metadata| metadata.len() > 0);
        let log = if has_content { Self::resume(path)? } else { Self::create(path)? };
        Ok(Self { last_line: None, ..log })
    }

    /// Writes the line for an executed task. `received_bytes` is the size of the task's output.
    pub fn write_task(&mut self, record: &TaskRecord, received_bytes: u64) -> io::Result<()> {
        // GNU parallel logs the local host as `:`.
        let host = record.host_name.as_deref().filter(|host| *host != LOCALHOST).unwrap_or(":");
        let start_seconds = record.started_at().unwrap_or(record.finished_at).as_secs_f64();
        let runtime_seconds = record.wall_time().unwrap_or_default().as_secs_f64();
        let (exit_code, signal) = exit_code_and_signal(&record.outcome);
        let prefix = format!(
            "{}\t{host}\t{start_seconds:.3}\t{runtime_seconds:10.3}\t0\t{received_bytes}\t{exit_code}\t{signal}\t",
            record.number()
        );
        // Newlines in the command become NUL, as in GNU parallel, so that each task has one line.
        let command = record.invocation.command.iter().map(|byte| if *byte == b'\n' { 0 } else { *byte });
        let line: Vec<u8> = prefix.bytes().chain(command).chain(*b"\n").collect();
        if self.last_line.take().is_some_and(|last_line| is_same_attempt(&last_line, &line)) {
            return Ok(());
        }
        let file = match &mut self.file {
            Some(file) => file,
            unopened_file => unopened_file
                .insert(create_with_header(&self.path).map_err(|error| error_with_path(&self.path, &error))?),
        };
        file.write_all(&line).map_err(|error| error_with_path(&self.path, &error))
    }
}

/// Returns the columns `Exitval` and `Signal`. Both are 0 exactly if the task has completed, which readers rely on.
fn exit_code_and_signal(outcome: &TaskOutcome) -> (i32, i32) {
    if outcome.state == TaskLifecycle::Completed {
        return (0, 0);
    }
    let process = outcome.process.unwrap_or_default();
    // Follow the shell's codes for a missing command (127) and for one that cannot be executed (126). An exceeded limit
    // is -1, and so is any failure that the process's status does not show, such as a missing output.
    let exit_code = match (outcome.reason.as_ref().map(FailureReason::kind), process.exit_code) {
        (Some(FailureKind::TimedOut | FailureKind::MemoryLimitExceeded), _) => -1,
        (_, Some(exit_code)) if exit_code != 0 => exit_code,
        _ if process.signal.is_some() => 0,
        (Some(FailureKind::CommandNotFound), _) => 127,
        (Some(FailureKind::CannotStart), _) => 126,
        _ => -1,
    };
    (exit_code, process.signal.unwrap_or(0))
}

/// A parsed line of a job log.
#[derive(Debug, PartialEq, Eq)]
pub struct JobLogEntry {
    pub task_number: u64,
    pub succeeded: bool,
    pub command: Vec<u8>,
}

/// Reads all complete lines of a job log written by Titan or GNU parallel.
///
/// Returns no entries if the file does not exist, and an error if it is not a job log.
pub fn read(path: &Path) -> io::Result<Vec<JobLogEntry>> {
    let contents = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        result => result.map_err(|error| error_with_path(path, &error))?,
    };
    let complete_len = contents.iter().rposition(|byte| *byte == b'\n').map_or(0, |newline| newline + 1);
    let mut entries: Vec<JobLogEntry> = Vec::new();
    for (line_number, line) in (1_u64..).zip(contents[..complete_len].split_inclusive(|byte| *byte == b'\n')) {
        let line = &line[..line.len() - 1];
        match (parse_entry(line), entries.last_mut()) {
            _ if line_number == 1 && line.starts_with(b"Seq\t") => {}
            (Some(entry), _) if line_number > 1 => entries.push(entry),
            // Earlier versions of Titan did not escape newlines in commands, so this line continues the previous entry.
            (None, Some(previous)) => previous.command.extend([b"\n", line].concat()),
            _ => {
                return Err(error_with_path(
                    path,
                    &io::Error::other(format!("line {line_number} is not a valid job log entry")),
                ));
            }
        }
    }
    Ok(entries)
}

fn parse_entry(line: &[u8]) -> Option<JobLogEntry> {
    let columns: Vec<&[u8]> = line.splitn(COLUMN_COUNT, |byte| *byte == b'\t').collect();
    let parse_column = |column: usize| std::str::from_utf8(columns.get(column)?).ok()?.trim().parse::<i64>().ok();
    let task_number = u64::try_from(parse_column(0)?).ok()?;
    let exit_code = parse_column(EXIT_CODE_COLUMN)?;
    let signal = parse_column(SIGNAL_COLUMN)?;
    Some(JobLogEntry {
        task_number,
        succeeded: exit_code == 0 && signal == 0,
        command: columns.get(COLUMN_COUNT - 1)?.to_vec(),
    })
}

fn create_with_header(path: &Path) -> io::Result<File> {
    let mut file = File::create(path)?;
    file.write_all(HEADER.as_bytes())?;
    Ok(file)
}

/// Truncates a log after its last complete line, and returns that line.
fn truncate_partial_line(file: &File) -> io::Result<Option<Vec<u8>>> {
    let file_len = file.metadata()?.len();
    let tail_offset = file_len.saturating_sub(TAIL_BYTES);
    let mut tail = vec![0; (file_len - tail_offset) as usize];
    file.read_exact_at(&mut tail, tail_offset)?;
    let Some(line_end) = tail.iter().rposition(|byte| *byte == b'\n') else { return Ok(None) };
    file.set_len(tail_offset + line_end as u64 + 1)?;
    let line_start = tail[..line_end].iter().rposition(|byte| *byte == b'\n').map_or(0, |newline| newline + 1);
    Ok(Some(tail[line_start..=line_end].to_vec()))
}

/// Returns `true` if two lines describe the same attempt.
///
/// Start times are ignored: they are derived from the time of reporting, so they differ if an attempt is reported
/// twice.
fn is_same_attempt(left: &[u8], right: &[u8]) -> bool {
    let columns = |line: &[u8]| {
        let mut columns: Vec<Vec<u8>> = line.splitn(COLUMN_COUNT, |byte| *byte == b'\t').map(<[u8]>::to_vec).collect();
        if columns.len() == COLUMN_COUNT {
            columns.remove(START_TIME_COLUMN);
        }
        columns
    };
    columns(left) == columns(right)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resume_drops_partial_line_and_detects_duplicate() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let line = |started: &str, runtime: &str| format!("3\t:\t{started}\t{runtime}\t0\t9\t0\t0\techo a\tb\n");
        fs::write(&path, format!("{HEADER}{}4\t:\t12", line("1.5", "0.250"))).unwrap();
        let log = JobLog::resume(&path).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), format!("{HEADER}{}", line("1.5", "0.250")));
        let last_line = log.last_line.unwrap();
        assert!(is_same_attempt(&last_line, line("7.5", "0.250").as_bytes()), "the same attempt, reported later");
        assert!(!is_same_attempt(&last_line, line("1.5", "0.251").as_bytes()), "a different attempt");
    }

    #[test]
    fn read_ignores_partial_line_and_rejects_other_formats() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        assert_eq!(read(&path).unwrap(), []);
        let gnu_lines =
            "2\t:\t1639822345.123\t     0.001\t0\t2\t0\t0\techo a\\ b\n1\tn1\t1.5\t0.2\t0\t0\t0\t9\tsleep 9\tx\n";
        fs::write(&path, format!("{HEADER}{gnu_lines}7\t:\t1.5\t0.1\t0\t0\t0\t0\techo 'a\nb'\n8\t:\t1.5")).unwrap();
        let entry =
            |task_number, succeeded, command: &str| JobLogEntry { task_number, succeeded, command: command.into() };
        let expected = [entry(2, true, "echo a\\ b"), entry(1, false, "sleep 9\tx"), entry(7, true, "echo 'a\nb'")];
        assert_eq!(read(&path).unwrap(), expected);
        for invalid in ["a,b\n1,2\n", "Seq\tHost\nx\n"] {
            fs::write(&path, invalid).unwrap();
            assert!(read(&path).unwrap_err().to_string().contains("is not a valid job log entry"), "{invalid}");
        }
    }
}
