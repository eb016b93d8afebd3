//! Routes each attempt to the kernel executor or the command executor.

use std::sync::Arc;
use std::time::Duration;

use titan_platform::fd_limit;
use titan_proto::id::{AttemptId, JobId};
use titan_proto::message::{AttemptOutcome, JobPayload, TaskPayload};

use super::start_queue::PendingStart;
use crate::attempt_events::AttemptListener;
use crate::capacity::CapacityEstimator;
use crate::files::retained::AttemptKey;
use crate::kernel_executor::KernelExecutor;
use crate::process::{CommandExecutor, FDS_PER_ATTEMPT, HostContext, OutputBudget};
use crate::results::SlowResults;
use crate::slot_pool::SlotPool;

/// How long events are batched while more commands are queued. Reporting each event separately would wake the manager
/// each time, which costs as much as running a short task.
pub(super) const COMMAND_BATCHING_DELAY: Duration = Duration::from_millis(10);
/// How long events are batched while more kernel tasks are queued. A short delay is enough to collect many of them.
const KERNEL_BATCHING_DELAY: Duration = Duration::from_millis(1);

/// The kernel and command executors. They are created once a manager has configured the number of slots.
pub(super) struct Executors {
    pub(super) host_context: Arc<HostContext>,
    slots: u32,
    capacity_estimator: CapacityEstimator,
    pub(super) kernels: KernelExecutor,
    pub(super) commands: CommandExecutor,
    pub(super) slow_results: SlowResults,
}

impl Executors {
    /// Creates the executors, which report the events of their attempts to `listener`.
    pub(super) fn new(
        host_context: HostContext,
        slots: u32,
        output_budget: Arc<OutputBudget>,
        listener: Arc<dyn AttemptListener>,
    ) -> Self {
        let host_context = Arc::new(host_context);
        let kernels = KernelExecutor::new(slots, Arc::clone(&listener));
        let commands = CommandExecutor::new(Arc::clone(&host_context), slots, output_budget, listener);
        Self {
            host_context,
            slots,
            capacity_estimator: CapacityEstimator::default(),
            kernels,
            commands,
            slow_results: SlowResults::default(),
        }
    }

    /// Changes the number of slots, without affecting running attempts.
    pub(super) fn set_slots(&mut self, slots: u32) {
        self.slots = slots;
        fd_limit::raise_for_tasks(slots.into(), FDS_PER_ATTEMPT);
        for pool in self.slot_pools() {
            pool.set_max_threads(slots);
        }
        self.commands.workers.set_slots(slots);
    }

    /// Returns the slot pools for commands and for kernel tasks. The pool for service replicas is not limited by slots.
    fn slot_pools(&self) -> [&SlotPool; 2] {
        [&self.commands.task_pool, &self.kernels.slot_pool]
    }

    /// Estimates the host's capacity (how many tasks its resource limits allow at once), and limits the slot pools to
    /// it.
    ///
    /// Returns the capacity, and the reason if it is below the slot count.
    pub(super) fn update_capacity(&mut self, running_tasks: u32) -> (u32, String) {
        let shortage = self.slot_pools().iter().find_map(|pool| pool.take_shortage());
        let fds_per_task = self.commands.has_jobs().then_some(FDS_PER_ATTEMPT);
        let (capacity, reason) = self.capacity_estimator.estimate(self.slots, fds_per_task, running_tasks, shortage);
        for pool in self.slot_pools() {
            pool.set_max_threads(capacity);
        }
        (capacity, reason)
    }

    /// Sets the system uptime after which no attempt starts.
    pub(super) fn set_start_deadline(&self, deadline: Option<Duration>) {
        for pool in self.slot_pools() {
            pool.set_start_deadline(deadline);
        }
        self.commands.service_pool.set_start_deadline(deadline);
    }

    /// Registers a job with its executor.
    ///
    /// Returns true for the first command job, which may lower the capacity: commands need more resources than kernel
    /// tasks.
    pub(super) fn register_job(&mut self, job: JobId, payload: JobPayload) -> bool {
        let had_command_jobs = self.commands.has_jobs();
        match payload {
            JobPayload::Kernel { name, params, timeout_ms } => {
                self.kernels.register_job(job, &name, &params, timeout_ms);
            }
            JobPayload::Command(spec) => self.commands.register_job(job, spec),
        }
        self.commands.has_jobs() != had_command_jobs
    }

    /// Submits an attempt to its executor. If this fails, no events follow for the attempt.
    ///
    /// After submitting kernel tasks, the caller must call [`SlotPool::wake_all`].
    pub(super) fn start(&mut self, pending_start: PendingStart) -> Result<(), AttemptOutcome> {
        let PendingStart { attempt, task, attempt_count, payload, inputs, reports_start } = pending_start;
        let key = AttemptKey { task, attempt };
        match payload {
            TaskPayload::Command(command) => {
                self.commands.start(key, attempt_count, *command, inputs, reports_start)?;
            }
            TaskPayload::Kernel => self.kernels.start(attempt, task.job, task.index, None),
            TaskPayload::KernelWithParams { params, index } => {
                self.kernels.start(attempt, task.job, index, Some(&params));
            }
        }
        Ok(())
    }

    /// Withdraws a command that is waiting to start, and returns true on success. Kernel tasks cannot be withdrawn.
    pub(super) fn withdraw(&mut self, attempt: AttemptId) -> bool {
        self.commands.contains(attempt) && self.commands.withdraw(attempt)
    }

    pub(super) fn stop(&mut self, attempt: AttemptId) {
        if self.commands.contains(attempt) {
            self.commands.cancel(attempt);
        } else {
            self.kernels.stop(attempt);
        }
    }

    pub(super) fn on_finished(&mut self, attempt: AttemptId) {
        if self.commands.contains(attempt) {
            self.commands.on_finished(attempt);
        } else {
            self.kernels.on_finished(attempt);
        }
    }

    /// Returns how long the event loop may delay events in order to batch them.
    pub(super) fn batching_delay(&self) -> Duration {
        if self.commands.task_pool.backlog().has_queued_work() {
            COMMAND_BATCHING_DELAY
        } else if self.kernels.slot_pool.backlog().has_queued_work() {
            KERNEL_BATCHING_DELAY
        } else {
            Duration::ZERO
        }
    }

    /// Performs the periodic maintenance of both executors.
    pub(super) fn run_maintenance(&self) {
        self.kernels.run_maintenance();
        self.commands.run_maintenance();
    }

    /// Removes the queued attempts that have waited too long for system resources, and returns their outcomes.
    pub(super) fn take_starved(&self) -> Vec<(AttemptId, AttemptOutcome)> {
        let mut starved = self.kernels.take_starved(&self.host_context.name);
        starved.extend(self.commands.task_pool.take_starved(&self.host_context.name));
        starved.extend(self.commands.service_pool.take_starved(&self.host_context.name));
        starved
    }
}
