//! The states of a host, and their names in JSON and in stored files.

/// Converts the JSON name of a host state to the name that is shown to the user. They differ only for
/// [`HostStatus::Disconnected`].
pub fn display_state_name(name: &str) -> &str {
    if name == "away" { "disconnected" } else { name }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum HostStatus {
    /// The host's agent is being launched.
    #[default]
    Starting,
    Healthy,
    /// The agent is unresponsive, and gets no new tasks.
    Unhealthy,
    /// The agent's session was lost, and the agent is being relaunched.
    Restarting,
    /// The connection was lost, but the agent keeps running.
    Disconnected,
    /// Slurm or Kubernetes has not allocated the host yet.
    Queued,
    /// The host could be allocated, but no task needs it.
    Unused,
    /// Titan has given up on the host for this batch.
    Down,
    /// The host belonged to the batch earlier, but the batch was resumed without it.
    Removed,
}

impl HostStatus {
    /// Parses a host's state in a progress snapshot. Also returns whether the host is quarantined.
    pub fn from_name(name: &str) -> (Self, bool) {
        let states = [
            Self::Healthy,
            Self::Unhealthy,
            Self::Restarting,
            Self::Disconnected,
            Self::Queued,
            Self::Unused,
            Self::Down,
            Self::Removed,
        ];
        match states.into_iter().find(|state| state.name() == name) {
            Some(state) => (state, false),
            None if name.starts_with("drain") => (Self::Healthy, false),
            None if name == "quarantined" => (Self::Healthy, true),
            None => (Self::Starting, false),
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
            Self::Restarting => "restarting",
            Self::Disconnected => "away",
            Self::Queued => "queued",
            Self::Unused => "unused",
            Self::Down => "down",
            Self::Removed => "left out",
        }
    }
}
