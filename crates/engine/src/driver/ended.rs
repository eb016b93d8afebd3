//! The facts about the end of a run, as its driver reports them.

use std::io;
use std::path::PathBuf;

use kernels::SinkReport;
use titan_manager::Verdict;
use titan_project::files::OutputReport;
use titan_store::ending::Ending;

/// What has become of a batch, apart from the results of its tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disposition {
    /// It is on the local machine, and may be resumed unless it has finished.
    Local,
    /// It was cancelled permanently.
    Cancelled,
    /// It continues on its hosts: it was detached, or its download was interrupted.
    Detached,
    /// A download found that the hosts no longer have it.
    Lost,
}

/// How a run ended, and why. `BatchOutcome` interprets it.
#[derive(Debug)]
pub struct Ended {
    /// The manager's verdict, or `None` if the batch did not finish.
    pub verdict: Option<Verdict>,
    /// When a downloaded batch ended on its hosts, in Unix milliseconds.
    pub at_ms: Option<u64>,
    /// The signal or internal error that ended the batch.
    pub ending: Option<Ending>,
    pub disposition: Disposition,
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

impl Ended {
    /// Returns the local write error that ended the batch or prevented the commit of its outputs.
    pub(crate) fn local_error(&self) -> Option<&io::Error> {
        self.write_error.as_ref().or(self.files.as_ref().err())
    }

    pub fn take_local_error(&mut self) -> Option<io::Error> {
        self.write_error
            .take()
            .or_else(|| self.files.is_err().then(|| std::mem::replace(&mut self.files, Ok(Vec::new())))?.err())
    }

    /// Returns true if the batch cannot be resumed, because its user or its program has cancelled it.
    pub fn is_cancelled(&self) -> bool {
        self.disposition == Disposition::Cancelled || self.ending == Some(Ending::Dropped)
    }
}

impl Default for Ended {
    fn default() -> Self {
        Self {
            verdict: None,
            at_ms: None,
            ending: None,
            disposition: Disposition::Local,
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
