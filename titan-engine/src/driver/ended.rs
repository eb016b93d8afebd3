//! The end of a batch, as its driver tells of it.

use std::io;
use std::path::PathBuf;

use kernels::SinkReport;
use titan_manager::Verdict;

use crate::ending::Ending;

/// A batch's end, and what led to it.
#[derive(Debug)]
pub struct Ended {
    /// The manager's verdict; None if the batch never came to an end.
    pub verdict: Option<Verdict>,
    /// Signal, or bug of titan, that ended the batch.
    pub ending: Option<Ending>,
    /// True if somebody has cancelled the batch for good.
    pub is_cancelled: bool,
    /// True if a download found that the hosts no longer have the batch.
    pub is_lost: bool,
    /// True if the batch keeps running on its hosts: it was detached, or the download was interrupted.
    pub is_left: bool,
    /// Write error on this machine that ended the batch.
    pub write_error: Option<io::Error>,
    /// Write error on this machine that failed a task.
    pub unwritten: Option<io::Error>,
    /// Reports of the sinks, if they came to their end.
    pub written: Option<Vec<SinkReport>>,
    /// Reason why no more tasks could be made.
    pub feed_error: Option<String>,
    /// True if there would have been more tasks.
    pub is_open: bool,
    /// Files that are in their places, if the batch has ended well.
    pub files: io::Result<Vec<PathBuf>>,
}

impl Default for Ended {
    fn default() -> Self {
        Self {
            verdict: None,
            ending: None,
            is_cancelled: false,
            is_left: false,
            is_lost: false,
            write_error: None,
            unwritten: None,
            written: None,
            feed_error: None,
            is_open: false,
            files: Ok(Vec::new()),
        }
    }
}
