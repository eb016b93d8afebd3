//! The number of tasks that a batch's values produce. The journal has only the tasks whose values were read.
//!
//! The number is only displayed, so it is not synced, and errors are ignored.

use std::fs;
use std::path::Path;

const TASK_COUNT_FILE: &str = "task-count";

pub fn write(batch_dir: &Path, task_count: u64) {
    let _ = titan_fs::write_private_file(&batch_dir.join(TASK_COUNT_FILE), format!("{task_count}\n").as_bytes());
}

/// Returns the number, unless it is unknown or the batch already has more than that many tasks.
pub fn read(batch_dir: &Path, created_count: u64) -> Option<u64> {
    let text = fs::read_to_string(batch_dir.join(TASK_COUNT_FILE)).ok()?;
    text.strip_suffix('\n')?.parse().ok().filter(|task_count| *task_count >= created_count)
}
