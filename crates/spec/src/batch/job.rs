//! The specification of a job: its command or kernel (built-in computation), parameter values, files and resource
//! request.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kernels::OutputKind;
use serde::{Deserialize, Serialize};
use titan_config::as_text;
use titan_config::templates::number_format::NotANumber;
use titan_config::templates::shell::Interpreter;
use titan_config::templates::{ShellTemplate, Template};
use titan_config::units::{UnitError, human_duration};
use titan_manager::JobDependency;
use titan_proto::command::CommandArg;
use titan_proto::files::LocalPath;
use titan_proto::id::JobId;

use super::array::TaskArray;
use super::deferred::DeferredArray;
use super::earlier_outputs::EarlierOutputs;
use super::env_vars::EnvVar;
use super::environment::PackageEnvironment;
use super::file_lists::InputLists;
use super::file_query::FileQuery;
use super::input::{InputSpec, ReadOnlyInputs, StdinSpec};
use super::limits::Limits;
use super::lists::ValueLists;
use super::path_template::PathTemplate;
use super::rerun::Rerun;
use super::scripts::ScriptRules;
use super::service::ServiceSettings;
use super::translate::TranslatedPaths;
use crate::paths::{DeclaredInput, PathError, parse_task_path, printable_path};
use crate::project_dir::ProjectDir;

/// One job of a batch. Jobs are normally created with a [`JobBuilder`](super::JobBuilder), which validates them.
///
/// All fields but [`Self::derived`] hold what the user wrote. The stored form is one flat JSON object.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Job {
    /// Display name of the job.
    pub name: String,
    /// The command or kernel that the tasks run.
    pub run: RunSpec,
    /// The shell that runs the job's scripts, if the user has chosen one.
    pub interpreter: Option<Interpreter>,
    /// Since batch format 7.
    pub script_rules: ScriptRules,
    /// Whether the command starts a *persistent worker*: a process that handles many tasks, and reads the values of
    /// each from its stdin.
    pub is_persistent: bool,
    /// Whether another program writes the values and reads the results (`--embedded`).
    pub is_embedded: bool,
    /// The source of each task's values, which are substituted for the placeholders in the job's templates.
    pub values: JobValues,
    /// Files that are uploaded for each task.
    pub inputs: Vec<InputSpec>,
    /// Since batch format 7.
    pub read_only: ReadOnlyInputs,
    /// Files that each task must produce. A task fails if one is missing that is not optional.
    pub outputs: Vec<PathTemplate>,
    /// The indexes of the `outputs` that are downloaded even if the task fails. Since batch format 7.
    pub always_outputs: Vec<usize>,
    /// Files that all tasks share. They are uploaded to each host once.
    #[serde(rename = "base")]
    pub shared_inputs: Vec<DeclaredInput>,
    /// If set, tasks run in a copy of the project, which is the batch's root directory. If `outputs` is empty, every
    /// file that they create or modify is downloaded.
    pub sync: Option<ProjectSync>,
    #[serde(flatten)]
    pub environment: PackageEnvironment,
    /// State that is passed from one attempt of a task to the next.
    pub checkpoint: Option<Checkpoint>,
    /// Standard input of each task.
    pub stdin: StdinSpec,
    /// Environment variables. If a name occurs twice, the later entry wins.
    pub env: Vec<EnvVar>,
    /// Whether the tasks run on the user's machine. Since batch format 7.
    pub is_local: bool,
    /// Working directory of the tasks.
    pub workdir: Workdir,
    /// A script that runs once per host, before the first task. Tasks inherit the environment that it sets up.
    #[serde(with = "as_text")]
    pub setup: Option<Vec<u8>>,
    /// Niceness increment for task processes.
    pub nice: i32,
    /// Whether the stdout and stderr of tasks are discarded instead of captured.
    #[serde(rename = "is_mute")]
    pub discards_output: bool,
    #[serde(flatten)]
    pub limits: Limits,
    /// Number of retries for a failed task. `None` falls back to the batch's or the cluster's setting.
    pub retries: Option<u32>,
    /// Delay before a retry.
    pub retry_wait: Option<Duration>,
    /// Tasks with a higher priority are scheduled first.
    pub priority: i32,
    #[serde(flatten)]
    pub rerun: Rerun,
    /// The jobs and services that this job depends on.
    #[serde(rename = "after")]
    pub dependencies: Vec<JobDependency>,
    /// Set if this job is a service, whose tasks run for as long as other jobs need them instead of running to
    /// completion.
    pub service: Option<ServiceSettings>,
    /// Whether the job's inputs and outputs are meant to include files from earlier runs.
    pub accumulates: bool,
    /// Whether `--reuse` may skip the tasks.
    pub reuse: ReusePolicy,
    #[serde(flatten)]
    pub derived: DerivedFacts,
}

/// What Titan has found out about a job from the other jobs and the project, before the batch started.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DerivedFacts {
    /// The names of the values of a batch file's job, for display.
    pub column_names: Vec<String>,
    /// The files from which axes got their values.
    pub axis_files: Vec<FileQuery>,
    /// If the outputs are temporary, the names of the jobs in the batch file that read them.
    pub temporary_for: Option<Vec<String>>,
    /// The location of the project. It is looked up only for a job that has files.
    pub project_dir: ProjectDir,
    /// The shared inputs, and the outputs of other jobs, whose paths must be translated in the job's commands.
    pub translated_paths: TranslatedPaths,
    pub earlier_outputs: EarlierOutputs,
    /// The names of the variables that the job's scripts may use, and that the user had exported. Since batch format 7.
    pub exported_variables: BTreeSet<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReusePolicy {
    #[default]
    Allowed,
    /// The job itself has `reuse = true`, so the files that its command names are all that it reads. Since batch
    /// format 7.
    Requested,
    /// The job has `reuse = false`.
    Never,
    /// `--force` names the job.
    Forced,
    /// `--accept` names the job, so its existing outputs become its results. Since batch format 7.
    Accepted,
}

/// Settings for uploading the batch's root directory to the hosts (`--sync`).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectSync {
    /// Files to leave out, as `.gitignore`-style patterns.
    pub exclude: Vec<String>,
}

/// A file or directory that each attempt of a task inherits from the previous attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// Path of the checkpoint, relative to the directory in which the task runs.
    pub path: Template,
    /// Interval between saves while the task is running.
    pub interval: Duration,
}

#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    #[error(transparent)]
    InvalidInterval(#[from] UnitError),
    #[error("the checkpoint interval must be at least {}", human_duration(Checkpoint::MIN_INTERVAL))]
    IntervalTooShort,
    #[error("the slot number cannot be part of a checkpoint's path")]
    SlotInPath,
    #[error("checkpoint '{}' must be a relative path inside the task directory", printable_path(path))]
    OutsideTaskDir { path: Vec<u8> },
}

impl Checkpoint {
    const DEFAULT_INTERVAL: Duration = Duration::from_secs(60);
    const MIN_INTERVAL: Duration = Duration::from_millis(100);

    pub(super) fn new(path: Template, interval: Option<Duration>) -> Result<Self, CheckpointError> {
        let interval = Self::validate_interval(interval.unwrap_or(Self::DEFAULT_INTERVAL))?;
        let checkpoint = Self { path, interval };
        if checkpoint.path.uses_slot() {
            return Err(CheckpointError::SlotInPath);
        }
        if !checkpoint.path.has_placeholders() {
            // A literal path is the same for all tasks, so it can be validated now.
            checkpoint.expand_path(&[], 1)?;
        }
        Ok(checkpoint)
    }

    pub(crate) fn validate_interval(interval: Duration) -> Result<Duration, CheckpointError> {
        if interval < Self::MIN_INTERVAL { Err(CheckpointError::IntervalTooShort) } else { Ok(interval) }
    }

    /// Expands the checkpoint's path for one task. Fails if the result is outside the task directory.
    pub fn expand_path(&self, values: &[Vec<u8>], task_number: u64) -> Result<Vec<u8>, CheckpointError> {
        let path = self.path.expand_text(values, task_number);
        parse_task_path(&path).map(Vec::from).map_err(|_| CheckpointError::OutsideTaskDir { path })
    }
}

/// The command or kernel that a job's tasks run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunSpec {
    /// A program and its arguments.
    Command(Vec<Template>),
    /// A script for the job's interpreter.
    Shell(ShellTemplate),
    /// A single kernel run, divided among the tasks.
    Kernel(KernelRun),
    /// A separate kernel run for each task. The job must have exactly one output template, which names the file that
    /// each run writes.
    #[serde(rename = "kernels")]
    KernelPerTask {
        kernel: String,
        /// Option names and value templates.
        options: Vec<(String, Template)>,
    },
}

impl Default for RunSpec {
    fn default() -> Self {
        Self::Command(Vec::new())
    }
}

impl RunSpec {
    /// Returns the templates of the command's arguments or shell script. Empty for a kernel.
    pub fn templates(&self) -> &[Template] {
        match self {
            Self::Command(args) => args,
            Self::Shell(script) => std::slice::from_ref(script.template()),
            Self::Kernel(_) | Self::KernelPerTask { .. } => &[],
        }
    }

    /// Returns the names of the services that the command's placeholders refer to.
    pub fn service_names(&self) -> impl Iterator<Item = &str> {
        self.templates().iter().flat_map(Template::service_names)
    }
}

/// One invocation of a kernel.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KernelRun {
    /// Name of the kernel.
    pub kernel: String,
    /// The options that the user specified.
    pub options: BTreeMap<String, String>,
    /// The destination of each output, by output name.
    pub outputs: BTreeMap<String, OutputTarget>,
    /// Number of slots (concurrent tasks) to divide the work among.
    pub slots: u32,
}

impl From<KernelRun> for Job {
    fn from(run: KernelRun) -> Self {
        Self { name: run.kernel.clone(), run: RunSpec::Kernel(run), ..Self::default() }
    }
}

/// Destination of a kernel's output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutputTarget {
    /// Standard output, streamed as results arrive.
    Stdout,
    File(#[serde(with = "as_text")] PathBuf),
    /// A video file, which an encoder creates from the kernel's frames.
    #[serde(rename = "film")]
    Video(#[serde(with = "as_text")] PathBuf),
    /// A directory of files, created if it does not exist.
    #[serde(rename = "folder")]
    Directory(#[serde(with = "as_text")] PathBuf),
}

/// File extension of uncompressed video, which needs no encoder.
pub const RAW_VIDEO_EXTENSION: &str = "y4m";

impl OutputTarget {
    /// Returns the target that writes an output of the given `kind` to `path`.
    pub fn for_kind(kind: OutputKind, path: PathBuf) -> Self {
        let is_raw_video =
            path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case(RAW_VIDEO_EXTENSION));
        match kind {
            OutputKind::Directory => Self::Directory(path),
            OutputKind::Video { .. } if !is_raw_video => Self::Video(path),
            OutputKind::File | OutputKind::Video { .. } => Self::File(path),
        }
    }

    pub fn path(&self) -> Option<&Path> {
        match self {
            Self::Stdout => None,
            Self::File(path) | Self::Video(path) | Self::Directory(path) => Some(path),
        }
    }
}

/// The source of a job's values, which determines the tasks that the job has.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(clippy::large_enum_variant, reason = "each job has only one instance, so the size does not matter")]
pub enum JobValues {
    /// One task per element of an array of value combinations.
    Array(TaskArray),
    /// One task per value, where the values are read from lists while the batch runs.
    Lists(ValueLists),
    /// A single task without values, pinned to the named host.
    OnHost(String),
    /// The values are supplied while the batch runs: through the library API, or from the journal of a detached batch.
    #[serde(rename = "given")]
    Dynamic,
    /// One task per row, where the rows are read once the job's dependencies have finished.
    Deferred(DeferredArray),
}

impl JobValues {
    /// Returns the array as far as it is known when the batch starts. See [`DeferredArray::preview`].
    pub fn preview(&self) -> Option<Cow<'_, TaskArray>> {
        match self {
            Self::Array(array) => Some(Cow::Borrowed(array)),
            Self::Deferred(deferred) => Some(Cow::Owned(deferred.preview())),
            Self::Lists(_) | Self::OnHost(_) | Self::Dynamic => None,
        }
    }

    /// Returns `true` if the template expands for the preview as it will for the tasks.
    pub fn can_expand(&self, template: &Template) -> bool {
        if let Self::Deferred(deferred) = self { deferred.can_expand(template) } else { true }
    }

    /// Returns `true` if the rows come from an axis that may find nothing.
    pub(crate) fn has_optional_rows(&self) -> bool {
        matches!(self, Self::Deferred(deferred) if deferred.definition.has_optional_axis())
    }

    pub fn is_deferred(&self) -> bool {
        matches!(self, Self::Deferred(_))
    }
}

impl Default for JobValues {
    fn default() -> Self {
        Self::Array(TaskArray::default())
    }
}

/// The working directory of a command's tasks. Tasks that declare files always get a new scratch (temporary) directory
/// for each attempt.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Workdir {
    /// The batch's working directory if all hosts are local, and a scratch directory otherwise.
    #[default]
    #[serde(rename = "here")]
    Auto,
    /// The host's configured `workdir`. Falls back to [`Self::Auto`] if the host has none.
    #[serde(rename = "of_host")]
    HostDefault,
    /// A new scratch directory for each attempt.
    #[serde(rename = "fresh")]
    Scratch,
    /// A specific directory on the host.
    #[serde(rename = "named")]
    Path(Template),
}

impl Workdir {
    /// The `workdir` value that requests a scratch directory, as in GNU parallel.
    pub const SCRATCH_KEYWORD: &str = "...";
}

impl Job {
    /// Returns the name of the value at a position, if it has one.
    pub fn column_name(&self, position: usize) -> Option<&[u8]> {
        let name = match &self.values {
            // A task can have several rows of a table.
            JobValues::Lists(lists) => &lists.column_names[position.checked_rem(lists.column_names.len())?],
            _ => self.derived.column_names.get(position)?.as_bytes(),
        };
        (!name.is_empty()).then_some(name)
    }

    /// Returns the jobs that this one depends on, in order and each once.
    pub fn upstream_jobs(&self) -> Vec<JobId> {
        let jobs: BTreeSet<JobId> = self.dependencies.iter().map(|dependency| dependency.job).collect();
        jobs.into_iter().collect()
    }

    /// Returns the jobs that the inputs name.
    pub fn input_jobs(&self) -> impl Iterator<Item = JobId> {
        self.inputs.iter().filter_map(|input| match input {
            InputSpec::JobOutputs(job) => Some(*job),
            InputSpec::PartnerOutputs { dependency_index } => Some(self.dependencies[*dependency_index].job),
            _ => None,
        })
    }

    /// Returns the file that is a task's stdin, or that its stdin is a chunk of. `/dev/null` exists on every host.
    pub(crate) fn stdin_input(&self, values: &[Vec<u8>], number: u64) -> Result<Option<DeclaredInput>, PathError> {
        match self.stdin.file().map(|file| file.expand_text(values, number)) {
            Some(path) if path != b"/dev/null" => DeclaredInput::from_any_path(&path).map(Some),
            _ => Ok(None),
        }
    }

    /// Returns `true` if the job declares any inputs, outputs or checkpoint.
    pub fn has_files(&self) -> bool {
        !self.inputs.is_empty() || self.has_output_files() || self.has_shared_inputs() || self.checkpoint.is_some()
    }

    /// Returns `true` if files are downloaded from the job's tasks.
    pub fn has_output_files(&self) -> bool {
        !self.outputs.is_empty() || self.sync.is_some()
    }

    /// Returns `true` if every file that a task creates or changes is downloaded.
    pub fn has_undeclared_outputs(&self) -> bool {
        self.sync.is_some() && self.outputs.is_empty()
    }

    /// Returns `true` if `path` is, or is inside, a checkpoint that has the same path for all tasks.
    pub fn has_common_checkpoint_at(&self, path: &[u8]) -> bool {
        let common = self.checkpoint.as_ref().filter(|checkpoint| !checkpoint.path.has_placeholders());
        let checkpoint_path = common.and_then(|checkpoint| checkpoint.expand_path(&[], 1).ok());
        checkpoint_path.is_some_and(|checkpoint_path| LocalPath::new(checkpoint_path).encloses(path))
    }

    /// Returns `true` if the hosts must install a Python or conda environment for the job.
    pub fn has_environment(&self) -> bool {
        self.environment.has_venv() || !self.environment.conda.is_empty()
    }

    /// Returns `true` if all tasks receive a common set of files: the declared shared inputs, or a copy of the project.
    pub fn has_shared_inputs(&self) -> bool {
        !self.shared_inputs.is_empty() || self.sync.is_some()
    }

    /// Returns `true` if the job's interpreter has anything to run.
    pub fn has_scripts(&self) -> bool {
        matches!(self.run, RunSpec::Shell(_)) || self.setup.is_some() || self.service.is_some()
    }

    /// Returns `true` if the tasks run a command rather than a kernel.
    pub fn is_command(&self) -> bool {
        matches!(self.run, RunSpec::Command(_) | RunSpec::Shell(_))
    }

    /// Expands a task's command into the program and its arguments. Returns an empty list for a kernel.
    pub fn expand_command(&self, values: &[Vec<u8>], number: u64, inputs: Option<&InputLists>) -> Vec<CommandArg> {
        self.expand_run(&self.bind_run(&self.run, values, number, inputs), values, number)
    }

    pub(super) fn expand_run(&self, run: &RunSpec, values: &[Vec<u8>], number: u64) -> Vec<CommandArg> {
        match run {
            RunSpec::Command(args) => args.iter().flat_map(|arg| arg.expand_args(values, number)).collect(),
            RunSpec::Shell(script) => self.shell_args(script.expand(values, number)),
            RunSpec::Kernel(_) | RunSpec::KernelPerTask { .. } => Vec::new(),
        }
    }

    /// Returns all templates that are expanded with a task's values.
    pub fn templates(&self) -> impl Iterator<Item = &Template> {
        let paths = self.inputs.iter().filter_map(InputSpec::source).chain(&self.outputs).map(|path| &path.template);
        let destinations = self.inputs.iter().filter_map(InputSpec::destination);
        let params = if let RunSpec::KernelPerTask { options, .. } = &self.run { &options[..] } else { &[] };
        let workdir = if let Workdir::Path(path) = &self.workdir { Some(path) } else { None };
        (self.command_templates().chain(paths).chain(destinations).chain(self.stdin.file()).chain(workdir))
            .chain(params.iter().map(|(_, template)| template))
            .chain(self.checkpoint.iter().map(|checkpoint| &checkpoint.path))
            .chain(self.limits.templates.iter().map(|(_, template)| template))
    }

    /// Fails if a placeholder rounds one of a task's values that is not a number.
    pub fn check_numbers(&self, values: &[Vec<u8>]) -> Result<(), NotANumber> {
        self.templates().try_for_each(|template| template.check_numbers(values))
    }
}
