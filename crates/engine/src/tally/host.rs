//! The state and counters of one host.

use titan_manager::journal::HostTraffic;
use titan_store::host_status::{HostStatus, display_state_name};

#[derive(Debug, Clone, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct HostTally {
    pub name: String,
    pub state: HostStatus,
    /// Number of tasks that the host has completed.
    pub completed_count: u64,
    /// Number of slots, or 0 if it is unknown.
    pub slots: u32,
    /// Number of tasks that are running on the host.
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
    /// Number of attempts that failed on this host, through the fault of their task or of the host.
    pub failed_attempt_count: u64,
    /// Number of failures that were caused by the host, not by a task.
    pub fault_count: u64,
    /// True if the host temporarily receives no tasks because of its faults.
    pub is_quarantined: bool,
    /// True if the user has drained the host.
    pub is_drained: bool,
    /// True if the user has declared the host dead.
    pub is_declared_dead: bool,
}

impl HostTally {
    /// Returns the name of the host's state in JSON and in stored files.
    pub fn state_name(&self) -> &'static str {
        match self.state {
            _ if self.is_declared_dead => "down",
            HostStatus::Healthy if self.is_drained && self.running_count > 0 => "draining",
            HostStatus::Healthy if self.is_drained => "drained",
            HostStatus::Healthy if self.is_quarantined => "quarantined",
            state => state.name(),
        }
    }

    /// Returns the name of the host's state as shown to the user.
    pub fn display_state_name(&self) -> &'static str {
        display_state_name(self.state_name())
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
        assert_eq!(drained.state_name(), "drained");
        assert_eq!(HostTally { is_declared_dead: true, ..drained }.state_name(), "down");
    }
}
