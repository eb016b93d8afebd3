//! Applies the decisions of [`HostHealth`](crate::host_health::HostHealth) to the queues.

use super::Manager;
use crate::event::HostId;
use crate::evidence::HostUsage;
use crate::host_health::UsageChange;

impl Manager {
    /// Revises the usage of all failing hosts.
    pub(super) fn evaluate_failing_hosts(&mut self) {
        if !self.host_health.may_have_failing_hosts() || self.is_stopping() {
            return;
        }
        self.host_health.prune(&self.jobs);
        for change @ UsageChange { job, host, usage } in self.host_health.usage_changes(self.cluster()) {
            self.host_health.apply(change, self.now, &mut self.effects);
            if usage != HostUsage::Usable {
                // Other jobs with the same requirements may still use the host.
                self.queue.assign_unique_class(job);
                let worker = self.hosts.worker_on(host);
                let attempts =
                    self.workers.attempts_where(|attempt| Some(attempt.worker) == worker && attempt.task.job == job);
                self.workers.recall(attempts, &mut self.effects);
            }
        }
    }

    /// Records a failure that a host caused, which may quarantine it.
    pub(super) fn record_host_fault(&mut self, host: HostId, reason: &str) {
        if self.is_stopping() {
            return;
        }
        let has_other_host = self.workers.values().any(|worker| worker.host != host && self.accepts_tasks(worker));
        let is_needed = !has_other_host || self.is_host_needed(host);
        self.host_health.record_fault(host, reason, is_needed, self.now, &mut self.effects);
        if self.host_health.is_quarantined(host) {
            // Take back the attempts that have not started yet, so that they run on other hosts.
            let attempts = self.cluster().worker_on(host).map(|worker| worker.attempts.clone());
            self.workers.recall(attempts.unwrap_or_default(), &mut self.effects);
        }
    }

    /// Lifts the quarantines that have expired, and those of hosts that a queued task needs. Returns true if there were
    /// any.
    pub(super) fn lift_quarantines(&mut self) -> bool {
        let mut has_lifted = false;
        for (host, expires_at) in self.host_health.quarantined_hosts().collect::<Vec<_>>() {
            if expires_at <= self.now || self.is_host_needed(host) {
                self.host_health.lift_quarantine(host, self.now, &mut self.effects);
                has_lifted = true;
            }
        }
        has_lifted
    }

    /// Returns true if this host is the best one for some queued task, even in quarantine. Always returns false while a
    /// resumed batch is still adopting the attempts of its previous manager.
    pub(super) fn is_host_needed(&self, host: HostId) -> bool {
        let Some(worker) = self.cluster().worker_on(host) else { return false };
        worker.is_healthy()
            && !self.recovery.is_adopting()
            && self.queue.heads().any(|task| self.host_health.needs_worker(task, worker, self.cluster()))
    }
}
