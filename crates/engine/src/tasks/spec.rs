//! Converts the jobs of a batch into specifications for the manager and the agents.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kernels::{KernelPlan, PlanRequest};
use titan_config::Error;
use titan_config::cluster::Scheduler;
use titan_config::paths::MIRRORED_FILES_DIR;
use titan_manager::{JobSpec, LabelConstraint, ServiceSpec};
use titan_proto::command::{
    self, CONDA_ACTIVATION_FILE, CONDA_DIR_ENV, CommandJob, ProjectId, SETUP_DIR_ENV, Secret, VENV_DIR_ENV,
};
use titan_proto::files::OutputPattern;
use titan_proto::id::JobId;
use titan_proto::message::JobPayload;
use titan_spec::batch::job::{KernelRun, OutputTarget};
use titan_spec::batch::service::fixed_port_resources;
use titan_spec::batch::translate::TaskCommand;
use titan_spec::batch::{Batch, Job, JobValues, RunSpec, StdinSpec, ValueLists, Workdir};
use titan_spec::paths::DeclaredInput;
use titan_store::disk_share::DiskShare;

use super::command::{CommandTasks, TaskValues};
use super::kernel_array::{KernelArray, find_kernel, invalid_options_error};
use super::parts::SubmittedParts;
use super::signature::Signer;
use super::table::{ChunkLimits, ValueTable};
use super::{IndexOnlyTasks, JobTasks, hash_identity, limits, rerun};

/// Default number of retries for a kernel's task.
pub(super) const DEFAULT_KERNEL_RETRIES: u32 = 2;
/// Maximum number of open tasks: those whose values have been read, but whose outcome has not been reported. It is high
/// enough to keep all slots busy, and bounds memory use.
const MAX_OPEN_TASKS: usize = 10_000;
/// Replaces [`MAX_OPEN_TASKS`] if output is printed in task order, where finished tasks stay open until all earlier
/// ones have finished.
const MAX_OPEN_TASKS_IN_ORDER: usize = 100_000;
/// Maximum number of chunks of piped input that may wait for a worker. Waiting chunks take up disk space.
const MAX_WAITING_CHUNKS: usize = 32;
/// Approximate limit on the total size of those waiting chunks.
const MAX_WAITING_CHUNK_BYTES: u64 = 32 << 20;
/// Approximate limit on the total size of the chunks whose tasks have finished, but which are not freed yet. It covers
/// the time of a journal sync at the speed of a pipe.
const MAX_FINISHED_CHUNK_BYTES: u64 = 128 << 20;

/// A job that is ready to run.
pub struct PreparedJob {
    /// The manager's view of the job.
    pub spec: JobSpec,
    pub tasks: PreparedTasks,
}

/// The tasks of a job, for each kind of job.
pub enum PreparedTasks {
    Command(Arc<CommandTasks>),
    /// An array of kernel runs.
    KernelArray(Arc<KernelArray>),
    /// The tasks of a single kernel run.
    Kernel(Box<dyn KernelPlan>),
    /// Individual kernel tasks that a program submits while the batch runs.
    Parts(Arc<SubmittedParts>),
}

impl PreparedTasks {
    /// Returns the [`JobTasks`] interface to these tasks.
    pub(crate) fn to_job_tasks(&self) -> Arc<dyn JobTasks> {
        match self {
            Self::Command(tasks) => Arc::clone(tasks) as _,
            Self::KernelArray(array) => Arc::clone(array) as _,
            Self::Kernel(_) => Arc::new(IndexOnlyTasks),
            Self::Parts(parts) => Arc::clone(parts) as _,
        }
    }
}

impl PreparedJob {
    /// Prepares a job of the batch that is stored in `batch_dir`.
    pub fn new(batch: &Batch, job: &Job, batch_dir: &Path) -> Result<Self, Error> {
        let scheduler = batch.settings.apply_to(&batch.cluster.scheduler);
        match &job.run {
            RunSpec::Command(_) | RunSpec::Shell(_) => Ok(prepare_command_job(batch, job, &scheduler, batch_dir)),
            RunSpec::Kernel(run) => {
                let plan = plan_kernel_run(run)?;
                let payload =
                    JobPayload::Kernel { name: run.kernel.clone(), params: plan.params(), timeout_ms: timeout_ms(job) };
                let spec = JobSpec {
                    slot_memory_bytes: plan.task_memory_bytes(),
                    ..common_job_spec(job, &scheduler, payload, plan.task_count(), DEFAULT_KERNEL_RETRIES)
                };
                Ok(Self { spec, tasks: PreparedTasks::Kernel(plan) })
            }
            RunSpec::KernelPerTask { .. } => {
                let array = KernelArray::new(job)?;
                let spec = JobSpec {
                    slot_memory_bytes: array.max_task_memory_bytes(),
                    group_size: array.tasks_per_run(),
                    ..common_job_spec(job, &scheduler, array.job_payload(), array.task_count(), DEFAULT_KERNEL_RETRIES)
                };
                Ok(Self { spec, tasks: PreparedTasks::KernelArray(Arc::new(array)) })
            }
        }
    }
}

/// Plans a kernel run, which splits it into tasks. Fails if the kernel rejects its options.
pub fn plan_kernel_run(run: &KernelRun) -> Result<Box<dyn KernelPlan>, Error> {
    let outputs = run.outputs.keys().cloned().collect();
    let mut options = run.options.clone();
    if run.outputs.values().any(|target| matches!(target, OutputTarget::Video(_))) {
        options.insert(PlanRequest::PIPE_TO_ENCODER_OPTION.to_owned(), String::new());
    }
    find_kernel(&run.kernel)?.plan(&PlanRequest { options, outputs, slots: run.slots }).map_err(invalid_options_error)
}

/// Builds the part of a job's specification that commands and kernels have in common.
fn common_job_spec(
    job: &Job,
    scheduler: &Scheduler,
    payload: JobPayload,
    task_count: u32,
    default_retries: u32,
) -> JobSpec {
    JobSpec {
        retries: job.retries.or(scheduler.retries).unwrap_or(default_retries),
        retry_delay: job.retry_wait.or(scheduler.retry_wait),
        request: job.limits.request.clone(),
        rerun: rerun::policy(job),
        priority: job.priority,
        dependencies: job.dependencies.clone(),
        commits_outputs: job.has_output_files(),
        ..JobSpec::new(&job.name, payload, task_count)
    }
}

fn prepare_command_job(batch: &Batch, job: &Job, scheduler: &Scheduler, batch_dir: &Path) -> PreparedJob {
    let workdir = workdir(batch, job);
    let runs_in_scratch = workdir == command::TaskWorkdir::Scratch;
    let (values, task_count) = match &job.values {
        JobValues::Array(array) => (TaskValues::Array(array.clone()), Some(array.count() as u32)),
        JobValues::Deferred(_) => (TaskValues::Deferred(OnceLock::new()), Some(1)),
        JobValues::OnHost(host) => (TaskValues::OnHost(host.clone()), Some(1)),
        JobValues::Lists(_) | JobValues::Dynamic => {
            let max_open = if batch.output.mode.keeps_order() { MAX_OPEN_TASKS_IN_ORDER } else { MAX_OPEN_TASKS };
            let limits =
                (job.stdin == StdinSpec::PipeChunk).then(|| chunk_limits(&job.values, DiskShare::measure(batch_dir)));
            (TaskValues::Table(ValueTable::new(max_open).with_chunk_limits(limits)), None)
        }
    };
    let command_job = CommandJob {
        // A per-host job has a single task, which is identified by the name of its host.
        name: if let JobValues::OnHost(host) = &job.values { host.clone() } else { job.name.clone() },
        // Variables with placeholders are sent with each task instead.
        env: job
            .env
            .iter()
            .filter(|variable| !variable.value.has_placeholders())
            .map(|variable| (variable.name.clone(), Secret(variable.value.expand(&[], 1))))
            .collect(),
        setup: setup_script(job).map(Secret),
        // The options are left out, because the activation scripts of many tools fail under `-e` or `-u`.
        setup_shell: job.chosen_interpreter(job.setup.as_deref().unwrap_or_default()).map(|shell| shell.program),
        copies_inputs_for_setup: setup_runs_in_shared_inputs(job),
        project: job.sync.as_ref().map(|_| project_id(&batch.root)),
        // Set later, from the batch's snapshot.
        environment: None,
        gpu_thousandths: job.limits.request.gpu_thousandths,
        workdir,
        timeout_ms: timeout_ms(job),
        kill_after_ms: saturating_millis(
            job.service.as_ref().map_or(batch.settings.kill_after, |service| service.stop_timeout),
        ),
        nice: job.nice,
        cpus: job.limits.request.cpus,
        memory_bytes: job.limits.request.memory_bytes,
        resources: job.limits.request.resources.iter().map(|(name, count)| (name.clone(), *count)).collect(),
        captures_output: !job.discards_output,
        service: job.service.as_ref().map(|service| Box::new(service.to_agent_config(job, !batch.cluster.is_local()))),
        required_services: required_service_names(batch, job),
        // The driver decides this for each host.
        caches_outputs: false,
    };
    let default_retries = 0;
    let mut spec = JobSpec {
        is_closed: task_count.is_some(),
        awaits_rows: job.values.is_deferred(),
        ..common_job_spec(job, scheduler, JobPayload::Command(command_job), task_count.unwrap_or(0), default_retries)
    };
    if let Some(service) = &job.service {
        spec.service = Some(ServiceSpec {
            min_ready: service.min_ready,
            state: service.state,
            referenced_services: referenced_services(batch, job),
        });
        spec.request.is_slotless = true;
        // Model each fixed port as a resource of which a host has one unit, so that no two replicas on a host use it.
        let port_resources = fixed_port_resources(service).map(|name| (name, 1));
        spec.request.resources.extend(port_resources);
        // Services start first, because other jobs wait for them.
        spec.priority = i32::MAX;
    }
    if let JobValues::OnHost(host) = &job.values {
        let constraint = LabelConstraint { label: "name".to_owned(), value: Some(host.clone()), negated: false };
        spec.request.constraints.push(constraint);
    }
    let tasks = CommandTasks {
        job: job.clone(),
        values,
        runs_in_scratch,
        has_remote_hosts: !batch.runs_locally(job),
        signer: matches!(job.values, JobValues::Array(_) | JobValues::Deferred(_)).then(|| Signer::new(batch, job)),
        root: batch.runs_locally(job).then(|| batch.root.clone()),
        saved_stdin_path: batch_dir.join(titan_store::saved_pipe::STDIN_FILE),
    };
    let tasks = Arc::new(tasks);
    spec.row_limits = limits::source(batch, &tasks);
    PreparedJob { spec, tasks: PreparedTasks::Command(tasks) }
}

/// Returns how many chunks of a pipe may be on disk before and after their tasks run.
fn chunk_limits(values: &JobValues, disk_share: DiskShare) -> ChunkLimits {
    let chunk_bytes = match values {
        JobValues::Lists(ValueLists { split_rules: Some(split_rules), .. }) => split_rules.min_chunk_bytes.max(1),
        _ => 1,
    };
    let chunks_within = |max_bytes| (disk_share.cap(max_bytes) / chunk_bytes).max(1) as usize;
    ChunkLimits {
        max_waiting: chunks_within(MAX_WAITING_CHUNK_BYTES).min(MAX_WAITING_CHUNKS),
        max_finished: chunks_within(MAX_FINISHED_CHUNK_BYTES),
    }
}

/// Returns the job's setup script, preceded by commands that activate its environment and change into its copy
/// of the shared inputs.
fn setup_script(job: &Job) -> Option<Vec<u8>> {
    let activate_conda = format!(". \"${CONDA_DIR_ENV}/{CONDA_ACTIVATION_FILE}\" || exit; ");
    let activate_venv =
        format!("unset PYTHONHOME; export VIRTUAL_ENV=\"${VENV_DIR_ENV}\" PATH=\"${VENV_DIR_ENV}/bin:$PATH\"; ");
    let enter_inputs_dir = format!("cd \"${SETUP_DIR_ENV}\" || exit; ");
    let mut prefix = [
        (!job.environment.conda.is_empty()).then_some(activate_conda),
        job.environment.has_venv().then_some(activate_venv),
        setup_runs_in_shared_inputs(job).then_some(enter_inputs_dir),
    ]
    .into_iter()
    .flatten()
    .collect::<String>();
    if !job.has_environment() && job.setup.is_none() {
        return None;
    }
    let script = TaskCommand::setup_script(job).unwrap_or_default();
    // The options of a `#!` line, unlike those of the job's interpreter, are meant for this script.
    if job.interpreter.is_none()
        && let Some(command) = job.chosen_interpreter(&script).and_then(|shell| shell.set_command())
    {
        prefix += &format!("{command}; ");
    }
    Some([prefix.as_bytes(), &job.guard_setup_script(&script)].concat())
}

/// Returns true if the setup script runs in a copy of the shared inputs, which is the case if the job uses `--sync` or
/// the script mentions one of those inputs.
///
/// Any other script runs in the host's working directory, as scripts written for earlier releases expect.
fn setup_runs_in_shared_inputs(job: &Job) -> bool {
    let Some(setup) = TaskCommand::setup_script(job) else { return false };
    let is_mentioned = |input: &DeclaredInput| {
        let pattern = OutputPattern { text: input.task_path().to_vec(), is_glob: input.pattern.is_glob() };
        let words = setup.split(|byte| byte.is_ascii_whitespace() || b"\"'`;&|<>()=:".contains(byte));
        let mut paths = words.map(|word| word.strip_prefix(b"$PWD/").or(word.strip_prefix(b"./")).unwrap_or(word));
        let matches_with_spaces =
            pattern.text.contains(&b' ') && setup.windows(pattern.text.len()).any(|window| window == pattern.text);
        pattern.text.is_empty() || matches_with_spaces || paths.any(|path| pattern.covers(path))
    };
    job.sync.is_some() || job.shared_inputs.iter().any(is_mentioned)
}

/// Derives a project's ID from its local path.
///
/// The leader of a detached batch stores its copy of the project at the same path under [`MIRRORED_FILES_DIR`]. That
/// prefix is stripped, so that the leader computes the same ID.
fn project_id(root: &Path) -> ProjectId {
    let mirror_dir =
        root.ancestors().find(|ancestor| ancestor.file_name().is_some_and(|name| name == MIRRORED_FILES_DIR));
    let path = root.trim_prefix(mirror_dir.unwrap_or(Path::new("/")));
    ProjectId(u64::from_le_bytes(
        *hash_identity(&path.as_os_str().as_bytes()).0.first_chunk().expect("a hash has at least 8 bytes"),
    ))
}

/// Returns the names of the services that a job depends on.
fn required_service_names(batch: &Batch, job: &Job) -> Vec<String> {
    required_services(batch, job).map(|service| service.name.clone()).collect()
}

/// Returns the services that placeholders in the job's command or environment refer to.
fn referenced_services(batch: &Batch, job: &Job) -> Vec<JobId> {
    let names: BTreeSet<&str> =
        job.run.service_names().chain(job.env.iter().flat_map(|variable| variable.value.service_names())).collect();
    let services = batch.jobs.iter().zip(0..).filter(|(job, _)| names.contains(job.name.as_str()));
    services.map(|(_, job_index)| JobId(job_index)).collect()
}

pub(super) fn required_services<'b>(batch: &'b Batch, job: &'b Job) -> impl Iterator<Item = &'b Job> {
    let jobs = job.dependencies.iter().filter_map(|dependency| batch.jobs.get(dependency.job.0 as usize));
    jobs.filter(|job| job.service.is_some())
}

/// Returns the working directory of a job's tasks. A task that declares files gets its own scratch directory.
pub fn workdir(batch: &Batch, job: &Job) -> command::TaskWorkdir {
    let is_local = batch.runs_locally(job);
    match &job.workdir {
        // A service with an explicit directory never gets a scratch directory, because it may keep its state there.
        Workdir::Path(_) if job.service.is_some() => command::TaskWorkdir::Inherited,
        _ if job.has_files() => command::TaskWorkdir::Scratch,
        // The path may contain placeholders, so it is sent with each task instead of with the job.
        Workdir::Path(_) => command::TaskWorkdir::Inherited,
        Workdir::Auto if is_local => command::TaskWorkdir::Path(batch.root.as_os_str().as_bytes().to_vec()),
        // The agent already runs in the host's configured directory, and tasks inherit it.
        Workdir::HostDefault if is_local || batch.cluster.hosts.iter().all(|host| host.workdir.is_some()) => {
            command::TaskWorkdir::Inherited
        }
        Workdir::Scratch | Workdir::Auto | Workdir::HostDefault => command::TaskWorkdir::Scratch,
    }
}

/// Returns the timeout for a job's tasks in milliseconds, or 0 if there is none.
pub(super) fn timeout_ms(job: &Job) -> u64 {
    job.limits.timeout.map_or(0, |timeout| saturating_millis(timeout).max(1))
}

fn saturating_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
