//! Finds all processes of a task, and ends them. They are its process group, its descendants, and processes that made a session of their
//! own and were re-parented to the agent, which is a subreaper for that. Those are found by titan's values in their environment.

use std::collections::{BTreeSet, HashSet};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::sync::{Once, OnceLock};
use std::time::{Duration, Instant};

use rustix::process::{
    Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group, test_kill_process_group, waitpid,
};

use super::cgroup::TaskCgroup;

/// Time between two looks for what is left of a task.
const LOOK_SPAN: Duration = Duration::from_millis(10);
/// Longest time between these looks, when processes have had time to end: each look goes through all that the agent has started.
const LONGEST_LOOK_SPAN: Duration = Duration::from_millis(200);
/// Most looks for processes that were born while others were ended. Each look finds the children of the last.
const MAX_LOOKS: u32 = 1_000;

/// Time between two looks at a process that is being replaced by another program, and most of them.
const EXEC_LOOK_SPAN: Duration = Duration::from_millis(1);
const MAX_EXEC_LOOKS: u32 = 100;

/// Most names that are told of processes that are left.
const MAX_NAMES: usize = 3;

/// A task's processes.
#[derive(Debug)]
pub(super) struct Tree {
    root: Pid,
    marks: Vec<Vec<u8>>,
    cgroup: Option<TaskCgroup>,
    terminated: Once,
}

impl Tree {
    /// Makes the tree of a process that leads a group.
    pub(super) fn new(root: Pid, marks: Vec<Vec<u8>>, cgroup: Option<TaskCgroup>) -> Self {
        Self { root, marks, cgroup, terminated: Once::new() }
    }

    /// Asks all processes of the task to end. Only the first call sends SIGTERM: a second one would interrupt their cleanup.
    pub(super) fn terminate(&self) {
        self.terminated.call_once(|| self.signal(Signal::TERM));
        // Stopped processes can't end before they go on.
        self.signal(Signal::CONT);
    }

    /// Asks the root alone to end, with that signal. It knows best how to end the others.
    pub(super) fn ask_root(&self, signal: Signal) {
        let _ = kill_process(self.root, signal);
        let _ = kill_process(self.root, Signal::CONT);
    }

    pub(super) fn kill(&self) {
        if let Some(cgroup) = &self.cgroup {
            cgroup.kill();
        }
        self.signal(Signal::KILL);
    }

    /// Returns true if any process of the task computes, or reads or writes a disk.
    pub(super) fn is_busy(&self) -> bool {
        self.members().into_iter().any(|pid| stat_of(pid).is_some_and(|stat| stat.is_busy))
    }

    /// Returns the names of processes that still run after the root's exit, for people.
    pub(super) fn names(&self) -> Option<String> {
        let name = |pid| Some(fs::read_to_string(format!("/proc/{pid}/comm")).ok()?.trim_end().to_owned());
        let left = self.members().into_iter().filter(|pid| *pid != self.root && !is_zombie(*pid));
        let names: BTreeSet<String> = left.filter_map(name).collect();
        let names: Vec<String> = names.into_iter().take(MAX_NAMES).collect();
        (!names.is_empty()).then(|| names.join(", "))
    }

    /// Ends the processes that are left after the root's exit, with SIGTERM first.
    pub(super) fn end_rest(&self, kill_after: Duration) {
        if self.is_gone() {
            return;
        }
        self.terminate();
        let kill_at = Instant::now() + kill_after;
        let mut span = LOOK_SPAN;
        while !self.is_gone() && Instant::now() < kill_at {
            std::thread::sleep(span);
            span = (span * 2).min(LONGEST_LOOK_SPAN);
        }
        for _ in 0..MAX_LOOKS {
            if self.is_gone() {
                return;
            }
            self.kill();
            std::thread::sleep(LOOK_SPAN);
        }
    }

    /// Returns the cgroup that limits the task's memory, if there is one.
    pub(super) fn cgroup(&self) -> Option<&TaskCgroup> {
        self.cgroup.as_ref()
    }

    /// Returns the resident memory of all its processes, in bytes. Shared memory counts for each of them.
    pub(super) fn resident_bytes(&self) -> u64 {
        let page = rustix::param::page_size() as u64;
        let resident = |pid: Pid| -> Option<u64> {
            let statm = fs::read_to_string(format!("/proc/{pid}/statm")).ok()?;
            statm.split_ascii_whitespace().nth(1)?.parse().ok()
        };
        self.members().into_iter().filter_map(resident).sum::<u64>() * page
    }

    /// Signals each process once.
    fn signal(&self, signal: Signal) {
        // Listed first, so that the signal does not hit the commands that a handler of it starts.
        let members = self.members();
        let _ = kill_process_group(self.root, signal);
        for pid in members {
            if stat_of(pid).is_some_and(|stat| stat.group != self.root) {
                let _ = kill_process(pid, signal);
            }
        }
    }

    /// Returns true if nothing of the task runs any more after the root's exit.
    pub(super) fn is_gone(&self) -> bool {
        // Processes that an exited one leaves become ours before its exit is seen. If none of ours lives, there is nothing to look for.
        if own_orphans().into_iter().all(is_zombie) {
            return true;
        }
        // The root is a zombie until it is waited for. So its group exists, even if the root is alone in it. Others in it are orphans, or
        // below one.
        let is_member = |pid| stat_of(pid).is_some_and(|stat| stat.group == self.root && !stat.is_zombie);
        let group_lives = test_kill_process_group(self.root).is_ok() && with_all_below(own_orphans()).any(is_member);
        !group_lives && self.orphans().is_empty()
    }

    /// Returns all processes of the task: the root, its descendants, and marked orphans with theirs.
    fn members(&self) -> HashSet<Pid> {
        let mut roots = self.orphans();
        roots.push(self.root);
        with_all_below(roots).collect()
    }

    fn orphans(&self) -> Vec<Pid> {
        own_orphans().into_iter().filter(|pid| !is_zombie(*pid) && self.has_marks(*pid)).collect()
    }

    fn has_marks(&self, pid: Pid) -> bool {
        let environment = environment_of(pid);
        let variables: BTreeSet<&[u8]> = environment.split(|byte| *byte == 0).collect();
        self.marks.iter().all(|mark| variables.contains(&mark[..]))
    }
}

/// Returns the environment that a process was started with. While a process is replaced by another program, the kernel shows
/// neither that nor its words: it is asked again then.
fn environment_of(pid: Pid) -> Vec<u8> {
    let read = |file: &str| fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
    for _ in 0..MAX_EXEC_LOOKS {
        let environment = read("environ");
        if !environment.is_empty() || is_zombie(pid) {
            return environment;
        }
        // A program that has begun has words. Its environment is empty, or came just now.
        if !read("cmdline").is_empty() {
            return read("environ");
        }
        std::thread::sleep(EXEC_LOOK_SPAN);
    }
    Vec::new()
}

fn parse_pid(text: &str) -> Option<Pid> {
    text.parse().ok().filter(|pid| *pid > 0).and_then(Pid::from_raw)
}

struct Stat {
    is_zombie: bool,
    is_busy: bool,
    group: Pid,
}

fn stat_of(pid: Pid) -> Option<Stat> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = stat.rsplit_once(") ")?.1.split_ascii_whitespace();
    let state = fields.next()?;
    let (is_zombie, is_busy) = (matches!(state, "Z" | "X"), matches!(state, "R" | "D"));
    // A process that is just going has -1 here.
    let group = parse_pid(fields.nth(1)?)?;
    Some(Stat { is_zombie, is_busy, group })
}

fn is_zombie(pid: Pid) -> bool {
    stat_of(pid).is_none_or(|stat| stat.is_zombie)
}

/// Returns the children of a process, of all its threads.
fn children(pid: Pid) -> Vec<Pid> {
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return Vec::new() };
    threads.flatten().flat_map(|thread| pids_in(&thread.path().join("children"))).collect()
}

/// Returns processes that lost their parents and became ours. The kernel gives them to the main thread, which starts none itself.
fn own_orphans() -> Vec<Pid> {
    static FILE: OnceLock<File> = OnceLock::new();
    if FILE.get().is_none()
        && let Ok(file) = File::open(format!("/proc/self/task/{}/children", std::process::id()))
    {
        let _ = FILE.set(file);
    }
    let Some(file) = FILE.get() else { return Vec::new() };
    let (mut text, mut piece) = (Vec::new(), [0; 4 << 10]);
    while let Ok(length @ 1..) = file.read_at(&mut piece, text.len() as u64) {
        text.extend_from_slice(&piece[..length]);
    }
    pids_of(&String::from_utf8_lossy(&text))
}

pub(super) fn pids_in(file: &std::path::Path) -> Vec<Pid> {
    pids_of(&fs::read_to_string(file).unwrap_or_default())
}

fn pids_of(text: &str) -> Vec<Pid> {
    text.split_ascii_whitespace().filter_map(parse_pid).collect()
}

/// Returns these processes and all below them, each before its children.
fn with_all_below(mut left: Vec<Pid>) -> impl Iterator<Item = Pid> {
    std::iter::from_fn(move || {
        let pid = left.pop()?;
        left.extend(children(pid));
        Some(pid)
    })
}

/// Returns all processes below this one.
pub(crate) fn descendants() -> Vec<Pid> {
    with_all_below(children(getpid())).collect()
}

/// Ends everything that the agent has started, when it ends itself. If its watcher still lives, that finds the rest.
pub(crate) fn end_everything() {
    for _ in 0..MAX_LOOKS {
        let living: Vec<Pid> = descendants().into_iter().filter(|pid| !is_zombie(*pid)).collect();
        if living.is_empty() {
            return;
        }
        for pid in living {
            let _ = kill_process(pid, Signal::KILL);
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Reaps orphans that have ended.
pub(crate) fn reap_orphans() {
    for pid in own_orphans().into_iter().filter(|pid| is_zombie(*pid)) {
        let _ = waitpid(Some(pid), WaitOptions::NOHANG);
    }
}
