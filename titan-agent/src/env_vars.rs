//! Environment variables through which the agent's processes configure each other. Tasks do not inherit them.

/// The number of an inherited file descriptor for the write end of a pipe.
///
/// The watcher kills the agent when the read end is closed. This ties the agent to a Slurm allocation: without cgroups,
/// Slurm loses track of detached processes.
pub const LIFELINE_FD: &str = "TITAN_AGENT_LIFELINE";
/// The ID of the scratch directory. The watcher sets it for the agent, so its presence also identifies the agent
/// process.
pub(crate) const SCRATCH_ID: &str = "TITAN_AGENT_WATCHED";
/// The number of an inherited file descriptor for the pipe on which the agent reports lease renewals to the watcher.
pub(crate) const LEASE_FD: &str = "TITAN_AGENT_LEASE";
/// The locale and logout behavior of the host, which the agent reports in its hello.
pub(crate) const HOST_ENVIRONMENT: &str = "TITAN_SURROUNDINGS";
