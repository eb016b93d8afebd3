//! Terminates all processes of a task.

use std::sync::Once;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use titan_platform::cgroup::TaskCgroup;
use titan_platform::tree::ProcessTree;

/// Initial interval between checks for leftover processes (those that outlive the root process), and the delay between
/// SIGKILL passes.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The polling interval backs off to this limit, because each check scans all of the agent's descendants.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of SIGKILL passes. Each pass finds the children that were forked during the previous pass.
const MAX_KILL_PASSES: u32 = 1_000;

/// Maximum number of leftover process names to report.
const MAX_REPORTED_NAMES: usize = 3;

/// A task's processes: the root process that the agent spawned, and its descendants.
#[derive(Debug)]
pub(super) struct TaskProcessTree {
    root: Pid,
    pub(super) processes: ProcessTree,
    /// The cgroup that limits the task's memory.
    pub(super) cgroup: Option<TaskCgroup>,
    sigterm_once: Once,
}

impl TaskProcessTree {
    /// Creates the tree for `root`, which must be a process group leader. `env_markers` are the `NAME=value`
    /// environment entries that identify the task's processes.
    pub(super) fn new(root: Pid, env_markers: Vec<Vec<u8>>, cgroup: Option<TaskCgroup>) -> Self {
        Self { root, processes: ProcessTree::new(root, env_markers), cgroup, sigterm_once: Once::new() }
    }

    /// Asks all processes of the task to exit. Only the first call sends SIGTERM, because a second signal would
    /// interrupt their cleanup.
    pub(super) fn terminate(&self) {
        self.sigterm_once.call_once(|| self.processes.signal(Signal::TERM));
        // A suspended process cannot handle SIGTERM until it is resumed.
        self.processes.signal(Signal::CONT);
    }

    /// Sends `signal` only to the root process, which is then responsible for shutting down its children.
    pub(super) fn signal_root(&self, signal: Signal) {
        let _ = kill_process(self.root, signal);
        let _ = kill_process(self.root, Signal::CONT);
    }

    /// Sends SIGKILL to all processes of the task.
    pub(super) fn kill(&self) {
        // Signal the processes first. If the task runs a container, killing the cgroup first would kill the container's
        // monitor process before it has cleaned up.
        self.processes.signal(Signal::KILL);
        if let Some(cgroup) = &self.cgroup {
            cgroup.kill();
        }
    }

    /// Returns the comma-separated names of up to [`MAX_REPORTED_NAMES`] processes that outlived the root, or `None` if
    /// there are none.
    pub(super) fn format_leftover_names(&self) -> Option<String> {
        let names: Vec<String> = match self.processes.process_names() {
            Ok(names) => names.into_iter().take(MAX_REPORTED_NAMES).collect(),
            Err(error) => return Some(format!("unknown ({error})")),
        };
        (!names.is_empty()).then(|| names.join(", "))
    }

    /// Terminates the processes that outlived the root: first with SIGTERM, then with SIGKILL after `grace_period`.
    pub(super) fn terminate_leftovers(&self, grace_period: Duration) {
        if self.processes.has_exited() {
            return;
        }
        self.terminate();
        let kill_at = Instant::now() + grace_period;
        let mut interval = POLL_INTERVAL;
        while !self.processes.has_exited() && Instant::now() < kill_at {
            std::thread::sleep(interval);
            interval = (interval * 2).min(MAX_POLL_INTERVAL);
        }
        for _ in 0..MAX_KILL_PASSES {
            if self.processes.has_exited() {
                return;
            }
            self.kill();
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}
