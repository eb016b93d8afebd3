//! Creates the tasks of a batch's jobs on demand, with their arguments, values and files.
//!
//! # Layout
//! - this file: the interface of a job for the driver and the sinks.
//! - [`command`]: the tasks of a command.
//! - [`kernels`]: the tasks of an array of kernel runs.
//! - [`parts`]: tasks that a program submits one by one.
//! - [`spec`]: a job as the manager and the agents see it. [`rerun`]: whether its attempts may overlap.
//! - [`inputs`]: the input files to upload when a batch is detached.
//! - `feed`: reads values as tasks are needed.
//! - `table`: the values of unfinished tasks.

pub mod command;
pub mod feed;
#[cfg(test)]
mod fuzz;
pub mod inputs;
pub mod kernels;
pub mod parts;
mod rerun;
pub mod spec;
pub(crate) mod table;

use std::path::PathBuf;
use std::sync::Arc;

use serde::Serialize;
use sha2::{Digest, Sha256};
use titan_config::values::split::Chunk;
use titan_config::{Diagnostic, Error};
use titan_project::files::{InputError, TaskFiles};
use titan_proto::codec;
use titan_proto::files::BlobId;
use titan_proto::id::JobId;
use titan_proto::message::Part;
use titan_spec::batch::job::CheckpointError;
use titan_spec::paths::PathError;
use tokio::sync::oneshot::error::RecvError;

/// Why a task fails before it is sent to a worker.
#[derive(Debug, thiserror::Error)]
pub enum TaskError {
    #[error(transparent)]
    Path(#[from] PathError),
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    #[error("the position of the task's chunk is unknown")]
    UnknownChunk,
    #[error("{}", .0.problem)]
    Plan(#[source] Error),
    #[error("not run, because other tasks have already written output {}", .0.display())]
    ContestedOutput(PathBuf),
    #[error(transparent)]
    Input(#[from] InputError),
    #[error(transparent)]
    Snapshot(Arc<InputError>),
    #[error("cannot read the task's {subject}: {source}")]
    ReadAborted { subject: &'static str, source: RecvError },
}

impl Diagnostic for TaskError {}

/// Work of the tasks of one job.
pub trait JobTasks: Send + Sync {
    /// Returns the part of the job's work that the task does. For a command, this is everything but its files.
    fn part(&self, _index: u32) -> Part {
        Part::OfJob
    }

    /// Returns the files of the task. An error fails the task.
    fn files(&self, _index: u32) -> Result<TaskFiles, TaskError> {
        Ok(TaskFiles::default())
    }

    /// Returns a hash that identifies the task, apart from the contents that it is given. None: the identity isn't recorded.
    fn identity(&self, _index: u32) -> Option<BlobId> {
        None
    }

    /// Returns the jobs that the tasks wait for without being given their files.
    fn follows(&self) -> &[JobId] {
        &[]
    }

    /// Returns true if the tasks get files from the batch's snapshot.
    fn has_shared_inputs(&self) -> bool {
        false
    }

    /// Returns the values of a task that is under way.
    fn values(&self, _index: u32) -> Vec<Vec<u8>> {
        Vec::new()
    }

    /// Returns the command of a task that is under way, so that it can be pasted into sh. None: it isn't known any more, or it is no
    /// command.
    fn command(&self, _index: u32) -> Option<Vec<u8>> {
        None
    }

    /// Lifts or restores the limit on how far values are read ahead of the running tasks.
    fn set_unbounded(&self, _is_unbounded: bool) {}

    /// Returns true if the user can add values.
    fn accepts_values(&self) -> bool {
        false
    }

    /// Adds tasks with these values after the existing ones.
    fn append(&self, _values: &[Vec<Vec<u8>>]) {}

    /// Notes that a task has finished. Returns its chunk, if its values are one.
    fn finish_chunk(&self, _index: u32) -> Option<Chunk> {
        None
    }

    /// Undoes [`JobTasks::conclude`], because the task is retried.
    fn reopen(&self, _index: u32, _values: Vec<Vec<u8>>) {}

    /// Returns the values and the command of a task whose end is being reported. Called once for each task.
    fn conclude(&self, index: u32) -> Asked {
        Asked { values: self.values(index), command: self.command(index).unwrap_or_default() }
    }
}

/// Values and command of a task.
#[derive(Debug, Clone, Default)]
pub struct Asked {
    /// Values that the task was made of.
    pub values: Vec<Vec<u8>>,
    /// Command of the task, which can be pasted into sh.
    pub command: Vec<u8>,
}

/// The tasks of a kernel that are told apart by their numbers alone.
pub struct Numbered;

impl JobTasks for Numbered {}

/// Returns a hash that stands for all parts of a task.
fn identity_of(parts: &impl Serialize) -> BlobId {
    // Encoding fails only if the parts are too long to be sent to an agent, and then the task never runs.
    BlobId(Sha256::digest(codec::encode_long(parts).unwrap_or_default()).into())
}
