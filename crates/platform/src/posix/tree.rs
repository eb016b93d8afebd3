//! Finds the processes of a task without a subreaper. They are its process group, and the groups of its descendants as far as their
//! parents are still alive when the task is inspected. Other processes stay in the agent's session, and are killed when the agent exits.
//! A daemon that starts a session of its own is not found.

use std::collections::{BTreeSet, HashSet};
use std::io;
use std::sync::Mutex;
use std::time::Duration;

use rustix::process::{Pid, Signal, getpgrp, getpid, kill_process, kill_process_group, test_kill_process_group};

use super::ps::{self, Entry};
use crate::sync::lock;

/// Interval and maximum number of passes that kill processes. Each pass finds the children that were forked during the last.
const KILL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_KILL_PASSES: u32 = 200;
/// Maximum age of a memory measurement. All tasks share one.
const MAX_MEASUREMENT_AGE: Duration = Duration::from_millis(100);

/// The roots of all trees, which can be killed even if `ps` fails.
static ROOTS: Mutex<Vec<Pid>> = Mutex::new(Vec::new());

/// The processes of a task.
#[derive(Debug)]
pub struct ProcessTree {
    root: Pid,
    groups: Mutex<HashSet<Pid>>,
}

impl ProcessTree {
    /// `root` leads a process group. The marks are not used, because other processes' environments cannot be read.
    pub fn new(root: Pid, _marks: Vec<Vec<u8>>) -> Self {
        lock(&ROOTS).push(root);
        Self { root, groups: Mutex::new(HashSet::from([root])) }
    }

    /// Returns true if any process is running or waiting for a disk.
    pub fn is_busy(&self) -> bool {
        self.members(Duration::ZERO, |entry| entry.is_busy).is_ok_and(|busy| busy.contains(&true))
    }

    /// Returns the names of the living processes other than the root.
    pub fn names(&self) -> io::Result<BTreeSet<String>> {
        let names = self.members(Duration::ZERO, |entry| (entry.pid != self.root).then(|| entry.name.clone()))?;
        Ok(names.into_iter().flatten().collect())
    }

    /// Returns the resident memory of all processes. Shared memory counts for each of them.
    pub fn resident_bytes(&self) -> io::Result<u64> {
        Ok(self.members(MAX_MEASUREMENT_AGE, |entry| entry.resident_bytes)?.into_iter().sum())
    }

    /// Signals each process once. If `ps` fails, that is still all of the root's group.
    pub fn signal(&self, signal: Signal) {
        let _ = self.members(Duration::ZERO, |_| ());
        lock(&self.groups).iter().for_each(|group| _ = kill_process_group(*group, signal));
    }

    /// Returns true if nothing of the task is alive after the root's exit.
    pub fn is_gone(&self) -> bool {
        // A group also exists while it has zombies, which an init process may be slow to reap.
        self.forget_empty_groups() || self.members(Duration::ZERO, |_| ()).is_ok_and(|members| members.is_empty())
    }

    /// The ID of an empty group can be reused. Returns true if no group is left.
    fn forget_empty_groups(&self) -> bool {
        let mut groups = lock(&self.groups);
        groups.retain(|group| test_kill_process_group(*group).is_ok());
        groups.is_empty()
    }

    /// Adds the groups of all descendants, and returns a property of each process.
    fn members<T>(&self, max_age: Duration, property: impl Fn(&Entry) -> T) -> io::Result<Vec<T>> {
        let table = ps::table(max_age)?;
        self.forget_empty_groups();
        let mut groups = lock(&self.groups);
        let members = with_descendants(&table, |entry| groups.contains(&entry.group));
        groups.extend(members.iter().map(|entry| entry.group).filter(|group| *group != getpgrp()));
        Ok(members.into_iter().map(property).collect())
    }
}

impl Drop for ProcessTree {
    fn drop(&mut self) {
        lock(&ROOTS).retain(|root| *root != self.root);
    }
}

fn with_descendants(table: &[Entry], is_selected: impl Fn(&Entry) -> bool) -> Vec<&Entry> {
    let (mut found, mut others): (Vec<&Entry>, Vec<&Entry>) = table.iter().partition(|entry| is_selected(entry));
    let mut generation = 0;
    while generation < found.len() {
        let parents: HashSet<Pid> = found[generation..].iter().map(|entry| entry.pid).collect();
        generation = found.len();
        found.extend(others.extract_if(.., |entry| entry.parent.is_some_and(|parent| parents.contains(&parent))));
    }
    found
}

/// Returns all processes below one.
pub fn descendants(pid: Pid) -> io::Result<Vec<Pid>> {
    let table = ps::table(Duration::ZERO)?;
    Ok(with_descendants(&table, |entry| entry.parent == Some(pid)).iter().map(|entry| entry.pid).collect())
}

/// Returns the current resident memory of a process, since its maximum is not available, or `None` if it has exited.
pub fn peak_resident_bytes(pid: Pid) -> io::Result<Option<u64>> {
    Ok(ps::table(Duration::ZERO)?.iter().find(|entry| entry.pid == pid).map(|entry| entry.resident_bytes))
}

/// Does nothing: orphans go to the init process.
pub fn adopt_orphans() {}

/// Does nothing: the init process reaps orphans.
pub fn reap_orphans() {}

/// Kills everything that this process has started.
pub fn kill_descendants() -> io::Result<()> {
    let killed = kill_leftovers(getpid());
    if killed.is_err() {
        lock(&ROOTS).iter().for_each(|root| _ = kill_process_group(*root, Signal::KILL));
    }
    killed
}

/// Kills the session that a child leads or has led, and the descendants of its members.
pub fn kill_leftovers(child: Pid) -> io::Result<()> {
    for _ in 0..MAX_KILL_PASSES {
        let table = ps::table(Duration::ZERO)?;
        let members = with_descendants(&table, |entry| is_in_session(entry.pid, child));
        let others = members.iter().filter(|entry| entry.pid != getpid());
        if others.filter(|entry| kill_process(entry.pid, Signal::KILL).is_ok()).count() == 0 {
            break;
        }
        std::thread::sleep(KILL_INTERVAL);
    }
    Ok(())
}

fn is_in_session(pid: Pid, leader: Pid) -> bool {
    #[expect(unsafe_code, reason = "rustix cannot represent the session 0, which processes started by the kernel have")]
    // SAFETY: the call has no preconditions.
    let session = unsafe { libc::getsid(pid.as_raw_pid()) };
    session == leader.as_raw_pid()
}
