//! Tracks the local input and output files of tasks.
//!
//! # Layout
//!
//! - [`listing`]: expands declared inputs into files, directories and symlinks.
//! - [`implied_dirs`]: adds the parent directories of inputs and outputs.
//! - [`project`]: lists a project directory for `--sync`.
//! - [`credentials`]: refuses to send keys and passwords that the user has not named.
//! - `emptied_dirs`: finds the directories that `--sync` would send without their contents.
//! - `git`: finds git's tracked files and ignore files.
//! - [`chunk`]: locates the part of a split file that a task reads from stdin.
//! - [`contents`]: hashes input files, and reads ranges of them for upload. `hash_cache`: keeps hashes between batches.
//! - `part_list`: hashes and lists the parts of a signature.
//! - [`digest`]: what `--reuse` compares of a file. [`named`]: observes the local files that a command names.
//! - `version_index`: records which task wrote which version of each file. `inode_index`: recognizes such a file under
//!   another path.
//! - [`view`]: selects the file versions that a task receives from the tasks that it depends on.
//! - `version_file`: finds the local file that has such a version.
//! - [`output_tree`]: presents a job's outputs to the axes that fan out over them.
//! - [`provenance`]: finds the files that a task reads although no predecessor produced them. `output_catalog`: finds
//!   whether a file could be an output.
//! - [`omitted`]: hides old files that would pass for the optional outputs that were left out.
//! - `temporary`: finds the temporary outputs that a task reads.
//! - [`check`]: verifies that a host sends only the declared outputs.
//! - `companions`: recognizes files that are valid only together, such as a database and its write-ahead log.
//! - `error`: errors from listing and reading inputs.

pub mod check;
pub mod chunk;
pub(crate) mod companions;
pub mod contents;
pub mod credentials;
pub mod digest;
mod emptied_dirs;
mod error;
mod git;
pub(crate) mod hash_cache;
pub mod implied_dirs;
mod inode_index;
pub mod listing;
pub mod named;
pub mod omitted;
pub mod output_catalog;
pub mod output_tree;
pub(crate) mod part_list;
pub mod project;
pub mod provenance;
mod temporary;
mod version_file;
pub(crate) mod version_index;
pub mod view;

use std::path::{Path, PathBuf};

use titan_proto::files::{has_glob, unescape_glob};
use titan_proto::id::JobId;

pub use error::InputError;
use titan_spec::paths::{DeclaredInput, DeclaredOutput, path_from_bytes};
pub use version_index::{FileAuthor, OutputVersion, SharedVersionIndex, VersionLocation};

/// The declared inputs and outputs of one task, or of all tasks of a job.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TaskFiles {
    /// The jobs whose outputs the task receives.
    pub input_jobs: Vec<JobId>,
    /// The indexes of the dependencies through which the task receives the outputs of its partners.
    pub input_joins: Vec<usize>,
    /// The task's own inputs.
    pub inputs: Vec<DeclaredInput>,
    /// The inputs that all tasks of the job share. They are used only to look up newer versions that upstream tasks
    /// wrote, so the list is empty if the job has no dependencies.
    pub shared_inputs: Vec<DeclaredInput>,
    /// The task's stdin, if a file is split among the tasks.
    pub chunk: Option<chunk::TaskChunk>,
    /// The files that the task is expected to write.
    pub outputs: Vec<DeclaredOutput>,
    /// Whether the task receives the whole project (`--sync`), and sends back only the files that it created or
    /// changed.
    pub is_synced: bool,
    /// The task's stdin, if the task runs in the project and opens the file there.
    pub stdin_in_project: Option<PathBuf>,
    /// The optional ones of `inputs` whose paths were unknown when the files of a detached batch were uploaded.
    pub unlisted_inputs: Vec<DeclaredInput>,
}

impl TaskFiles {
    /// Returns `true` if one of the task's own inputs is exactly this local path.
    pub(crate) fn names_input(&self, path: &Path) -> bool {
        self.inputs.iter().any(|input| path_from_bytes(&input.local_path) == path)
    }

    /// Returns `true` if one of the task's own inputs has the same path or glob as `output`.
    pub(crate) fn updates_in_place(&self, output: &DeclaredOutput) -> bool {
        let pattern = output.local_pattern();
        let path = if has_glob(&pattern) { pattern } else { unescape_glob(&pattern) };
        self.names_input(path_from_bytes(&path))
    }

    /// Returns `true` unless `outputs` is just the catch-all pattern, which a `--sync` job gets if it declares no
    /// outputs.
    pub fn has_declared_outputs(&self) -> bool {
        self.outputs != [DeclaredOutput::all_files()]
    }

    /// Returns `outputs`, or nothing if it is just the catch-all pattern.
    pub(crate) fn declared_outputs(&self) -> &[DeclaredOutput] {
        if self.has_declared_outputs() { &self.outputs } else { &[] }
    }
}
