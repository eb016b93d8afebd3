//! The mean duration of each job's tasks, by which the next run of the same batch file orders its jobs.
//!
//! A missing or damaged file only makes that schedule worse, so the file is not synced.

use std::io;
use std::path::Path;

use titan_spec::batch::JobDurations;

const DURATIONS_FILE: &str = "durations";

pub fn write(batch_dir: &Path, durations: &JobDurations) -> io::Result<()> {
    titan_fs::write_private_file(&batch_dir.join(DURATIONS_FILE), &serde_json::to_vec(durations)?)
}

pub fn read(batch_dir: &Path) -> Option<JobDurations> {
    crate::read_json(&batch_dir.join(DURATIONS_FILE))
}
