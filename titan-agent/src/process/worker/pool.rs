//! Holds the idle persistent workers, and stops them when their resources are needed or their job has finished.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use titan_platform::fd_limit;
use titan_platform::sync::lock;
use titan_proto::command::{HostResources, WORKER_EXIT_TIMEOUT};
use titan_proto::id::JobId;

use super::WorkerSettings;
use super::idle::{IdleWorker, stop_workers};
use crate::process::attempt::CommandAttempt;
use crate::process::claims::{ClaimCounter, ResourceClaim};
use crate::process::host_context::FDS_PER_ATTEMPT;

/// How long an idle worker may take to exit if the agent itself is exiting. Its manager waits two seconds for that.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
const RESTARTS_BEFORE_WARNING: u32 = 3;

#[derive(Default)]
pub(crate) struct WorkerPool {
    state: Mutex<WorkerPoolState>,
    /// Held while workers are stopped, so that no attempt starts with resources that are not free yet.
    stop_lock: Mutex<()>,
    claims: Arc<ClaimCounter>,
}

#[derive(Default)]
struct WorkerPoolState {
    /// Least recently used first.
    idle: Vec<IdleWorker>,
    finished_jobs: BTreeSet<JobId>,
    started_count: u64,
    evictions: BTreeMap<JobId, Evictions>,
}

/// How often a job has needed a worker again after one was stopped for its resources.
#[derive(Default)]
struct Evictions {
    is_restart_pending: bool,
    restart_count: u32,
}

impl WorkerPool {
    pub(crate) fn set_slots(self: &Arc<Self>, slots: u32) {
        self.claims.set_slots(slots);
        if !lock(&self.state).idle.is_empty() {
            self.stop_surplus_in_background(|| ());
        }
    }

    pub(crate) fn set_resources(&self, resources: HostResources) {
        self.claims.set_resources(resources);
    }

    /// Stops the workers of a job that has no tasks left, and then calls `on_stopped` on another thread.
    pub(crate) fn finish_job(self: &Arc<Self>, job: JobId, on_stopped: impl FnOnce() + Send + 'static) {
        lock(&self.state).finished_jobs.insert(job);
        self.stop_surplus_in_background(on_stopped);
    }

    /// Lets a job have idle workers again, because the user has retried or added tasks.
    pub(in crate::process) fn reopen_job(&self, job: JobId) {
        lock(&self.state).finished_jobs.remove(&job);
    }

    /// Records that an attempt starts a worker, and returns the worker's 1-based number.
    pub(in crate::process) fn register_start(&self, attempt: &CommandAttempt) -> u64 {
        let mut state = lock(&self.state);
        // The busy workers may all become idle, and other tasks then fill the slots.
        let max_process_count = state.idle.len() as u64 + 2 * u64::from(self.claims.slots());
        fd_limit::raise_for_tasks(max_process_count, FDS_PER_ATTEMPT);
        state.started_count += 1;
        let worker_number = state.started_count;
        let evictions = state.evictions.entry(attempt.task.job).or_default();
        evictions.restart_count += u32::from(std::mem::take(&mut evictions.is_restart_pending));
        let restarts_often = evictions.restart_count >= RESTARTS_BEFORE_WARNING;
        drop(state);
        if restarts_often {
            attempt.warn(format!(
                "the persistent workers of job '{}' keep restarting, because other tasks need their resources or \
                 different settings; use 'priority' or 'after' to run the jobs one after another",
                attempt.job.spec.name
            ));
        }
        worker_number
    }

    /// Claims the resources for a new process, and stops the idle workers that hold them.
    pub(in crate::process) fn claim(&self, attempt: &CommandAttempt) -> ResourceClaim {
        let claim = self.claims.claim(attempt.task.job, &attempt.job.spec);
        self.stop_surplus();
        claim
    }

    /// Takes the most recently used worker that can run an attempt, with the attempt's inputs in its directory.
    pub(in crate::process) fn take(&self, settings: &WorkerSettings, attempt: &CommandAttempt) -> Option<IdleWorker> {
        let mut worker = {
            let idle = &mut lock(&self.state).idle;
            let index = idle.iter().rposition(|worker| worker.session.settings == *settings)?;
            idle.remove(index)
        };
        // The worker's state may be the reason why the task has failed.
        let may_repeat_failure = attempt.attempt_number > 1 && worker.session.has_failed_task;
        let has_extra_status = worker.session.channel.read_status().is_some();
        if has_extra_status {
            attempt
                .warn("a persistent worker is restarted, because it wrote more than one status for a task".to_owned());
        }
        if may_repeat_failure || has_extra_status {
            self.stop(worker);
            return None;
        }
        let is_prepared = worker.task_dir.as_mut().is_none_or(|task_dir| {
            task_dir.remove_late_files(&worker.process.tree) && task_dir.prepare_next_task(attempt)
        });
        if !is_prepared {
            self.stop(worker);
            return None;
        }
        Some(worker)
    }

    /// Keeps a worker for the job's next task.
    pub(in crate::process) fn put(self: &Arc<Self>, worker: IdleWorker) {
        let mut state = lock(&self.state);
        // A duplicate attempt can outlast its job, and the user can lower the number of slots during a task.
        let may_be_surplus = state.finished_jobs.contains(&worker.session.settings.job_id)
            || worker.process.claim.scarce_resource_count() > 0;
        state.idle.push(worker);
        drop(state);
        if may_be_surplus {
            self.stop_surplus_in_background(|| ());
        }
    }

    /// Stops a worker that must not run another task.
    pub(in crate::process) fn stop(&self, worker: IdleWorker) {
        self.stop_selected(|_| vec![worker]);
    }

    /// Stops all idle workers, because the agent exits.
    pub(crate) fn stop_all(&self) {
        let _guard = lock(&self.stop_lock);
        let workers = std::mem::take(&mut lock(&self.state).idle);
        stop_workers(workers, SHUTDOWN_TIMEOUT);
    }

    /// Stops the least recently used worker that has GPUs, if there is one.
    pub(in crate::process) fn free_gpus(&self) {
        self.stop_first(|worker| worker.session.settings.job.required_gpu_thousandths() > 0);
    }

    /// Stops the least recently used worker that has a task directory. Returns false if there is none.
    pub(in crate::process) fn free_directory(&self) -> bool {
        self.stop_first(|worker| worker.task_dir.is_some())
    }

    fn stop_first(&self, is_selected: impl Fn(&IdleWorker) -> bool) -> bool {
        self.stop_selected(|state| {
            state.idle.iter().position(is_selected).map(|index| state.evict(index)).into_iter().collect()
        })
    }

    /// Stops the workers of finished jobs, and then as few others as it takes to fit all claims into the host.
    fn stop_surplus(&self) {
        while self.stop_selected(WorkerPoolState::take_surplus) {}
    }

    fn stop_surplus_in_background(self: &Arc<Self>, on_stopped: impl FnOnce() + Send + 'static) {
        let pool = Arc::clone(self);
        // Without the thread, the workers are stopped when the next process starts or the agent exits.
        let _ = thread::Builder::new().name("workers".to_owned()).spawn(move || {
            pool.stop_surplus();
            on_stopped();
        });
    }

    /// Stops the workers that `take_workers` removes from the pool. Returns false if there are none.
    fn stop_selected(&self, take_workers: impl FnOnce(&mut WorkerPoolState) -> Vec<IdleWorker>) -> bool {
        let _guard = lock(&self.stop_lock);
        let workers = take_workers(&mut lock(&self.state));
        let has_workers = !workers.is_empty();
        stop_workers(workers, WORKER_EXIT_TIMEOUT);
        has_workers
    }
}

impl WorkerPoolState {
    fn evict(&mut self, index: usize) -> IdleWorker {
        let worker = self.idle.remove(index);
        self.evictions.entry(worker.session.settings.job_id).or_default().is_restart_pending = true;
        worker
    }

    fn take_surplus(&mut self) -> Vec<IdleWorker> {
        let is_finished = |worker: &mut IdleWorker| self.finished_jobs.contains(&worker.session.settings.job_id);
        let finished_workers: Vec<IdleWorker> = self.idle.extract_if(.., is_finished).collect();
        if !finished_workers.is_empty() {
            return finished_workers;
        }
        // Among those that free the most kinds of scarce resources, take the least recently used.
        let scarce_counts = self.idle.iter().map(|worker| worker.process.claim.scarce_resource_count());
        match scarce_counts.enumerate().rev().max_by_key(|(_, count)| *count) {
            Some((index, 1..)) => vec![self.evict(index)],
            _ => Vec::new(),
        }
    }
}
