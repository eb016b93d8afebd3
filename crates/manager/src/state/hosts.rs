//! The states of hosts. A host that is away is tried again as long as the batch runs, but the batch waits for it only for a
//! limited time. When nobody is left to wait for, the batch ends and can be resumed.

use std::ops::Deref;
use std::time::Duration;

use titan_collections::{SortedMap, SortedSet};
use titan_proto::time::Timestamp;

use super::workers::Workers;
use crate::effect::Report;
use crate::event::{HostId, WorkerId};

/// Time within which an agent that has ended is usually started afresh. A shorter absence isn't reported.
const SHORT: Duration = Duration::from_secs(10);

/// State of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HostState {
    /// An agent is being started on it, for the first time or afresh.
    Starting,
    /// Its agent is this worker.
    Up(WorkerId),
    /// The host has been away for so long that the batch doesn't wait for it. It may still come back.
    Absent,
    /// Given up for this batch.
    Down,
}

/// A host that is away.
#[derive(Debug, Clone, Copy)]
struct Away {
    /// Its last sign of life, or the batch's beginning.
    since: Timestamp,
    /// True if a start has failed since. A start that is under way is waited for, however long it takes.
    has_failed: bool,
}

/// All hosts. Each has one state, and a host that is up or down is not waited for.
#[derive(Debug, Default)]
pub(crate) struct Hosts {
    states: SortedMap<HostId, HostState>,
    /// Number of hosts that are up or being started.
    expected: u64,
    /// Hosts that have disconnected, or are waited for from the start.
    away: SortedMap<HostId, Away>,
    /// Hosts that are allocated when tasks wait.
    on_demand: SortedSet<HostId>,
    /// The hosts that a handover drains. Those that the user drains are in the controls.
    draining: SortedSet<HostId>,
    reported_no_hosts: bool,
}

impl Hosts {
    /// Sets the state of a host. Returns the one before.
    pub(crate) fn set(&mut self, host: HostId, state: HostState) -> Option<HostState> {
        let before = self.states.insert(host, state);
        self.expected += u64::from(state.is_expected());
        self.expected -= u64::from(before.is_some_and(HostState::is_expected));
        if matches!(state, HostState::Up(_) | HostState::Down) {
            self.away.remove(&host);
        }
        before
    }

    /// Notes that a host isn't there. The batch waits for it, but not for ever.
    pub(crate) fn wait_for(&mut self, host: HostId, since: Timestamp) {
        self.away.insert(host, Away { since, has_failed: false });
    }

    /// Adds a host that is waited for without a limit, because it may stand in a queue.
    pub(crate) fn add_on_demand(&mut self, host: HostId) {
        self.on_demand.insert(host);
        self.away.remove(&host);
        if self.worker_on(host).is_none() {
            self.set(host, HostState::Starting);
        }
    }

    pub(crate) fn note_failed_start(&mut self, host: HostId) {
        if let Some(away) = self.away.get_mut(&host) {
            away.has_failed = true;
        }
    }

    /// Leaves out the time for which this process was suspended.
    pub(crate) fn discount(&mut self, suspended: Duration, now: Timestamp) {
        self.away.values_mut().for_each(|away| away.since = now.min(away.since + suspended));
    }

    /// Stops waiting for hosts that have been away for too long. Returns true if there were any.
    pub(crate) fn expire(&mut self, timeout: Duration, now: Timestamp) -> bool {
        let before = self.expected;
        for (&host, away) in &self.away {
            if self.states[&host] == HostState::Starting && away.has_failed && now.since(away.since) >= timeout {
                self.states.insert(host, HostState::Absent);
                self.expected -= 1;
            }
        }
        self.expected < before
    }

    /// Reports once that no host is up, and how long the batch still waits for one.
    pub(crate) fn report_absence(&mut self, workers: &Workers, timeout: Duration, now: Timestamp) -> Option<Report> {
        let heard = workers.values().map(|worker| worker.last_heard);
        let last = heard.chain(self.away.values().map(|away| away.since)).max();
        let Some(absent) = last.filter(|_| workers.healthy() == 0).map(|last| now.since(last)) else {
            self.reported_no_hosts = false;
            return None;
        };
        // Any worker that is left is UNHEALTHY.
        let is_short = absent < SHORT && workers.is_empty();
        let is_due = !self.reported_no_hosts && !is_short && absent < timeout;
        self.reported_no_hosts |= is_due;
        is_due.then(|| Report::NoneUp { span: timeout - absent })
    }

    pub(crate) fn worker_on(&self, host: HostId) -> Option<WorkerId> {
        if let HostState::Up(worker) = self.states.get(&host)? { Some(*worker) } else { None }
    }

    pub(crate) fn starting(&self) -> impl Iterator<Item = HostId> {
        self.states.iter().filter(|(_, state)| **state == HostState::Starting).map(|(host, _)| *host)
    }

    /// Returns true if a host may connect at any moment.
    pub(crate) fn is_any_imminent(&self, now: Timestamp) -> bool {
        let is_recent = |away: &Away| !away.has_failed && now.since(away.since) < SHORT;
        self.starting().any(|host| self.away.get(&host).is_none_or(is_recent) && !self.on_demand.contains(&host))
    }

    pub(crate) fn has_on_demand(&self) -> bool {
        !self.on_demand.is_empty()
    }

    pub(crate) fn expected(&self) -> u64 {
        self.expected
    }

    pub(crate) fn draining(&self) -> &SortedSet<HostId> {
        &self.draining
    }

    pub(crate) fn set_draining(&mut self, hosts: SortedSet<HostId>) {
        self.draining = hosts;
    }
}

impl Deref for Hosts {
    type Target = SortedMap<HostId, HostState>;

    fn deref(&self) -> &SortedMap<HostId, HostState> {
        &self.states
    }
}

impl HostState {
    pub(crate) fn is_expected(self) -> bool {
        matches!(self, Self::Starting | Self::Up(_))
    }
}
