//! Runs a task on the host that already has the outputs that it reads ([`Placement::Locality`]).
//!
//! A task's inputs are known only once the driver has staged an attempt. If another host lacks fewer bytes, the driver
//! returns the attempt instead of sending it. The task then *prefers* that host until it starts. It accepts any other
//! host once it has waited for as long as the additional transfer to that host would take. Tasks that read no large
//! outputs never take this path.

use std::cmp::Reverse;

use titan_proto::id::{AttemptId, TaskId};

use super::Manager;
use crate::event::{CachedBytes, HostId, WorkerId};
use crate::policy::Placement;
use crate::state::locality::MIN_TRANSFER_BYTES;
use crate::worker::{AttemptPhase, Worker};

/// Maximum number of tasks with a preference, in addition to one per slot. Placement examines each of them.
const MAX_EXTRA_PREFERENCES: usize = 256;

impl Manager {
    /// Returns true if an attempt that has not been sent should be returned with
    /// [`crate::ManagerEvent::InputsElsewhere`].
    pub fn prefers_other_host(&self, attempt: AttemptId, cached_bytes: &CachedBytes) -> bool {
        self.better_host(attempt, cached_bytes).is_some()
    }

    pub(super) fn on_inputs_elsewhere(&mut self, worker: WorkerId, attempt: AttemptId, cached_bytes: CachedBytes) {
        if let Some(host) = self.better_host(attempt, &cached_bytes) {
            self.locality.insert(self.workers.attempt(attempt).task, host, cached_bytes, self.now);
        }
        self.on_attempt_recalled(worker, attempt);
    }

    /// Returns the suitable host that has the most of an attempt's inputs, if the task should move there.
    fn better_host(&self, attempt: AttemptId, cached_bytes: &CachedBytes) -> Option<HostId> {
        let assignment = self.workers.attempts().get(&attempt)?;
        let task = assignment.task;
        let may_move = self.config.policy == Placement::Locality
            && assignment.phase == AttemptPhase::Scheduled
            && self.locality.get(task).is_none()
            && self.jobs.state(task).live_attempts().count() == 1
            && !self.services.contains(task.job);
        if !may_move {
            return None;
        }
        let own_bytes = cached_bytes.get(&self.workers[&assignment.worker].host).copied().unwrap_or(0);
        let failed_host = self.retries.failed_host(task).map(|(host, _)| host);
        let is_suitable = self.suitability_filter(task);
        let better_hosts = cached_bytes.iter().filter(|&(&host, &bytes)| {
            bytes.saturating_sub(own_bytes) >= MIN_TRANSFER_BYTES
                && Some(host) != failed_host
                && self.cluster().worker_on(host).is_some_and(&is_suitable)
        });
        let (host, _) = better_hosts.min_by_key(|(_, bytes)| Reverse(**bytes))?;
        (self.locality.len() < self.total_slots() + MAX_EXTRA_PREFERENCES).then_some(*host)
    }

    /// Returns true if a task does not accept `worker` yet, because it waits for a host that has more of its inputs.
    pub(super) fn waits_for_preferred_host(&self, task: TaskId, worker: &Worker) -> bool {
        self.locality.get(task).is_some_and(|preference| {
            let is_usable = |best: &Worker| self.accepts_tasks(best) && self.cluster().can_run(task, best);
            self.now < preference.deadline(worker.host)
                && self.cluster().worker_on(preference.best_host).is_some_and(is_usable)
        })
    }
}
