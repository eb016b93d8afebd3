//! The files that a job's tasks read: their inputs and their stdin.

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use titan_config::as_text;
use titan_config::templates::Template;
use titan_config::values::split::SplitRules;
use titan_proto::command::ReadOnlySelection;
use titan_proto::files::OutputPattern;
use titan_proto::id::JobId;

use super::path_template::PathTemplate;
use crate::paths::{DeclaredInput, FileVersion, PathError, parse_task_path};
use crate::project_dir::ProjectDir;

/// An input of a job's tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InputSpec {
    /// A file, directory or glob pattern that keeps its relative path in the task directory.
    Path(PathTemplate),
    /// A file or directory that has a different path in the task directory.
    Mapped {
        /// The local path.
        from: PathTemplate,
        /// The path in the task directory.
        to: Template,
    },
    /// All outputs of another job.
    #[serde(rename = "of_job")]
    JobOutputs(JobId),
    /// The outputs of the tasks that the task waits for through one of its job's dependencies.
    PartnerOutputs { dependency_index: usize },
    /// What `--only` turns [`Self::PartnerOutputs`] into: the key of each row, and the paths for each key.
    PathsByKey { keys: Vec<u32>, paths: Vec<Vec<PathTemplate>> },
    /// What `{inputs}` lists for a job that `--only` leaves out. Other inputs send the files. Without `keys`, all rows
    /// have the first paths. Since batch format 7.
    Listed { keys: Vec<u32>, paths: Vec<Vec<PathTemplate>> },
}

impl InputSpec {
    pub fn path(&self) -> Option<&PathTemplate> {
        if let Self::Path(path) = self { Some(path) } else { None }
    }

    /// Like [`Self::path`], but also returns the local path of a renamed input.
    pub fn source(&self) -> Option<&PathTemplate> {
        if let Self::Path(path) | Self::Mapped { from: path, .. } = self { Some(path) } else { None }
    }

    /// Returns the path in the task directory of a renamed input.
    pub fn destination(&self) -> Option<&Template> {
        if let Self::Mapped { to, .. } = self { Some(to) } else { None }
    }

    /// Returns the local files that the input names for one task.
    pub fn expand(
        &self,
        values: &[Vec<u8>],
        number: u64,
        project: &ProjectDir,
    ) -> Result<Vec<DeclaredInput>, PathError> {
        match self {
            Self::JobOutputs(_) | Self::PartnerOutputs { .. } | Self::Listed { .. } => Ok(Vec::new()),
            Self::Path(path) => path.inputs(values, number, project),
            Self::PathsByKey { keys, paths } => {
                let mut inputs = Vec::new();
                for path in &paths[keys[number as usize - 1] as usize] {
                    inputs.extend(path.inputs(&[], 1, project)?);
                }
                Ok(inputs)
            }
            Self::Mapped { from, to } => {
                let (source, destination) = (from.expand_text(values, number), to.expand_text(values, number));
                if from.is_skipped(&source, values, number)? {
                    return Ok(Vec::new());
                }
                PathTemplate::from(to.clone()).is_skipped(&destination, values, number)?;
                let source = project.relativize(&source, /* is_glob */ false);
                Ok(vec![DeclaredInput {
                    destination: Some(parse_task_path(&destination)?),
                    kind: from.input_kind(),
                    ..DeclaredInput::from_any_path(&source)?
                }])
            }
        }
    }
}

/// Those of a job's inputs that its tasks promise not to change, so that all tasks of a host can share one copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadOnlyInputs {
    /// The declarations that name paths.
    pub paths: Vec<InputSpec>,
    /// The names of the jobs whose outputs are read-only.
    pub jobs: BTreeSet<String>,
}

impl ReadOnlyInputs {
    /// Selects a task's read-only `paths` in its task directory. `inputs` are all of its job's.
    pub fn select(
        &self,
        inputs: &[InputSpec],
        values: &[Vec<u8>],
        number: u64,
        project: &ProjectDir,
    ) -> ReadOnlySelection {
        if self.paths.is_empty() && self.jobs.is_empty() {
            return ReadOnlySelection::default();
        }
        let mut writable = inputs.to_vec();
        for path in &self.paths {
            if let Some(index) = writable.iter().position(|input| input == path) {
                writable.remove(index);
            }
        }
        let to_patterns = |inputs: &[InputSpec]| {
            // An invalid path fails the task when its reads are determined.
            let inputs = inputs.iter().flat_map(|input| input.expand(values, number, project)).flatten();
            inputs
                .map(|input| OutputPattern { text: input.task_path().into(), is_glob: input.pattern.is_glob() })
                .collect()
        };
        ReadOnlySelection { patterns: to_patterns(&self.paths), writable: to_patterns(&writable) }
    }
}

/// The source of a task's standard input.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StdinSpec {
    /// Empty input: `/dev/null`.
    #[default]
    #[serde(rename = "nothing")]
    Null,
    /// A local file.
    File(Template),
    /// Titan's own stdin, saved in the batch directory.
    #[serde(rename = "kept")]
    Saved,
    /// A chunk of piped input that was saved in the batch directory. The task's values hold the chunk's position in
    /// that input.
    PipeChunk,
    /// A chunk of a local file. The task's values hold the chunk's position in the file.
    FileChunk {
        #[serde(with = "as_text")]
        path: PathBuf,
        /// The file's size and modification time when it was split, for detecting later changes.
        version: FileVersion,
    },
    /// One part of a file that is divided into a fixed number of parts, `count`. The task's value at `position`, or
    /// else its last one, is its 1-based part number.
    #[serde(rename = "part")]
    FilePart {
        file: Template,
        count: u64,
        rules: SplitRules,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        position: Option<usize>,
    },
}

impl StdinSpec {
    /// Returns the path template of the input file, for the variants that have one.
    pub fn file(&self) -> Option<&Template> {
        match self {
            Self::File(file) | Self::FilePart { file, .. } => Some(file),
            _ => None,
        }
    }

    /// Returns `true` if the task's values hold the position of a chunk.
    pub fn is_chunk(&self) -> bool {
        matches!(self, Self::PipeChunk | Self::FileChunk { .. })
    }
}
