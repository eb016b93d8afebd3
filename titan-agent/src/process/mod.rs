//! Runs command tasks as child processes.
//!
//! Each task is a process tree in its own process group. The task's output is streamed to the manager while it runs,
//! and all of its processes are terminated together.
//!
//! # Layout
//! Each module depends only on the modules listed before it.
//! - [`stop`]: asks an attempt's thread to stop; [`tree`]: terminates all processes of a task;
//!   [`leftovers`]: the grace period of processes that outlive the task's root process.
//! - [`shell`]: extracts command names from a shell command line; [`path_search`]: looks up a program in `PATH`;
//!   [`interpreter`]: diagnoses a missing interpreter or loader.
//! - [`environment`]: environment variables of tasks and setup scripts; [`service`]: service replicas and endpoints.
//! - [`oom`]: detects OOM kills; [`resources`]: allocates cores, GPUs, custom resources and cgroups.
//! - [`spill`]: buffers output on disk; [`output_sink`]: forwards output to the manager, with backpressure.
//! - [`disk_space`]: keeps the host's caches from taking the space that a command needs.
//! - [`host_context`]: state shared by all attempts; [`attempt`]: state of a single attempt.
//! - [`command`]: builds the program to run; [`spawn`]: spawns it; [`stdin_chunk`]: feeds its stdin.
//! - [`setup`]: runs a job's setup script; [`health_check`]: readiness and liveness checks for replicas.
//! - [`checkpoint`]: restores and saves checkpoints; [`task_dir`]: prepares and cleans up the task directory;
//!   [`output_files`]: sends a task's output files.
//! - [`outcome`]: determines an attempt's outcome; [`memory`]: enforces its memory limit;
//!   [`claims`]: counts the resources that processes hold; [`task_process`]: what lasts as long as a process.
//! - [`worker`]: persistent workers, which run many tasks.
//! - [`start`]: starts an attempt's task; [`pipes`]: waits for it and reads its output; [`run`]: supervises it.
//! - This module: [`CommandExecutor`], which holds the jobs and the threads that run their attempts.

mod attempt;
mod checkpoint;
mod claims;
mod command;
mod disk_space;
mod environment;
mod health_check;
mod host_context;
mod interpreter;
mod leftovers;
mod memory;
mod oom;
mod outcome;
mod output_content;
mod output_files;
mod output_sink;
mod path_search;
mod pipes;
mod resources;
mod run;
mod service;
mod setup;
mod shell;
mod spawn;
mod spill;
mod start;
mod stdin_chunk;
mod stop;
mod task_dir;
mod task_process;
mod tree;
mod worker;

use std::collections::BTreeMap;
use std::sync::Arc;

use titan_proto::command::{CommandJob, CommandTask};
use titan_proto::id::{AttemptId, JobId};
use titan_proto::message::{AttemptOutcome, MAX_SLOTS};

use crate::attempt_events::{AttemptEvent, AttemptListener, AttemptReporter, UNKNOWN_JOB};
use crate::core::AttemptCompletion;
use crate::files::StagedInputs;
use crate::files::retained::AttemptKey;
use crate::slot_pool::{SlotContext, SlotPool};
use crate::{capacity, panics};
use attempt::{CommandAttempt, LoadedCommandJob};
pub(crate) use host_context::{FDS_PER_ATTEMPT, HostContext};
pub(crate) use output_sink::OutputBudget;
use output_sink::OutputSink;
use stop::{ReplicaStopReason, StopHandle};
use worker::pool::WorkerPool;

/// Stack size of an attempt's thread. The thread reads the task's pipes into a 64 KiB stack buffer.
const STACK_BYTES: usize = 256 << 10;

/// Output chunks of at least this size are reported immediately. Smaller chunks may be delayed and reported together
/// with later events.
const MIN_IMMEDIATE_OUTPUT_BYTES: usize = 4 << 10;

/// Runs the attempts of command jobs on thread pools.
pub(crate) struct CommandExecutor {
    host: Arc<HostContext>,
    jobs: BTreeMap<JobId, Arc<LoadedCommandJob>>,
    /// Stop handles of the attempts that are running or waiting for a slot.
    stop_handles: BTreeMap<AttemptId, Arc<StopHandle>>,
    pub(crate) task_pool: SlotPool,
    /// Threads for service replicas, which do not occupy task slots.
    pub(crate) service_pool: SlotPool,
    pub(crate) workers: Arc<WorkerPool>,
    listener: Arc<dyn AttemptListener>,
    output_budget: Arc<OutputBudget>,
}

impl CommandExecutor {
    pub(crate) fn new(
        host: Arc<HostContext>,
        slot_count: u32,
        output_budget: Arc<OutputBudget>,
        listener: Arc<dyn AttemptListener>,
    ) -> Self {
        let task_pool = SlotPool::new(slot_count, |_| "task".to_owned(), STACK_BYTES);
        let service_pool = SlotPool::new(MAX_SLOTS, |_| "service".to_owned(), STACK_BYTES);
        let workers = Arc::new(WorkerPool::default());
        workers.set_slots(slot_count);
        Self {
            host,
            jobs: BTreeMap::new(),
            stop_handles: BTreeMap::new(),
            task_pool,
            service_pool,
            workers,
            listener,
            output_budget,
        }
    }

    pub(crate) fn register_job(&mut self, job_id: JobId, spec: CommandJob) {
        self.jobs.insert(
            job_id,
            Arc::new(LoadedCommandJob { spec, setup_result: Arc::default(), program_cache: Arc::default() }),
        );
    }

    /// Returns the attempts whose process has exited, and whose thread is still sending the result.
    pub(crate) fn exited_attempts(&self) -> impl Iterator<Item = AttemptId> {
        self.stop_handles.iter().filter(|(_, handle)| handle.is_sending_result()).map(|(attempt, _)| *attempt)
    }

    /// Returns true if any command job has been registered.
    pub(crate) fn has_jobs(&self) -> bool {
        !self.jobs.is_empty()
    }

    /// Queues an attempt to run in the next free slot.
    ///
    /// The listener receives the attempt's output and outcome, unless the attempt is withdrawn or this method returns
    /// an error. If `report_start` is set, the listener is also notified when the attempt has its slot and GPUs.
    pub(crate) fn start(
        &mut self,
        key: AttemptKey,
        attempt_number: u32,
        command: CommandTask,
        inputs: StagedInputs,
        report_start: bool,
    ) -> Result<(), AttemptOutcome> {
        let AttemptKey { task, attempt: id } = key;
        let job = self.jobs.get(&task.job).ok_or_else(|| AttemptOutcome::failed(UNKNOWN_JOB))?;
        let job = command.limits.map_or_else(|| Arc::clone(job), |limits| Arc::new(job.with_limits(limits)));
        let pool = if job.spec.service.is_some() { &self.service_pool } else { &self.task_pool };
        let reporter = AttemptReporter { attempt: id, listener: Arc::clone(&self.listener), backlog: pool.backlog() };
        let output_reporter = reporter.clone();
        let send_output = move |bytes: Vec<u8>| {
            let can_delay = bytes.len() < MIN_IMMEDIATE_OUTPUT_BYTES;
            output_reporter.report(AttemptEvent::Output(bytes), can_delay);
        };
        let stop_handle = Arc::new(StopHandle::default());
        self.stop_handles.insert(id, Arc::clone(&stop_handle));
        let attempt = Box::new(CommandAttempt {
            id,
            task,
            attempt_number,
            // `run_in_slot` sets the actual slot number.
            slot: 0,
            job,
            command,
            task_dir_prefix: String::new(),
            inputs,
            host: Arc::clone(&self.host),
            sink: OutputSink::new(
                Arc::clone(&self.output_budget),
                Arc::clone(&self.host.scratch),
                Box::new(send_output),
            ),
            replica: None,
            reporter,
            stop_handle,
        });
        let workers = Arc::clone(&self.workers);
        if attempt.is_persistent() {
            workers.reopen_job(task.job);
        }
        pool.submit(id, move |slot_context| {
            if report_start && !attempt.needs_gpus() {
                attempt.reporter.report(AttemptEvent::Started, true);
            }
            attempt.run_in_slot(workers, slot_context);
        });
        Ok(())
    }

    /// Cancels an attempt that is queued or running. Does nothing if the attempt is unknown.
    pub(crate) fn cancel(&self, attempt: AttemptId) {
        if let Some(stop_handle) = self.stop_handles.get(&attempt) {
            stop_handle.cancel();
        }
    }

    /// Cancels all attempts whose processes have not exited, because the agent exits.
    pub(crate) fn interrupt_all(&self) {
        for stop_handle in self.stop_handles.values() {
            stop_handle.interrupt();
        }
    }

    /// Stops a replica of a service gracefully.
    pub(crate) fn retire_replica(&self, attempt: AttemptId) {
        if let Some(stop_handle) = self.stop_handles.get(&attempt) {
            stop_handle.stop_replica(ReplicaStopReason::Retired);
        }
    }

    /// Removes an attempt that is still waiting for a slot or for GPUs. Returns true on success, in which case the
    /// attempt never runs and produces no events.
    pub(crate) fn withdraw(&mut self, attempt: AttemptId) -> bool {
        let is_withdrawn = self.task_pool.withdraw(attempt)
            || self.service_pool.withdraw(attempt)
            || self.stop_handles.get(&attempt).is_some_and(|stop_handle| stop_handle.withdraw());
        if is_withdrawn {
            self.on_finished(attempt);
        }
        is_withdrawn
    }

    /// Replaces the pools' exited threads, and checks for out-of-memory kills. Must be called periodically.
    pub(crate) fn run_maintenance(&self) {
        self.task_pool.replenish_threads();
        self.service_pool.replenish_threads();
        if !self.stop_handles.is_empty() {
            self.host.resources.oom_detector.poll_recent_kill();
        }
    }

    /// Returns true if the attempt is queued or running in this executor.
    pub(crate) fn contains(&self, attempt: AttemptId) -> bool {
        self.stop_handles.contains_key(&attempt)
    }

    /// Forgets a finished attempt, and replaces the pools' exited threads.
    pub(crate) fn on_finished(&mut self, attempt: AttemptId) {
        self.stop_handles.remove(&attempt);
        self.task_pool.replenish_threads();
        self.service_pool.replenish_threads();
    }
}

impl Drop for CommandExecutor {
    fn drop(&mut self) {
        for stop_handle in self.stop_handles.values() {
            stop_handle.cancel();
        }
    }
}

impl CommandAttempt {
    /// Runs the attempt on the current thread. Requeues the attempt if the host is temporarily out of system resources.
    fn run_in_slot(mut self: Box<Self>, workers: Arc<WorkerPool>, slot_context: &SlotContext<'_>) {
        self.slot = slot_context.slot;
        // A job that reserves CPUs pins this thread to them. The affinity persists, so the thread cannot be reused for
        // another attempt.
        let pins_thread = self.job.spec.cpus > 0;
        let completion = match panics::catch(|| run::run_attempt(&mut self, &workers)) {
            Ok(_) if self.stop_handle.is_withdrawn() => return,
            // The interruption may have killed the job's setup script, which is then not at fault.
            Ok(Ok(AttemptCompletion::CommandFinished { process: None, streamed_bytes: 0, .. }))
                if self.stop_handle.is_interrupted() =>
            {
                AttemptCompletion::Cancelled
            }
            Ok(Ok(completion)) => completion,
            Ok(Err(error)) if slot_context.give_up_if_starved() => {
                AttemptCompletion::without_process(capacity::starvation_outcome(&self.host.name, &error.to_string()))
            }
            Ok(Err(error)) => {
                return slot_context
                    .requeue(self.id, &error, move |slot_context| self.run_in_slot(workers, slot_context));
            }
            Err(panic) => {
                slot_context.retire_thread();
                AttemptCompletion::Failed {
                    reason: format!("internal error in the agent (a bug in Titan): {panic}").into(),
                }
            }
        };
        if pins_thread {
            slot_context.retire_thread();
        }
        // Do not delay the event if the thread is pinned, because the event triggers the thread's replacement.
        self.reporter.report(AttemptEvent::Finished(completion), !pins_thread);
    }
}
