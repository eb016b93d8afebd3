//! Decides when a host enters and leaves quarantine, a period after repeated faults during which it gets no tasks.

use titan_proto::id::TaskId;

use super::Manager;
use super::avoidance::Avoidance;
use crate::effect::{ManagerEffect, ManagerRecord, ManagerReport};
use crate::event::HostId;
use crate::worker::Worker;

impl Manager {
    /// Records a failure that a host caused, and quarantines the host after too many consecutive faults.
    pub(super) fn record_host_fault(&mut self, host: HostId, reason: &str) {
        if self.is_stopping() {
            return;
        }
        self.effects.push(ManagerEffect::Record(ManagerRecord::HostFault { host }));
        self.effects.push(ManagerEffect::Report(ManagerReport::HostFault { host }));
        let should_quarantine = self.quarantines.record_fault(host) && !self.config.quarantine_duration.is_zero();
        let has_other_host = self.workers.values().any(|worker| worker.host != host && self.accepts_tasks(worker));
        if !should_quarantine || !has_other_host || self.is_host_needed(host) {
            return self.save_state(self.quarantines.saved_state(host, self.now));
        }
        let report = self.quarantines.start(host, reason, self.config.quarantine_duration, self.now);
        self.save_state(self.quarantines.saved_state(host, self.now));
        self.effects.push(ManagerEffect::Report(report));
        // Take back the attempts that have not started yet, so that they run on other hosts.
        let attempts = self.worker_on(host).map(|worker| worker.attempts.clone());
        self.workers.recall(attempts.unwrap_or_default(), &mut self.effects);
    }

    /// Lifts the quarantines that have expired, and those of hosts that a queued task needs. Returns true if there were
    /// any.
    pub(super) fn lift_quarantines(&mut self) -> bool {
        let mut has_lifted = false;
        for (host, expires_at) in self.quarantines.quarantined_hosts().collect::<Vec<_>>() {
            let has_expired = expires_at <= self.now;
            if has_expired || self.is_host_needed(host) {
                self.quarantines.release(host);
                self.save_state(self.quarantines.saved_state(host, self.now));
                self.effects
                    .push(ManagerEffect::Report(ManagerReport::QuarantineLifted { host, is_early: !has_expired }));
                has_lifted = true;
            }
        }
        has_lifted
    }

    pub(super) fn worker_on(&self, host: HostId) -> Option<&Worker> {
        self.workers.get(self.hosts.worker_on(host)?)
    }

    /// Returns true if this host is the best one for some queued task, even in quarantine. Always returns false while a
    /// resumed batch is still adopting the attempts of its previous manager.
    pub(super) fn is_host_needed(&self, host: HostId) -> bool {
        let host_worker = self.worker_on(host).filter(|worker| worker.is_healthy());
        let Some(host_worker) = host_worker.filter(|_| !self.recovery.is_adopting()) else { return false };
        let needs_this_host = |task: TaskId| {
            let avoidance = self.avoidance(task, host).max(Avoidance::Quarantine);
            self.can_run(task, host_worker)
                && self.weakest_avoidance(task, Some(host)).is_none_or(|elsewhere| avoidance <= elsewhere)
        };
        self.queue.heads().any(needs_this_host)
    }
}
