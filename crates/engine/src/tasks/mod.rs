//! Creates the tasks of a batch's jobs on demand, with their arguments, values and files.
//!
//! The driver, which dispatches tasks, and the sinks, which deliver their results, access the tasks of a job through
//! [`JobTasks`].
//!
//! - [`command`]: the tasks of a command.
//! - [`kernel_array`]: the tasks of an array of kernel runs.
//! - [`parts`]: kernel tasks that a program submits one at a time.
//! - [`spec`]: builds the specification of a job for the manager and the agents.
//! - `limits`: the cores, memory and timeout of each row.
//! - [`rerun`]: decides whether the attempts of a task may overlap.
//! - [`signature`]: what `--reuse` recognizes the task of a command by. `service_identity`: the same for a service.
//! - [`inputs`]: lists the input files to upload when a batch is detached.
//! - [`rows`]: reads the rows of a job that fans out over other jobs' outputs.
//! - [`feed`]: reads values as more tasks are needed.
//! - `table`: stores the values of unreported tasks.

pub mod command;
pub mod feed;
#[cfg(test)]
mod fuzz;
pub mod inputs;
pub mod kernel_array;
pub(crate) mod limits;
pub mod parts;
mod rerun;
pub(crate) mod rows;
mod service_identity;
mod signature;
pub mod spec;
pub(crate) mod table;

use std::path::PathBuf;
use std::sync::Arc;

use serde::Serialize;
use titan_config::templates::number_format::NotANumber;
use titan_config::values::split::InputChunk;
use titan_config::{Diagnostic, Error};
use titan_project::files::{InputError, TaskFiles};
use titan_project::reuse::TaskSignature;
use titan_proto::codec;
use titan_proto::command::CommandTask;
use titan_proto::failure::{FailureKind, FailureReason};
use titan_proto::files::BlobId;
use titan_proto::message::TaskPayload;
use titan_spec::batch::deferred::DeferredArray;
use titan_spec::batch::file_lists::InputLists;
use titan_spec::batch::job::CheckpointError;
use titan_spec::batch::persistent::WorkerLineError;
use titan_spec::batch::scripts::ScriptError;
use titan_spec::batch::{JobOrigin, TaskArray};
use titan_spec::paths::PathError;
use tokio::sync::oneshot::error::RecvError;

/// Why a task fails before it is sent to a worker.
#[derive(Debug, thiserror::Error)]
pub enum TaskError {
    #[error(transparent)]
    Path(#[from] PathError),
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    #[error(transparent)]
    WorkerLine(#[from] WorkerLineError),
    #[error(transparent)]
    NotANumber(#[from] NotANumber),
    #[error("{0}: {hint}", hint = .0.hint_for(JobOrigin::CommandLine))]
    Script(#[from] ScriptError),
    #[error("the position of the task's chunk is unknown")]
    UnknownChunk,
    /// The kernel rejected the options of the task's run.
    #[error("{}", .0.problem)]
    Plan(#[source] Error),
    #[error("not run, because other tasks have already written output {}", .0.display())]
    ContestedOutput(PathBuf),
    #[error(transparent)]
    Input(#[from] InputError),
    /// The background read of the task's files ended without a result.
    #[error("cannot read the task's inputs: {0}")]
    ReadAborted(#[source] RecvError),
}

impl Diagnostic for TaskError {}

impl From<TaskError> for FailureReason {
    fn from(error: TaskError) -> Self {
        let kind = match &error {
            TaskError::Input(error) if error.is_collision() => FailureKind::InputCollision,
            _ => FailureKind::Other,
        };
        Self::new(kind, error.to_string())
    }
}

/// Provides the data for each task of one job, by task index.
pub trait JobTasks: Send + Sync {
    /// Returns the task-specific payload to send to a worker. For a command, this includes everything but its files.
    fn payload(&self, _index: u32) -> TaskPayload {
        TaskPayload::Kernel
    }

    /// Completes the payload of a task whose job uses `{inputs}`.
    fn set_input_lists(&self, _index: u32, _lists: &InputLists, _task: &mut CommandTask) {}

    /// Returns true if some outputs are downloaded even if a task fails.
    fn has_failure_outputs(&self) -> bool {
        false
    }

    /// Returns true if persistent workers run the tasks.
    fn is_persistent(&self) -> bool {
        false
    }

    /// Returns what the task reads and writes. An error fails the task.
    fn files(&self, _index: u32) -> Result<TaskFiles, TaskError> {
        Ok(TaskFiles::default())
    }

    /// Returns the task's files without those that its command only names, which are slow to find.
    fn declared_files(&self, index: u32) -> Result<TaskFiles, TaskError> {
        self.files(index)
    }

    /// Returns what identifies the task, excluding the files that it reads. Returns `None` if the task's result cannot
    /// be reused.
    fn signature(&self, _index: u32) -> Option<TaskSignature> {
        None
    }

    /// Returns the definition of the job's rows, if they are read while the batch runs.
    fn deferred_array(&self) -> Option<&DeferredArray> {
        None
    }

    /// Sets the rows of a job that has a [`JobTasks::deferred_array`].
    fn set_rows(&self, _rows: Arc<TaskArray>) {}

    /// Returns the values of a task, unless [`JobTasks::release`] has removed them.
    fn values(&self, _index: u32) -> Vec<Vec<u8>> {
        Vec::new()
    }

    /// Returns the command of a task, for a message. Returns `None` if the task has no command, or has been released.
    fn command(&self, _index: u32) -> Option<Vec<u8>> {
        None
    }

    /// Lifts or restores the limit on how far values are read ahead of the running tasks.
    fn set_read_ahead_unbounded(&self, _is_unbounded: bool) {}

    /// Returns true if the user can add values.
    fn accepts_values(&self) -> bool {
        false
    }

    /// Adds one task for each row of values, after the existing tasks.
    fn append(&self, _rows: &[Vec<Vec<u8>>]) {}

    /// Records that a task has finished. [`JobTasks::finish_chunk`] follows once the outcome is committed.
    fn on_finished(&self, _index: u32) {}

    /// Records that a task's outcome has reached the sink. Returns its chunk, if the task processes a chunk of split input.
    fn finish_chunk(&self, _index: u32) -> Option<InputChunk> {
        None
    }

    /// Undoes [`JobTasks::release`] for a task that is retried.
    fn reopen(&self, _index: u32, _values: Vec<Vec<u8>>) {}

    /// Removes and returns the values and the command of a task that is being reported. Called once for each task.
    fn release(&self, index: u32) -> TaskInvocation {
        TaskInvocation { values: self.values(index), command: self.command(index).unwrap_or_default() }
    }
}

/// The values and the command of a task.
#[derive(Debug, Clone, Default)]
pub struct TaskInvocation {
    /// The values that were substituted into the command.
    pub values: Vec<Vec<u8>>,
    /// The command, quoted for `sh`.
    pub command: Vec<u8>,
}

/// The tasks of a single kernel run, which differ only in their index.
pub struct IndexOnlyTasks;

impl JobTasks for IndexOnlyTasks {}

/// Hashes the components that identify a task or another object, as in [`JobTasks::signature`].
fn hash_identity(components: &impl Serialize) -> BlobId {
    // Encoding fails only if the components are too large to send to an agent, in which case the task never runs.
    BlobId::of(codec::encode_large(components).unwrap_or_default())
}
