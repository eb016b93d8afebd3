//! Quarantine for hosts with faults of their own: an agent that ends again and again, a full disk, memory that is used
//! up, a setup that fails. Something that only some tasks lack there is no such fault. After several faults in a row a
//! host gets no tasks for a while, each time for longer. A task that ends well there ends the row. A host gets tasks
//! all the same if there are no others, or if something waits that no other host can do.

use std::time::Duration;

use titan_collections::SortedMap;
use titan_proto::time::Timestamp;

use crate::effect::{Effect, Report};
use crate::event::HostId;
use crate::journal::past::schedule::PastSchedule;
use crate::saved::{Saved, SavedFaults};

/// Number of faults in a row after which a host gets no tasks. A lower number would take a host away for one bad
/// moment, and a higher one would cost more tasks their time.
const FAULTS_IN_A_ROW: u32 = 3;
/// Largest factor on the first time in quarantine. A host that comes back and fails again stays away twice as long as before, up to this.
const LONGEST_FACTOR: u32 = 16;

/// Faults of one host.
#[derive(Debug, Default)]
struct HostFaults {
    /// Number of faults since a task last ended well there.
    row: u32,
    /// Number of times that it was kept away in that row.
    times: u32,
    /// Time until which it gets no tasks.
    until: Option<Timestamp>,
}

/// The faults of each host. A quarantine lasts until it is released: neither a fault nor a success changes its length.
#[derive(Debug, Default)]
pub(crate) struct Quarantines {
    faults: SortedMap<HostId, HostFaults>,
}

impl Quarantines {
    /// Counts a fault. Returns true if the host is due for a quarantine.
    pub(crate) fn count_fault(&mut self, host: HostId) -> bool {
        let faults = self.faults.entry(host).or_default();
        faults.row += 1;
        faults.row >= FAULTS_IN_A_ROW && faults.until.is_none()
    }

    /// Clears the faults of a host, because a task has completed there. Returns true if it had any.
    pub(crate) fn clear(&mut self, host: HostId) -> bool {
        let faults = self.faults.get_mut(&host).filter(|faults| faults.row > 0 && faults.until.is_none());
        faults.map(std::mem::take).is_some()
    }

    /// Starts a quarantine, which lasts for `base` if it is the first in a row.
    pub(crate) fn start(&mut self, host: HostId, reason: &str, base: Duration, now: Timestamp) -> Report {
        let faults = self.faults.entry(host).or_default();
        let span = base.saturating_mul(2_u32.saturating_pow(faults.times).min(LONGEST_FACTOR));
        faults.times += 1;
        faults.until = Some(now + span);
        Report::Quarantined { host, faults: faults.row, reason: reason.to_owned(), span }
    }

    /// Ends a quarantine. The next fault starts another one.
    pub(crate) fn release(&mut self, host: HostId) {
        let faults = self.faults.entry(host).or_default();
        faults.until = None;
        faults.row = FAULTS_IN_A_ROW - 1;
    }

    pub(crate) fn contains(&self, host: HostId) -> bool {
        self.faults.get(&host).is_some_and(|faults| faults.until.is_some())
    }

    /// Returns the quarantined hosts, each with the time of its release.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (HostId, Timestamp)> {
        self.faults.iter().filter_map(|(&host, faults)| Some((host, faults.until?)))
    }

    pub(crate) fn saved(&self, host: HostId, now: Timestamp) -> Saved {
        let HostFaults { row, times, until } = self.faults[&host];
        let quarantine_left = until.map(|until| until.since(now));
        Saved::Faults { host, state: SavedFaults { consecutive: row, quarantines: times, quarantine_left } }
    }

    pub(crate) fn restore(&mut self, log: &mut PastSchedule, now: Timestamp, effects: &mut Vec<Effect>) {
        for (host, (saved, at)) in std::mem::take(&mut log.hosts.faults) {
            let SavedFaults { consecutive: faults, quarantines, quarantine_left } = saved;
            let until = quarantine_left.map(|left| at.min(now) + left);
            self.faults.insert(host, HostFaults { row: faults, times: quarantines, until });
            if let Some(until) = until {
                let reason = "see 'titan logs'".to_owned();
                effects.push(Effect::Report(Report::Quarantined { host, faults, reason, span: until.since(now) }));
            }
        }
    }
}
