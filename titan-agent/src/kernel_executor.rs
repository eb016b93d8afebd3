//! Runs the tasks of kernels (Titan's built-in computations) on dedicated threads, one per slot.
//!
//! A panic in a kernel fails the task, but not the agent. Rayon is not used here, because with short tasks its idle
//! threads caused half of all context switches.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use kernels::{CancelFlag, Compute, ComputeError};
use titan_proto::id::{AttemptId, JobId};
use titan_proto::message::AttemptOutcome;

use crate::attempt_events::{AttemptEvent, AttemptListener, UNKNOWN_JOB, timeout_reason};
use crate::core::AttemptCompletion;
use crate::panics;
use crate::slot_pool::SlotPool;
use crate::suspension::SuspendAwareStopwatch;

/// While more tasks are unfinished, only one in this many completions wakes the event loop immediately.
const COMPLETION_BATCH_SIZE: usize = 128;

/// Maximum number of runs whose loaded kernels are cached. A job can run its kernel several times with different
/// parameters, and each such *run* consists of many tasks.
///
/// Most tasks belong to the same run as the previous task. Caching that run's kernel avoids recomputing the data that
/// its tasks share, such as a large table.
const MAX_CACHED_RUNS: usize = 2;

/// Stack size of a kernel thread. This matches the standard library's default.
const STACK_BYTES: usize = 2 << 20;

/// Environment variable with the path of a file that contains the data that a kernel's tasks share, so that the agent
/// does not have to recompute it. It is set only for agents on the machine where the `titan` command wrote that file.
pub const PRECOMPUTED_VARIABLE: &str = "TITAN_PRECOMPUTED";

/// An error that prevents a task's kernel from being loaded.
#[derive(Debug, Clone, thiserror::Error)]
enum KernelLoadError {
    #[error("{}", UNKNOWN_JOB)]
    UnknownJob,
    #[error("the agent does not include kernel '{kernel_name}'")]
    UnknownKernel { kernel_name: String },
    #[error(transparent)]
    InvalidParams(#[from] ComputeError),
}

/// A job whose tasks run a kernel.
struct KernelJob {
    kernel_name: String,
    /// The kernel, loaded with the job's parameters.
    kernel: Result<Arc<dyn Compute>, KernelLoadError>,
    /// Time limit per task, or 0 for no limit.
    timeout_ms: u64,
}

/// The state of a kernel attempt, shared between the event loop and the thread that runs the kernel.
#[derive(Default)]
struct KernelAttempt {
    cancel_flag: CancelFlag,
    timeout_ms: u64,
    /// Measures the run time. Set when the kernel starts, and only if there is a timeout.
    stopwatch: OnceLock<SuspendAwareStopwatch>,
    has_timed_out: AtomicBool,
}

/// The executor for kernel tasks.
pub(crate) struct KernelExecutor {
    pub(crate) slot_pool: SlotPool,
    /// Number of attempts that were submitted to the slot pool and have not finished.
    unfinished_count: Arc<AtomicUsize>,
    listener: Arc<dyn AttemptListener>,
    jobs: BTreeMap<JobId, KernelJob>,
    /// The kernels of the most recent runs, newest first, as `(job, parameters, kernel)`.
    run_cache: VecDeque<(JobId, Vec<u8>, Arc<dyn Compute>)>,
    attempts: BTreeMap<AttemptId, Arc<KernelAttempt>>,
}

impl KernelExecutor {
    /// Creates an executor with at most `slots` threads. `listener` is notified when an attempt finishes.
    pub(crate) fn new(slots: u32, listener: Arc<dyn AttemptListener>) -> Self {
        let slot_pool = SlotPool::new(slots, |slot| format!("slot-{slot}"), STACK_BYTES);
        Self {
            slot_pool,
            unfinished_count: Arc::default(),
            listener,
            jobs: BTreeMap::new(),
            run_cache: VecDeque::new(),
            attempts: BTreeMap::new(),
        }
    }

    /// Loads a job's kernel. If loading fails, every task of the job fails with that error.
    pub(crate) fn register_job(&mut self, job: JobId, kernel_name: &str, params: &[u8], timeout_ms: u64) {
        self.jobs.insert(
            job,
            KernelJob { kernel_name: kernel_name.to_owned(), kernel: load_kernel(kernel_name, params), timeout_ms },
        );
    }

    /// Submits an attempt to the slot pool. `run_params`, if present, replaces the job's parameters.
    pub(crate) fn start(&mut self, attempt: AttemptId, job: JobId, task_index: u32, run_params: Option<&[u8]>) {
        let timeout_ms = self.jobs.get(&job).map_or(0, |kernel_job| kernel_job.timeout_ms);
        let kernel = match run_params {
            Some(run_params) => self.kernel_for_run(job, run_params),
            None => {
                self.jobs.get(&job).map_or(Err(KernelLoadError::UnknownJob), |kernel_job| kernel_job.kernel.clone())
            }
        };
        let state = Arc::new(KernelAttempt { timeout_ms, ..KernelAttempt::default() });
        // An existing entry is a placeholder from `stop`, which was called before the attempt was submitted.
        if let Some(placeholder) = self.attempts.insert(attempt, Arc::clone(&state))
            && placeholder.cancel_flag.is_set()
        {
            state.cancel_flag.set();
        }
        let unfinished_count = Arc::clone(&self.unfinished_count);
        let listener = Arc::clone(&self.listener);
        unfinished_count.fetch_add(1, Ordering::Relaxed);
        self.slot_pool.submit_without_waking(attempt, move |_| {
            let completion = match kernel {
                Ok(kernel) => run_kernel(&*kernel, task_index, &state),
                Err(error) => AttemptCompletion::Failed { reason: error.to_string().into() },
            };
            let remaining_count = unfinished_count.fetch_sub(1, Ordering::Relaxed) - 1;
            let can_delay = !remaining_count.is_multiple_of(COMPLETION_BATCH_SIZE);
            listener.on_event(attempt, AttemptEvent::Finished(completion), can_delay);
        });
    }

    /// Returns the kernel for a run's parameters, loading it unless it is cached.
    fn kernel_for_run(&mut self, job: JobId, params: &[u8]) -> Result<Arc<dyn Compute>, KernelLoadError> {
        let is_match =
            |(cached_job, cached_params, _): &(JobId, Vec<u8>, _)| *cached_job == job && cached_params == params;
        if let Some((.., kernel)) = self.run_cache.iter().find(|entry| is_match(entry)) {
            return Ok(Arc::clone(kernel));
        }
        let kernel = load_kernel(&self.jobs.get(&job).ok_or(KernelLoadError::UnknownJob)?.kernel_name, params)?;
        self.run_cache.truncate(MAX_CACHED_RUNS - 1);
        self.run_cache.push_front((job, params.to_vec(), Arc::clone(&kernel)));
        Ok(kernel)
    }

    /// Cancels an attempt.
    ///
    /// If the attempt has not been submitted yet, this inserts a placeholder so that it is cancelled when it starts.
    pub(crate) fn stop(&mut self, attempt: AttemptId) {
        self.attempts.entry(attempt).or_default().cancel_flag.set();
    }

    /// Performs periodic maintenance: retries failed thread spawns and cancels attempts that have timed out.
    pub(crate) fn run_maintenance(&self) {
        self.slot_pool.replenish_threads();
        for state in self.attempts.values().filter(|state| state.timeout_ms > 0) {
            let timeout = Duration::from_millis(state.timeout_ms);
            if state
                .stopwatch
                .get()
                .and_then(|stopwatch| stopwatch.deadline_for(timeout))
                .is_some_and(|deadline| Instant::now() >= deadline)
            {
                state.has_timed_out.store(true, Ordering::Relaxed);
                state.cancel_flag.set();
            }
        }
    }

    /// Removes the queued attempts that have waited too long for system resources, and returns their outcomes.
    pub(crate) fn take_starved(&self, host_name: &str) -> Vec<(AttemptId, AttemptOutcome)> {
        let starved = self.slot_pool.take_starved(host_name);
        self.unfinished_count.fetch_sub(starved.len(), Ordering::Relaxed);
        starved
    }

    /// Discards the state of an attempt that has finished.
    pub(crate) fn on_finished(&mut self, attempt: AttemptId) {
        self.attempts.remove(&attempt);
    }
}

fn load_kernel(name: &str, params: &[u8]) -> Result<Arc<dyn Compute>, KernelLoadError> {
    let definition =
        kernels::find(name).ok_or_else(|| KernelLoadError::UnknownKernel { kernel_name: name.to_owned() })?;
    let kernel = definition.load(params)?;
    if let Some(precomputed_data) = std::env::var_os(PRECOMPUTED_VARIABLE).and_then(|path| std::fs::read(path).ok()) {
        kernel.preload(&precomputed_data);
    }
    Ok(kernel.into())
}

fn run_kernel(kernel: &dyn Compute, task_index: u32, state: &KernelAttempt) -> AttemptCompletion {
    let started = Instant::now();
    let cancel_flag = &state.cancel_flag;
    if state.timeout_ms > 0 {
        state.stopwatch.get_or_init(SuspendAwareStopwatch::start);
    }
    let result = panics::catch(|| {
        titan_faults::inject_before_task(task_index, &|| cancel_flag.is_set()).map_err(|_| ComputeError::Cancelled)?;
        kernel.compute(task_index, cancel_flag)
    });
    match result {
        Ok(Ok(result_bytes)) => {
            let crc = crc32fast::hash(&result_bytes);
            AttemptCompletion::KernelSucceeded { result: result_bytes.into(), crc, compute_time: started.elapsed() }
        }
        Ok(Err(ComputeError::Cancelled)) if state.has_timed_out.load(Ordering::Relaxed) => {
            AttemptCompletion::Failed { reason: timeout_reason(state.timeout_ms) }
        }
        Ok(Err(ComputeError::Cancelled)) => AttemptCompletion::Cancelled,
        Ok(Err(error)) => AttemptCompletion::Failed { reason: error.to_string().into() },
        Err(panic) => AttemptCompletion::Failed { reason: format!("the kernel panicked: {panic}").into() },
    }
}
