//! The traits that the command line and the Rust API implement to interact with the user.

use std::io;
use std::panic::RefUnwindSafe;

use titan_config::Error;
use titan_engine::driver::{BatchObserver, RunReport};
use titan_engine::sinks::ResultReporter;
use titan_engine::summary::RunSummary;
use titan_engine::tally::BatchTally;
use titan_spec::batch::{Batch, BatchFileInfo};
use titan_store::shutdown::ShutdownReceiver;
use titan_store::specification::{BatchSpecification, LegacySpecification, reject_legacy};
use titan_store::transfer_progress::TransferProgress;

/// Displays messages and supplies shutdown requests. Messages have no `titan:` prefix and no trailing newline.
///
/// The public `titan::Tasks` holds a front end, and needs these supertraits to keep its auto traits.
pub trait Frontend: Send + Sync + RefUnwindSafe {
    /// Shows information about a batch that is about to run, unless the batch is quiet.
    fn notice(&self, _batch: &Batch, _message: &str) {}

    /// Shows the progress of a slow operation.
    fn progress(&self, _message: &str) {}

    fn warn(&self, message: &str);

    /// Warns about a batch that is about to run. A front end that prints follows the batch's output settings.
    fn warn_about(&self, _batch: &Batch, message: &str) {
        self.warn(message);
    }

    /// Prints a line of machine-readable output: a JSON summary, or the ID of a detached batch.
    fn print(&self, _line: &str) -> io::Result<()> {
        Ok(())
    }

    /// Starts listening for shutdown requests, such as signals. Called inside a Tokio runtime.
    ///
    /// The default implementation never requests a shutdown.
    fn listen_for_shutdown(&self) -> Result<ShutdownReceiver, Error> {
        Ok(ShutdownReceiver::channel().1)
    }

    /// Called when nothing listens for shutdown requests anymore.
    fn stop_listening(&self) {}

    /// Converts a batch specification that Titan 0.1.0 stored. That legacy format contains a command line, which only
    /// the command-line front end can parse.
    fn convert_legacy(&self, legacy: &LegacySpecification<'_>) -> Result<BatchSpecification, Error> {
        reject_legacy(legacy)
    }

    /// Like [`Self::convert_legacy`], for a caller that needs only the hosts.
    fn convert_legacy_hosts(&self, legacy: &LegacySpecification<'_>) -> Result<BatchSpecification, Error> {
        reject_legacy(legacy)
    }

    /// Extracts the path and hash of the batch file from the encoded body of a legacy specification.
    fn legacy_batch_file_info(&self, _body: &[u8]) -> Option<BatchFileInfo> {
        None
    }
}

/// The severity of a message that is shown during a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageLevel {
    Info,
    Warning,
    /// A warning that is shown even if the batch is quiet.
    Critical,
}

/// Presents one run of a batch: its progress, its results and its summary.
pub trait Presenter {
    /// Returns the observer that receives the run's notifications. It must keep the run's
    /// [`BatchMonitor`](crate::BatchMonitor) up to date.
    fn observer(&mut self) -> &mut dyn BatchObserver;

    /// Returns the running totals of tasks and hosts that the run's monitor keeps.
    fn tally(&self) -> &BatchTally;

    fn show(&self, level: MessageLevel, message: &str);

    /// Shows the progress of the upload with which a batch is detached. Called once per second.
    fn show_upload(&self, _progress: TransferProgress) {}

    /// Returns the reporter that receives task results. Called once, right before the first task starts.
    fn take_reporter(&mut self) -> Result<Box<dyn ResultReporter>, Error>;

    /// Removes any progress display, and waits until all messages are written.
    fn clear(&self) {}

    /// Returns true if a thread of this process has panicked.
    fn has_panicked(&self) -> bool {
        false
    }

    /// Shows the outcome, after it has been recorded. `is_final` is false if the batch can be resumed.
    fn show_outcome(&self, _summary: &RunSummary<'_>, _report: &RunReport, _is_final: bool) {}
}
