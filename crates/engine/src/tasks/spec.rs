//! A job as the manager and the agents see it.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kernels::{Plan, Request};
use titan_collections::SortedSet;
use titan_config::Error;
use titan_config::cluster::Scheduler;
use titan_config::paths::FILES_OF_OTHERS;
use titan_manager::{Condition, JobSpec, Serves};
use titan_proto::command::{self, CommandJob, ProjectId, SETUP_DIRECTORY, Secret, VENV_DIRECTORY};
use titan_proto::files::OutputPattern;
use titan_proto::id::JobId;
use titan_proto::message::Work;
use titan_spec::batch::job::{KernelRun, Target};
use titan_spec::batch::service::fixed_ports;
use titan_spec::batch::{Batch, InputSpec, Job, Lists, Run, Stdin, Values, Workdir};
use titan_spec::paths::Input;

use super::command::{CommandTasks, TaskValues};
use super::kernels::{KernelRuns, find, planless};
use super::parts::Parts;
use super::table::Table;
use super::{JobTasks, Numbered, identity_of, rerun};

/// Default number of retries for a kernel's task.
pub(super) const KERNEL_RETRIES: u32 = 2;
/// Most tasks that are read and not yet reported: enough that no slot waits, few enough that memory is bounded.
const MAX_OPEN_TASKS: usize = 10_000;
/// Larger limit for output that is printed in order, where tasks that have ended wait for those before them.
const MAX_OPEN_TASKS_IN_ORDER: usize = 100_000;
/// Limits on the chunks of a pipe that wait for a worker. They take disk space.
const MAX_WAITING_CHUNKS: usize = 32;
const MAX_WAITING_BYTES: u64 = 32 << 20;

/// A job that is ready to run.
pub struct ReadyJob {
    /// The manager's view of it.
    pub spec: JobSpec,
    pub tasks: ReadyTasks,
}

/// The tasks of a job, by their kind.
pub enum ReadyTasks {
    Command(Arc<CommandTasks>),
    /// An array of kernel runs.
    Kernels(Arc<KernelRuns>),
    /// Parts of one kernel run.
    Kernel(Box<dyn Plan>),
    /// Parts that a program asks for.
    Parts(Arc<Parts>),
}

impl ReadyTasks {
    /// Returns what the driver needs to know of them.
    pub(crate) fn for_driver(&self) -> Arc<dyn JobTasks> {
        match self {
            Self::Command(tasks) => Arc::clone(tasks) as _,
            Self::Kernels(runs) => Arc::clone(runs) as _,
            Self::Kernel(_) => Arc::new(Numbered),
            Self::Parts(parts) => Arc::clone(parts) as _,
        }
    }
}

impl ReadyJob {
    /// Makes the tasks of a job. `directory` is that of its batch.
    pub fn new(batch: &Batch, job: &Job, directory: &Path) -> Result<Self, Error> {
        let scheduler = batch.rules.over(&batch.cluster.scheduler);
        match &job.run {
            Run::Command(_) | Run::Shell(_) => Ok(command_job(batch, job, &scheduler, directory)),
            Run::Kernel(run) => {
                let plan = plan(run)?;
                let work =
                    Work::Kernel { name: run.kernel.clone(), params: plan.params(), timeout_ms: timeout_ms(job) };
                let spec = JobSpec {
                    slot_memory_bytes: plan.task_memory_bytes(),
                    ..spec(job, &scheduler, work, plan.tasks(), KERNEL_RETRIES)
                };
                Ok(Self { spec, tasks: ReadyTasks::Kernel(plan) })
            }
            Run::Kernels { .. } => {
                let runs = KernelRuns::new(job)?;
                let spec = JobSpec {
                    slot_memory_bytes: runs.task_memory_bytes(),
                    group: runs.group(),
                    ..spec(job, &scheduler, runs.first_work(), runs.tasks(), KERNEL_RETRIES)
                };
                Ok(Self { spec, tasks: ReadyTasks::Kernels(Arc::new(runs)) })
            }
        }
    }
}

/// Makes the plan of a kernel's run. Fails if the kernel refuses its options.
pub fn plan(run: &KernelRun) -> Result<Box<dyn Plan>, Error> {
    let outputs = run.outputs.keys().cloned().collect();
    let mut options = run.options.clone();
    if run.outputs.values().any(|target| matches!(target, Target::Film(_))) {
        options.insert(Request::ENCODED.to_owned(), String::new());
    }
    find(&run.kernel)?.plan(&Request { options, outputs, slots: run.slots }).map_err(planless)
}

fn spec(job: &Job, scheduler: &Scheduler, work: Work, tasks: u32, retries: u32) -> JobSpec {
    JobSpec {
        retries: job.retries.or(scheduler.retries).unwrap_or(retries),
        retry_wait: job.retry_wait.or(scheduler.retry_wait),
        request: job.request.clone(),
        rerun: rerun::policy(job),
        priority: job.priority,
        after: job.after.clone(),
        commits: job.returns_files(),
        ..JobSpec::new(&job.name, work, tasks)
    }
}

fn command_job(batch: &Batch, job: &Job, scheduler: &Scheduler, directory: &Path) -> ReadyJob {
    let workdir = workdir(batch, job);
    let in_scratch = workdir == command::Workdir::Scratch;
    let (values, tasks) = match &job.values {
        Values::Array(array) => (TaskValues::Array(array.clone()), Some(array.count() as u32)),
        Values::OnHost(host) => (TaskValues::OnHost(host.clone()), Some(1)),
        Values::Lists(_) | Values::Given => {
            let max_open = if batch.printing.tasks.keeps_order() { MAX_OPEN_TASKS_IN_ORDER } else { MAX_OPEN_TASKS };
            let max_waiting = (job.stdin == Stdin::PipeChunk).then(|| max_waiting_chunks(&job.values));
            (TaskValues::Table(Table::new(max_open).with_max_waiting(max_waiting)), None)
        }
    };
    let command = CommandJob {
        // The only task of a host's job knows itself by its host.
        name: if let Values::OnHost(host) = &job.values { host.clone() } else { job.name.clone() },
        // Variables with replacement strings come with each task.
        env: job
            .env
            .iter()
            .filter(|variable| !variable.value.has_holes())
            .map(|variable| (variable.name.clone(), Secret(variable.value.whole(&[], 1))))
            .collect(),
        setup: setup(job).map(Secret),
        setup_has_inputs: setup_has_inputs(job),
        project: job.sync.as_ref().map(|_| project_id(&batch.root)),
        // The snapshot has it.
        venv: None,
        gpu_thousandths: job.request.gpu_thousandths,
        workdir,
        timeout_ms: timeout_ms(job),
        kill_after_ms: millis(job.service.as_ref().map_or(batch.rules.kill_after, |service| service.stop_within)),
        nice: job.nice,
        cpus: job.request.cpus,
        memory_bytes: job.request.memory_bytes,
        resources: job.request.resources.iter().map(|(name, count)| (name.clone(), *count)).collect(),
        captures: !job.is_mute,
        service: job.service.as_ref().map(|service| Box::new(service.for_agents(!batch.cluster.is_local()))),
        needs: needs(batch, job),
    };
    let mut spec =
        JobSpec { closed: tasks.is_some(), ..spec(job, scheduler, Work::Command(command), tasks.unwrap_or(0), 0) };
    if let Some(service) = &job.service {
        spec.service =
            Some(Serves { enough: service.enough, is_stateful: service.is_stateful, names: named(batch, job) });
        spec.request.is_beside = true;
        // Each host has a fixed port once.
        let fixed = fixed_ports(service).map(|name| (name, 1));
        spec.request.resources.extend(fixed);
        // They come first, since others wait for them.
        spec.priority = i32::MAX;
    }
    if let Values::OnHost(host) = &job.values {
        let condition = Condition { label: "name".to_owned(), value: Some(host.clone()), negated: false };
        spec.request.wanted.push(condition);
    }
    let tasks = CommandTasks {
        job: job.clone(),
        values,
        in_scratch,
        leaves_only_files: job.service.is_none() && needed(batch, job).all(is_known_by_its_rules),
        served_by: needed(batch, job).next().map(|_| identity_of(&needed(batch, job).collect::<Vec<_>>())),
        follows: followed(batch, job),
        root: batch.cluster.is_local().then(|| batch.root.clone()),
        kept_stdin: directory.join(titan_store::intake::STDIN),
    };
    ReadyJob { spec, tasks: ReadyTasks::Command(Arc::new(tasks)) }
}

/// Returns how many chunks of a pipe are prepared while no worker wants them.
fn max_waiting_chunks(values: &Values) -> usize {
    let Values::Lists(Lists { splitting: Some(splitting), .. }) = values else { return MAX_WAITING_CHUNKS };
    ((MAX_WAITING_BYTES / splitting.min_bytes.max(1)) as usize).clamp(1, MAX_WAITING_CHUNKS)
}

/// Returns the job's setup, after the lines that activate its Python environment and enter its copy of the shared inputs.
fn setup(job: &Job) -> Option<Vec<u8>> {
    let activate =
        format!("unset PYTHONHOME; export VIRTUAL_ENV=\"${VENV_DIRECTORY}\" PATH=\"${VENV_DIRECTORY}/bin:$PATH\"; ");
    let enter = format!("cd \"${SETUP_DIRECTORY}\" || exit; ");
    let prefix = [job.has_venv.then_some(activate), setup_has_inputs(job).then_some(enter)]
        .into_iter()
        .flatten()
        .collect::<String>();
    (job.has_venv || job.setup.is_some())
        .then(|| [prefix.as_bytes(), job.setup.as_deref().unwrap_or_default()].concat())
}

/// Returns true if the setup runs in a copy of the shared inputs. A script that names none of a job's `base` paths runs in the
/// host's working directory, where scripts for earlier releases expect to be.
fn setup_has_inputs(job: &Job) -> bool {
    let Some(setup) = &job.setup else { return false };
    let is_named = |input: &Input| {
        let pattern = OutputPattern { text: input.own_place().to_vec(), is_glob: input.is_glob };
        let words = setup.split(|byte| byte.is_ascii_whitespace() || b"\"'`;&|<>()=:".contains(byte));
        let mut paths = words.map(|word| word.strip_prefix(b"$PWD/").or(word.strip_prefix(b"./")).unwrap_or(word));
        let has_blank =
            pattern.text.contains(&b' ') && setup.windows(pattern.text.len()).any(|part| part == pattern.text);
        pattern.text.is_empty() || has_blank || paths.any(|path| pattern.covers(path))
    };
    job.sync.is_some() || job.base.iter().any(is_named)
}

/// Identifies a project by its local path. The leader of a detached batch has that path below its own directory.
fn project_id(root: &Path) -> ProjectId {
    let copies = root.ancestors().find(|above| above.file_name().is_some_and(|name| name == FILES_OF_OTHERS));
    let path = root.strip_prefix(copies.unwrap_or(Path::new("/"))).unwrap_or(root);
    ProjectId(u64::from_le_bytes(*identity_of(&path.as_os_str().as_bytes()).0.first_chunk().expect("a hash is longer")))
}

/// Returns the names of the services that a job needs.
fn needs(batch: &Batch, job: &Job) -> Vec<String> {
    needed(batch, job).map(|service| service.name.clone()).collect()
}

/// Returns the services whose places stand in the words or variables of a job.
fn named(batch: &Batch, job: &Job) -> Vec<JobId> {
    let names: SortedSet<&str> = job.run.services().chain(job.env.iter().flat_map(|it| it.value.services())).collect();
    let services = batch.jobs.iter().zip(0..).filter(|(job, _)| names.contains(job.name.as_str()));
    services.map(|(_, number)| JobId(number)).collect()
}

fn needed<'b>(batch: &'b Batch, job: &'b Job) -> impl Iterator<Item = &'b Job> {
    let jobs = job.after.iter().filter_map(|after| batch.jobs.get(after.job.0 as usize));
    jobs.filter(|job| job.service.is_some())
}

/// True if a service serves the same whenever its entry in the batch file is the same.
fn is_known_by_its_rules(job: &Job) -> bool {
    let is_stateful = job.service.as_ref().is_some_and(|service| service.is_stateful);
    !is_stateful && job.inputs.is_empty() && job.base.is_empty() && job.stdin == Stdin::Nothing
}

/// Returns the jobs that a job waits for without being given their files.
fn followed(batch: &Batch, job: &Job) -> Vec<JobId> {
    let returns_files = |other: JobId| batch.jobs.get(other.0 as usize).is_some_and(Job::returns_files);
    let is_given =
        |other: JobId| job.inputs.contains(&InputSpec::OfJob(other)) || (job.sync.is_some() && returns_files(other));
    let is_service = |other: JobId| batch.jobs.get(other.0 as usize).is_some_and(|job| job.service.is_some());
    job.after.iter().map(|after| after.job).filter(|job| !is_given(*job) && !is_service(*job)).collect()
}

/// Returns the folder in which the tasks of a job run. Tasks that declare files have one of their own.
pub fn workdir(batch: &Batch, job: &Job) -> command::Workdir {
    let is_here = batch.cluster.is_local();
    match &job.workdir {
        // What a service keeps may lie in a folder of the host.
        Workdir::Named(_) if job.service.is_some() => command::Workdir::Inherited,
        _ if job.has_files() => command::Workdir::Scratch,
        // Each task names its own folder.
        Workdir::Named(_) => command::Workdir::Inherited,
        Workdir::Here if is_here => command::Workdir::Folder(batch.root.as_os_str().as_bytes().to_vec()),
        // The agent already runs in the folder that is set for its host, and tasks inherit it.
        Workdir::OfHost if is_here || batch.cluster.hosts.iter().all(|host| host.workdir.is_some()) => {
            command::Workdir::Inherited
        }
        Workdir::Fresh | Workdir::Here | Workdir::OfHost => command::Workdir::Scratch,
    }
}

/// Returns how long a task of a job may run, in milliseconds; 0 means without limit.
pub(super) fn timeout_ms(job: &Job) -> u64 {
    job.timeout.map_or(0, |span| millis(span).max(1))
}

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}
