//! Environment variables through which the agent's processes configure each other. Tasks do not inherit them.
//!
//! The *watcher* is the agent's parent process, which kills the agent if necessary and cleans up after it.

/// The number of an inherited file descriptor for the write end of a pipe, the *lifeline*.
///
/// The watcher kills the agent when the read end is closed. A process in a Slurm allocation holds that end, so the
/// agent exits with the allocation. Slurm cannot ensure this itself: without cgroups, it loses track of detached
/// processes.
pub const LIFELINE_FD: &str = "TITAN_AGENT_LIFELINE";
/// The ID of the scratch directory. The watcher sets this variable only for the agent, so a process that finds it set
/// runs as the agent.
pub(crate) const SCRATCH_ID: &str = "TITAN_AGENT_WATCHED";
/// The number of an inherited file descriptor for the pipe on which the agent reports lease renewals to the watcher.
pub(crate) const LEASE_FD: &str = "TITAN_AGENT_LEASE";
/// The host's locale and whether the host kills processes at logout. The agent reports both to the manager in its
/// handshake.
pub(crate) const HOST_ENVIRONMENT: &str = "TITAN_SURROUNDINGS";
