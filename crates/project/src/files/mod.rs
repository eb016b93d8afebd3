//! Tracks the local input and output files of tasks.
//!
//! # Layout
//!
//! - [`listing`]: expands declared inputs into files, directories and symlinks.
//! - [`implied_dirs`]: adds the parent directories of inputs and outputs.
//! - [`project`]: lists a project directory for `--sync`.
//! - `git`: finds git's tracked files and ignore files.
//! - [`chunk`]: describes the part of a file that becomes a task's stdin.
//! - [`contents`]: hashes input files, and reads ranges of them for upload.
//! - `version_index`: indexes the version of each path that each task wrote.
//! - [`view`]: selects the file versions that a task receives from the tasks that it depends on.
//! - [`check`]: verifies that a host sends only the declared outputs.
//! - `companions`: recognizes files that are valid only together.
//! - `report`: summarizes how the project differs from the result of a local run.
//! - `stale`: finds files that match a declared output but predate the batch.
//! - `error`: errors from listing and reading inputs.

pub mod check;
pub mod chunk;
pub(crate) mod companions;
pub mod contents;
mod error;
mod git;
pub mod implied_dirs;
pub mod listing;
pub mod project;
mod report;
mod stale;
mod version_index;
pub mod view;

use titan_proto::id::JobId;

pub use error::InputError;
pub use report::{OutputConflict, OutputReport};
use titan_spec::paths::{DeclaredInput, DeclaredOutput};
pub use version_index::{CommittedVersions, FileAuthor, VersionLocation};

/// The declared inputs and outputs of one task, or of all tasks of a job.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TaskFiles {
    /// The jobs whose outputs the task receives.
    pub input_jobs: Vec<JobId>,
    /// The task's own inputs.
    pub inputs: Vec<DeclaredInput>,
    /// The inputs that all tasks of the job share. Empty unless the task depends on other tasks, which may have changed
    /// them.
    pub shared_inputs: Vec<DeclaredInput>,
    /// The task's stdin, if a file is split among the tasks.
    pub chunk: Option<chunk::TaskChunk>,
    /// The files that the task is expected to write.
    pub outputs: Vec<DeclaredOutput>,
    /// Whether the task receives the whole project (`--sync`), and sends back only the files that it created or
    /// changed.
    pub is_synced: bool,
}

impl TaskFiles {
    /// Returns `false` if all of the task's changes are downloaded, rather than a declared subset.
    pub fn has_declared_outputs(&self) -> bool {
        self.outputs != [DeclaredOutput::all_files()]
    }
}
