//! Retains task output for `titan logs`, up to a size limit. Small results stay in their pack files, including any
//! output files in them. For a larger result, only the printed output is retained, in a file of its own.

use std::fs::{self, File};
use std::io::{self, Cursor, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use titan_proto::capture::header;
use titan_proto::id::{AttemptId, TaskId};

use super::packs::{self, MAX_SMALL_BYTES};
use super::{KEPT, Spool, StoredResult, each_written, spool_of};
use crate::{make_file, make_folders};

/// Most bytes that are kept of one task.
const MAX_TASK_BYTES: u64 = 1 << 20;
/// Most bytes that are kept of a job.
const MAX_BYTES: u64 = 64 << 20;

const DISCARDED_PREFIX: &str = "attempt-";

/// The kept output of one job.
#[derive(Debug)]
pub struct KeptOutput {
    folder: PathBuf,
    spool: Spool,
    bytes: u64,
}

impl KeptOutput {
    /// Prepares to keep the output of a job, in the directory of its batch.
    pub fn new(batch: &Path, spool: Spool) -> io::Result<Self> {
        let folder = batch.join(KEPT);
        make_folders(&folder)?;
        spool.retain_output();
        Ok(Self { folder, spool, bytes: 0 })
    }

    /// Removes the result of a task whose end is reported, but keeps its output if there is room. A small result stays whole; of a longer
    /// one with files only the output is kept. `attempt` is the attempt that made the result, if it is known.
    pub fn retire(&mut self, task: TaskId, attempt: Option<AttemptId>, has_files: bool) {
        if self.bytes >= MAX_BYTES {
            return self.spool.remove(task);
        }
        if let Some(bytes) = self.spool.packs().retire(task, true) {
            self.bytes += bytes;
            return;
        }
        let from = self.spool.path(task);
        let to = self.folder.join(task.to_string());
        let Ok(bytes) = fs::metadata(&from).map(|data| data.len()) else { return };
        let kept = match has_files || bytes > MAX_TASK_BYTES {
            false => fs::rename(&from, &to).map(|()| bytes),
            true => self.keep_written(&from, &to, attempt),
        };
        self.bytes += kept.unwrap_or(0);
        self.spool.remove(task);
    }

    /// Keeps what a task wrote to stdout and stderr, up to the limit. Returns the number of bytes that are kept.
    fn keep_written(&self, from: &Path, to: &Path, attempt: Option<AttemptId>) -> io::Result<u64> {
        let written = printed(StoredResult::Long(File::open(from)?))?;
        match attempt {
            _ if written.is_empty() => {}
            Some(attempt) if written.len() <= MAX_SMALL_BYTES => self.spool.packs().add_kept(attempt, &written)?,
            _ => make_file(to)?.write_all(&written)?,
        }
        Ok(written.len() as u64)
    }
}

/// Returns the records of stdout and stderr in a result, up to the limit.
fn printed(result: StoredResult) -> io::Result<Vec<u8>> {
    let mut printed = Vec::new();
    each_written(result, |channel, bytes| {
        printed.extend_from_slice(&header(channel, bytes.len() as u32));
        printed.extend_from_slice(bytes);
        Ok((printed.len() as u64) < MAX_TASK_BYTES)
    })?;
    Ok(printed)
}

/// Retains what an attempt has printed whose result does not count: it was retried, interrupted or lost. `total_bytes` counts
/// all such output.
pub(super) fn retain_discarded(
    directory: &Path,
    attempt: AttemptId,
    result: StoredResult,
    total_bytes: &AtomicU64,
) -> io::Result<()> {
    const MIN_FILE_BYTES: u64 = 4 << 10;
    let printed = printed(result)?;
    if !printed.is_empty()
        && total_bytes.fetch_add(MIN_FILE_BYTES.max(printed.len() as u64), Ordering::Relaxed) < MAX_BYTES
    {
        make_folders(directory)?;
        make_file(&directory.join(format!("{DISCARDED_PREFIX}{attempt}")))?.write_all(&printed)?;
    }
    Ok(())
}

/// Opens the output of an attempt whose result does not count, or has not arrived in full.
pub fn open_discarded(batch: &Path, attempt: AttemptId) -> Option<StoredResult> {
    let retained = File::open(batch.join(KEPT).join(format!("{DISCARDED_PREFIX}{attempt}")));
    retained.or_else(|_| File::open(spool_of(batch).part(attempt))).ok().map(StoredResult::Long)
}

/// Moves the output of such an attempt to another batch directory. Returns false if there is none.
pub fn move_discarded(from: &Path, to: &Path, attempt: AttemptId) -> bool {
    let name = Path::new(KEPT).join(format!("{DISCARDED_PREFIX}{attempt}"));
    from.join(&name).exists()
        && make_folders(&to.join(KEPT)).and_then(|()| fs::rename(from.join(&name), to.join(name))).is_ok()
}

/// Opens the kept output of a task, as records. `attempt` is the one that brought the task to its end.
pub fn open(batch: &Path, task: TaskId, attempt: Option<AttemptId>) -> Option<StoredResult> {
    let folder = batch.join(KEPT);
    let small = attempt.and_then(|attempt| packs::find(&folder, attempt));
    let long = || File::open(folder.join(task.to_string())).ok().map(StoredResult::Long);
    small.map(|result| StoredResult::Small(Cursor::new(result))).or_else(long)
}
