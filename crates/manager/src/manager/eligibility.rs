//! Decides for the scheduler which tasks may start, and which workers they may use.

use titan_proto::id::TaskId;

use super::Manager;
use crate::event::HostId;
use crate::scheduler::Eligibility;
use crate::worker::Worker;

impl Eligibility for Manager {
    fn may_start(&self, task: TaskId) -> bool {
        // Replicas need no slot, and are placed separately.
        !self.services.contains(task.job)
            && !self.admission.backpressure().blocks(task)
            && self.are_services_available(task.job)
            && !self.waits_for_service_contact(task)
            && (self.jobs.is_pending(task) || !self.is_in_outage())
    }

    fn startable_replicas(&self) -> impl Iterator<Item = TaskId> {
        // Most batches have no services, and may have many heads.
        let max_heads = if self.services.is_empty() { 0 } else { usize::MAX };
        let replicas = self.queue.heads().take(max_heads).filter(|task| self.services.contains(task.job));
        replicas.filter(|task| self.are_services_available(task.job) && !self.services.is_retired(task.job))
    }

    fn may_use(&self, worker: &Worker) -> bool {
        // Other tasks would take all slots while the agent detects its GPUs.
        let awaits_gpus = self.jobs.requests_gpus() && worker.capacity.gpus.is_none();
        self.accepts_tasks(worker) && !self.config.should_throttle(worker) && !awaits_gpus
    }

    fn worker_filter(&self, task: TaskId) -> impl Fn(&Worker) -> bool {
        let is_suitable = self.suitability_filter(task);
        move |worker| is_suitable(worker) && !self.config.should_throttle(worker)
    }

    /// Returns the host on which a task had failed before the user retried it.
    fn last_choice(&self, task: TaskId) -> Option<HostId> {
        self.retries.failed_host(task).map(|(host, _)| host)
    }

    fn allows_queueing(&self) -> bool {
        // With a halt policy, a queued attempt could start before its agent learns of the halt.
        self.config.start_delay.is_zero() && !self.config.has_load_limits() && self.config.halt.is_none()
    }

    fn may_queue(&self, task: TaskId, worker: &Worker, depth: u32) -> bool {
        // A queued attempt starts only after those ahead of it, so the allocation must last for all of them.
        self.host_health.may_queue(task.job, worker, self.cluster()) && self.has_time_for_tasks(depth + 1, task, worker)
    }
}

impl Manager {
    /// Returns true if a worker is available, and its host is not quarantined.
    pub(super) fn accepts_tasks(&self, worker: &Worker) -> bool {
        self.cluster().is_available(worker) && !self.host_health.is_quarantined(worker.host)
    }

    /// Returns a predicate for the workers that are suitable for a task, regardless of their load and free capacity.
    pub(super) fn suitability_filter(&self, task: TaskId) -> impl Fn(&Worker) -> bool {
        let accepts_host = self.host_health.host_filter(task, self.cluster());
        move |worker| {
            let already_has_task =
                self.jobs.state(task).live_attempts().any(|attempt| worker.attempts.contains(&attempt));
            // Tasks that are lost together are retried together. Put them on different workers for their last attempt,
            // or a task that crashes its agent would also fail the others.
            let must_be_separated = self.is_near_crash_limit(task)
                && self.workers.attempts_of(worker).any(|assignment| self.is_near_crash_limit(assignment.task));
            self.accepts_tasks(worker)
                && !already_has_task
                && !must_be_separated
                && !self.waits_for_preferred_host(task, worker)
                && self.cluster().can_run(task, worker)
                && self.has_time_for_task(task, worker)
                && accepts_host(worker.host)
        }
    }

    /// Returns true if a task has lost an attempt with its worker, and one more loss would fail it. Always returns
    /// false for a replica, which never finishes and would therefore block its worker for such tasks indefinitely.
    fn is_near_crash_limit(&self, task: TaskId) -> bool {
        let losses = self.jobs[task].losses;
        losses > 0 && losses + 1 >= self.config.crash_limit && !self.services.contains(task.job)
    }
}
