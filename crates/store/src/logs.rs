//! Logs of services, in the batch's directory. Each replica has two files of bounded length; the older one is dropped when the newer one is
//! full.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use titan_collections::SortedMap;
use titan_proto::id::TaskId;

use super::live::LiveLog;

/// Folder in a batch's directory.
const FOLDER: &str = "services";
/// Longest file of a replica, in bytes. There are two.
const MAX_BYTES: u64 = 8 << 20;
/// Most bytes of one log that are told to whoever asks from elsewhere, and of all logs of a batch.
const MAX_END: u64 = 16 << 10;
const MAX_ENDS: u64 = 1 << 20;

/// Writes what the replicas of a batch's services say.
#[derive(Debug)]
pub struct Logs {
    folder: PathBuf,
    open: SortedMap<TaskId, (File, u64)>,
}

impl Logs {
    pub fn of(batch: &Path) -> Self {
        Self { folder: batch.join(FOLDER), open: SortedMap::new() }
    }

    /// Adds to the log of a replica, of which `missing` bytes were left out before this text.
    pub fn write(&mut self, task: TaskId, text: &[u8], missing: u64) -> io::Result<()> {
        if self.open.get(&task).is_none_or(|(_, bytes)| *bytes >= MAX_BYTES) {
            let opened = self.open_next(task)?;
            self.open.insert(task, opened);
        }
        let Some((file, bytes)) = self.open.get_mut(&task) else { return Ok(()) };
        let gap = if missing > 0 { format!("\n[{missing} bytes omitted]\n") } else { String::new() };
        *bytes += (gap.len() + text.len()) as u64;
        file.write_all(&[gap.as_bytes(), text].concat())
    }

    fn open_next(&self, task: TaskId) -> io::Result<(File, u64)> {
        fs::create_dir_all(&self.folder)?;
        let [older, newer] = paths(&self.folder, task);
        if fs::metadata(&newer).is_ok_and(|data| data.len() >= MAX_BYTES) {
            fs::rename(&newer, older)?;
        }
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(newer)?;
        let bytes = file.metadata()?.len();
        Ok((file, bytes))
    }
}

/// Returns the files with the log of a replica, the older one first. Either may be missing.
pub fn files(batch: &Path, task: TaskId) -> [PathBuf; 2] {
    paths(&batch.join(FOLDER), task)
}

/// Returns the ends of these replicas' logs.
pub fn ends(batch: &Path, tasks: &[TaskId]) -> Vec<LiveLog> {
    let most = MAX_END.min(MAX_ENDS / tasks.len().max(1) as u64);
    let log = |task: &TaskId| {
        let [older, newer] = files(batch, *task).map(|file| end(&file, most).unwrap_or_default());
        let from_older = older.1.len().min((most as usize).saturating_sub(newer.1.len()));
        let bytes = [&older.1[older.1.len() - from_older..], &newer.1].concat();
        let text = |chunk: std::str::Utf8Chunk<'_>| format!("{}{}", chunk.valid(), "?".repeat(chunk.invalid().len()));
        let end = bytes.utf8_chunks().map(text).collect();
        LiveLog { job: task.job.0, task: task.index, bytes: newer.0, end }
    };
    tasks.iter().map(log).filter(|log| !log.end.is_empty()).collect()
}

/// Returns the length of a file and at most this many of its last bytes.
fn end(path: &Path, most: u64) -> io::Result<(u64, Vec<u8>)> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(most)))?;
    let mut bytes = Vec::new();
    file.take(most.min(length)).read_to_end(&mut bytes)?;
    Ok((length, bytes))
}

fn paths(folder: &Path, task: TaskId) -> [PathBuf; 2] {
    ["1.log", "log"].map(|end| folder.join(format!("{task}.{end}")))
}

#[cfg(test)]
mod tests {
    use titan_proto::id::JobId;

    use super::*;

    #[test]
    fn the_end_of_a_log_spans_both_of_its_files_and_is_text() {
        let folder = tempfile::tempdir().unwrap();
        let task = TaskId { job: JobId(1), index: 0 };
        let mut logs = Logs::of(folder.path());
        logs.write(task, &vec![b'x'; MAX_BYTES as usize], 0).unwrap();
        logs.write(task, b"caf\xe9\n", 0).unwrap();
        let [log] = <[LiveLog; 1]>::try_from(ends(folder.path(), &[task, TaskId { index: 1, ..task }])).unwrap();
        assert_eq!((log.bytes, log.end.len() as u64), (5, MAX_END));
        assert!(log.end.ends_with("xxcaf?\n"));
    }

    #[test]
    fn a_log_has_the_end_of_what_was_said_and_a_bound() {
        let folder = tempfile::tempdir().unwrap();
        let task = TaskId { job: JobId(1), index: 0 };
        let piece = vec![b'x'; 1 << 20];
        let mut logs = Logs::of(folder.path());
        for _ in 0..20 {
            logs.write(task, &piece, 0).unwrap();
        }
        logs = Logs::of(folder.path());
        logs.write(task, b"the end", 7).unwrap();
        let [older, newer] = files(folder.path(), task).map(|file| fs::read(file).unwrap());
        assert_eq!(older.len() as u64, MAX_BYTES);
        assert!(newer.len() < 8 << 20 && newer.ends_with(b"\n[7 bytes omitted]\nthe end"));
    }
}
