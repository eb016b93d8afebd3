//! Which workers are available, and which tasks they could run while idle.

use titan_proto::id::{JobId, TaskId};
use titan_proto::time::Timestamp;

use crate::control::ControlState;
use crate::event::{HostId, ResourceRequest};
use crate::state::hosts::HostTable;
use crate::state::jobs::JobTable;
use crate::state::retries::RetryTracker;
use crate::state::workers::WorkerTable;
use crate::worker::Worker;

/// A read-only view of the hosts and the tasks at one moment.
#[derive(Clone, Copy)]
pub(crate) struct ClusterView<'a> {
    pub(crate) now: Timestamp,
    pub(crate) jobs: &'a JobTable,
    pub(crate) retries: &'a RetryTracker,
    pub(crate) workers: &'a WorkerTable,
    pub(crate) hosts: &'a HostTable,
    pub(crate) controls: &'a ControlState,
}

impl<'a> ClusterView<'a> {
    pub(crate) fn worker_on(self, host: HostId) -> Option<&'a Worker> {
        self.workers.get(self.hosts.worker_on(host)?)
    }

    pub(crate) fn is_draining(self, host: HostId) -> bool {
        self.hosts.draining().contains(&host)
            || self.controls.drained_hosts.contains(&host)
            || self.hosts.retired().contains(&host)
    }

    /// Returns true if a worker is HEALTHY and not exiting, and its host is not draining.
    pub(crate) fn is_available(self, worker: &Worker) -> bool {
        worker.is_healthy() && !worker.is_exiting && !self.is_draining(worker.host)
    }

    /// Returns the workers that can take tasks, whether or not their hosts are avoided.
    pub(crate) fn available_workers(self) -> impl Iterator<Item = &'a Worker> {
        self.workers.values().filter(move |worker| self.is_available(worker))
    }

    /// Returns true if a worker could run a task while otherwise idle.
    pub(crate) fn can_run(self, task: TaskId, worker: &Worker) -> bool {
        !self.is_excluded(task, worker.host) && self.can_run_request(task.job, &self.jobs.request(task), worker)
    }

    /// Like [`Self::can_run`], for what all tasks of a job have in common.
    pub(crate) fn can_run_job(self, job: JobId, worker: &Worker) -> bool {
        !self.jobs[job].excluded_hosts.contains_key(&worker.host)
            && self.can_run_request(job, &self.jobs[job].spec.request, worker)
    }

    fn can_run_request(self, job: JobId, request: &ResourceRequest, worker: &Worker) -> bool {
        !self.hosts.retired().contains(&worker.host)
            && worker.slot_memory_bytes() >= self.jobs[job].spec.slot_memory_bytes
            && worker.capacity.satisfies(request)
    }

    /// Returns true if a host has rejected a task, or has failed the setup of its job.
    pub(crate) fn is_excluded(self, task: TaskId, host: HostId) -> bool {
        self.jobs[task.job].excluded_hosts.contains_key(&host)
            || self.retries.excluded_hosts(task).is_some_and(|hosts| hosts.contains_key(&host))
    }
}
