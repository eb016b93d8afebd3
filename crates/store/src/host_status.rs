//! The states of a host, and their names in JSON and in stored files.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HostStatus {
    Healthy,
    /// The host is healthy, but temporarily gets no tasks because of its faults.
    Quarantined,
    /// The user has drained the host, and its last tasks are running.
    Draining,
    Drained,
    /// The agent is unresponsive, and gets no new tasks.
    Unhealthy,
    /// The agent's session was lost, and the agent is being relaunched.
    Restarting,
    /// The connection was lost, but the agent keeps running.
    #[serde(rename = "away")]
    Disconnected,
    /// Slurm or Kubernetes has not allocated the host yet.
    Queued,
    /// The host could be allocated, but no task needs it.
    Unused,
    /// Titan has given up on the host for this batch.
    Down,
    /// The host belonged to the batch earlier, but the batch was resumed without it.
    #[serde(rename = "left out")]
    Removed,
    /// No manager is running the batch.
    #[serde(rename = "ended")]
    Stopped,
    /// The host's agent is being launched. Also stands for a state that only another release knows.
    #[default]
    #[serde(other)]
    Starting,
}

impl HostStatus {
    /// Returns true if the host's agent is responding, even if it gets no tasks.
    pub fn is_up(self) -> bool {
        matches!(self, Self::Healthy | Self::Quarantined | Self::Draining | Self::Drained)
    }

    /// Returns the name that is shown to the user.
    pub fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Healthy => "healthy",
            Self::Quarantined => "quarantined",
            Self::Draining => "draining",
            Self::Drained => "drained",
            Self::Unhealthy => "unhealthy",
            Self::Restarting => "restarting",
            Self::Disconnected => "disconnected",
            Self::Queued => "queued",
            Self::Unused => "unused",
            Self::Down => "down",
            Self::Removed => "left out",
            Self::Stopped => "stopped",
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn released_names_round_trip() {
        let names =
            "starting,healthy,quarantined,draining,drained,unhealthy,restarting,away,queued,unused,down,left out,ended";
        for name in names.split(',') {
            assert_eq!(json!(serde_json::from_value::<HostStatus>(json!(name)).unwrap()), name);
        }
    }
}
