//! The error type of this crate, with its hints and exit codes.

use std::io;
use std::path::PathBuf;

use titan_config::toml_file::ConfigError;
use titan_config::{Diagnostic, Error, ErrorKind};
use titan_engine::exit_code;
use titan_proto::id::BatchId;
use titan_spec::hosts::HostError;
use titan_store::shutdown::ShutdownReason;
use titan_store::{StoredBatch, hints};

#[derive(Debug, thiserror::Error)]
pub enum LifecycleError {
    /// An error from another crate of Titan, which carries its own kind and hint.
    #[error("{}", .0.problem)]
    Other(#[source] Error),
    #[error(transparent)]
    ConfigFile(#[from] ConfigError),
    #[error(transparent)]
    Hosts(HostError),
    #[error("no batches found")]
    NoBatches,
    /// The directory that a batch file's relative paths start from is not accessible.
    #[error("cannot access directory {}: {source}", path.display())]
    BaseDirMissing { path: PathBuf, source: io::Error },
    /// The working directory or the root of a stored batch is not accessible. `command` is the subcommand that the hint
    /// suggests for continuing the batch.
    #[error("cannot access the batch's working directory {}: {source}", path.display())]
    ProjectDirMissing { batch: Box<StoredBatch>, command: &'static str, path: PathBuf, source: io::Error },
    #[error("cannot resume batch {}: it is detached and managed by its hosts", .0.id)]
    CannotResumeDetached(Box<StoredBatch>),
    #[error("cannot {operation} batch {}: only the program that started it can receive its results", batch.id)]
    Embedded { operation: &'static str, batch: Box<StoredBatch> },
    #[error("cannot add values to batch {0}: -a only applies to a batch that was interrupted while reading a pipe")]
    NoInterruptedPipe(BatchId),
    #[error("cannot use the new inputs: {0}")]
    CannotUseNewInputs(#[source] io::Error),
    /// Contains the description of the finished batch.
    #[error("{0}")]
    CannotDetachFinished(String),
    #[error("cannot detach batch {}: all of its hosts depend on the local machine", .0.id)]
    CannotDetachLocalOnly(Box<StoredBatch>),
    #[error("--managers: '{host}' is not a host that can manage batch {batch}")]
    InvalidManagerHost { batch: BatchId, host: String, candidates: Vec<String> },
    /// Contains the error message of each host.
    #[error("no usable workers: {0}")]
    NoWorkers(String),
    /// Contains Slurm's rejection message for each pool.
    #[error("no usable workers:\n  {}", .0.join("\n  "))]
    PoolsRejected(Vec<String>),
    /// The hosts no longer have a detached batch. `is_adopted` is true if another machine started that batch.
    #[error("the batch no longer exists on its hosts")]
    BatchLost { batch: Box<StoredBatch>, is_adopted: bool },
    /// A local file could not be written.
    #[error("cannot write: {0}")]
    Write(#[source] io::Error),
    /// A local file could not be written while downloading the results of a detached batch.
    #[error("cannot write: {source}")]
    Download { batch: Box<StoredBatch>, source: io::Error },
    #[error("cannot write to stdout: {0}")]
    Stdout(#[source] io::Error),
    #[error("cannot cancel batch {batch}: {source}")]
    Cancel { batch: BatchId, source: io::Error },
    /// A control request failed. `shutdown_reason` is set if a signal interrupted it.
    #[error("cannot {operation} batch {batch}: {}", source.problem)]
    Request { operation: &'static str, batch: BatchId, source: Error, shutdown_reason: Option<ShutdownReason> },
    #[error("batch {0} was cancelled before it was detached")]
    CancelledDuringHandover(BatchId),
    #[error("{}", step.interruption_message(batch))]
    Interrupted { batch: Box<StoredBatch>, step: LifecycleStep, shutdown_reason: ShutdownReason },
}

/// A step that a signal can interrupt while this process is not running any tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LifecycleStep {
    /// Installing the environments of the batch's jobs.
    InstallEnvironments,
    /// Deciding which tasks to reuse.
    Plan,
    /// Starting a new batch on its hosts.
    StartDetached,
    /// Handing a running or interrupted batch over to its hosts.
    Detach,
}

impl LifecycleStep {
    fn interruption_message(self, batch: &StoredBatch) -> String {
        match self {
            Self::InstallEnvironments => "interrupted while installing the environment".to_owned(),
            Self::Plan => "interrupted before any task started".to_owned(),
            Self::StartDetached => {
                format!("interrupted before any task started; start the batch with: {}", batch.command("detach"))
            }
            Self::Detach => format!("interrupted; batch {} was not detached", batch.id),
        }
    }
}

impl LifecycleError {
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Write(error) | Self::Stdout(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                exit_code::BROKEN_PIPE
            }
            Self::Interrupted { shutdown_reason, .. }
            | Self::Request { shutdown_reason: Some(shutdown_reason), .. } => exit_code::for_shutdown(*shutdown_reason),
            Self::CancelledDuringHandover(_) => exit_code::TASKS_FAILED,
            _ => exit_code::for_error(self.kind()),
        }
    }
}

impl Diagnostic for LifecycleError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Other(error) | Self::Request { source: error, .. } => error.kind,
            Self::NoWorkers(_) | Self::PoolsRejected(_) | Self::BatchLost { .. } => ErrorKind::Hosts,
            Self::Write(_) | Self::Download { .. } | Self::Stdout(_) | Self::Cancel { .. } => ErrorKind::Local,
            _ => ErrorKind::Usage,
        }
    }

    fn hint(&self) -> Option<String> {
        use io::ErrorKind::{NotFound, QuotaExceeded, StorageFull};
        Some(match self {
            Self::Other(error) | Self::Request { source: error, .. } => error.remedy.clone()?,
            Self::Hosts(error) => error.hint()?,
            Self::ProjectDirMissing { batch, command, .. } => format!(
                "restore the directory, or make that path a symlink to its new location, then run: {}; or cancel the batch: {}",
                batch.command(command),
                batch.command("cancel")
            ),
            Self::CannotResumeDetached(batch) => format!(
                "attach to download its results: {}; or discard them once it has finished: {}; if its manager replicas are permanently lost, run: {}",
                batch.command("attach"),
                batch.command("clean --discard"),
                batch.command("resume --recover")
            ),
            Self::Embedded { batch, .. } => {
                format!(
                    "run that program again; if the batch has not finished, stop it with: {}",
                    batch.command("cancel")
                )
            }
            Self::NoInterruptedPipe(_) => "omit -a, or run the values as a new batch with 'titan map'".to_owned(),
            Self::CannotDetachLocalOnly(batch) => hints::run_in_background(&batch.path),
            Self::InvalidManagerHost { candidates, .. } => format!("choose from: {}", candidates.join(", ")),
            Self::BatchLost { is_adopted: true, .. } => {
                "the machine that started the batch may already have downloaded the results; check that machine"
                    .to_owned()
            }
            Self::BatchLost { batch, .. } => format!("resume from the local state: {}", batch.command("resume")),
            Self::Write(error) => match error.kind() {
                StorageFull | QuotaExceeded => "free up disk space, or write to another location".to_owned(),
                NotFound => "check whether the directory was moved or deleted".to_owned(),
                _ => return None,
            },
            Self::Download { batch, source } => {
                let fix = match source.kind() {
                    StorageFull | QuotaExceeded => "free up local disk space",
                    NotFound => "restore the directory if it was moved or deleted",
                    _ => "fix the problem",
                };
                format!("the results are still on the hosts; {fix}, then run: {}", batch.command("attach"))
            }
            _ => return None,
        })
    }
}

impl From<Error> for LifecycleError {
    fn from(error: Error) -> Self {
        Self::Other(error)
    }
}

impl From<HostError> for LifecycleError {
    fn from(error: HostError) -> Self {
        match error {
            HostError::File(error) => Self::ConfigFile(error),
            error => Self::Hosts(error),
        }
    }
}
