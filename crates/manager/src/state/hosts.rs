//! Tracks the availability of hosts.
//!
//! Titan tries to reconnect to a disconnected host for as long as the batch runs, but the batch waits for the host only
//! for a limited time. When no host is left to wait for, the batch ends and can be resumed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::time::Duration;

use titan_proto::time::Timestamp;

use super::workers::WorkerTable;
use crate::effect::ManagerReport;
use crate::event::{HostId, ResourceRequest, WorkerCapacity, WorkerId};

/// Time within which an agent that has exited is usually relaunched. A shorter absence is not reported.
const RELAUNCH_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Maximum time for which a decision about a task waits for hosts to connect for the first time.
pub(crate) const FIRST_LAUNCH_WAIT: Duration = Duration::from_secs(10);

/// Whether a host is connected, and if not, whether the batch waits for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HostAvailability {
    /// The host's agent is being launched or relaunched.
    Starting,
    /// The host's agent is connected as this worker.
    Up(WorkerId),
    /// The host has been unreachable for so long that the batch no longer waits for it. It may still reconnect.
    TimedOut,
    /// Titan has permanently given up on the host for this batch.
    Down,
}

/// A period during which a host is not connected.
#[derive(Debug, Clone, Copy)]
struct HostAbsence {
    /// Time of the last contact, or of the start of the batch.
    since: Timestamp,
    /// Whether a launch has failed during this absence. Until one fails, the batch waits without a timeout.
    has_failed_launch: bool,
}

/// The state of all hosts. Invariant: a host that is up or down has no entry in `absences`.
#[derive(Debug, Default)]
pub(crate) struct HostTable {
    states: BTreeMap<HostId, HostAvailability>,
    up_or_starting_count: u64,
    /// Hosts that have disconnected or have not connected yet.
    absences: BTreeMap<HostId, HostAbsence>,
    /// Hosts that are allocated only when tasks are waiting.
    on_demand: BTreeSet<HostId>,
    /// The cores and bytes of memory that on-demand hosts will have, as far as they are known.
    expected_sizes: BTreeMap<HostId, (u32, u64)>,
    /// Hosts that are draining so that the batch can be handed over to another manager. Hosts that the user drains are
    /// tracked in [`crate::ControlState`].
    draining: BTreeSet<HostId>,
    /// Hosts that no longer belong to the batch, and only finish the attempts of previous managers.
    retired: BTreeSet<HostId>,
    /// The start time of each host's first launch, until that launch has succeeded or failed.
    first_launches: BTreeMap<HostId, Timestamp>,
    /// The capacity that each host had when its worker was lost.
    last_capacities: BTreeMap<HostId, WorkerCapacity>,
    /// Whether the user has been notified of the current period in which no host is up.
    reported_no_hosts: bool,
}

impl HostTable {
    /// Sets the state of a host and returns its previous state.
    pub(crate) fn set_state(&mut self, host: HostId, state: HostAvailability) -> Option<HostAvailability> {
        let previous = self.states.insert(host, state);
        self.up_or_starting_count += u64::from(state.is_up_or_starting());
        self.up_or_starting_count -= u64::from(previous.is_some_and(HostAvailability::is_up_or_starting));
        if matches!(state, HostAvailability::Up(_) | HostAvailability::Down) {
            self.absences.remove(&host);
            self.first_launches.remove(&host);
        }
        previous
    }

    /// Adds a host whose agent is being launched for the first time.
    pub(crate) fn add(&mut self, host: HostId, now: Timestamp) {
        self.set_state(host, HostAvailability::Starting);
        self.first_launches.insert(host, now);
        self.retired.remove(&host);
    }

    pub(crate) fn set_expected_size(&mut self, hosts: &[HostId], capacity: &WorkerCapacity) {
        self.expected_sizes.extend(hosts.iter().map(|host| (*host, (capacity.usable_cores(), capacity.memory_bytes))));
    }

    /// Returns true if an on-demand host is expected to lack the cores or the memory for a request.
    pub(crate) fn is_too_small(&self, host: HostId, request: &ResourceRequest) -> bool {
        self.expected_sizes
            .get(&host)
            .is_some_and(|&(cores, memory_bytes)| request.cpus > cores || request.memory_bytes > memory_bytes)
    }

    pub(crate) fn retire(&mut self, host: HostId) {
        self.retired.insert(host);
        self.first_launches.remove(&host);
    }

    pub(crate) fn retired(&self) -> &BTreeSet<HostId> {
        &self.retired
    }

    /// Returns true if a host's first launch is in progress and is still worth waiting for.
    pub(crate) fn expects_new_host(&self, now: Timestamp) -> bool {
        self.first_launches.values().any(|started_at| now.since(*started_at) < FIRST_LAUNCH_WAIT)
    }

    /// Returns true if a host has had a worker, or if a launch on it has failed.
    pub(crate) fn was_tried(&self, host: HostId) -> bool {
        self.states.contains_key(&host) && !self.first_launches.contains_key(&host)
    }

    pub(crate) fn first_launch_start(&self, host: HostId) -> Option<Timestamp> {
        self.first_launches.get(&host).copied()
    }

    /// Returns true if a host's first launch is in progress.
    pub(crate) fn is_launching_new_host(&self) -> bool {
        !self.first_launches.is_empty()
    }

    pub(crate) fn record_capacity(&mut self, host: HostId, capacity: WorkerCapacity) {
        self.last_capacities.insert(host, capacity);
    }

    /// Returns the batch's hosts for which it no longer waits, each with its capacity if that is known.
    pub(crate) fn unreachable(&self) -> impl Iterator<Item = (HostId, Option<&WorkerCapacity>)> {
        let hosts =
            self.states.iter().filter(|(host, state)| !state.is_up_or_starting() && !self.retired.contains(host));
        hosts.map(|(host, _)| (*host, self.last_capacities.get(host)))
    }

    /// Records that a host is not connected. The batch waits for it until [`Self::expire_absences`] gives up.
    pub(crate) fn wait_for(&mut self, host: HostId, since: Timestamp) {
        self.absences.insert(host, HostAbsence { since, has_failed_launch: false });
    }

    /// Adds an on-demand host. The batch waits for it without a timeout, because its allocation may be queued.
    pub(crate) fn add_on_demand(&mut self, host: HostId) {
        self.on_demand.insert(host);
        self.first_launches.remove(&host);
        self.absences.remove(&host);
        if self.worker_on(host).is_none() {
            self.set_state(host, HostAvailability::Starting);
        }
    }

    pub(crate) fn record_failed_launch(&mut self, host: HostId) {
        self.first_launches.remove(&host);
        if let Some(absence) = self.absences.get_mut(&host) {
            absence.has_failed_launch = true;
        }
    }

    /// Excludes the time for which this process was suspended from all absences.
    pub(crate) fn discount_suspension(&mut self, suspension: Duration, now: Timestamp) {
        for absence in self.absences.values_mut() {
            absence.since = now.min(absence.since + suspension);
        }
    }

    /// Stops waiting for hosts that have been absent for at least `timeout` and have failed a launch. Returns true if
    /// there were any.
    pub(crate) fn expire_absences(&mut self, timeout: Duration, now: Timestamp) -> bool {
        let previous_count = self.up_or_starting_count;
        for (&host, absence) in &self.absences {
            if self.states[&host] == HostAvailability::Starting
                && absence.has_failed_launch
                && now.since(absence.since) >= timeout
            {
                self.states.insert(host, HostAvailability::TimedOut);
                self.up_or_starting_count -= 1;
            }
        }
        self.up_or_starting_count < previous_count
    }

    /// Returns a report, once per outage, that no host is up and how much longer the batch will wait.
    pub(crate) fn report_no_hosts_up(
        &mut self,
        workers: &WorkerTable,
        timeout: Duration,
        now: Timestamp,
    ) -> Option<ManagerReport> {
        let last_seen_times = workers.values().map(|worker| worker.last_seen);
        let last_contact = last_seen_times.chain(self.absences.values().map(|absence| absence.since)).max();
        let downtime = match last_contact {
            Some(last_contact) if workers.healthy_count() == 0 => now.since(last_contact),
            _ => {
                self.reported_no_hosts = false;
                return None;
            }
        };
        // Any worker that is still connected is UNHEALTHY, so it has been silent long enough to report. A first launch
        // is no outage, however long it takes to upload the agent.
        let expects_agent = (downtime < RELAUNCH_GRACE_PERIOD || self.is_launching_new_host()) && workers.is_empty();
        let is_due = !self.reported_no_hosts && !expects_agent && downtime < timeout;
        self.reported_no_hosts |= is_due;
        is_due.then(|| ManagerReport::NoHostsUp { timeout: timeout - downtime })
    }

    pub(crate) fn worker_on(&self, host: HostId) -> Option<WorkerId> {
        if let HostAvailability::Up(worker) = self.states.get(&host)? { Some(*worker) } else { None }
    }

    /// Returns the hosts that are being launched and may then get tasks.
    pub(crate) fn starting(&self) -> impl Iterator<Item = HostId> {
        let hosts = self.states.iter().filter(|(_, state)| **state == HostAvailability::Starting);
        hosts.map(|(host, _)| *host).filter(|host| !self.retired.contains(host))
    }

    /// Returns true if a host may connect at any moment.
    pub(crate) fn expects_connection_soon(&self, now: Timestamp) -> bool {
        let is_recent =
            |absence: &HostAbsence| !absence.has_failed_launch && now.since(absence.since) < RELAUNCH_GRACE_PERIOD;
        self.starting().any(|host| self.absences.get(&host).is_none_or(is_recent) && !self.on_demand.contains(&host))
    }

    pub(crate) fn has_on_demand(&self) -> bool {
        !self.on_demand.is_empty()
    }

    pub(crate) fn up_or_starting_count(&self) -> u64 {
        self.up_or_starting_count
    }

    pub(crate) fn draining(&self) -> &BTreeSet<HostId> {
        &self.draining
    }

    pub(crate) fn set_draining(&mut self, hosts: BTreeSet<HostId>) {
        self.draining = hosts;
    }
}

impl Deref for HostTable {
    type Target = BTreeMap<HostId, HostAvailability>;

    fn deref(&self) -> &BTreeMap<HostId, HostAvailability> {
        &self.states
    }
}

impl HostAvailability {
    pub(crate) fn is_up_or_starting(self) -> bool {
        matches!(self, Self::Starting | Self::Up(_))
    }
}
