//! The state of one host.

use titan_manager::journal::HostTraffic;
use titan_store::host_status::HostStatus;

#[derive(Debug, Clone, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct HostTally {
    pub name: String,
    /// The state of the host's agent. See [`Self::status`] for what users see.
    pub state: HostStatus,
    /// Number of slots, or 0 if it is unknown.
    pub slots: u32,
    /// Number of tasks that were running on the host at the last refresh.
    pub running_count: u64,
    /// Bytes uploaded to install the agent.
    pub agent_binary_upload_bytes: u64,
    /// Total bytes sent to and received from the host.
    pub traffic: HostTraffic,
    /// The most recent reason why the host was unavailable, with an optional hint.
    pub last_error: Option<(String, Option<String>)>,
    /// True if the host's agent has connected at least once.
    pub has_joined: bool,
    /// True if the host never connected, because of an error that only the user can fix.
    pub has_permanent_error: bool,
    /// True if the host's slots have less memory than any task needs.
    pub has_insufficient_memory: bool,
    /// True if the host temporarily receives no tasks because of its faults.
    pub is_quarantined: bool,
    /// True if the user has drained the host.
    pub is_drained: bool,
    /// True if the user has declared the host dead.
    pub is_declared_dead: bool,
}

impl HostTally {
    /// Returns the agent's state, unless a decision of the user or the manager overrides it.
    pub fn status(&self) -> HostStatus {
        match self.state {
            _ if self.is_declared_dead => HostStatus::Down,
            HostStatus::Healthy if self.is_drained && self.running_count > 0 => HostStatus::Draining,
            HostStatus::Healthy if self.is_drained => HostStatus::Drained,
            HostStatus::Healthy if self.is_quarantined => HostStatus::Quarantined,
            state => state,
        }
    }

    /// Returns why the host is unavailable, if it is.
    pub fn problem(&self) -> Option<&str> {
        if self.is_available() {
            return None;
        }
        self.last_error.as_ref().map(|(reason, _)| reason.as_str())
    }

    /// Returns true if contact with the host was lost, so its agent may still be running.
    pub fn has_lost_contact(&self) -> bool {
        matches!(self.state, HostStatus::Unhealthy | HostStatus::Disconnected | HostStatus::Restarting)
    }

    /// Returns true if the host is healthy and not quarantined.
    pub fn is_available(&self) -> bool {
        self.state == HostStatus::Healthy && !self.is_quarantined
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_declared_dead_stays_down_after_reconnecting() {
        let drained = HostTally { state: HostStatus::Healthy, is_drained: true, ..HostTally::default() };
        assert_eq!(drained.status(), HostStatus::Drained);
        assert_eq!(HostTally { is_declared_dead: true, ..drained }.status(), HostStatus::Down);
    }
}
