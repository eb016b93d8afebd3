//! Job defaults and cross-option validation, shared by all front ends: the command line, batch files and the library
//! API.
//!
//! A front end parses each option with shared types and parsers, such as [`GpuAmount`], [`ExcludePattern`] and those in
//! [`option_parsers`](crate::option_parsers), and stores the results in a [`JobBuilder`]. If the build fails, the front
//! end reports the [`JobError`] using its own spelling of the option.

use std::str::FromStr;
use std::time::Duration;

use titan_config::Diagnostic;
use titan_config::templates::Template;
use titan_config::templates::file_list::FileKind;
use titan_manager::RerunPolicy;
use titan_proto::command::THOUSANDTHS_PER_GPU;

use super::environment::VenvSource;
use super::input::StdinSpec;
use super::job::{Checkpoint, CheckpointError, Job, ProjectSync, Workdir};
use super::limits::LimitError;
use super::persistent::PersistentError;
use super::rerun::Rerun;
use super::scripts::{JobOrigin, ScriptError};
use crate::glob::ExcludePattern;
use crate::paths::{DeclaredInput, PathError};
use crate::project_dir::ProjectDir;

/// Maximum number of cores that a task can request.
pub const MAX_CPUS: u32 = 4_096;
const MAX_GPUS: f64 = 1_024.0;

/// A job's options as the user specified them, before validation. `None` means that an option was omitted.
#[derive(Debug, Clone, Default)]
pub struct JobBuilder {
    /// Holds the options that need no defaults or validation. [`Self::build`] fills in the fields that correspond to
    /// the options below.
    pub job: Job,
    /// The directory that relative paths start from.
    pub project_dir: ProjectDir,
    pub workdir: Option<Workdir>,
    /// Whether tasks run in a copy of the user's project directory (`--sync`).
    pub sync: Option<bool>,
    /// Files to leave out of that copy.
    pub exclude: Option<Vec<ExcludePattern>>,
    pub shared_inputs: Option<Vec<DeclaredInput>>,
    pub venv: Option<VenvSource>,
    pub conda: Option<Vec<String>>,
    pub gpus: Option<GpuAmount>,
    /// Path of the checkpoint in the task's directory.
    pub checkpoint: Option<Template>,
    pub checkpoint_interval: Option<Duration>,
    /// Whether a task may run again as soon as its host is unresponsive.
    pub idempotent: Option<bool>,
    pub rerun: Option<RerunPolicy>,
}

#[derive(Debug, thiserror::Error)]
#[error("{kind}")]
pub struct JobError {
    pub option: JobOption,
    pub kind: JobErrorKind,
}

impl Diagnostic for JobError {
    fn hint(&self) -> Option<String> {
        // The other front ends convert each kind of error themselves.
        if let JobErrorKind::Script(error) = &self.kind { Some(error.hint_for(JobOrigin::Program)) } else { None }
    }
}

/// The option that a [`JobError`] refers to. Inputs and outputs are identified by index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobOption {
    Input(usize),
    Output(usize),
    Command,
    Shell,
    Setup,
    Ready,
    Liveness,
    Interpreter,
    Stdin,
    Workdir,
    Sync,
    Exclude,
    SharedInputs,
    Venv,
    Conda,
    Cpus,
    Memory,
    Timeout,
    Gpus,
    Checkpoint,
    CheckpointInterval,
    Idempotent,
    Persistent,
}

impl JobOption {
    /// Returns the option's key in a batch file.
    pub fn key(self) -> &'static str {
        match self {
            Self::Input(_) => "inputs",
            Self::Output(_) => "outputs",
            Self::Command => "command",
            Self::Shell => "shell",
            Self::Setup => "setup",
            Self::Ready => "ready",
            Self::Liveness => "liveness",
            Self::Interpreter => "interpreter",
            Self::Stdin => "stdin",
            Self::Workdir => "workdir",
            Self::Sync => "sync",
            Self::Exclude => "exclude",
            Self::SharedInputs => "shared_inputs",
            Self::Venv => "venv",
            Self::Conda => "conda",
            Self::Cpus => "cpus",
            Self::Memory => "memory",
            Self::Timeout => "timeout",
            Self::Gpus => "gpus",
            Self::Checkpoint => "checkpoint",
            Self::CheckpointInterval => "checkpoint_interval",
            Self::Idempotent => "idempotent",
            Self::Persistent => "persistent",
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum JobErrorKind {
    #[error("the option has no effect without {}", .0.key())]
    Requires(JobOption),
    #[error("the option does not apply to a kernel")]
    NotForKernels,
    #[error("the interpreter has no effect without a script")]
    NoScript,
    #[error("a job cannot have both 'rerun' and 'idempotent'")]
    ConflictsWithRerun,
    #[error("tasks with inputs or outputs run in scratch directories")]
    WorkdirConflictsWithFiles,
    #[error("tasks read their chunk from stdin and have no value for {{}}")]
    PlaceholderWithChunkedStdin,
    #[error("the slot number is not known until the task starts")]
    SlotInPath,
    #[error(transparent)]
    Path(PathError),
    #[error(transparent)]
    Checkpoint(CheckpointError),
    #[error("the value is needed before the task starts, so it cannot use the slot number or a service")]
    AgentPlaceholderInLimit,
    #[error(transparent)]
    Limit(Box<LimitError>),
    #[error(transparent)]
    Persistent(PersistentError),
    #[error(transparent)]
    Script(ScriptError),
    #[error("{{outputs}} cannot name the files of a glob, because they do not exist yet")]
    ListedOutputGlob,
}

impl JobBuilder {
    /// Applies defaults and validates the job. Returns the first error, if any.
    pub fn build(self) -> Result<Job, JobError> {
        let (job, mut errors) = self.build_partial();
        validate_paths(&job, &mut |option, kind| errors.push(JobError { option, kind }));
        errors.into_iter().next().map_or(Ok(job), Err)
    }

    /// Returns all errors, along with the valid parts of the job. Does not validate paths: those of a batch file can be
    /// validated only once all of its jobs are known.
    pub(crate) fn build_partial(self) -> (Job, Vec<JobError>) {
        let mut job = self.job;
        let mut errors = Vec::new();
        let mut reject = |option, kind| errors.push(JobError { option, kind });

        if self.idempotent.is_some() && self.rerun.is_some() {
            reject(JobOption::Idempotent, JobErrorKind::ConflictsWithRerun);
        }
        job.rerun = match self.idempotent {
            Some(true) => Rerun::Idempotent,
            // Rerun a task only once its earlier attempt is known to have stopped.
            Some(false) => Rerun::Policy(RerunPolicy::Lost),
            None => self.rerun.map_or(Rerun::Unspecified, Rerun::Policy),
        };

        if !job.has_scripts() && job.interpreter.is_some() {
            job.interpreter = None;
            reject(JobOption::Interpreter, JobErrorKind::NoScript);
        }

        let syncs_project = self.sync == Some(true);
        if self.exclude.is_some() && !syncs_project {
            reject(JobOption::Exclude, JobErrorKind::Requires(JobOption::Sync));
        }
        if self.checkpoint_interval.is_some() && self.checkpoint.is_none() {
            reject(JobOption::CheckpointInterval, JobErrorKind::Requires(JobOption::Checkpoint));
        }

        if job.is_command() {
            let exclude = self.exclude.into_iter().flatten().map(|pattern| pattern.0);
            job.sync = syncs_project.then(|| ProjectSync { exclude: exclude.collect() });
            job.shared_inputs = self.shared_inputs.unwrap_or_default();
            job.environment.venv = self.venv.unwrap_or_default();
            job.environment.conda = self.conda.unwrap_or_default();
            job.limits.request.gpu_thousandths = self.gpus.map_or(0, |gpus| gpus.thousandths);
            match self.checkpoint.map(|path| Checkpoint::new(path, self.checkpoint_interval)).transpose() {
                Ok(checkpoint) => job.checkpoint = checkpoint,
                Err(error) => reject(JobOption::Checkpoint, JobErrorKind::Checkpoint(error)),
            }
        } else {
            let command_only_options = [
                self.sync.and(Some(JobOption::Sync)),
                self.shared_inputs.and(Some(JobOption::SharedInputs)),
                self.venv.and(Some(JobOption::Venv)),
                self.conda.and(Some(JobOption::Conda)),
                self.gpus.and(Some(JobOption::Gpus)),
                self.checkpoint.and(Some(JobOption::Checkpoint)),
            ];
            for option in command_only_options.into_iter().flatten() {
                reject(option, JobErrorKind::NotForKernels);
            }
        }

        if job.has_files() {
            job.set_project_dir(self.project_dir);
        }
        if let Err(error) = job.limits.resolve_constants() {
            reject(error.option, JobErrorKind::Limit(Box::new(error)));
        }
        for (option, template) in job.limits.templates.iter() {
            if template.uses_slot() || template.service_names().next().is_some() {
                reject(option, JobErrorKind::AgentPlaceholderInLimit);
            }
        }

        job.workdir = self.workdir.unwrap_or(Workdir::HostDefault);
        // Tasks that declare files run in a temporary scratch directory, which rules out a fixed `workdir`. The
        // exception is a service without inputs, which may write its outputs to a fixed directory on its host.
        let needs_scratch = job.is_command() && job.has_files() && (job.service.is_none() || !job.inputs.is_empty());
        if matches!(job.workdir, Workdir::Path(_)) && needs_scratch {
            reject(JobOption::Workdir, JobErrorKind::WorkdirConflictsWithFiles);
        }
        if let Err(error) = job.check_persistent() {
            reject(JobOption::Persistent, JobErrorKind::Persistent(error));
        }
        if job.stdin.is_chunk() && job.templates().any(|template| template.value_placeholder_count() > 0) {
            reject(JobOption::Stdin, JobErrorKind::PlaceholderWithChunkedStdin);
        }
        let lists =
            job.command_templates().flat_map(Template::file_lists).filter(|list| list.kind == FileKind::Outputs);
        let is_glob = |index: &usize| job.outputs.get(*index).is_some_and(|output| output.has_glob());
        if let Some(index) = lists.flat_map(|list| list.declarations.clone()).find(is_glob) {
            reject(JobOption::Output(index), JobErrorKind::ListedOutputGlob);
        }
        job.find_exported_variables();
        for (option, error) in job.check_scripts() {
            reject(option, JobErrorKind::Script(error));
        }
        (job, errors)
    }
}

/// Rejects paths that contain the slot number placeholder, and invalid literal paths.
fn validate_paths(job: &Job, reject: &mut dyn FnMut(JobOption, JobErrorKind)) {
    if matches!(&job.stdin, StdinSpec::File(path) if path.uses_slot()) {
        reject(JobOption::Stdin, JobErrorKind::SlotInPath);
    }
    let inputs =
        (0..).map(JobOption::Input).zip(&job.inputs).filter_map(|(option, input)| Some((option, input.path()?)));
    for (option, path) in inputs.chain((0..).map(JobOption::Output).zip(&job.outputs)) {
        if path.uses_slot() {
            reject(option, JobErrorKind::SlotInPath);
        } else if !path.has_placeholders()
            && let Err(error) = path.inputs(&[], 1, &job.derived.project_dir)
        {
            reject(option, JobErrorKind::Path(error));
        }
    }
}

/// The GPU request of a task: a fraction of one device, or a whole number of devices.
#[derive(Debug, Clone, Copy)]
pub struct GpuAmount {
    thousandths: u32,
}

#[derive(Debug, thiserror::Error)]
#[error("expected a whole number of GPUs up to {MAX_GPUS}, or a fraction of one such as 0.5")]
pub struct GpuAmountError;

impl Diagnostic for GpuAmountError {}

impl TryFrom<f64> for GpuAmount {
    type Error = GpuAmountError;

    fn try_from(gpus: f64) -> Result<Self, GpuAmountError> {
        let thousandths = match gpus {
            // The epsilon prevents a product just below an integer from being truncated to the next lower integer.
            _ if (0.001..1.0).contains(&gpus) => (gpus * f64::from(THOUSANDTHS_PER_GPU) + 1e-6) as u32,
            _ if (1.0..=MAX_GPUS).contains(&gpus) && gpus.fract() == 0.0 => gpus as u32 * THOUSANDTHS_PER_GPU,
            _ => return Err(GpuAmountError),
        };
        Ok(Self { thousandths })
    }
}

impl FromStr for GpuAmount {
    type Err = GpuAmountError;

    fn from_str(text: &str) -> Result<Self, GpuAmountError> {
        text.trim().parse::<f64>().map_err(|_| GpuAmountError)?.try_into()
    }
}
