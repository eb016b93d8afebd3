//! What the command line and the Rust API supply to the lifecycle.

use std::io;
use std::panic::RefUnwindSafe;

use titan_config::Error;
use titan_engine::driver::{Ended, Observer};
use titan_engine::sinks::Reporter;
use titan_engine::summary::Summary;
use titan_engine::tally::Tally;
use titan_spec::batch::{Batch, FileMark};
use titan_store::ending::Endings;
use titan_store::specification::{Earlier, Specification, refuse};

/// The user of the lifecycle. Messages have no prefix and no final newline.
///
/// The supertraits keep the auto traits of the released `titan::Tasks`.
pub trait Frontend: Send + Sync + RefUnwindSafe {
    /// Shows information about a batch that is about to run, unless the batch is quiet.
    fn notice(&self, _batch: &Batch, _message: &str) {}

    /// Shows the progress of a slow operation.
    fn progress(&self, _message: &str) {}

    fn warn(&self, message: &str);

    /// Prints a line for programs: a JSON summary, or the ID of a detached batch.
    fn print(&self, _line: &str) -> io::Result<()> {
        Ok(())
    }

    /// Starts to listen for requests to stop, such as signals. Called inside a runtime.
    fn listen(&self) -> Result<Endings, Error> {
        Ok(Endings::channel().1)
    }

    /// Called after a runtime that listened has shut down.
    fn stop_listening(&self) {}

    /// Converts a batch of format 1. It stores a command line, which only the command-line front end can parse.
    fn convert(&self, earlier: &Earlier<'_>) -> Result<Specification, Error> {
        refuse(earlier)
    }

    /// Like [`Self::convert`], for a caller that needs only the hosts.
    fn convert_hosts(&self, earlier: &Earlier<'_>) -> Result<Specification, Error> {
        refuse(earlier)
    }

    /// Returns the batch file that the body of a format 1 specification names.
    fn file_mark(&self, _body: &[u8]) -> Option<FileMark> {
        None
    }
}

/// The importance of a message during a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    Info,
    Warning,
    /// A warning that is shown even if the batch is quiet.
    Serious,
}

/// Presents one run of a batch: its progress, its results and its summary.
pub trait Presenter {
    /// Returns the observer, which must keep the run's [`Monitor`](crate::Monitor) up to date.
    fn observer(&mut self) -> &mut dyn Observer;

    /// Returns the tally of that monitor.
    fn tally(&self) -> &Tally;

    fn show(&self, level: Level, message: &str);

    /// Returns the receiver of the results. Called once, right before the first task starts.
    fn reporter(&mut self) -> Result<Box<dyn Reporter>, Error>;

    /// Removes any progress display, and waits until all messages are written.
    fn clear(&self) {}

    /// Returns true if a thread of this process has panicked.
    fn has_panicked(&self) -> bool {
        false
    }

    /// Shows the outcome, after it has been recorded. `is_final` is false if the batch can be resumed.
    fn finished(&self, _summary: &Summary<'_>, _ended: &Ended, _is_final: bool) {}
}
