//! Retains task output for `titan logs`, up to a size limit, once a result is no longer needed in the [`Spool`].
//!
//! A small result stays in the pack file that it shares with other results, including any output files that it
//! contains. Of a large result, only stdout and stderr are retained.

use std::fs::{self, File};
use std::io::{self, Cursor, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use titan_proto::capture::encode_header;
use titan_proto::id::{AttemptId, TaskId};

use super::packs::{self, MAX_SMALL_RESULT_BYTES};
use super::{RETAINED_DIR, Spool, StoredResult, batch_spool, for_each_output_record};
use crate::{create_private_dir_all, create_private_file};

/// Limit on the retained output of one task.
const MAX_BYTES_PER_TASK: u64 = 1 << 20;
/// Limit on the retained output of one job. The combined output of discarded attempts has a separate budget of the same
/// size.
const MAX_TOTAL_BYTES: u64 = 64 << 20;

/// File name prefix for the output of a discarded attempt. The attempt ID follows.
const DISCARDED_FILE_PREFIX: &str = "attempt-";

/// The retained output of one job.
#[derive(Debug)]
pub struct RetainedOutput {
    dir: PathBuf,
    spool: Spool,
    total_bytes: u64,
}

impl RetainedOutput {
    /// Creates the directory for retained output and enables retention in the spool.
    pub fn new(batch_dir: &Path, spool: Spool) -> io::Result<Self> {
        let dir = batch_dir.join(RETAINED_DIR);
        create_private_dir_all(&dir)?;
        spool.enable_output_retention();
        Ok(Self { dir, spool, total_bytes: 0 })
    }

    /// Removes a task's result from the spool once it has been printed or saved, and retains its output if the size
    /// limit allows.
    ///
    /// `attempt` is the attempt that produced the result, if known. `has_output_files` must be `true` if the result may
    /// contain files in addition to stdout and stderr.
    pub fn remove_and_retain(&mut self, task: TaskId, attempt: Option<AttemptId>, has_output_files: bool) {
        if self.total_bytes >= MAX_TOTAL_BYTES {
            return self.spool.remove(task);
        }
        if let Some(size_bytes) = self.spool.packs().release_task_result(task, true) {
            self.total_bytes += size_bytes;
            return;
        }
        let from = self.spool.path(task);
        let to = self.dir.join(task.to_string());
        let Ok(size_bytes) = fs::metadata(&from).map(|metadata| metadata.len()) else { return };
        let retained_bytes = match has_output_files || size_bytes > MAX_BYTES_PER_TASK {
            false => fs::rename(&from, &to).map(|()| size_bytes),
            true => self.retain_stdout_and_stderr(&from, &to, attempt),
        };
        self.total_bytes += retained_bytes.unwrap_or(0);
        self.spool.remove(task);
    }

    /// Retains a task's stdout and stderr, up to the per-task limit. Returns the number of bytes retained.
    fn retain_stdout_and_stderr(&self, from: &Path, to: &Path, attempt: Option<AttemptId>) -> io::Result<u64> {
        let output = extract_stdout_and_stderr(StoredResult::OnDisk(File::open(from)?))?;
        match attempt {
            _ if output.is_empty() => {}
            Some(attempt) if output.len() <= MAX_SMALL_RESULT_BYTES => {
                self.spool.packs().add_retained(attempt, &output)?;
            }
            _ => create_private_file(to)?.write_all(&output)?,
        }
        Ok(output.len() as u64)
    }
}

/// Returns the stdout and stderr records of a result, up to the per-task limit.
fn extract_stdout_and_stderr(result: StoredResult) -> io::Result<Vec<u8>> {
    let mut output = Vec::new();
    for_each_output_record(result, |channel, bytes| {
        output.extend_from_slice(&encode_header(channel, bytes.len() as u32));
        output.extend_from_slice(bytes);
        Ok((output.len() as u64) < MAX_BYTES_PER_TASK)
    })?;
    Ok(output)
}

/// Retains the output of an attempt whose result is discarded because the attempt was retried, interrupted or lost.
/// `total_bytes` tracks the size of all such output.
pub(super) fn retain_discarded(
    dir: &Path,
    attempt: AttemptId,
    result: StoredResult,
    total_bytes: &AtomicU64,
) -> io::Result<()> {
    // Even a tiny file occupies a disk block.
    const MIN_COUNTED_FILE_BYTES: u64 = 4 << 10;
    let output = extract_stdout_and_stderr(result)?;
    if !output.is_empty()
        && total_bytes.fetch_add(MIN_COUNTED_FILE_BYTES.max(output.len() as u64), Ordering::Relaxed) < MAX_TOTAL_BYTES
    {
        create_private_dir_all(dir)?;
        create_private_file(&dir.join(format!("{DISCARDED_FILE_PREFIX}{attempt}")))?.write_all(&output)?;
    }
    Ok(())
}

/// Opens the output of an attempt whose result was discarded or is incomplete.
pub fn open_discarded(batch_dir: &Path, attempt: AttemptId) -> Option<StoredResult> {
    let retained_file = File::open(batch_dir.join(RETAINED_DIR).join(format!("{DISCARDED_FILE_PREFIX}{attempt}")));
    retained_file
        .or_else(|_| File::open(batch_spool(batch_dir).attempt_file_path(attempt)))
        .ok()
        .map(StoredResult::OnDisk)
}

/// Moves a discarded attempt's output to another batch directory. Returns `false` if there is none or the move fails.
pub fn move_discarded(from_batch_dir: &Path, to_batch_dir: &Path, attempt: AttemptId) -> bool {
    let relative_path = Path::new(RETAINED_DIR).join(format!("{DISCARDED_FILE_PREFIX}{attempt}"));
    from_batch_dir.join(&relative_path).exists()
        && create_private_dir_all(&to_batch_dir.join(RETAINED_DIR))
            .and_then(|()| fs::rename(from_batch_dir.join(&relative_path), to_batch_dir.join(relative_path)))
            .is_ok()
}

/// Opens a task's retained output, which can be read with [`for_each_output_record`]. `attempt` is the task's final
/// attempt.
pub fn open(batch_dir: &Path, task: TaskId, attempt: Option<AttemptId>) -> Option<StoredResult> {
    let dir = batch_dir.join(RETAINED_DIR);
    let packed_result = attempt.and_then(|attempt| packs::find_result(&dir, attempt));
    let open_file = || File::open(dir.join(task.to_string())).ok().map(StoredResult::OnDisk);
    packed_result.map(|result| StoredResult::InMemory(Cursor::new(result))).or_else(open_file)
}
