//! The tasks of a job that runs a kernel once per array element. Each run has its own options and its own output.
//! *Planning* a run validates its options and splits it into one or more tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use kernels::mandelbrot::FORMAT_3;
use kernels::{Kernel, KernelPlan, OutputKind, OutputSpec, PlanRequest};
use titan_config::Error;
use titan_config::templates::Template;
use titan_config::toml_file::normalize_integer;
use titan_manager::journal::{SignaturePart, WorkdirKind};
use titan_project::files::TaskFiles;
use titan_project::reuse::TaskSignature;
use titan_proto::id::JobId;
use titan_proto::message::{JobPayload, TaskPayload};
use titan_spec::batch::PathTemplate;
use titan_spec::batch::job::OutputTarget;
use titan_spec::batch::{Job, JobValues, RunSpec, TaskArray};
use titan_spec::paths::{DeclaredOutput, PathError, path_from_bytes};
use titan_spec::project_dir::ProjectDir;

use super::{JobTasks, TaskError, hash_identity};
use crate::image_format;
use crate::tasks::spec::timeout_ms;
use crate::video;

/// The name and default value of the option that splits a run into tasks. By default, each run, such as a video frame,
/// is a single task.
const DEFAULT_TILES_OPTION: (&str, &str) = ("tiles", "1x1");

/// Number of runs at the start of the array that are planned, and thereby validated, before the batch starts.
const MAX_VALIDATED_RUNS: u64 = 1_000;

/// A mistake in a kernel job, and the key of the batch file that caused it.
#[derive(Debug)]
pub struct KernelJobError {
    pub key: &'static str,
    pub error: Error,
}

impl KernelJobError {
    fn at(key: &'static str) -> impl Fn(Error) -> Self {
        move |error| Self { key, error }
    }
}

impl From<KernelJobError> for Error {
    fn from(job_error: KernelJobError) -> Self {
        job_error.error
    }
}

pub struct KernelArray {
    job_name: String,
    upstream_jobs: BTreeSet<JobId>,
    array: TaskArray,
    kernel: &'static dyn Kernel,
    options: Vec<(String, Template)>,
    output_template: PathTemplate,
    project_dir: ProjectDir,
    timeout_ms: u64,
    tasks_per_run: u32,
    /// The encoded kernel parameters of the first run.
    first_run_params: Vec<u8>,
    max_task_memory_bytes: u64,
}

impl KernelArray {
    /// Validates the job by planning its runs. For a large array, only the first runs and the last one are planned.
    pub fn new(job: &Job) -> Result<Self, KernelJobError> {
        let (RunSpec::KernelPerTask { kernel, options }, JobValues::Array(array)) = (&job.run, &job.values) else {
            let error = Error::usage(format!("job '{}' is not a kernel job", job.name));
            return Err(KernelJobError { key: "kernel", error });
        };
        let mut kernel_array = Self {
            job_name: job.name.clone(),
            upstream_jobs: job.dependencies.iter().map(|dependency| dependency.job).collect(),
            array: array.clone(),
            kernel: find_kernel(kernel).map_err(KernelJobError::at("kernel"))?,
            options: options.clone(),
            output_template: job.outputs.first().cloned().unwrap_or_default(),
            project_dir: job.derived.project_dir.clone(),
            timeout_ms: timeout_ms(job),
            tasks_per_run: 1,
            first_run_params: Vec::new(),
            max_task_memory_bytes: 0,
        };
        let run_count = kernel_array.array.count();
        // Planning every run of a large array would be slow, so assume that the others are similar.
        let sampled_runs =
            (0..run_count.min(MAX_VALIDATED_RUNS) as u32).chain(run_count.checked_sub(1).map(|last| last as u32));
        for run_index in sampled_runs.collect::<BTreeSet<u32>>() {
            let plan = kernel_array.plan(run_index).map_err(|KernelJobError { key, error }| {
                let number = u64::from(kernel_array.array.position(run_index)) + 1;
                let problem = format!("job '{}', run {number}: {}", kernel_array.job_name, error.problem);
                KernelJobError { key, error: error.map_message(|_| problem) }
            })?;
            if run_index == 0 {
                kernel_array.tasks_per_run = plan.task_count();
                kernel_array.first_run_params = plan.params();
            }
            kernel_array.max_task_memory_bytes = kernel_array.max_task_memory_bytes.max(plan.task_memory_bytes());
        }
        kernel_array.check_task_count().map_err(KernelJobError::at("params"))?;
        Ok(kernel_array)
    }

    fn check_task_count(&self) -> Result<(), Error> {
        let run_count = self.array.count();
        let tasks_per_run = u64::from(self.tasks_per_run);
        let name = &self.job_name;
        if run_count.saturating_mul(tasks_per_run) < u64::from(u32::MAX) {
            return Ok(());
        }
        let message =
            format!("job '{name}' has too many tasks: {run_count} array values with {tasks_per_run} tasks each");
        Err(Error::usage(message).with_hint("use fewer tiles, or split the job into several batches"))
    }

    /// Returns the total number of tasks in all runs.
    pub fn task_count(&self) -> u32 {
        self.array.count() as u32 * self.tasks_per_run
    }

    /// Returns the number of tasks in each run.
    pub(crate) fn tasks_per_run(&self) -> u32 {
        self.tasks_per_run
    }

    /// Returns the maximum memory that a task needs.
    pub(crate) fn max_task_memory_bytes(&self) -> u64 {
        self.max_task_memory_bytes
    }

    pub(crate) fn job_payload(&self) -> JobPayload {
        JobPayload::Kernel {
            name: self.kernel.name().to_owned(),
            params: self.first_run_params.clone(),
            timeout_ms: self.timeout_ms,
        }
    }

    /// Returns the options of a run, as the user would type them.
    pub fn options(&self, run_index: u32) -> BTreeMap<String, String> {
        let values = self.array.values(run_index);
        let number = u64::from(self.array.position(run_index)) + 1;
        let expand = |option: &Template| {
            normalize_integer(String::from_utf8_lossy(&option.expand_text(&values, number)).into_owned())
        };
        let mut options: BTreeMap<String, String> =
            self.options.iter().map(|(name, option)| (name.clone(), expand(option))).collect();
        if self.kernel.options().iter().any(|option| option.name == DEFAULT_TILES_OPTION.0) {
            options.entry(DEFAULT_TILES_OPTION.0.to_owned()).or_insert_with(|| DEFAULT_TILES_OPTION.1.to_owned());
        }
        options
    }

    /// Returns the declaration of a run's output file or directory, with the run's values substituted into its path.
    pub(crate) fn declared_output(&self, run_index: u32) -> Result<DeclaredOutput, PathError> {
        let values = self.array.values(run_index);
        let number = u64::from(self.array.position(run_index)) + 1;
        self.output_template.outputs(&values, number, &self.project_dir)?.pop().ok_or(PathError::Empty)
    }

    pub fn output_path(&self, run_index: u32) -> PathBuf {
        self.declared_output(run_index).map(|output| output.spelled_path()).unwrap_or_default()
    }

    /// Returns which of the kernel's outputs each run writes.
    pub fn output_spec(&self) -> &'static OutputSpec {
        main_output(self.kernel)
    }

    pub fn kernel_name(&self) -> &'static str {
        self.kernel.name()
    }

    pub(crate) fn plan(&self, run_index: u32) -> Result<Box<dyn KernelPlan>, KernelJobError> {
        let outputs = BTreeSet::from([self.output_spec().name.to_owned()]);
        let mut options = self.options(run_index);
        let path = self.output_path(run_index);
        let target = OutputTarget::for_kind(self.output_spec().kind, path.clone());
        if let OutputTarget::Video(_) = target {
            options.insert(PlanRequest::PIPE_TO_ENCODER_OPTION.to_owned(), String::new());
        }
        let is_from_older_release = options.contains_key(FORMAT_3);
        let plan = self.kernel.plan(&PlanRequest { options, outputs, slots: 1 });
        let plan = plan.map_err(invalid_options_error).map_err(KernelJobError::at("params"))?;
        let format_check = match (self.output_spec().kind, target) {
            // Older releases accepted more file names, and their batches must stay resumable.
            _ if is_from_older_release => Ok(()),
            (OutputKind::File, _) => image_format::check_output(&*plan, self.output_spec(), &path),
            (_, OutputTarget::Video(_)) => video::container_format(&path)
                .map(drop)
                .map_err(|error| Error::usage(format!("{}: {error}", path.display()))),
            _ => Ok(()),
        };
        format_check.map_err(KernelJobError::at("outputs"))?;
        if run_index > 0 && plan.task_count() != self.tasks_per_run {
            let message =
                format!("this run has {} tasks, but the first run has {}", plan.task_count(), self.tasks_per_run);
            let error = Error::usage(message).with_hint("use the same number of tasks for every run of a job");
            return Err(KernelJobError { key: "params", error });
        }
        Ok(plan)
    }
}

/// Returns true if `job` is a kernel job whose first run writes a video that ffmpeg must encode.
pub fn needs_video_encoder(job: &Job) -> bool {
    let (RunSpec::KernelPerTask { kernel, .. }, JobValues::Array(array)) = (&job.run, &job.values) else {
        return false;
    };
    let (Some(kernel), Some(template), 1..) = (kernels::find(kernel), job.outputs.first(), array.count()) else {
        return false;
    };
    let path = path_from_bytes(&template.expand_text(&array.values(0), 1)).to_owned();
    matches!(OutputTarget::for_kind(main_output(kernel).kind, path), OutputTarget::Video(_))
}

/// Returns a kernel's first output with a default, or else its first output.
fn main_output(kernel: &dyn Kernel) -> &'static OutputSpec {
    kernel.outputs().iter().find(|output| output.default.is_some()).unwrap_or(&kernel.outputs()[0])
}

pub(super) fn find_kernel(name: &str) -> Result<&'static dyn Kernel, Error> {
    kernels::find(name).ok_or_else(|| Error::usage(format!("unknown kernel '{name}'")))
}

/// Converts a kernel's option error into a usage error.
pub(super) fn invalid_options_error(error: kernels::OptionError) -> Error {
    Error::usage(&error).with_optional_hint(error.hint)
}

impl JobTasks for KernelArray {
    fn payload(&self, index: u32) -> TaskPayload {
        // A run that cannot be planned never starts, because `files` returns the error.
        let params = self.plan(index / self.tasks_per_run).map(|plan| plan.params()).unwrap_or_default();
        TaskPayload::KernelWithParams { params, index: index % self.tasks_per_run }
    }

    fn signature(&self, index: u32) -> Option<TaskSignature> {
        let plan = self.plan(index / self.tasks_per_run).ok()?;
        let output_path = self.output_path(index / self.tasks_per_run);
        let output_path = output_path.as_os_str().as_bytes();
        let kernel = ("kernel", self.kernel.name(), kernels::VERSION);
        let part = (index % self.tasks_per_run, output_path);
        let identity = hash_identity(&(kernel, plan.params(), self.tasks_per_run, part));
        // A kernel reads nothing, so no dependency affects its result.
        let mut signature =
            TaskSignature::new(hash_identity(&part), WorkdirKind::Scratch, self.upstream_jobs.clone(), identity);
        signature.add(SignaturePart::Command, identity);
        Some(signature)
    }

    fn files(&self, index: u32) -> Result<TaskFiles, TaskError> {
        self.plan(index / self.tasks_per_run)
            .map(|_| TaskFiles::default())
            .map_err(|error| TaskError::Plan(error.into()))
    }
}
