//! `--results DIR`: a folder with the output of each task that ran, and a table of all of them. Each task is there once: if an earlier
//! titan process wrote something of a task and hadn't reported its end, it is written anew.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use titan_collections::{SortedMap, SortedSet};
use titan_config::paths::named;
use titan_engine::sinks::record::TaskRecord;
use titan_proto::capture::Channel;
use titan_store::disk::{sync_files, sync_folders_of};
use titan_store::spool::Spool;

use super::record::object;

const TABLE: &str = "results.csv";
const NEW_TABLE: &str = ".results.csv.new";
const HEADER: &str = "seq,state,host,exit,signal,started,seconds,attempts,command,values\n";
/// Digits in the name of a task's folder if the number of tasks isn't known. The ten-millionth task gets one more.
const UNKNOWN_DIGITS: usize = 7;

/// The open results folder of a batch.
pub struct ResultsFolder {
    path: PathBuf,
    table: File,
    digits: usize,
}

#[derive(Debug, thiserror::Error)]
pub enum UnusableDirectory {
    #[error("{} is not empty and may contain files from another batch", .0.display())]
    NotEmpty(PathBuf),
    #[error("{}: {source}", path.display())]
    Unreadable { path: PathBuf, source: io::Error },
}

/// Checks whether a folder can be used: it must be new or empty, except for a table that nobody has finished.
pub fn check(path: &Path) -> Result<(), UnusableDirectory> {
    let is_begun = |entry: io::Result<fs::DirEntry>| entry.is_ok_and(|entry| entry.file_name() == NEW_TABLE);
    match fs::read_dir(path).map(|mut entries| entries.all(is_begun)) {
        Ok(true) => Ok(()),
        Ok(false) => Err(UnusableDirectory::NotEmpty(path.to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(source) => Err(UnusableDirectory::Unreadable { path: path.to_owned(), source }),
    }
}

impl ResultsFolder {
    /// Makes the folder. The number of tasks, if it is known, decides how long the names in it are.
    pub fn create(path: &Path, tasks: Option<u64>) -> io::Result<Self> {
        fs::create_dir_all(path).map_err(|error| named(path, &error))?;
        let table = begin_table(path)?;
        // If two titan processes find the folder empty, only one gets the lock. The lock stays with the table when that is renamed.
        let is_ours = table.try_lock().is_ok() && check(path).is_ok();
        if !is_ours {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("--results: another titan process is writing to {}", path.display()),
            ));
        }
        Self::begin(path, HEADER.as_bytes(), tasks, table)
    }

    /// Opens the folder of a resumed batch. The rows of the tasks in `told` stay.
    pub fn resume(path: &Path, tasks: Option<u64>, told: &SortedSet<u32>) -> io::Result<Self> {
        fs::create_dir_all(path).map_err(|error| named(path, &error))?;
        let before = fs::read(path.join(TABLE)).unwrap_or_default();
        let mut rows: SortedMap<u32, &[u8]> = SortedMap::new();
        for row in rows_of(&before) {
            let number = row.split(|byte| *byte == b',').next().and_then(|number| std::str::from_utf8(number).ok());
            let index = number.and_then(|number| number.parse::<u32>().ok()).and_then(|number| number.checked_sub(1));
            rows.extend(index.filter(|index| told.contains(index)).map(|index| (index, row)));
        }
        let rows: Vec<&[u8]> = std::iter::once(HEADER.as_bytes()).chain(rows.into_values()).collect();
        Self::begin(path, &rows.concat(), tasks, begin_table(path)?)
    }

    fn begin(path: &Path, rows: &[u8], tasks: Option<u64>, mut file: File) -> io::Result<Self> {
        let table = path.join(TABLE);
        let mut begin = || {
            file.set_len(0)?;
            file.write_all(rows)?;
            titan_platform::fs::sync(&file)?;
            fs::rename(path.join(NEW_TABLE), &table)
        };
        begin().map_err(|error| named(&table, &error))?;
        let digits = tasks.map_or(UNKNOWN_DIGITS, |tasks| tasks.to_string().len());
        Ok(Self { path: path.to_owned(), table: file, digits })
    }

    /// Writes the output and the row of a task that ran. They are on the disk when this returns.
    pub fn put(&mut self, batch: &str, record: &TaskRecord, spool: &Spool) -> io::Result<()> {
        let folder = self.path.join(format!("{:0digits$}", record.sequence(), digits = self.digits));
        if let Err(error) = fs::remove_dir_all(&folder)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(named(&folder, &error));
        }
        fs::create_dir(&folder).map_err(|error| named(&folder, &error))?;
        let mut stdout = File::create(folder.join("stdout"))?;
        let mut stderr = File::create(folder.join("stderr"))?;
        record
            .each_piece(spool, |channel, bytes| match channel {
                Channel::Stdout => stdout.write_all(bytes),
                _ => stderr.write_all(bytes),
            })
            .map_err(|error| named(&folder, &error))?;
        let object = titan_engine::json::line("task", object(record, batch));
        let path = folder.join("task.json");
        fs::write(&path, object + "\n").map_err(|error| named(&path, &error))?;
        let table = self.path.join(TABLE);
        self.table.write_all(&row(record)).map_err(|error| named(&table, &error))?;
        let written = [folder.join("stdout"), folder.join("stderr"), path, table];
        sync_files(&written).and_then(|()| sync_folders_of(&[written[0].clone(), folder]))
    }
}

/// Opens a folder's table under its temporary name. What a killed titan process has left there is still in it.
fn begin_table(folder: &Path) -> io::Result<File> {
    let path = folder.join(NEW_TABLE);
    let opened = File::options().write(true).create(true).truncate(false).open(&path);
    opened.map_err(|error| named(&path, &error))
}

/// Returns the complete rows of a table, without its header.
fn rows_of(table: &[u8]) -> Vec<&[u8]> {
    let mut rows = Vec::new();
    let mut begin = 0;
    let mut in_quotes = false;
    for (at, byte) in table.iter().enumerate() {
        match byte {
            b'"' => in_quotes = !in_quotes,
            b'\n' if !in_quotes => {
                rows.push(&table[begin..=at]);
                begin = at + 1;
            }
            _ => {}
        }
    }
    rows.split_off(rows.len().min(1))
}

fn row(record: &TaskRecord) -> Vec<u8> {
    let number = |number: Option<i32>| number.map(|number| number.to_string()).unwrap_or_default();
    let process = record.end.process.unwrap_or_default();
    let started = record.started().map(|at| format!("{:.3}", at.as_secs_f64())).unwrap_or_default();
    let seconds = record.wall().map(|wall| format!("{:.6}", wall.as_secs_f64())).unwrap_or_default();
    let mut fields: Vec<Vec<u8>> = vec![
        record.sequence().to_string().into(),
        record.state().into(),
        record.host.clone().unwrap_or_default().into(),
        number(process.exit).into(),
        number(process.signal).into(),
        started.into(),
        seconds.into(),
        record.end.attempts.to_string().into(),
        record.asked.command.clone(),
    ];
    fields.extend(record.asked.values.iter().cloned());
    table_row(&fields)
}

/// Makes a row of a table as in RFC 4180.
pub fn table_row(fields: &[Vec<u8>]) -> Vec<u8> {
    let mut row = fields.iter().map(|field| quoted(field)).collect::<Vec<_>>().join(&b',');
    row.push(b'\n');
    row
}

fn quoted(field: &[u8]) -> Vec<u8> {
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
    fn the_rows_of_tasks_that_are_told_of_stay_and_no_half_of_one() {
        let folder = tempfile::tempdir().unwrap();
        let table = folder.path().join(TABLE);
        fs::write(&table, format!("{HEADER}2,COMPLETED,\"a\nb\"\n1,FAILED,x\n7,COMPLETED,y\n3,COMPL")).unwrap();
        ResultsFolder::resume(folder.path(), Some(9), &SortedSet::from([0, 1, 2])).unwrap();
        let kept = format!("{HEADER}1,FAILED,x\n2,COMPLETED,\"a\nb\"\n");
        assert_eq!(fs::read_to_string(&table).unwrap(), kept);
    }

    #[test]
    fn fields_with_commas_quotes_or_newlines_are_quoted() {
        assert_eq!(quoted(b"plain"), b"plain");
        assert_eq!(quoted(b"a,\"b\"\nc"), b"\"a,\"\"b\"\"\nc\"");
    }
}
