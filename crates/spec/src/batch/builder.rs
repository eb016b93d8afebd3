//! The defaults of a job and the rules between its options, for every front end.
//!
//! A front end parses single values with shared types and parsers, such as [`Gpus`], [`Exclude`] and those in
//! [`rules`](crate::rules). It puts them in a [`JobBuilder`], and spells the option that a [`JobError`] names in its own
//! way. [`FrontEnd`] lists where the front ends differ.

use std::str::FromStr;
use std::time::Duration;

use titan_config::Diagnostic;
use titan_config::pattern::Pattern;
use titan_manager::Rerun;
use titan_proto::command::WHOLE_GPU;

use super::job::{Checkpoint, CheckpointError, InputSpec, Job, ProjectSync, Stdin, Workdir};
use crate::glob::Exclude;
use crate::paths::{Input, PathError};

/// Maximum number of cores of a task.
pub const MAX_CPUS: u32 = 4_096;
const MAX_GPUS: f64 = 1_024.0;

/// Where a job was specified. Removing a difference would reject or change jobs that released versions accept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrontEnd {
    /// `titan map`. Paths without placeholders are checked at once, and no path may contain the slot number. A shared
    /// input is a glob only if no file has that name.
    Flags,
    /// A batch file. Tasks ignore the `workdir` of their host. The paths of each task are checked later, when all jobs
    /// are known. Retries, resource counts and the names of variables have stricter limits than flags.
    BatchFile,
    /// `titan::Command`. Being idempotent also allows speculative attempts, and an unused checkpoint interval is ignored.
    /// Cores, memory, the timeout and the names of variables have no limits. An invalid path fails only its task, and a
    /// shared input is never a glob.
    Program,
}

/// The options of a job as a user gave them. `None` means that an option was not given.
#[derive(Debug, Clone, Default)]
pub struct JobBuilder {
    /// The options that are stored as they are. Those that have a field below are overwritten.
    pub job: Job,
    pub workdir: Option<Workdir>,
    pub sync: Option<bool>,
    pub exclude: Option<Vec<Exclude>>,
    pub shared_inputs: Option<Vec<Input>>,
    pub venv: Option<bool>,
    pub gpus: Option<Gpus>,
    pub checkpoint: Option<Pattern>,
    pub checkpoint_interval: Option<Duration>,
    /// `false` also overrides the default of a job with outputs.
    pub idempotent: Option<bool>,
}

#[derive(Debug, thiserror::Error)]
#[error("{problem}")]
pub struct JobError {
    pub option: JobOption,
    pub problem: JobProblem,
}

impl Diagnostic for JobError {}

/// An option that a rule can reject. Inputs and outputs have their index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobOption {
    Input(usize),
    Output(usize),
    Stdin,
    Workdir,
    Sync,
    Exclude,
    SharedInputs,
    Venv,
    Gpus,
    Checkpoint,
    CheckpointInterval,
    Idempotent,
}

impl JobOption {
    /// Returns the option's key in a batch file.
    pub fn key(self) -> &'static str {
        match self {
            Self::Input(_) => "inputs",
            Self::Output(_) => "outputs",
            Self::Stdin => "stdin",
            Self::Workdir => "workdir",
            Self::Sync => "sync",
            Self::Exclude => "exclude",
            Self::SharedInputs => "shared_inputs",
            Self::Venv => "venv",
            Self::Gpus => "gpus",
            Self::Checkpoint => "checkpoint",
            Self::CheckpointInterval => "checkpoint_interval",
            Self::Idempotent => "idempotent",
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum JobProblem {
    #[error("the option has no effect without {}", .0.key())]
    Requires(JobOption),
    #[error("the option does not apply to a kernel")]
    NotForKernels,
    #[error("a job cannot have both 'rerun' and 'idempotent'")]
    RerunIsSet,
    #[error("tasks with inputs or outputs run in scratch directories")]
    HasFiles,
    #[error("tasks read their chunk from stdin and have no value for {{}}")]
    ChunkHasNoValues,
    #[error("the slot number is not known until the task starts")]
    SlotInPath,
    #[error(transparent)]
    Path(PathError),
    #[error(transparent)]
    Checkpoint(CheckpointError),
}

impl JobBuilder {
    /// Applies the defaults and the rules. Returns the first error.
    pub fn build(self, front_end: FrontEnd) -> Result<Job, JobError> {
        let (job, errors) = self.build_partial(front_end);
        errors.into_iter().next().map_or(Ok(job), Err)
    }

    /// Like [`Self::build`], but returns every error, and as much of the job as is valid.
    pub(crate) fn build_partial(self, front_end: FrontEnd) -> (Job, Vec<JobError>) {
        let mut job = self.job;
        let mut errors = Vec::new();
        let mut reject = |option, problem| errors.push(JobError { option, problem });

        if self.idempotent.is_some() && job.rerun.is_some() {
            reject(JobOption::Idempotent, JobProblem::RerunIsSet);
        }
        match self.idempotent {
            Some(true) if front_end == FrontEnd::Program => job.rerun = Some(Rerun::Anytime),
            Some(true) => job.is_idempotent = true,
            Some(false) => job.rerun = Some(Rerun::Lost),
            None => {}
        }

        let is_synced = self.sync == Some(true);
        if self.exclude.is_some() && !is_synced {
            reject(JobOption::Exclude, JobProblem::Requires(JobOption::Sync));
        }
        if self.checkpoint_interval.is_some() && self.checkpoint.is_none() && front_end != FrontEnd::Program {
            reject(JobOption::CheckpointInterval, JobProblem::Requires(JobOption::Checkpoint));
        }

        if job.is_command() {
            let exclude = self.exclude.into_iter().flatten().map(|pattern| pattern.0);
            job.sync = is_synced.then(|| ProjectSync { exclude: exclude.collect() });
            job.base = self.shared_inputs.unwrap_or_default();
            job.has_venv = self.venv == Some(true);
            job.request.gpu_thousandths = self.gpus.map_or(0, |gpus| gpus.thousandths);
            match self.checkpoint.map(|path| Checkpoint::new(path, self.checkpoint_interval)).transpose() {
                Ok(checkpoint) => job.checkpoint = checkpoint,
                Err(error) => reject(JobOption::Checkpoint, JobProblem::Checkpoint(error)),
            }
        } else {
            let given = [
                self.sync.and(Some(JobOption::Sync)),
                self.shared_inputs.and(Some(JobOption::SharedInputs)),
                self.venv.and(Some(JobOption::Venv)),
                self.gpus.and(Some(JobOption::Gpus)),
                self.checkpoint.and(Some(JobOption::Checkpoint)),
            ];
            given.into_iter().flatten().for_each(|option| reject(option, JobProblem::NotForKernels));
        }

        if front_end == FrontEnd::Flags {
            check_paths(&job, &mut reject);
        }
        job.workdir =
            self.workdir.unwrap_or(if front_end == FrontEnd::BatchFile { Workdir::Here } else { Workdir::OfHost });
        // A service may keep its outputs in a directory of its host.
        let needs_scratch = job.is_command() && job.has_files() && (job.service.is_none() || !job.inputs.is_empty());
        if matches!(job.workdir, Workdir::Named(_)) && needs_scratch {
            reject(JobOption::Workdir, JobProblem::HasFiles);
        }
        if job.stdin.is_chunk() && uses_values(&job) {
            reject(JobOption::Stdin, JobProblem::ChunkHasNoValues);
        }
        (job, errors)
    }
}

fn check_paths(job: &Job, reject: &mut dyn FnMut(JobOption, JobProblem)) {
    if matches!(&job.stdin, Stdin::File(path) if path.names_slot()) {
        reject(JobOption::Stdin, JobProblem::SlotInPath);
    }
    let inputs = (0..).map(JobOption::Input).zip(&job.inputs).filter_map(|(option, it)| Some((option, it.path()?)));
    for (option, path) in inputs.chain((0..).map(JobOption::Output).zip(&job.outputs)) {
        if path.names_slot() {
            reject(option, JobProblem::SlotInPath);
        } else if !path.has_holes()
            && let Err(error) = Input::new(&path.text(&[], 1), path.has_glob())
        {
            reject(option, JobProblem::Path(error));
        }
    }
}

fn uses_values(job: &Job) -> bool {
    let paths = job.inputs.iter().filter_map(InputSpec::path).chain(&job.outputs);
    let checkpoint = job.checkpoint.iter().map(|checkpoint| &checkpoint.path);
    job.run.patterns().iter().chain(paths).chain(checkpoint).any(|pattern| pattern.value_count() > 0)
}

/// The GPUs of a task: a fraction of one device, or a whole number.
#[derive(Debug, Clone, Copy)]
pub struct Gpus {
    thousandths: u32,
}

#[derive(Debug, thiserror::Error)]
#[error("expected a whole number of GPUs up to {MAX_GPUS}, or a fraction of one such as 0.5")]
pub struct GpusError;

impl Diagnostic for GpusError {}

impl TryFrom<f64> for Gpus {
    type Error = GpusError;

    fn try_from(gpus: f64) -> Result<Self, GpusError> {
        let thousandths = match gpus {
            _ if (0.001..1.0).contains(&gpus) => (gpus * f64::from(WHOLE_GPU) + 1e-6) as u32,
            _ if (1.0..=MAX_GPUS).contains(&gpus) && gpus.fract() == 0.0 => gpus as u32 * WHOLE_GPU,
            _ => return Err(GpusError),
        };
        Ok(Self { thousandths })
    }
}

impl FromStr for Gpus {
    type Err = GpusError;

    fn from_str(text: &str) -> Result<Self, GpusError> {
        text.trim().parse::<f64>().map_err(|_| GpusError)?.try_into()
    }
}
