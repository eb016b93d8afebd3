//! Quarantines hosts that fail repeatedly.
//!
//! A host fault is a failure that is not caused by the task, such as a crashing agent, a full disk, exhausted memory or
//! a failed setup script. A host is not at fault if it merely lacks something that only some tasks require.
//!
//! After several consecutive faults, a host gets no tasks for a period that grows with each quarantine. A task that
//! completes on the host resets the count. A host is exempt from quarantine if it is the only host, or the only one
//! that can run some pending task.

use std::collections::BTreeMap;
use std::time::Duration;

use titan_proto::time::Timestamp;

use crate::effect::{ManagerEffect, ManagerReport};
use crate::event::HostId;
use crate::evidence::backoff;
use crate::explanation::Explanation;
use crate::journal::recovered::schedule::RecoveredSchedule;
use crate::saved_state::{SavedFaults, SavedState};

/// Number of consecutive faults that trigger a quarantine. A lower number would exclude a host for a transient problem,
/// and a higher one would waste more attempts.
const FAULT_THRESHOLD: u32 = 3;

/// Faults of one host.
#[derive(Debug, Default)]
struct HostFaults {
    /// Number of faults since a task last completed on the host.
    consecutive_faults: u32,
    /// Number of quarantines since a task last completed on the host.
    quarantine_count: u32,
    /// End of the current quarantine, if any.
    quarantined_until: Option<Timestamp>,
}

/// The faults of each host. A quarantine lasts until it is released: neither a fault nor a success changes its length.
#[derive(Debug, Default)]
pub(super) struct QuarantineTracker {
    faults: BTreeMap<HostId, HostFaults>,
}

impl QuarantineTracker {
    /// Records a fault. Returns true if the host should be quarantined.
    pub(super) fn record_fault(&mut self, host: HostId) -> bool {
        let faults = self.faults.entry(host).or_default();
        faults.consecutive_faults += 1;
        faults.consecutive_faults >= FAULT_THRESHOLD && faults.quarantined_until.is_none()
    }

    /// Clears the faults of a host on which a task has completed, unless it is quarantined. Returns true if any were
    /// cleared.
    pub(super) fn clear_faults(&mut self, host: HostId) -> bool {
        let faults = self
            .faults
            .get_mut(&host)
            .filter(|faults| faults.consecutive_faults > 0 && faults.quarantined_until.is_none());
        faults.map(std::mem::take).is_some()
    }

    /// Starts a quarantine. The first one lasts for `base_duration`, and repeats last longer (see
    /// [`backoff`]).
    pub(super) fn start(
        &mut self,
        host: HostId,
        reason: &str,
        base_duration: Duration,
        now: Timestamp,
    ) -> ManagerReport {
        let faults = self.faults.entry(host).or_default();
        let duration = backoff(base_duration, faults.quarantine_count, base_duration);
        faults.quarantine_count += 1;
        faults.quarantined_until = Some(now + duration);
        ManagerReport::Quarantined {
            host,
            consecutive_faults: faults.consecutive_faults,
            reason: reason.into(),
            duration,
        }
    }

    /// Ends a quarantine, and returns when it would have expired. The next fault starts another one.
    pub(super) fn release(&mut self, host: HostId) -> Option<Timestamp> {
        let faults = self.faults.entry(host).or_default();
        faults.consecutive_faults = FAULT_THRESHOLD - 1;
        faults.quarantined_until.take()
    }

    pub(super) fn is_quarantined(&self, host: HostId) -> bool {
        self.faults.get(&host).is_some_and(|faults| faults.quarantined_until.is_some())
    }

    /// Returns the quarantined hosts, each with the time of its release.
    pub(super) fn quarantined_hosts(&self) -> impl Iterator<Item = (HostId, Timestamp)> {
        self.faults.iter().filter_map(|(&host, faults)| Some((host, faults.quarantined_until?)))
    }

    pub(super) fn saved_state(&self, host: HostId, now: Timestamp) -> SavedState {
        let HostFaults { consecutive_faults, quarantine_count, quarantined_until } = self.faults[&host];
        let remaining_quarantine = quarantined_until.map(|quarantined_until| quarantined_until.since(now));
        SavedState::Faults { host, state: SavedFaults { consecutive_faults, quarantine_count, remaining_quarantine } }
    }

    pub(super) fn restore(
        &mut self,
        schedule: &mut RecoveredSchedule,
        now: Timestamp,
        effects: &mut Vec<ManagerEffect>,
    ) {
        for (host, (saved, saved_at)) in std::mem::take(&mut schedule.hosts.faults) {
            let SavedFaults { consecutive_faults, quarantine_count, remaining_quarantine } = saved;
            let quarantined_until = remaining_quarantine.map(|remaining| saved_at.min(now) + remaining);
            self.faults.insert(host, HostFaults { consecutive_faults, quarantine_count, quarantined_until });
            if let Some(quarantined_until) = quarantined_until {
                let reason = Explanation::from("under an earlier manager").suggesting("see", "logs", &[]);
                effects.push(ManagerEffect::Report(ManagerReport::Quarantined {
                    host,
                    consecutive_faults,
                    reason,
                    duration: quarantined_until.since(now),
                }));
            }
        }
    }
}
