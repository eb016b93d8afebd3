//! `--results DIR`: a subdirectory with the output of each executed task, and a CSV table of all tasks.
//!
//! Each task appears exactly once. If an earlier process wrote a task's results but exited before journaling the task
//! as reported, the resumed batch overwrites those results.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use titan_collections::{SortedMap, SortedSet};
use titan_config::paths::error_with_path;
use titan_engine::sinks::record::TaskRecord;
use titan_proto::capture::CaptureChannel;
use titan_store::disk::{sync_files, sync_parent_dirs};
use titan_store::spool::Spool;

use super::task_json::json_object;

const TABLE_FILE: &str = "results.csv";
const TEMP_TABLE_FILE: &str = ".results.csv.new";
const HEADER: &str = "seq,state,host,exit,signal,started,seconds,attempts,command,values\n";
/// Number of digits to which the task directory names are zero-padded if the task count is unknown.
const DEFAULT_DIGITS: usize = 7;

/// The open results directory of a batch.
pub struct ResultsDir {
    path: PathBuf,
    table: File,
    dir_name_digits: usize,
}

#[derive(Debug, thiserror::Error)]
pub enum ResultsDirError {
    #[error("{} is not empty and may contain files from another batch", .0.display())]
    NotEmpty(PathBuf),
    #[error("{}: {source}", path.display())]
    Unreadable { path: PathBuf, source: io::Error },
}

/// Checks that a directory is missing or empty. A leftover temporary table is ignored.
pub fn check_empty(path: &Path) -> Result<(), ResultsDirError> {
    let is_temp_table = |entry: io::Result<fs::DirEntry>| entry.is_ok_and(|entry| entry.file_name() == TEMP_TABLE_FILE);
    match fs::read_dir(path).map(|mut entries| entries.all(is_temp_table)) {
        Ok(true) => Ok(()),
        Ok(false) => Err(ResultsDirError::NotEmpty(path.to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(source) => Err(ResultsDirError::Unreadable { path: path.to_owned(), source }),
    }
}

impl ResultsDir {
    /// Creates the directory. `task_count`, if known, determines the width of the task directory names.
    pub fn create(path: &Path, task_count: Option<u64>) -> io::Result<Self> {
        fs::create_dir_all(path).map_err(|error| error_with_path(path, &error))?;
        let table = open_temp_table(path)?;
        // If two processes both find the directory empty, only one gets the lock. The lock is still held after the
        // temporary table is renamed.
        let is_claimed = table.try_lock().is_ok() && check_empty(path).is_ok();
        if !is_claimed {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("--results: another titan process is writing to {}", path.display()),
            ));
        }
        Self::initialize(path, HEADER.as_bytes(), task_count, table)
    }

    /// Opens the directory of a resumed batch, keeping only the rows of the tasks in `reported_indexes`.
    pub fn resume(path: &Path, task_count: Option<u64>, reported_indexes: &SortedSet<u32>) -> io::Result<Self> {
        fs::create_dir_all(path).map_err(|error| error_with_path(path, &error))?;
        let old_table = fs::read(path.join(TABLE_FILE)).unwrap_or_default();
        let mut rows: SortedMap<u32, &[u8]> = SortedMap::new();
        for row in split_rows(&old_table) {
            let sequence =
                row.split(|byte| *byte == b',').next().and_then(|sequence| std::str::from_utf8(sequence).ok());
            let index =
                sequence.and_then(|sequence| sequence.parse::<u32>().ok()).and_then(|sequence| sequence.checked_sub(1));
            rows.extend(index.filter(|index| reported_indexes.contains(index)).map(|index| (index, row)));
        }
        let rows: Vec<&[u8]> = std::iter::once(HEADER.as_bytes()).chain(rows.into_values()).collect();
        Self::initialize(path, &rows.concat(), task_count, open_temp_table(path)?)
    }

    /// Writes `contents` to the temporary table, and renames that file to its final name.
    fn initialize(path: &Path, contents: &[u8], task_count: Option<u64>, mut temp_table: File) -> io::Result<Self> {
        let table_path = path.join(TABLE_FILE);
        let mut install_table = || {
            temp_table.set_len(0)?;
            temp_table.write_all(contents)?;
            titan_platform::fs::sync(&temp_table)?;
            fs::rename(path.join(TEMP_TABLE_FILE), &table_path)
        };
        install_table().map_err(|error| error_with_path(&table_path, &error))?;
        let dir_name_digits = task_count.map_or(DEFAULT_DIGITS, |task_count| task_count.to_string().len());
        Ok(Self { path: path.to_owned(), table: temp_table, dir_name_digits })
    }

    /// Writes the output and the table row of an executed task, and syncs them to disk.
    pub fn write_task(&mut self, batch_id: &str, record: &TaskRecord, spool: &Spool) -> io::Result<()> {
        let task_dir = self.path.join(format!("{:0digits$}", record.number(), digits = self.dir_name_digits));
        if let Err(error) = fs::remove_dir_all(&task_dir)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error_with_path(&task_dir, &error));
        }
        fs::create_dir(&task_dir).map_err(|error| error_with_path(&task_dir, &error))?;
        let mut stdout = File::create(task_dir.join("stdout"))?;
        let mut stderr = File::create(task_dir.join("stderr"))?;
        record
            .for_each_output_chunk(spool, |channel, bytes| match channel {
                CaptureChannel::Stdout => stdout.write_all(bytes),
                _ => stderr.write_all(bytes),
            })
            .map_err(|error| error_with_path(&task_dir, &error))?;
        let json = titan_engine::json::format_line("task", json_object(record, batch_id));
        let json_path = task_dir.join("task.json");
        fs::write(&json_path, json + "\n").map_err(|error| error_with_path(&json_path, &error))?;
        let table_path = self.path.join(TABLE_FILE);
        self.table.write_all(&task_row(record)).map_err(|error| error_with_path(&table_path, &error))?;
        let written_paths = [task_dir.join("stdout"), task_dir.join("stderr"), json_path, table_path];
        sync_files(&written_paths).and_then(|()| sync_parent_dirs(&[written_paths[0].clone(), task_dir]))
    }
}

/// Opens the table under its temporary name, without truncating any content left by a killed process.
fn open_temp_table(dir: &Path) -> io::Result<File> {
    let path = dir.join(TEMP_TABLE_FILE);
    let result = File::options().write(true).create(true).truncate(false).open(&path);
    result.map_err(|error| error_with_path(&path, &error))
}

/// Returns the complete rows of a table, without its header.
fn split_rows(table: &[u8]) -> Vec<&[u8]> {
    let mut rows = Vec::new();
    let mut row_start = 0;
    let mut in_quotes = false;
    for (offset, byte) in table.iter().enumerate() {
        match byte {
            b'"' => in_quotes = !in_quotes,
            b'\n' if !in_quotes => {
                rows.push(&table[row_start..=offset]);
                row_start = offset + 1;
            }
            _ => {}
        }
    }
    rows.split_off(rows.len().min(1))
}

fn task_row(record: &TaskRecord) -> Vec<u8> {
    let format_number = |number: Option<i32>| number.map(|number| number.to_string()).unwrap_or_default();
    let process = record.outcome.process.unwrap_or_default();
    let started = record.started_at().map(|time| format!("{:.3}", time.as_secs_f64())).unwrap_or_default();
    let seconds = record.wall_time().map(|wall_time| format!("{:.6}", wall_time.as_secs_f64())).unwrap_or_default();
    let mut fields: Vec<Vec<u8>> = vec![
        record.number().to_string().into(),
        record.state_name().into(),
        record.host_name.clone().unwrap_or_default().into(),
        format_number(process.exit_code).into(),
        format_number(process.signal).into(),
        started.into(),
        seconds.into(),
        record.outcome.attempt_count.to_string().into(),
        record.invocation.command.clone(),
    ];
    fields.extend(record.invocation.values.iter().cloned());
    csv_row(&fields)
}

/// Formats a CSV row that ends in LF. Fields are quoted as specified by RFC 4180.
pub fn csv_row(fields: &[Vec<u8>]) -> Vec<u8> {
    let mut row = fields.iter().map(|field| quote_field(field)).collect::<Vec<_>>().join(&b',');
    row.push(b'\n');
    row
}

fn quote_field(field: &[u8]) -> Vec<u8> {
    if !field.iter().any(|byte| b",\"\r\n".contains(byte)) {
        return field.to_vec();
    }
    let mut quoted = vec![b'"'];
    for &byte in field {
        if byte == b'"' {
            quoted.push(b'"');
        }
        quoted.push(byte);
    }
    quoted.push(b'"');
    quoted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resume_keeps_only_complete_rows_of_reported_tasks() {
        let dir = tempfile::tempdir().unwrap();
        let table_path = dir.path().join(TABLE_FILE);
        fs::write(&table_path, format!("{HEADER}2,COMPLETED,\"a\nb\"\n1,FAILED,x\n7,COMPLETED,y\n3,COMPL")).unwrap();
        ResultsDir::resume(dir.path(), Some(9), &SortedSet::from([0, 1, 2])).unwrap();
        let expected = format!("{HEADER}1,FAILED,x\n2,COMPLETED,\"a\nb\"\n");
        assert_eq!(fs::read_to_string(&table_path).unwrap(), expected);
    }

    #[test]
    fn fields_with_commas_quotes_or_newlines_are_quoted() {
        assert_eq!(quote_field(b"plain"), b"plain");
        assert_eq!(quote_field(b"a,\"b\"\nc"), b"\"a,\"\"b\"\"\nc\"");
    }
}
