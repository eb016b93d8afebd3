//! `--joblog FILE`: a log with GNU parallel's nine columns, and a line for each task that ran.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};

use titan_config::paths::named;
use titan_engine::sinks::record::TaskRecord;

/// Name of this machine if nobody has given it another one.
const LOCALHOST: &str = "localhost";

const COLUMNS: usize = 9;
const STARTTIME: usize = 2;
const EXITVAL: usize = 6;
const SIGNAL: usize = 7;
/// Bytes at the end of a log in which its last line is looked for.
const TAIL_BYTES: u64 = 256 << 10;
const HEADER: &str = "Seq\tHost\tStarttime\tJobRuntime\tSend\tReceive\tExitval\tSignal\tCommand\n";

pub struct JobLog {
    path: PathBuf,
    /// The open file. A pipe is opened when there is something to write, since opening it waits for its reader; until then this is `None`.
    file: Option<File>,
    /// Last line of a log that is continued. Its task may be reported once more, if titan was killed before it had recorded the report.
    last: Option<Vec<u8>>,
}

impl JobLog {
    /// Begins a new log, and replaces what was there.
    pub fn create(path: &Path) -> io::Result<Self> {
        let is_pipe = fs::metadata(path).is_ok_and(|data| data.file_type().is_fifo());
        let file = if is_pipe { None } else { Some(begin(path).map_err(|error| named(path, &error))?) };
        Ok(Self { path: path.to_owned(), file, last: None })
    }

    /// Continues a log. Its lines stay, except for a last one that wasn't written to its end.
    pub fn resume(path: &Path) -> io::Result<Self> {
        let is_file = fs::metadata(path).is_ok_and(|data| data.is_file());
        if !is_file {
            return Self::create(path);
        }
        let open = || {
            let file = File::options().read(true).append(true).open(path)?;
            let last = cut_to_whole_lines(&file)?;
            Ok(Self { path: path.to_owned(), file: Some(file), last })
        };
        open().map_err(|error: io::Error| named(path, &error))
    }

    /// Continues the log of another batch, whose last line can't be of the same task.
    pub fn add_to(path: &Path) -> io::Result<Self> {
        let is_begun = fs::metadata(path).is_ok_and(|data| data.len() > 0);
        let log = if is_begun { Self::resume(path)? } else { Self::create(path)? };
        Ok(Self { last: None, ..log })
    }

    /// Writes the line of a task that ran, with the number of bytes that it wrote.
    pub fn put(&mut self, record: &TaskRecord, received_bytes: u64) -> io::Result<()> {
        let process = record.end.process.unwrap_or_default();
        // The log calls this machine `:`, as GNU parallel does.
        let host = record.host.as_deref().filter(|host| *host != LOCALHOST).unwrap_or(":");
        let started = record.started().unwrap_or(record.ended).as_secs_f64();
        let runtime = record.wall().unwrap_or_default().as_secs_f64();
        let reason = record.end.reason.as_deref().unwrap_or_default();
        let exit = match process.exit {
            _ if reason.starts_with("timed out") => -1,
            Some(exit) => exit,
            None if process.signal.is_some() => 0,
            // Journals of earlier versions have the second wording.
            None if reason.contains("not found on") || reason.contains("isn't found on") => 127,
            None if reason.contains("cannot start ") => 126,
            None => -1,
        };
        let signal = process.signal.unwrap_or(0);
        let front = format!(
            "{}\t{host}\t{started:.3}\t{runtime:10.3}\t0\t{received_bytes}\t{exit}\t{signal}\t",
            record.sequence()
        );
        // Newlines in the command become NUL, as in GNU parallel, so that each task has one line.
        let command = record.asked.command.iter().map(|byte| if *byte == b'\n' { 0 } else { *byte });
        let line: Vec<u8> = front.bytes().chain(command).chain([b'\n']).collect();
        if self.last.take().is_some_and(|last| is_same(&last, &line)) {
            return Ok(());
        }
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(begin(&self.path).map_err(|error| named(&self.path, &error))?),
        };
        file.write_all(&line).map_err(|error| named(&self.path, &error))
    }
}

/// A task, as a line of the log tells it.
#[derive(Debug, PartialEq, Eq)]
pub struct Line {
    pub sequence: u64,
    pub ran_well: bool,
    pub command: Vec<u8>,
}

/// Reads all complete lines of a log by titan or GNU parallel, which have the same form. A log that doesn't exist has
/// no lines; a file of another kind is refused.
pub fn read(path: &Path) -> io::Result<Vec<Line>> {
    let text = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        text => text.map_err(|error| named(path, &error))?,
    };
    let whole = text.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
    let mut lines: Vec<Line> = Vec::new();
    for (number, text) in (1_u64..).zip(text[..whole].split_inclusive(|byte| *byte == b'\n')) {
        let text = &text[..text.len() - 1];
        match (parse(text), lines.last_mut()) {
            _ if number == 1 && text.starts_with(b"Seq\t") => {}
            (Some(line), _) if number > 1 => lines.push(line),
            // Earlier versions of titan wrote the newlines of a command as they are, so this line belongs to the one before.
            (None, Some(last)) => last.command.extend([b"\n", text].concat()),
            _ => return Err(named(path, &io::Error::other(format!("line {number} is not a valid job log entry")))),
        }
    }
    Ok(lines)
}

fn parse(line: &[u8]) -> Option<Line> {
    let columns: Vec<&[u8]> = line.splitn(COLUMNS, |byte| *byte == b'\t').collect();
    let number = |column: usize| std::str::from_utf8(columns.get(column)?).ok()?.trim().parse::<i64>().ok();
    let sequence = u64::try_from(number(0)?).ok()?;
    let exit = number(EXITVAL)?;
    let signal = number(SIGNAL)?;
    Some(Line { sequence, ran_well: exit == 0 && signal == 0, command: columns.get(COLUMNS - 1)?.to_vec() })
}

fn begin(path: &Path) -> io::Result<File> {
    let mut file = File::create(path)?;
    file.write_all(HEADER.as_bytes())?;
    Ok(file)
}

/// Cuts a log after its last complete line, and returns that line.
fn cut_to_whole_lines(file: &File) -> io::Result<Option<Vec<u8>>> {
    let length = file.metadata()?.len();
    let from = length.saturating_sub(TAIL_BYTES);
    let mut tail = vec![0; (length - from) as usize];
    file.read_exact_at(&mut tail, from)?;
    let Some(end) = tail.iter().rposition(|byte| *byte == b'\n') else { return Ok(None) };
    file.set_len(from + end as u64 + 1)?;
    let begin = tail[..end].iter().rposition(|byte| *byte == b'\n').map_or(0, |newline| newline + 1);
    Ok(Some(tail[begin..=end].to_vec()))
}

/// Checks whether two lines report the same end of a task. Their start times may differ, since they are derived from the time of the
/// report.
fn is_same(one: &[u8], other: &[u8]) -> bool {
    let columns = |line: &[u8]| {
        let mut columns: Vec<Vec<u8>> = line.splitn(COLUMNS, |byte| *byte == b'\t').map(<[u8]>::to_vec).collect();
        if columns.len() == COLUMNS {
            columns.remove(STARTTIME);
        }
        columns
    };
    columns(one) == columns(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_that_was_cut_off_goes_and_the_one_before_is_known_again() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let line = |started: &str, runtime: &str| format!("3\t:\t{started}\t{runtime}\t0\t9\t0\t0\techo a\tb\n");
        fs::write(&path, format!("{HEADER}{}4\t:\t12", line("1.5", "0.250"))).unwrap();
        let log = JobLog::resume(&path).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), format!("{HEADER}{}", line("1.5", "0.250")));
        let last = log.last.unwrap();
        assert!(is_same(&last, line("7.5", "0.250").as_bytes()), "told again, a little later");
        assert!(!is_same(&last, line("1.5", "0.251").as_bytes()), "run again");
    }

    #[test]
    fn a_log_is_read_as_far_as_its_lines_are_whole_and_nothing_else_is_one() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        assert_eq!(read(&path).unwrap(), []);
        let gnu = "2\t:\t1639822345.123\t     0.001\t0\t2\t0\t0\techo a\\ b\n1\tn1\t1.5\t0.2\t0\t0\t0\t9\tsleep 9\tx\n";
        fs::write(&path, format!("{HEADER}{gnu}7\t:\t1.5\t0.1\t0\t0\t0\t0\techo 'a\nb'\n8\t:\t1.5")).unwrap();
        let line = |sequence, ran_well, command: &str| Line { sequence, ran_well, command: command.into() };
        let expected = [line(2, true, "echo a\\ b"), line(1, false, "sleep 9\tx"), line(7, true, "echo 'a\nb'")];
        assert_eq!(read(&path).unwrap(), expected);
        for other in ["a,b\n1,2\n", "Seq\tHost\nx\n"] {
            fs::write(&path, other).unwrap();
            assert!(read(&path).unwrap_err().to_string().contains("is not a valid job log entry"), "{other}");
        }
    }
}
