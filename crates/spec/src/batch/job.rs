//! One job: what its tasks run, with which values and files, and what they need of a host.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kernels::OutputKind;
use serde::{Deserialize, Serialize};
use titan_collections::SortedMap;
use titan_config::as_text;
use titan_config::pattern::{Pattern, ShellLine};
use titan_config::units::{UnitError, human_duration};
use titan_config::values::split::Splitting;
use titan_manager::{Dependency, Request, Rerun};
use titan_proto::command::Word;
use titan_proto::id::JobId;

use super::array::Array;
use super::lists::Lists;
use super::service::Service;
use crate::order::{JobNode, TaskOrder};
use crate::paths::{FileVersion, Input, shown};

/// A job of a batch. Front ends create it with a [`JobBuilder`](super::JobBuilder).
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Job {
    /// Name of the job, for people.
    pub name: String,
    /// The command or the kernel.
    pub run: Run,
    /// The values of its tasks.
    pub values: Values,
    /// Files that each task is given.
    pub inputs: Vec<InputSpec>,
    /// Files that each task leaves. If it doesn't, it has failed.
    pub outputs: Vec<Pattern>,
    /// Files that all tasks are given. They are sent to each host once.
    pub base: Vec<Input>,
    /// The project that all tasks run in. Without `outputs`, every file that they create or change is downloaded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sync: Option<ProjectSync>,
    /// Whether tasks run in the project's Python environment.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_venv: bool,
    /// What one attempt of a task passes on to the next.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<Checkpoint>,
    /// Standard input of each task.
    pub stdin: Stdin,
    /// Environment variables. A later one replaces an earlier one of the same name.
    pub env: Vec<Variable>,
    /// Folder in which tasks run.
    pub workdir: Workdir,
    /// Script that runs once on each host under `sh` before the first task, which gets the environment that it leaves.
    #[serde(with = "as_text")]
    pub setup: Option<Vec<u8>>,
    /// Longest time that a task may run.
    pub timeout: Option<Duration>,
    /// Number added to the niceness of tasks.
    pub nice: i32,
    /// True if nobody wants what tasks write.
    pub is_mute: bool,
    /// Cores, memory, resources and labels that a task needs.
    pub request: Request,
    /// Further tries of a task after the first. None: as the batch or its cluster has it.
    pub retries: Option<u32>,
    /// Time that a task waits for its next try.
    pub retry_wait: Option<Duration>,
    /// Tasks with a higher priority go first.
    pub priority: i32,
    /// Rule for running a task again that may still run elsewhere. None: anytime if it leaves nothing but its outputs.
    pub rerun: Option<Rerun>,
    /// Whether a task may be rerun at once when its host stops responding, even though it has side effects.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_idempotent: bool,
    /// Jobs that this one waits for, and services that it needs.
    pub after: Vec<Dependency>,
    /// Rules for a service, whose tasks run as long as others need them. None: they run to their end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<Service>,
}

/// How the batch's directory is sent to tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectSync {
    /// Patterns in the syntax of `.gitignore`, for files that are not sent.
    pub exclude: Vec<String>,
}

/// A file or directory that each attempt of a task gets from the previous one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// Its path in the task directory.
    pub path: Pattern,
    /// Time between two saves while the task runs.
    pub interval: Duration,
}

#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    #[error(transparent)]
    InvalidInterval(#[from] UnitError),
    #[error("the checkpoint interval must be at least {}", human_duration(Checkpoint::MIN_INTERVAL))]
    ShortInterval,
    #[error("the slot number cannot be part of a checkpoint's path")]
    SlotInPath,
    #[error("checkpoint '{}' must be a relative path inside the task directory", shown(path))]
    Outside { path: Vec<u8> },
}

impl Checkpoint {
    const DEFAULT_INTERVAL: Duration = Duration::from_secs(60);
    const MIN_INTERVAL: Duration = Duration::from_millis(100);

    pub(super) fn new(path: Pattern, interval: Option<Duration>) -> Result<Self, CheckpointError> {
        let interval = Self::check_interval(interval.unwrap_or(Self::DEFAULT_INTERVAL))?;
        let checkpoint = Self { path, interval };
        if checkpoint.path.names_slot() {
            return Err(CheckpointError::SlotInPath);
        }
        if !checkpoint.path.has_holes() {
            checkpoint.place(&[], 1)?;
        }
        Ok(checkpoint)
    }

    pub(crate) fn check_interval(interval: Duration) -> Result<Duration, CheckpointError> {
        if interval < Self::MIN_INTERVAL { Err(CheckpointError::ShortInterval) } else { Ok(interval) }
    }

    /// Returns the path for one task.
    pub fn place(&self, values: &[Vec<u8>], number: u64) -> Result<Vec<u8>, CheckpointError> {
        let path = self.path.text(values, number);
        let input = Input::new(&path, false).ok().filter(|input| input.anchor == 0);
        input.map(|input| input.text).ok_or(CheckpointError::Outside { path })
    }
}

/// Work of the tasks of a job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Run {
    /// A program and its arguments.
    Command(Vec<Pattern>),
    /// A line of `sh`.
    Shell(ShellLine),
    /// One run of a kernel, which the tasks divide.
    Kernel(KernelRun),
    /// A run of a kernel for each element of the array. Each leaves the job's only output.
    Kernels {
        /// Name of the kernel.
        kernel: String,
        /// Its options.
        options: Vec<(String, Pattern)>,
    },
}

impl Default for Run {
    fn default() -> Self {
        Self::Command(Vec::new())
    }
}

impl Run {
    /// Returns the arguments of a command, or its line of `sh`.
    pub(super) fn patterns(&self) -> &[Pattern] {
        match self {
            Self::Command(words) => words,
            Self::Shell(line) => std::slice::from_ref(line.pattern()),
            Self::Kernel(_) | Self::Kernels { .. } => &[],
        }
    }

    /// Returns the services whose places stand in it.
    pub fn services(&self) -> impl Iterator<Item = &str> {
        self.patterns().iter().flat_map(Pattern::services)
    }
}

/// A run of a kernel.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KernelRun {
    /// Name of the kernel.
    pub kernel: String,
    /// The options that were given.
    pub options: BTreeMap<String, String>,
    /// Destinations of its outputs, by their names.
    pub outputs: SortedMap<String, Target>,
    /// Number of slots that the work is divided for.
    pub slots: u32,
}

impl From<KernelRun> for Job {
    fn from(run: KernelRun) -> Self {
        Self { name: run.kernel.clone(), run: Run::Kernel(run), ..Self::default() }
    }
}

/// Destination of a kernel's output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// Standard output, written while results come.
    Stdout,
    /// A file.
    File(#[serde(with = "as_text")] PathBuf),
    /// A file that is encoded from a film's frames.
    Film(#[serde(with = "as_text")] PathBuf),
    /// A folder of files; made if it isn't there.
    Folder(#[serde(with = "as_text")] PathBuf),
}

/// The extension of a video that needs no encoder.
pub const RAW_VIDEO: &str = "y4m";

impl Target {
    /// Returns the target for a kernel's output of that kind.
    pub fn of(kind: OutputKind, path: PathBuf) -> Self {
        let is_raw = path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case(RAW_VIDEO));
        match kind {
            OutputKind::Folder => Self::Folder(path),
            OutputKind::Film { .. } if !is_raw => Self::Film(path),
            OutputKind::File | OutputKind::Film { .. } => Self::File(path),
        }
    }

    pub fn path(&self) -> Option<&Path> {
        match self {
            Self::Stdout => None,
            Self::File(path) | Self::Film(path) | Self::Folder(path) => Some(path),
        }
    }
}

/// Values that tasks are made of.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(clippy::large_enum_variant, reason = "there is one per job")]
pub enum Values {
    /// A task for each element of an array.
    Array(Array),
    /// A task for each value of lists, which are read while the batch runs.
    Lists(Lists),
    /// One task without values, which runs on this host.
    OnHost(String),
    /// Tasks that a program adds while the batch runs.
    Given,
}

impl Default for Values {
    fn default() -> Self {
        Self::Array(Array::default())
    }
}

/// An environment variable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Variable {
    /// Its name.
    #[serde(with = "as_text")]
    pub name: Vec<u8>,
    /// Its value.
    pub value: Pattern,
}

/// An input of a job's tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InputSpec {
    /// A path, folder or pattern of files. It has the same path in the task's folder.
    Path(Pattern),
    /// A path that is another one in the task's folder.
    Mapped {
        /// The path here.
        from: Pattern,
        /// The path in the task's folder.
        to: Pattern,
    },
    /// All outputs that another job has left.
    OfJob(JobId),
}

impl InputSpec {
    pub(super) fn path(&self) -> Option<&Pattern> {
        if let Self::Path(path) = self { Some(path) } else { None }
    }
}

/// Standard input of tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stdin {
    /// Nothing: `/dev/null`.
    #[default]
    Nothing,
    /// A file here.
    File(Pattern),
    /// The file that is kept in the batch's directory.
    Kept,
    /// The chunk of the saved pipe that the task's values name.
    PipeChunk,
    /// The chunk of a file that the task's values name.
    FileChunk {
        #[serde(with = "as_text")]
        path: PathBuf,
        version: FileVersion,
    },
    /// One of `count` parts of a file. The task's last value is its number, from 1.
    Part { file: Pattern, count: u64, rules: Splitting },
}

impl Stdin {
    /// Returns the path that the user has named, if it may have placeholders.
    pub fn file(&self) -> Option<&Pattern> {
        match self {
            Self::File(file) | Self::Part { file, .. } => Some(file),
            _ => None,
        }
    }

    /// True if the task's values are the position of a chunk.
    pub fn is_chunk(&self) -> bool {
        matches!(self, Self::PipeChunk | Self::FileChunk { .. })
    }
}

/// Folder in which the tasks of a command run. Tasks that declare files always have a fresh one for each attempt.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Workdir {
    /// The batch's folder if all hosts are this machine, and a fresh one otherwise.
    #[default]
    Here,
    /// The folder that the cluster names for each host; where it names none, as for `Here`.
    OfHost,
    /// A fresh folder for each attempt.
    Fresh,
    /// A folder of the host.
    Named(Pattern),
}

impl Workdir {
    /// Text by which people ask for a fresh folder, as in GNU parallel.
    pub const FRESH: &str = "...";
}

impl Job {
    /// True if its tasks declare files.
    pub fn has_files(&self) -> bool {
        !self.inputs.is_empty() || self.returns_files() || self.has_shared_inputs() || self.checkpoint.is_some()
    }

    /// True if files of its tasks are downloaded.
    pub fn returns_files(&self) -> bool {
        !self.outputs.is_empty() || self.sync.is_some()
    }

    /// True if all its tasks get the same files from the batch's snapshot.
    pub fn has_shared_inputs(&self) -> bool {
        !self.base.is_empty() || self.sync.is_some()
    }

    /// True if its tasks run a command, and not a kernel.
    pub fn is_command(&self) -> bool {
        matches!(self.run, Run::Command(_) | Run::Shell(_))
    }
}

/// Returns a program and its arguments; none for a kernel.
pub fn words_of(run: &Run, values: &[Vec<u8>], number: u64) -> Vec<Word> {
    match run {
        Run::Command(words) => words.iter().flat_map(|word| word.words(values, number)).collect(),
        Run::Shell(line) => vec![Word::from(&b"/bin/sh"[..]), Word::from(&b"-c"[..]), line.word(values, number)],
        Run::Kernel(_) | Run::Kernels { .. } => Vec::new(),
    }
}

/// Returns the order of the tasks of these jobs. Each comes with the number of its tasks that `each` treats as one.
pub fn task_order<'j>(jobs: impl Iterator<Item = (&'j Job, u32)>) -> TaskOrder {
    TaskOrder::new(jobs.map(|(job, group)| JobNode {
        after: job.after.clone(),
        group: group.max(1),
        is_service: job.service.is_some(),
        has_inputs: job.has_shared_inputs() || !job.inputs.is_empty(),
    }))
}
