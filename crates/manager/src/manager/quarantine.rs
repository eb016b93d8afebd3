//! Starts and ends the quarantines of hosts.

use titan_proto::id::TaskId;

use super::Manager;
use crate::effect::{Effect, Record, Report};
use crate::event::HostId;
use crate::worker::Worker;

impl Manager {
    /// Counts a fault of a host that isn't a task's own, and keeps the host away if it has had too many.
    pub(super) fn count_host_fault(&mut self, host: HostId, reason: &str) {
        if self.is_stopping() {
            return;
        }
        self.effects.push(Effect::Record(Record::HostFault { host }));
        self.effects.push(Effect::Report(Report::HostFault { host }));
        let is_due = self.quarantines.count_fault(host) && !self.config.quarantine.is_zero();
        if !is_due || self.others(host).next().is_none() || self.is_needed(host) {
            return self.save(self.quarantines.saved(host, self.now));
        }
        let report = self.quarantines.start(host, reason, self.config.quarantine, self.now);
        self.save(self.quarantines.saved(host, self.now));
        self.effects.push(Effect::Report(report));
        // Attempts that haven't begun there go elsewhere.
        let held = self.worker_on(host).map(|worker| worker.attempts.clone());
        self.workers.recall(held.unwrap_or_default(), &mut self.effects);
    }

    /// Gives tasks again to hosts whose time is over, or that are needed.
    pub(super) fn review_quarantines(&mut self) {
        for (host, until) in self.quarantines.iter().collect::<Vec<_>>() {
            let is_over = until <= self.now;
            if is_over || self.is_needed(host) {
                self.quarantines.release(host);
                self.save(self.quarantines.saved(host, self.now));
                self.effects.push(Effect::Report(Report::Released { host, is_needed: !is_over }));
            }
        }
    }

    fn worker_on(&self, host: HostId) -> Option<&Worker> {
        self.workers.get(self.hosts.worker_on(host)?)
    }

    /// Returns the workers on other hosts that get tasks.
    fn others(&self, host: HostId) -> impl Iterator<Item = &Worker> {
        self.workers.values().filter(move |worker| worker.host != host && self.gets_tasks(worker))
    }

    /// Returns true if something waits that this host could do, and no other.
    pub(super) fn is_needed(&self, host: HostId) -> bool {
        let here = self.worker_on(host).filter(|worker| worker.is_healthy());
        let Some(here) = here.filter(|_| !self.recovery.is_adopting()) else { return false };
        let only_here = |task: TaskId| {
            self.could_take(task, here) && !self.others(host).any(|worker| self.could_take(task, worker))
        };
        self.queue.heads().any(only_here)
    }
}
