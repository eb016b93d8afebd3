//! Quarantine for hosts with faults of their own: an agent that ends again and again, a full disk, memory that is used
//! up, a setup that fails. Something that only some tasks lack there is no such fault. After several faults in a row a
//! host gets no tasks for a while, each time for longer. A task that ends well there ends the row. A host gets tasks
//! all the same if there are no others, or if something waits that no other host can do.

use titan_proto::id::TaskId;
use titan_proto::time::Timestamp;

use super::Manager;
use crate::effect::{Effect, Record, Report};
use crate::event::HostId;
use crate::saved::{Saved, SavedFaults};
use crate::worker::{Health, HostState, Worker};

/// Number of faults in a row after which a host gets no tasks. A lower number would take a host away for one bad
/// moment, and a higher one would cost more tasks their time.
const FAULTS_IN_A_ROW: u32 = 3;
/// Largest factor on the first time in quarantine. A host that comes back and fails again stays away twice as long as before, up to this.
const LONGEST_FACTOR: u32 = 16;

/// Faults of one host.
#[derive(Debug, Default)]
pub(super) struct HostFaults {
    /// Number of faults since a task last ended well there.
    row: u32,
    /// Number of times that it was kept away in that row.
    times: u32,
    /// Time until which it gets no tasks.
    until: Option<Timestamp>,
}

impl Manager {
    /// Counts a fault of a host that isn't a task's own, and keeps the host away if it has had too many.
    pub(super) fn count_host_fault(&mut self, host: HostId, reason: &str) {
        if self.is_stopping() {
            return;
        }
        self.effects.push(Effect::Record(Record::HostFault { host }));
        self.effects.push(Effect::Report(Report::HostFault { host }));
        let faults = self.faults.entry(host).or_default();
        faults.row += 1;
        let (row, is_away) = (faults.row, faults.until.is_some());
        let is_due = row >= FAULTS_IN_A_ROW && !is_away && !self.config.quarantine.is_zero();
        if !is_due || self.others(host).next().is_none() || self.is_needed(host) {
            return self.save_faults(host);
        }
        let faults = self.faults.get_mut(&host).expect("it has just been made");
        let factor = 2_u32.saturating_pow(faults.times).min(LONGEST_FACTOR);
        let span = self.config.quarantine.saturating_mul(factor);
        faults.times += 1;
        faults.until = Some(self.now + span);
        self.save_faults(host);
        self.effects.push(Effect::Report(Report::Quarantined { host, faults: row, reason: reason.to_owned(), span }));
        // Attempts that haven't begun there go elsewhere.
        let held = self.worker_on(host).map(|worker| worker.attempts.iter().copied().collect());
        self.take_back(held.unwrap_or_default());
    }

    /// Clears the faults of a host, because a task has ended well there.
    pub(super) fn clear_host_faults(&mut self, host: HostId) {
        if let Some(faults) = self.faults.get_mut(&host).filter(|faults| faults.row > 0 && faults.until.is_none()) {
            (faults.row, faults.times) = (0, 0);
            self.save_faults(host);
        }
    }

    fn save_faults(&mut self, host: HostId) {
        let HostFaults { row, times, until } = self.faults[&host];
        let quarantine_left = until.map(|until| until.since(self.now));
        self.save(Saved::Faults { host, state: SavedFaults { consecutive: row, quarantines: times, quarantine_left } });
    }

    pub(super) fn restore_faults(&mut self, host: HostId, saved: SavedFaults, saved_at: Timestamp) {
        let until = saved.quarantine_left.map(|left| saved_at + left);
        self.faults.insert(host, HostFaults { row: saved.consecutive, times: saved.quarantines, until });
        if let Some(until) = until {
            let (faults, reason) = (saved.consecutive, "see 'titan logs'".to_owned());
            self.effects.push(Effect::Report(Report::Quarantined {
                host,
                faults,
                reason,
                span: until.since(self.now),
            }));
        }
    }

    /// Gives tasks again to hosts whose time is over, or that are needed.
    pub(super) fn review_quarantines(&mut self) {
        let away: Vec<(HostId, Timestamp)> =
            self.faults.iter().filter_map(|(&host, faults)| Some((host, faults.until?))).collect();
        for (host, until) in away {
            let is_over = until <= self.now;
            if is_over || self.is_needed(host) {
                let faults = self.faults.get_mut(&host).expect("it is away");
                faults.until = None;
                // The next fault sends the host away again.
                faults.row = FAULTS_IN_A_ROW - 1;
                self.save_faults(host);
                self.effects.push(Effect::Report(Report::Released { host, is_needed: !is_over }));
            }
        }
    }

    /// Returns the time at which the next host gets tasks again.
    pub(super) fn next_release(&self) -> Option<Timestamp> {
        self.faults.values().filter_map(|faults| faults.until).min()
    }

    pub(super) fn is_quarantined(&self, host: HostId) -> bool {
        self.faults.get(&host).is_some_and(|faults| faults.until.is_some())
    }

    fn worker_on(&self, host: HostId) -> Option<&Worker> {
        match self.hosts.get(&host) {
            Some(HostState::Up(worker)) => self.workers.get(*worker),
            _ => None,
        }
    }

    /// Returns the workers on other hosts that get tasks.
    fn others(&self, host: HostId) -> impl Iterator<Item = &Worker> {
        self.workers.values().filter(move |worker| worker.host != host && self.gets_tasks(worker))
    }

    /// Returns true if something waits that this host could do, and no other.
    pub(super) fn is_needed(&self, host: HostId) -> bool {
        let here = self.worker_on(host).filter(|worker| worker.health == Health::Healthy);
        let Some(here) = here.filter(|_| !self.is_adopting()) else { return false };
        let only_here = |task: TaskId| {
            self.could_take(task, here) && !self.others(host).any(|worker| self.could_take(task, worker))
        };
        self.queue.heads().any(only_here)
    }
}
