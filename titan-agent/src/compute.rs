//! Runs kernels on threads of their own, one for each slot. A kernel that panics is a failed task; the agent lives on.
//!
//! These threads are not those of rayon: with short tasks, its idle threads caused half of all context switches.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use kernels::{Cancel, Compute, ComputeError};
use titan_collections::SortedMap;
use titan_proto::id::{AttemptId, JobId};
use titan_proto::message::Outcome;

use crate::core::Computed;
use crate::crew::Crew;
use crate::executor::{AttemptEvent, Listener, UNKNOWN_JOB, timed_out};
use crate::suspension::Stopwatch;
use crate::{faults, panics};

/// Number of ended computations that are reported together while others wait for threads.
const HEARD_TOGETHER: usize = 128;

/// Number of runs with parameters of their own whose kernels stay loaded. Most tasks belong to the run of the task before, and what such tasks
/// have in common, such as a long table, is made once.
const LOADED_RUNS: usize = 2;

/// Stack of a thread, in bytes: as much as std's threads have.
const STACK_BYTES: usize = 2 << 20;

/// Environment variable that names a file with what planning has computed on this machine.
pub const PRECOMPUTED_VARIABLE: &str = "TITAN_PRECOMPUTED";

/// Reason why a task has no kernel.
#[derive(Debug, Clone, thiserror::Error)]
enum LoadError {
    #[error("{}", UNKNOWN_JOB)]
    UnknownJob,
    #[error("the agent does not include kernel '{name}'")]
    UnknownKernel { name: String },
    #[error(transparent)]
    Params(#[from] ComputeError),
}

/// A job's kernel: its name, the kernel loaded with the job's parameters, and the time limit of a task.
struct Loaded {
    name: String,
    of_job: Result<Arc<dyn Compute>, LoadError>,
    timeout_ms: u64,
}

/// A computation, shared by the deciding thread and the thread that computes.
#[derive(Default)]
struct Running {
    cancel: Cancel,
    timeout_ms: u64,
    /// Start of the computation, once it has begun.
    begun: OnceLock<Stopwatch>,
    is_overdue: AtomicBool,
}

/// Loaded jobs, running computations, and the threads for them.
pub(crate) struct Pool {
    pub(crate) crew: Crew,
    /// Number of computations that were handed to the threads and haven't ended.
    unended: Arc<AtomicUsize>,
    listener: Arc<dyn Listener>,
    jobs: SortedMap<JobId, Loaded>,
    /// Kernels of the last runs, with their parameters.
    runs: VecDeque<(JobId, Vec<u8>, Arc<dyn Compute>)>,
    running: SortedMap<AttemptId, Arc<Running>>,
}

impl Pool {
    /// Makes a pool of at most `slots` threads. The listener is told when a computation ends.
    pub(crate) fn new(slots: u32, listener: Arc<dyn Listener>) -> Self {
        let crew = Crew::new(slots, |number| format!("slot-{number}"), STACK_BYTES);
        let jobs = SortedMap::new();
        let running = SortedMap::new();
        Self { crew, unended: Arc::default(), listener, jobs, runs: VecDeque::new(), running }
    }

    /// Loads a job's kernel. If that fails, each task of the job fails with the reason.
    pub(crate) fn prepare(&mut self, job: JobId, name: &str, params: &[u8], timeout_ms: u64) {
        self.jobs.insert(job, Loaded { name: name.to_owned(), of_job: load(name, params), timeout_ms });
    }

    /// Starts a computation. A task with `params` belongs to a run of its own.
    pub(crate) fn start(&mut self, attempt: AttemptId, job: JobId, index: u32, params: Option<&[u8]>) {
        let timeout_ms = self.jobs.get(&job).map_or(0, |loaded| loaded.timeout_ms);
        let kernel = match params {
            Some(params) => self.of_run(job, params),
            None => self.jobs.get(&job).map_or(Err(LoadError::UnknownJob), |loaded| loaded.of_job.clone()),
        };
        let running = Arc::new(Running { timeout_ms, ..Running::default() });
        if let Some(stopped) = self.running.insert(attempt, Arc::clone(&running))
            && stopped.cancel.is_set()
        {
            running.cancel.set();
        }
        let unended = Arc::clone(&self.unended);
        let listener = Arc::clone(&self.listener);
        unended.fetch_add(1, Ordering::Relaxed);
        self.crew.give_quietly(attempt, move |_| {
            let end = match kernel {
                Ok(kernel) => compute(&*kernel, index, &running),
                Err(error) => Computed::Failed { reason: error.to_string() },
            };
            let left = unended.fetch_sub(1, Ordering::Relaxed) - 1;
            listener.hear(attempt, AttemptEvent::Ended(end), !left.is_multiple_of(HEARD_TOGETHER));
        });
    }

    /// Returns the kernel of a run, which may still be loaded.
    fn of_run(&mut self, job: JobId, params: &[u8]) -> Result<Arc<dyn Compute>, LoadError> {
        let is_it = |(of, loaded, _): &(JobId, Vec<u8>, _)| *of == job && loaded == params;
        if let Some((.., kernel)) = self.runs.iter().find(|run| is_it(run)) {
            return Ok(Arc::clone(kernel));
        }
        let kernel = load(&self.jobs.get(&job).ok_or(LoadError::UnknownJob)?.name, params)?;
        self.runs.truncate(LOADED_RUNS - 1);
        self.runs.push_front((job, params.to_vec(), Arc::clone(&kernel)));
        Ok(kernel)
    }

    /// Asks a computation to stop. One that isn't started yet finds itself stopped when it starts.
    pub(crate) fn stop(&mut self, attempt: AttemptId) {
        self.running.entry(attempt).or_default().cancel.set();
    }

    /// Does what is due now and then: tries again to make threads that couldn't be made, and stops computations
    /// that exceed their time limit.
    pub(crate) fn look_around(&self) {
        self.crew.replace_ended();
        for running in self.running.values().filter(|running| running.timeout_ms > 0) {
            let most = Duration::from_millis(running.timeout_ms);
            if running.begun.get().and_then(|begun| begun.reaches(most)).is_some_and(|at| Instant::now() >= at) {
                running.is_overdue.store(true, Ordering::Relaxed);
                running.cancel.set();
            }
        }
    }

    /// Gives up attempts for which the host has no room at all, and returns their outcomes. None of them had begun.
    pub(crate) fn give_up(&self, host: &str) -> Vec<(AttemptId, Outcome)> {
        let given_up = self.crew.give_up(host);
        self.unended.fetch_sub(given_up.len(), Ordering::Relaxed);
        given_up
    }

    pub(crate) fn ended(&mut self, attempt: AttemptId) {
        self.running.remove(&attempt);
    }
}

fn load(name: &str, params: &[u8]) -> Result<Arc<dyn Compute>, LoadError> {
    let kernel = kernels::find(name).ok_or_else(|| LoadError::UnknownKernel { name: name.to_owned() })?;
    let compute = kernel.load(params)?;
    if let Some(data) = std::env::var_os(PRECOMPUTED_VARIABLE).and_then(|path| std::fs::read(path).ok()) {
        compute.preload(&data);
    }
    Ok(compute.into())
}

fn compute(kernel: &dyn Compute, task: u32, running: &Running) -> Computed {
    let started = Instant::now();
    let cancel = &running.cancel;
    if running.timeout_ms > 0 {
        running.begun.get_or_init(Stopwatch::start);
    }
    let outcome = panics::caught(|| {
        faults::before_task(task, cancel)?;
        kernel.compute(task, cancel)
    });
    match outcome {
        Ok(Ok(result)) => {
            let crc = crc32fast::hash(&result);
            Computed::Completed { result: result.into(), crc, compute: started.elapsed() }
        }
        Ok(Err(ComputeError::Cancelled)) if running.is_overdue.load(Ordering::Relaxed) => {
            Computed::Failed { reason: timed_out(running.timeout_ms) }
        }
        Ok(Err(ComputeError::Cancelled)) => Computed::Cancelled,
        Ok(Err(error)) => Computed::Failed { reason: error.to_string() },
        Err(panic) => Computed::Failed { reason: format!("the kernel panicked: {panic}") },
    }
}
