//! Local files of tasks: their inputs and their outputs.
//!
//! # Layout
//! - this file: the files of one task. `error`: why inputs cannot be read.
//! - [`listing`]: expands declared inputs into files, directories and links; `implied`: the directories above those.
//! - [`project`]: lists a project directory for `--sync`; `git`: what git tracks and ignores.
//! - [`chunk`]: the part of a split file that is a task's stdin.
//! - `committed`: the version that each task has written of each path.
//! - `view`: the versions that a task gets.
//! - `report`: how the project differs from the result of a local run; `stale`: finds older files among the outputs.
//! - `companions`: which files belong together.
//! - `contents`: hashes files and reads chunks of them.
//! - `check`: checks that a host sends only the declared outputs.

pub mod check;
pub mod chunk;
mod committed;
pub(crate) mod companions;
pub mod contents;
mod error;
mod git;
pub mod implied;
pub mod listing;
pub mod project;
mod report;
mod stale;
pub mod view;

use titan_proto::id::JobId;

pub use committed::{Author, Committed, Location};
pub use error::InputError;
pub use report::{Conflict, OutputReport};
use titan_spec::paths::{Input, Output};

/// The files of one task, or of all tasks of a job.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TaskFiles {
    /// Jobs whose outputs the task is given.
    pub of_jobs: Vec<JobId>,
    /// Files that the task is given.
    pub inputs: Vec<Input>,
    /// The job's shared inputs, if the task has predecessors that may have changed them.
    pub shared: Vec<Input>,
    /// The task's stdin, if that is part of a split file.
    pub chunk: Option<chunk::TaskChunk>,
    /// Files that the task leaves.
    pub outputs: Vec<Output>,
    /// True if the task gets the whole project, and sends only the outputs that it has created or changed.
    pub is_synced: bool,
}

impl TaskFiles {
    /// Returns false if everything that the task has changed is downloaded.
    pub fn has_declared_outputs(&self) -> bool {
        self.outputs != [Output::everything()]
    }
}
