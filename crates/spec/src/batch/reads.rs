//! What the tasks of a job read.
//!
//! Each task has one list of [`Read`]s, and each job has a list of [`JobRead`]s, whose placeholders are not expanded.
//! Code that needs to know what is read matches on these two enums, so a new kind of input must be handled there.

use std::path::PathBuf;

use titan_config::templates::Template;
use titan_config::values::split::{InputChunk, SplitRules};
use titan_proto::codec;
use titan_proto::files::{BlobId, LocalPath, LocalPattern};
use titan_proto::id::JobId;

use super::{InputSpec, Job, JobValues, StdinSpec, Workdir};
use crate::paths::{DeclaredInput, DeclaredOutput, FileVersion, InputKind, PathError, path_from_bytes};

/// One way in which a task gets files.
///
/// A task's list is in the order of these variants. Where two reads give it a file at the same path, the later one wins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Read {
    /// A copy of the project (`sync`), with the outputs of all predecessors.
    Project,
    /// The outputs of the task's predecessors in a job.
    Job(JobId),
    /// The outputs of the tasks that the task waits for through one of its job's dependencies.
    Partners { dependency_index: usize },
    /// An input that all tasks of the job share.
    Shared(DeclaredInput),
    /// An input of this task.
    Input(DeclaredInput),
    /// A part of a split file, as stdin.
    Chunk(TaskChunk),
    /// A file that the task opens as its stdin in the project.
    Stdin(LocalPath),
    /// A word of the command that refers to files of the local machine, which the task reads in place.
    Named(LocalPattern),
    /// The task runs in the project directory, where it can also read files that it does not name.
    WorkingDirectory,
}

/// One way in which the tasks of a job get files, as far as the job declares it.
#[derive(Debug, Clone, Copy)]
pub enum JobRead<'a> {
    /// A copy of the project (`sync`).
    Project,
    /// The outputs of a job, or of some of its tasks.
    Outputs(JobId),
    Shared(&'a DeclaredInput),
    Input(&'a Template),
    /// The file that is a task's stdin, or that its stdin is a part of.
    Stdin(&'a Template),
    /// The outputs of a job, from which the rows of this job are read.
    Rows(JobId),
}

/// The chunk of a split file that a task reads from stdin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskChunk {
    /// The split file as the user has spelled it, which is the form that stored signatures cover.
    pub path: PathBuf,
    pub position: ChunkPosition,
}

/// The location of a chunk within its file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChunkPosition {
    /// A byte range of the file in which Titan saves the data that is piped to its own stdin.
    RangeInPipedInput(InputChunk),
    /// A byte range of a regular file, with the file's size and modification time when it was split. Both must still be
    /// the same when the chunk is read.
    RangeInFile(InputChunk, FileVersion),
    /// Chunk number `index` of a file that is divided into `chunk_count` chunks. The byte ranges are computed on first
    /// use, because an upstream job may have to create the file first.
    IndexInFile { index: usize, chunk_count: u64, rules: SplitRules },
}

impl Read {
    pub fn declared_input(&self) -> Option<&DeclaredInput> {
        if let Self::Shared(input) | Self::Input(input) = self { Some(input) } else { None }
    }

    /// Returns the local paths that the read selects, unless it selects files in another way.
    pub fn pattern(&self) -> Option<LocalPattern> {
        match self {
            Self::Project | Self::Job(_) | Self::Partners { .. } | Self::WorkingDirectory => None,
            Self::Shared(input) | Self::Input(input) => Some(input.pattern.clone()),
            Self::Chunk(chunk) => Some(LocalPattern::Literal(chunk.local_path())),
            Self::Stdin(path) => Some(LocalPattern::Literal(path.clone())),
            Self::Named(pattern) => Some(pattern.clone()),
        }
    }
}

/// Returns the inputs that a task *updates*: those that are the same as one of its outputs, or name a file in one.
pub fn updated_patterns<'a>(reads: &'a [Read], outputs: &[DeclaredOutput]) -> impl Iterator<Item = &'a LocalPattern> {
    let is_output = |input: &&LocalPattern| {
        let mut patterns = outputs.iter().map(DeclaredOutput::local_pattern);
        patterns.any(|output| output == **input || input.as_literal().is_some_and(|path| output.covers_output(path)))
    };
    reads.iter().filter_map(Read::declared_input).map(|input| &input.pattern).filter(is_output)
}

impl TaskChunk {
    pub fn local_path(&self) -> LocalPath {
        LocalPath::from_path(&self.path)
    }

    /// Returns a hash that identifies the chunk, given the hash of its whole file.
    pub fn identity_in(&self, file_hash: BlobId) -> BlobId {
        let position = match &self.position {
            ChunkPosition::IndexInFile { index, chunk_count, rules } => codec::encode(&(index, chunk_count, rules)),
            ChunkPosition::RangeInPipedInput(chunk) | ChunkPosition::RangeInFile(chunk, _) => {
                codec::encode(&chunk.body)
            }
        };
        BlobId::of_parts([&file_hash.0[..], &position.unwrap_or_default()])
    }
}

impl Job {
    /// Returns what the job declares that its tasks read.
    pub fn reads(&self) -> Vec<JobRead<'_>> {
        let mut reads = Vec::from_iter(self.sync.as_ref().map(|_| JobRead::Project));
        reads.extend(self.input_jobs().map(JobRead::Outputs));
        reads.extend(self.shared_inputs.iter().map(JobRead::Shared));
        for input in &self.inputs {
            match input {
                InputSpec::Path(path) | InputSpec::Mapped { from: path, .. } => reads.push(JobRead::Input(path)),
                InputSpec::PathsByKey { paths, .. } => {
                    reads.extend(paths.iter().flatten().map(|path| JobRead::Input(path)));
                }
                InputSpec::JobOutputs(_) | InputSpec::PartnerOutputs { .. } | InputSpec::Listed { .. } => {}
            }
        }
        reads.extend(self.stdin.file().map(JobRead::Stdin));
        if let JobValues::Deferred(array) = &self.values {
            reads.extend(array.definition.producers().into_iter().map(JobRead::Rows));
        }
        reads
    }

    /// Returns what one task declares that it reads. `outputs` are the task's own.
    ///
    /// The list lacks a chunk of piped input, whose file is in the batch directory, and what the command only names.
    pub fn task_reads(
        &self,
        values: &[Vec<u8>],
        number: u64,
        outputs: &[DeclaredOutput],
        runs_in_scratch: bool,
    ) -> Result<Vec<Read>, PathError> {
        let mut reads = Vec::from_iter(self.sync.as_ref().map(|_| Read::Project));
        let mut partners = Vec::new();
        let mut inputs = self.embedded_inputs(values)?;
        for spec in &self.inputs {
            match *spec {
                InputSpec::JobOutputs(job) => reads.push(Read::Job(job)),
                InputSpec::PartnerOutputs { dependency_index } => partners.push(Read::Partners { dependency_index }),
                InputSpec::Listed { .. } => {}
                InputSpec::Path(_) | InputSpec::Mapped { .. } | InputSpec::PathsByKey { .. } => {
                    for input in spec.expand(values, number, &self.derived.project_dir)? {
                        let kind = if self.was_unknown_at_upload(spec) { InputKind::Unlisted } else { input.kind };
                        inputs.push(DeclaredInput { kind, ..input });
                    }
                }
            }
        }
        let mut stdin = self.file_chunk(values, number).map(Read::Chunk);
        if let StdinSpec::File(file) = &self.stdin {
            if runs_in_scratch {
                inputs.extend(self.stdin_input(values, number)?);
            } else if self.workdir == Workdir::Auto {
                stdin = Some(Read::Stdin(LocalPath::new(file.expand_text(values, number))));
            }
        }
        for appended in self.appended_inputs(values, number, outputs) {
            if inputs.iter().all(|input| input.task_path() != appended.task_path()) {
                inputs.push(appended);
            }
        }
        reads.extend(partners);
        reads.extend(self.shared_inputs.iter().cloned().map(Read::Shared));
        reads.extend(inputs.into_iter().map(Read::Input).chain(stdin));
        Ok(reads)
    }

    /// Returns `true` for an optional input that depends on rows which were unread when the batch was detached.
    fn was_unknown_at_upload(&self, input: &InputSpec) -> bool {
        let JobValues::Deferred(array) = &self.values else { return false };
        array.was_unread_at_upload && input.source().is_some_and(|path| path.is_optional && !array.can_expand(path))
    }

    /// Returns the part of a local file that is a task's stdin.
    fn file_chunk(&self, values: &[Vec<u8>], number: u64) -> Option<TaskChunk> {
        match &self.stdin {
            StdinSpec::Null | StdinSpec::File(_) | StdinSpec::Saved | StdinSpec::PipeChunk => None,
            StdinSpec::FileChunk { path, version } => {
                let position = ChunkPosition::RangeInFile(InputChunk::from_values(values)?, *version);
                Some(TaskChunk { path: path.clone(), position })
            }
            StdinSpec::FilePart { file, count, rules, position } => {
                let part_number = position.map_or(values.last(), |position| values.get(position))?;
                let index = str::from_utf8(part_number).ok()?.parse::<usize>().ok()?.checked_sub(1)?;
                let position = ChunkPosition::IndexInFile { index, chunk_count: *count, rules: rules.clone() };
                Some(TaskChunk { path: path_from_bytes(&file.expand_text(values, number)).to_owned(), position })
            }
        }
    }
}
