//! The outcome of a batch, as its driver reports it.

use std::io;
use std::path::PathBuf;

use kernels::SinkReport;
use titan_manager::Verdict;
use titan_project::files::OutputReport;
use titan_store::ending::Ending;

/// How a batch ended, and why.
#[derive(Debug)]
pub struct Ended {
    /// The manager's verdict, or `None` if the batch did not finish.
    pub verdict: Option<Verdict>,
    /// When a downloaded batch ended on its hosts, in Unix milliseconds.
    pub at_ms: Option<u64>,
    /// The signal or internal error that ended the batch.
    pub ending: Option<Ending>,
    /// True if the batch was cancelled permanently.
    pub is_cancelled: bool,
    /// True if a download found that the hosts no longer have the batch.
    pub is_lost: bool,
    /// True if the batch keeps running on its hosts: it was detached, or the download was interrupted.
    pub is_left: bool,
    /// Local write error that ended the batch, or left a result to the next process.
    pub write_error: Option<io::Error>,
    /// Local write error that failed a task.
    pub unwritten: Option<io::Error>,
    /// True if printing stopped in the middle of some output, which the next process continues.
    pub is_output_torn: bool,
    /// The sinks' reports, if they finished.
    pub written: Option<Vec<SinkReport>>,
    /// Reason why no more tasks could be created.
    pub feed_error: Option<String>,
    /// True if there would have been more tasks.
    pub is_open: bool,
    /// True if a host has reported that it keeps files.
    pub has_kept_files: bool,
    /// IDs of the Slurm jobs and pods whose cancellation was not confirmed.
    pub unreleased: Vec<String>,
    pub report: OutputReport,
    /// Output files that were committed, if the batch succeeded.
    pub files: io::Result<Vec<PathBuf>>,
}

impl Default for Ended {
    fn default() -> Self {
        Self {
            verdict: None,
            at_ms: None,
            ending: None,
            is_cancelled: false,
            is_left: false,
            is_lost: false,
            write_error: None,
            unwritten: None,
            is_output_torn: false,
            written: None,
            feed_error: None,
            is_open: false,
            has_kept_files: false,
            unreleased: Vec::new(),
            report: OutputReport::default(),
            files: Ok(Vec::new()),
        }
    }
}
