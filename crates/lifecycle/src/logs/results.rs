//! `--results DIR`: a subdirectory with the output of each executed task, and a CSV table of all tasks.
//!
//! Each task appears exactly once. If an earlier process wrote a task's results but exited before journaling the task
//! as reported, the resumed batch overwrites those results.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use titan_engine::sinks::record::TaskRecord;
use titan_fs::error_with_path;
use titan_fs::sync::{sync_files, sync_parent_dirs};
use titan_listing::csv::{self, CsvRow, FormulaHandling};
use titan_proto::capture::CaptureChannel;
use titan_store::spool::Spool;

use super::task_json::json_object;

const TABLE_FILE: &str = "results.csv";
const TEMP_TABLE_FILE: &str = ".results.csv.new";
/// The columns before those of the values.
const LEADING_COLUMNS: [&str; 9] =
    ["seq", "state", "host", "exit", "signal", "started", "seconds", "attempts", "command"];
/// Number of digits to which the task directory names are zero-padded if the task count is unknown.
const DEFAULT_DIGITS: usize = 7;

/// The open results directory of a batch.
pub struct ResultsDir {
    path: PathBuf,
    table: File,
    column_count: usize,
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
        Self::initialize(path, &[], task_count, table)
    }

    /// Opens the directory of a resumed batch, keeping only the rows of the tasks with these numbers.
    pub fn resume(path: &Path, task_count: Option<u64>, reported_numbers: &BTreeSet<u32>) -> io::Result<Self> {
        fs::create_dir_all(path).map_err(|error| error_with_path(path, &error))?;
        let old_table = fs::read(path.join(TABLE_FILE)).unwrap_or_default();
        let mut rows: BTreeMap<u32, CsvRow<'_>> = BTreeMap::new();
        for row in csv::split_rows(&old_table) {
            let first_cell = row.text.split(|byte| *byte == b',').next().unwrap_or_default();
            let number = String::from_utf8_lossy(first_cell).parse().ok();
            rows.extend(number.filter(|number| reported_numbers.contains(number)).map(|number| (number, row)));
        }
        Self::initialize(path, &rows.into_values().collect::<Vec<_>>(), task_count, open_temp_table(path)?)
    }

    fn initialize(path: &Path, rows: &[CsvRow<'_>], task_count: Option<u64>, mut table: File) -> io::Result<Self> {
        let column_count = rows.iter().map(|row| row.cell_count).fold(LEADING_COLUMNS.len() + 1, usize::max);
        install_table(path, &mut table, rows, column_count)?;
        // A batch that has grown keeps its width, so that a retried task replaces the directory of its failed run.
        let dir_name_digits = existing_digits(path)?
            .or(task_count.map(|task_count| task_count.to_string().len()))
            .unwrap_or(DEFAULT_DIGITS);
        Ok(Self { path: path.to_owned(), table, column_count, dir_name_digits })
    }

    /// Appends a row. If it has more values than any earlier one, first rewrites the table with more columns.
    fn append_row(&mut self, mut cells: Vec<Vec<u8>>) -> io::Result<()> {
        if cells.len() > self.column_count {
            let old_table = fs::read(self.path.join(TABLE_FILE))?;
            self.table = open_temp_table(&self.path)?;
            self.column_count = cells.len();
            let rows = csv::split_rows(&old_table);
            install_table(&self.path, &mut self.table, rows.get(1..).unwrap_or_default(), self.column_count)?;
        }
        cells.resize(self.column_count, Vec::new());
        let mut row = Vec::new();
        csv::write_row(&mut row, cells.iter().map(Vec::as_slice), FormulaHandling::Neutralize);
        self.table.write_all(&row)
    }

    /// Writes the output and the table row of an executed task, and syncs them to disk.
    pub fn write_task(&mut self, batch_id: &str, record: &TaskRecord, spool: &Spool) -> io::Result<()> {
        let task_dir = self.path.join(format!("{:0>digits$}", record.id, digits = self.dir_name_digits));
        if let Err(error) = fs::remove_dir_all(&task_dir)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error_with_path(&task_dir, &error));
        }
        fs::create_dir(&task_dir).map_err(|error| error_with_path(&task_dir, &error))?;
        let mut stdout = fs_err::File::create(task_dir.join("stdout"))?;
        let mut stderr = fs_err::File::create(task_dir.join("stderr"))?;
        record
            .for_each_output_chunk(spool, |channel, bytes| match channel {
                CaptureChannel::Stdout => stdout.write_all(bytes),
                _ => stderr.write_all(bytes),
            })
            .map_err(|error| error_with_path(&task_dir, &error))?;
        let json = titan_store::json::format_line("task", json_object(record, batch_id));
        let json_path = task_dir.join("task.json");
        fs::write(&json_path, json + "\n").map_err(|error| error_with_path(&json_path, &error))?;
        let table_path = self.path.join(TABLE_FILE);
        self.append_row(task_cells(record)).map_err(|error| error_with_path(&table_path, &error))?;
        let written_paths = [task_dir.join("stdout"), task_dir.join("stderr"), json_path, table_path];
        sync_files(&written_paths).and_then(|()| sync_parent_dirs(&[written_paths[0].clone(), task_dir]))
    }
}

/// Returns the width of the task directory names that an earlier run has created in `dir`.
fn existing_digits(dir: &Path) -> io::Result<Option<usize>> {
    let names = fs_err::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    let task_names = names.iter().filter(|name| name.as_encoded_bytes().iter().all(u8::is_ascii_digit));
    Ok(task_names.map(|name| name.len()).min())
}

/// Opens the table under its temporary name, without truncating any content left by a killed process.
fn open_temp_table(dir: &Path) -> io::Result<File> {
    let path = dir.join(TEMP_TABLE_FILE);
    let result = File::options().write(true).create(true).truncate(false).open(&path);
    result.map_err(|error| error_with_path(&path, &error))
}

/// Writes the header and `rows` to the temporary table, and renames that file to its final name.
fn install_table(dir: &Path, temp_table: &mut File, rows: &[CsvRow<'_>], column_count: usize) -> io::Result<()> {
    let value_columns: Vec<String> = csv::value_column_names(column_count - LEADING_COLUMNS.len()).collect();
    let mut contents = format!("{},{}\n", LEADING_COLUMNS.join(","), value_columns.join(",")).into_bytes();
    for CsvRow { text, cell_count } in rows {
        contents.extend(*text);
        contents.extend(std::iter::repeat_n(b',', column_count.saturating_sub(*cell_count)).chain(*b"\n"));
    }
    let table_path = dir.join(TABLE_FILE);
    let mut install = || {
        temp_table.set_len(0)?;
        temp_table.write_all(&contents)?;
        titan_platform::fs::sync(temp_table)?;
        fs::rename(dir.join(TEMP_TABLE_FILE), &table_path)
    };
    install().map_err(|error| error_with_path(&table_path, &error))
}

fn task_cells(record: &TaskRecord) -> Vec<Vec<u8>> {
    let format_number = |number: Option<i32>| number.map(|number| number.to_string()).unwrap_or_default();
    let process = record.outcome.process.unwrap_or_default();
    let started = record.started_at().map(|time| format!("{:.3}", time.as_secs_f64())).unwrap_or_default();
    let seconds = record.wall_time().map(|wall_time| format!("{:.6}", wall_time.as_secs_f64())).unwrap_or_default();
    let mut cells: Vec<Vec<u8>> = vec![
        record.id.clone().into(),
        record.outcome.state.as_str().into(),
        record.host_name.clone().unwrap_or_default().into(),
        format_number(process.exit_code).into(),
        format_number(process.signal).into(),
        started.into(),
        seconds.into(),
        record.outcome.attempt_count.to_string().into(),
        record.invocation.command.clone(),
    ];
    cells.extend(record.invocation.values.iter().cloned());
    cells
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: &str = "seq,state,host,exit,signal,started,seconds,attempts,command,values";

    #[test]
    fn resume_keeps_only_complete_rows_of_reported_tasks() {
        let dir = tempfile::tempdir().unwrap();
        let table_path = dir.path().join(TABLE_FILE);
        let old_rows = "2,COMPLETED,,,,,,,,\"a\nb\",c\n1,FAILED,,,,,,,,x\n7,COMPLETED,,,,,,,,y\n3,COMPL";
        fs::write(&table_path, format!("{HEADER}\n{old_rows}")).unwrap();
        ResultsDir::resume(dir.path(), Some(9), &BTreeSet::from([1, 2, 3])).unwrap();
        let expected = format!("{HEADER},values_2\n1,FAILED,,,,,,,,x,\n2,COMPLETED,,,,,,,,\"a\nb\",c\n");
        assert_eq!(fs::read_to_string(&table_path).unwrap(), expected);
    }

    #[test]
    fn table_stays_rectangular_as_rows_get_more_values() {
        let dir = tempfile::tempdir().unwrap();
        let mut results = ResultsDir::create(dir.path(), None).unwrap();
        for value_count in [1, 3, 0] {
            results.append_row(vec![b"x".to_vec(); LEADING_COLUMNS.len() + value_count]).unwrap();
        }
        let leading = "x,".repeat(LEADING_COLUMNS.len());
        let expected = format!("{HEADER},values_2,values_3\n{leading}x,,\n{leading}x,x,x\n{leading},,\n");
        assert_eq!(fs::read_to_string(dir.path().join(TABLE_FILE)).unwrap(), expected);
    }
}
