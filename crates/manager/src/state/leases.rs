//! The leases that agents may hold beyond the configured one, and until when disconnected agents may be running.

use std::collections::BTreeMap;
use std::time::Duration;

use titan_proto::time::Timestamp;

use crate::event::HostId;
use crate::journal::recovered::schedule::RecoveredSchedule;

/// What the manager knows about the lease of a connected agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AgentLease {
    /// The agent may hold a grant of a previous manager.
    Unknown,
    /// The agent has not confirmed this grant yet. Only one is in flight at a time.
    Requested(Duration),
    Confirmed(Duration),
}

/// The leases on one host.
#[derive(Debug, Clone, Copy, Default)]
struct HostLeases {
    /// The longest lease that any agent on the host may hold. This is the value in the journal.
    longest: Duration,
    /// The longest lease that an agent other than the connected one may hold.
    of_earlier_agents: Duration,
    /// The lease of the agent that is connected, or that was connected last.
    agent: Option<AgentLease>,
    /// Until when attempts may be running on an agent that is not connected.
    unconfirmed_until: Option<Timestamp>,
}

/// The leases on each host. Invariant: no agent holds a grant that is longer than [`Self::longest`] for its host.
#[derive(Debug, Default)]
pub(crate) struct LeaseTable {
    hosts: BTreeMap<HostId, HostLeases>,
}

impl LeaseTable {
    pub(crate) fn restore(&mut self, schedule: &mut RecoveredSchedule) {
        for (host, lease) in std::mem::take(&mut schedule.leases) {
            self.hosts.entry(host).or_default().longest = lease;
        }
    }

    /// Returns the longest grant that may hold on a host, or zero if there has been none.
    pub(crate) fn longest(&self, host: HostId) -> Duration {
        self.hosts.get(&host).map_or(Duration::ZERO, |leases| leases.longest)
    }

    /// Returns the longest grant that may hold on any host.
    pub(crate) fn longest_overall(&self) -> Duration {
        self.hosts.values().map(|leases| leases.longest).max().unwrap_or_default()
    }

    /// Records that an agent has connected. It holds the `configured` lease, unless there was a longer grant on its
    /// host.
    pub(crate) fn add_agent(&mut self, host: HostId, configured: Duration, is_sole_agent: bool) {
        let leases = self.hosts.entry(host).or_default();
        leases.of_earlier_agents = if is_sole_agent { Duration::ZERO } else { leases.longest };
        leases.agent =
            Some(if leases.longest > configured { AgentLease::Unknown } else { AgentLease::Confirmed(configured) });
    }

    pub(crate) fn agent_lease(&self, host: HostId) -> Option<AgentLease> {
        self.hosts.get(&host)?.agent
    }

    /// Records that a grant is about to be sent. Returns true if [`Self::longest`] has increased.
    pub(crate) fn request(&mut self, host: HostId, lease: Duration) -> bool {
        let leases = self.hosts.entry(host).or_default();
        leases.agent = Some(AgentLease::Requested(lease));
        let is_increase = lease > leases.longest;
        leases.longest = leases.longest.max(lease);
        is_increase
    }

    /// Records that the agent has confirmed the requested grant. Returns true if [`Self::longest`] has decreased.
    pub(crate) fn confirm(&mut self, host: HostId) -> bool {
        let leases = self.hosts.entry(host).or_default();
        let Some(AgentLease::Requested(lease)) = leases.agent else { return false };
        leases.agent = Some(AgentLease::Confirmed(lease));
        let previous = std::mem::replace(&mut leases.longest, lease.max(leases.of_earlier_agents));
        leases.longest < previous
    }

    /// Records that attempts may be running on a disconnected agent until `expires_at`.
    pub(crate) fn record_unconfirmed(&mut self, host: HostId, expires_at: Timestamp) {
        let leases = self.hosts.entry(host).or_default();
        leases.unconfirmed_until = leases.unconfirmed_until.max(Some(expires_at));
    }

    /// Records that no disconnected agent is left on a host.
    pub(crate) fn record_agents_exited(&mut self, host: HostId) {
        if let Some(leases) = self.hosts.get_mut(&host) {
            leases.unconfirmed_until = None;
        }
    }

    /// Returns the hosts on which attempts may be running without a connection, and until when.
    pub(crate) fn unconfirmed(&self) -> impl Iterator<Item = (HostId, Timestamp)> {
        self.hosts.iter().filter_map(|(host, leases)| Some((*host, leases.unconfirmed_until?)))
    }
}
