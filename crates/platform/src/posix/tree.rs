//! Finds and signals the processes of a task without a subreaper.
//!
//! A task consists of its process group and the groups of its descendants. A descendant in another group is found only
//! if its parent is still alive when the task is inspected. Processes that are missed stay in the agent's session, and
//! are killed when the agent exits. A daemon that starts its own session is not found.

use std::collections::{BTreeSet, HashSet};
use std::io;
use std::sync::Mutex;
use std::time::Duration;

use rustix::process::{Pid, Signal, getpid, kill_process, kill_process_group, test_kill_process_group};

use super::lsof;
use super::ps::{self, PsEntry};
use crate::sync::lock;
use crate::{OpenFile, ProcessUsage, process_ids};

/// Delay between kill passes. Each pass finds the children that were forked during the previous pass.
const KILL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_KILL_PASSES: u32 = 200;
/// Maximum age of the process table that is used to measure memory, so that all tasks share one run of `ps`.
const MAX_MEASUREMENT_AGE: Duration = Duration::from_millis(100);

/// The root process of every [`ProcessTree`], so that its process group can be killed even if `ps` fails.
static TREE_ROOTS: Mutex<Vec<Pid>> = Mutex::new(Vec::new());

/// The processes of a task.
#[derive(Debug)]
pub struct ProcessTree {
    /// The process that was spawned for the task.
    root: Pid,
    /// The process groups in which processes of the task have been found.
    groups: Mutex<HashSet<Pid>>,
}

impl ProcessTree {
    /// Creates the tree for `root`, which must be a process group leader.
    ///
    /// `_env_markers`, the environment entries that identify the task's processes on Linux, are ignored, because POSIX
    /// cannot read the environment of another process.
    pub fn new(root: Pid, _env_markers: Vec<Vec<u8>>) -> Self {
        lock(&TREE_ROOTS).push(root);
        Self { root, groups: Mutex::new(HashSet::from([root])) }
    }

    /// Returns true if any process is running or waiting for disk I/O.
    pub fn is_busy(&self) -> bool {
        self.scan_members(Duration::ZERO, |entry| entry.is_busy).is_ok_and(|busy_flags| busy_flags.contains(&true))
    }

    /// Returns the names of all live processes except the root.
    pub fn process_names(&self) -> io::Result<BTreeSet<String>> {
        let names = self.scan_members(Duration::ZERO, |entry| (entry.pid != self.root).then(|| entry.name.clone()))?;
        Ok(names.into_iter().flatten().collect())
    }

    /// Returns the memory that the processes use, if it exceeds `limit_bytes`. A shared page counts for each process,
    /// because `ps` does not show which pages are shared.
    pub fn memory_above(&self, limit_bytes: u64) -> io::Result<Option<u64>> {
        let used_bytes: u64 = self.scan_members(MAX_MEASUREMENT_AGE, |entry| entry.resident_bytes)?.into_iter().sum();
        Ok((used_bytes > limit_bytes).then_some(used_bytes))
    }

    /// Sends `signal` to each process once. If `ps` fails, the groups that are already known, including the root's,
    /// still receive it.
    pub fn signal(&self, signal: Signal) {
        // Called only to record the groups of new descendants.
        let _ = self.scan_members(Duration::ZERO, |_| ());
        for group in lock(&self.groups).iter() {
            let _ = kill_process_group(*group, signal);
        }
    }

    /// Returns true if all processes of the task have exited. Call this only after the root has exited.
    pub fn has_exited(&self) -> bool {
        // A group that contains only zombies still exists, and init may be slow to reap them, so also check for live
        // members.
        self.prune_empty_groups() || self.scan_members(Duration::ZERO, |_| ()).is_ok_and(|members| members.is_empty())
    }

    /// Lists the files that the processes in the known groups have open, and their working directories.
    pub fn open_files(&self) -> io::Result<Vec<OpenFile>> {
        let groups: Vec<Pid> = lock(&self.groups).iter().copied().collect();
        lsof::open_files(&groups)
    }

    /// Returns no usage, because running `ps` for it would take longer than a short task.
    pub fn usage(&self) -> ProcessUsage {
        ProcessUsage::default()
    }

    /// Returns true, because POSIX does not show a process's mappings.
    pub fn can_map_files_in(&self, _dir: &std::path::Path) -> bool {
        true
    }

    /// Returns false, because POSIX does not show what a process waits for.
    pub fn is_reading_stdin(&self, _socket_inode: u64) -> bool {
        false
    }

    /// Forgets the groups that no longer exist, because their IDs can be reused. Returns true if no group remains.
    fn prune_empty_groups(&self) -> bool {
        let mut groups = lock(&self.groups);
        groups.retain(|group| test_kill_process_group(*group).is_ok());
        groups.is_empty()
    }

    /// Scans the process table for the task's processes, records the groups of newly found descendants, and returns
    /// `property` for each process. The table may be up to `max_age` old.
    fn scan_members<T>(&self, max_age: Duration, property: impl Fn(&PsEntry) -> T) -> io::Result<Vec<T>> {
        let table = ps::table(max_age)?;
        self.prune_empty_groups();
        let mut groups = lock(&self.groups);
        let members = with_descendants(&table, |entry| groups.contains(&entry.group));
        groups.extend(members.iter().map(|entry| entry.group).filter(|group| Some(*group) != process_ids::own_group()));
        Ok(members.into_iter().map(property).collect())
    }
}

impl Drop for ProcessTree {
    fn drop(&mut self) {
        lock(&TREE_ROOTS).retain(|root| *root != self.root);
    }
}

/// Returns the processes that match `is_selected`, followed by their descendants in breadth-first order.
fn with_descendants(table: &[PsEntry], is_selected: impl Fn(&PsEntry) -> bool) -> Vec<&PsEntry> {
    let (mut selected, mut others): (Vec<&PsEntry>, Vec<&PsEntry>) = table.iter().partition(|entry| is_selected(entry));
    let mut generation_start = 0;
    while generation_start < selected.len() {
        let parents: HashSet<Pid> = selected[generation_start..].iter().map(|entry| entry.pid).collect();
        generation_start = selected.len();
        selected.extend(others.extract_if(.., |entry| entry.parent.is_some_and(|parent| parents.contains(&parent))));
    }
    selected
}

/// Returns all descendants of a process.
pub fn descendants(pid: Pid) -> io::Result<Vec<Pid>> {
    let table = ps::table(Duration::ZERO)?;
    Ok(with_descendants(&table, |entry| entry.parent == Some(pid)).iter().map(|entry| entry.pid).collect())
}

/// Approximates the peak resident memory of a process by its current resident memory, because `ps` does not report the
/// peak. Returns `None` if the process has exited.
pub fn peak_resident_bytes(pid: Pid) -> io::Result<Option<u64>> {
    Ok(ps::table(Duration::ZERO)?.iter().find(|entry| entry.pid == pid).map(|entry| entry.resident_bytes))
}

/// Does nothing, because POSIX has no subreapers. Orphans are re-parented to init.
pub fn become_subreaper() {}

/// Returns the other processes of this user that have `args` as consecutive arguments.
pub fn processes_with_args(args: &[&str]) -> Vec<Pid> {
    let wanted = format!(" {}", args.join(" "));
    let command_lines = ps::command_lines().unwrap_or_default();
    let lines = command_lines.lines().filter(|line| line.contains(&wanted));
    let pids = lines.filter_map(|line| Pid::from_raw(line.split_whitespace().next()?.parse().ok()?));
    pids.filter(|pid| *pid != rustix::process::getpid()).collect()
}

/// Does nothing, because init reaps orphans.
pub fn reap_orphans() {}

/// Kills all processes that this process has started. If `ps` fails, kills only the process group of each tree's root,
/// and returns the error.
pub fn kill_descendants() -> io::Result<()> {
    let result = kill_leftovers(getpid());
    if result.is_err() {
        for root in lock(&TREE_ROOTS).iter() {
            let _ = kill_process_group(*root, Signal::KILL);
        }
    }
    result
}

/// Kills all processes in the session that `session_leader` created, and their descendants, except this process. The
/// leader may already have exited.
pub fn kill_leftovers(session_leader: Pid) -> io::Result<()> {
    for _ in 0..MAX_KILL_PASSES {
        let table = ps::table(Duration::ZERO)?;
        let members = with_descendants(&table, |entry| is_in_session(entry.pid, session_leader));
        let targets = members.iter().filter(|entry| entry.pid != getpid());
        let killed_count = targets.filter(|entry| kill_process(entry.pid, Signal::KILL).is_ok()).count();
        if killed_count == 0 {
            break;
        }
        std::thread::sleep(KILL_INTERVAL);
    }
    Ok(())
}

fn is_in_session(pid: Pid, session_leader: Pid) -> bool {
    process_ids::session_of(pid) == Some(session_leader)
}

/// Always returns false, because `launchd` reaps orphans at once.
pub fn is_zombie(_pid: i32) -> bool {
    false
}
