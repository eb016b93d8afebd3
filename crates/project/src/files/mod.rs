//! Tracks the local input and output files of tasks.
//!
//! # Layout
//!
//! - [`listing`]: expands declared inputs into files, directories and symlinks.
//! - [`links`]: checks that the targets of symlinks are sent, and hashes those that stay outside.
//! - [`implied_dirs`]: adds the parent directories of inputs and outputs.
//! - [`project`]: lists a project directory for `--sync`.
//! - [`credentials`]: refuses to send keys and passwords that the user has not named.
//! - `emptied_dirs`: finds the directories that `--sync` would send without their contents.
//! - `git`: finds git's tracked files and ignore files.
//! - [`chunk`]: locates the part of a split file that a task reads from stdin.
//! - [`contents`]: hashes input files, and reads ranges of them for upload. `hash_cache`: keeps hashes between batches.
//! - `part_list`: hashes and lists the parts of a signature.
//! - [`digest`]: what `--reuse` compares of a file.
//! - `version_index`: records which task wrote which version of each file. `inode_index`: recognizes such a file under
//!   another path.
//! - `version_file`: finds the local file that has such a version.
//! - [`output_tree`]: presents a job's outputs to the axes that fan out over them.
//! - [`output_catalog`]: finds whether a file could be an output.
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
pub mod links;
pub mod listing;
pub mod output_catalog;
pub mod output_tree;
pub(crate) mod part_list;
pub mod project;
pub(crate) mod version_file;
pub(crate) mod version_index;

use titan_proto::command::ReadOnlySelection;
use titan_proto::files::TaskPath;
use titan_spec::batch::Read;
use titan_spec::batch::reads::{TaskChunk, updated_patterns};
use titan_spec::paths::{DeclaredInput, DeclaredOutput};

pub use error::InputError;
pub use version_index::{FileAuthor, OutputVersion, SharedVersionIndex, VersionLocation};

/// What one task reads and writes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TaskFiles {
    pub reads: Vec<Read>,
    /// See [`titan_spec::batch::Job::listed_reads`].
    pub listed_reads: Vec<Vec<Read>>,
    /// Selects the read-only inputs that are declared as paths, in the task directory.
    pub read_only: ReadOnlySelection,
    /// The files that the task is expected to write.
    pub outputs: Vec<DeclaredOutput>,
    /// The files that its script appends to.
    pub appended_paths: Vec<TaskPath>,
    pub checkpoint: Option<TaskPath>,
}

impl TaskFiles {
    /// Returns `true` if the task receives the whole project (`--sync`), and sends back only the files that it created
    /// or changed.
    pub fn is_synced(&self) -> bool {
        self.reads.first() == Some(&Read::Project)
    }

    /// Keeps only the outputs that a failed task sends. It need not have written any of them.
    #[must_use]
    pub fn after_failure(mut self) -> Self {
        self.outputs.retain(|output| output.is_always);
        for output in &mut self.outputs {
            output.is_optional = true;
        }
        self
    }

    /// Returns `true` if the task gets the files that all tasks of its job share.
    pub fn has_shared_inputs(&self) -> bool {
        self.reads.iter().any(|read| matches!(read, Read::Project | Read::Shared(_)))
    }

    /// Returns `true` if files are sent to the task.
    pub fn receives_files(&self) -> bool {
        self.reads.iter().any(|read| match read {
            Read::Project
            | Read::Job(_)
            | Read::Partners { .. }
            | Read::Shared(_)
            | Read::Input(_)
            | Read::Chunk(_) => true,
            Read::Stdin(_) | Read::Named(_) | Read::WorkingDirectory => false,
        })
    }

    /// Returns the task's own inputs.
    pub fn inputs(&self) -> impl Iterator<Item = &DeclaredInput> + Clone {
        self.reads.iter().filter_map(|read| if let Read::Input(input) = read { Some(input) } else { None })
    }

    /// Returns the task's stdin, if a file is split among the tasks.
    pub fn chunk(&self) -> Option<&TaskChunk> {
        self.reads.iter().find_map(|read| if let Read::Chunk(chunk) = read { Some(chunk) } else { None })
    }

    /// Returns `true` if one of the task's own inputs is exactly this local path or glob.
    pub(crate) fn names_input(&self, text: &[u8]) -> bool {
        self.inputs().any(|input| input.pattern.text() == text)
    }

    /// Returns `true` if one of the task's own inputs has the same path or glob as `output`.
    pub(crate) fn updates_in_place(&self, output: &DeclaredOutput) -> bool {
        self.names_input(output.local_pattern().text())
    }

    /// Returns `true` if the task declares the local `path` as both an input and an output.
    pub(crate) fn updates(&self, path: &[u8]) -> bool {
        updated_patterns(&self.reads, self.declared_outputs()).any(|pattern| pattern.covers_output(path))
    }

    /// Returns `true` if `output` is also a declared input, so that the task need not write it.
    pub fn may_leave_unchanged(&self, output: &DeclaredOutput) -> bool {
        updated_patterns(&self.reads, std::slice::from_ref(output)).next().is_some()
            || self.inputs().any(|input| *input.task_path() == *output.pattern.text)
    }

    /// Returns `true` if the task may get the local `path` from a declared input or a predecessor.
    pub fn may_receive(&self, path: &[u8]) -> bool {
        self.reads.iter().any(|read| match read {
            Read::Project | Read::Job(_) | Read::Partners { .. } => true,
            Read::Shared(input) | Read::Input(input) => input.pattern.find_match(path).is_some(),
            Read::Chunk(_) | Read::Stdin(_) | Read::Named(_) | Read::WorkingDirectory => false,
        })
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
