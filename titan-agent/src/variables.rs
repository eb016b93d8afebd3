//! Environment variables through which the agent's processes configure each other. Tasks do not inherit them.

/// Holds an inherited descriptor: the write end of a pipe. The agent is stopped when the pipe has no reader left, because
/// Slurm loses track of a detached process unless it uses cgroups.
pub const LIFELINE: &str = "TITAN_AGENT_LIFELINE";
/// Makes a process the watched agent. Its value names the scratch directory of the agent and its watcher.
pub(crate) const WATCHED: &str = "TITAN_AGENT_WATCHED";
/// Holds an inherited descriptor: the pipe on which the agent reports its lease to the watcher.
pub(crate) const LEASE: &str = "TITAN_AGENT_LEASE";
/// Holds the locale and logout behavior that the agent reports in its hello.
pub(crate) const SURROUNDINGS: &str = "TITAN_SURROUNDINGS";
