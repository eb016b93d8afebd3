//! Stops all processes of a task.

use std::sync::Once;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use titan_platform::cgroup::TaskCgroup;
use titan_platform::tree::ProcessTree;

/// Time between two looks for what is left of a task.
const LOOK_SPAN: Duration = Duration::from_millis(10);
/// Longest time between these looks, when processes have had time to end: each look goes through all that the agent has started.
const LONGEST_LOOK_SPAN: Duration = Duration::from_millis(200);
/// Most looks for processes that were born while others were ended. Each look finds the children of the last.
const MAX_LOOKS: u32 = 1_000;

/// Most names that are told of processes that are left.
const MAX_NAMES: usize = 3;

/// A task's processes.
#[derive(Debug)]
pub(super) struct Tree {
    root: Pid,
    pub(super) processes: ProcessTree,
    /// The cgroup that limits the task's memory.
    pub(super) cgroup: Option<TaskCgroup>,
    terminated: Once,
}

impl Tree {
    /// Makes the tree of a process that leads a group.
    pub(super) fn new(root: Pid, marks: Vec<Vec<u8>>, cgroup: Option<TaskCgroup>) -> Self {
        Self { root, processes: ProcessTree::new(root, marks), cgroup, terminated: Once::new() }
    }

    /// Asks all processes of the task to end. Only the first call sends SIGTERM: a second one would interrupt their cleanup.
    pub(super) fn terminate(&self) {
        self.terminated.call_once(|| self.processes.signal(Signal::TERM));
        // Stopped processes can't end before they go on.
        self.processes.signal(Signal::CONT);
    }

    /// Asks the root alone to end, with that signal. It knows best how to end the others.
    pub(super) fn ask_root(&self, signal: Signal) {
        let _ = kill_process(self.root, signal);
        let _ = kill_process(self.root, Signal::CONT);
    }

    pub(super) fn kill(&self) {
        // First, because the cgroup would kill a container's monitor before it has cleaned up.
        self.processes.signal(Signal::KILL);
        if let Some(cgroup) = &self.cgroup {
            cgroup.kill();
        }
    }

    /// Returns the names of processes that still run after the root's exit, for people.
    pub(super) fn names(&self) -> Option<String> {
        let names: Vec<String> = match self.processes.names() {
            Ok(names) => names.into_iter().take(MAX_NAMES).collect(),
            Err(error) => return Some(format!("unknown ({error})")),
        };
        (!names.is_empty()).then(|| names.join(", "))
    }

    /// Ends the processes that are left after the root's exit, with SIGTERM first.
    pub(super) fn end_rest(&self, kill_after: Duration) {
        if self.processes.is_gone() {
            return;
        }
        self.terminate();
        let kill_at = Instant::now() + kill_after;
        let mut span = LOOK_SPAN;
        while !self.processes.is_gone() && Instant::now() < kill_at {
            std::thread::sleep(span);
            span = (span * 2).min(LONGEST_LOOK_SPAN);
        }
        for _ in 0..MAX_LOOKS {
            if self.processes.is_gone() {
                return;
            }
            self.kill();
            std::thread::sleep(LOOK_SPAN);
        }
    }
}
