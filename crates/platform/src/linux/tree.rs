//! Finds the processes of a task in `/proc`. They are its process group, its descendants, and processes that have left both and were
//! re-parented to the agent, which is a subreaper. Those are recognized by the `Tag` of the task, or by marks in their environment.

use std::collections::{BTreeSet, HashSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group, set_child_subreaper, test_kill_process_group,
    wait, waitpid,
};

use super::tag::Tag;

/// Interval and maximum number of passes that kill processes. Each pass finds the children that were forked during the last.
const KILL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_KILL_PASSES: u32 = 1_000;
/// Interval at which the watcher checks for remaining processes.
const LEFTOVER_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum time for a container's monitor to clean up after the container was killed.
const MONITOR_TIMEOUT: Duration = Duration::from_secs(3);

/// Time between two looks at a process that is being replaced by another program, and most of them.
const EXEC_LOOK_SPAN: Duration = Duration::from_millis(1);
const MAX_EXEC_LOOKS: u32 = 100;

/// The processes of a task.
#[derive(Debug)]
pub struct ProcessTree {
    root: Pid,
    marks: Vec<Vec<u8>>,
}

impl ProcessTree {
    /// `root` leads a process group. `marks` are `NAME=value` entries that only this task's environment has together.
    pub fn new(root: Pid, marks: Vec<Vec<u8>>) -> Self {
        Self { root, marks }
    }

    /// Returns true if any process is running or waiting for a disk.
    pub fn is_busy(&self) -> bool {
        self.members().into_iter().any(|pid| stat_of(pid).is_some_and(|stat| stat.is_busy))
    }

    /// Returns the names of the living processes other than the root.
    pub fn names(&self) -> io::Result<BTreeSet<String>> {
        Ok(self.members().into_iter().filter(|pid| *pid != self.root && !is_zombie(*pid)).filter_map(name_of).collect())
    }

    /// Returns the resident memory of all processes. Shared memory counts for each of them.
    pub fn resident_bytes(&self) -> io::Result<u64> {
        let resident_pages = |pid: Pid| -> Option<u64> {
            fs::read_to_string(format!("/proc/{pid}/statm")).ok()?.split_ascii_whitespace().nth(1)?.parse().ok()
        };
        Ok(self.members().into_iter().filter_map(resident_pages).sum::<u64>() * rustix::param::page_size() as u64)
    }

    /// Signals each process once. SIGKILL waits for the monitors of containers: see `kill_all`.
    pub fn signal(&self, signal: Signal) {
        // Listed first, so that the signal does not hit the commands that a handler of it starts.
        let mut members = self.members();
        if signal != Signal::KILL {
            // A client such as `podman run` forwards the signal to its container. Without one, the container gets it from here.
            let monitors = members.iter().copied().filter(|pid| is_container_monitor(*pid)).collect();
            let spared = if is_zombie(self.root) { with_helpers(monitors) } else { with_all_below(monitors).collect() };
            members.retain(|pid| !spared.contains(pid));
        }
        let _ = kill_process_group(self.root, signal);
        let others = members.into_iter().filter(|pid| stat_of(*pid).is_some_and(|stat| stat.group != self.root));
        match signal {
            Signal::KILL => kill_all(others.collect()),
            _ => others.for_each(|pid| _ = kill_process(pid, signal)),
        }
    }

    /// Returns true if nothing of the task runs any more after the root's exit.
    pub fn is_gone(&self) -> bool {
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
        own_orphans()
            .into_iter()
            .filter(|pid| !is_zombie(*pid) && (self.has_tag(*pid) || self.has_marks(*pid)))
            .collect()
    }

    fn has_tag(&self, pid: Pid) -> bool {
        Tag::of(pid).is_some_and(|tag| Tag::of(self.root) == Some(tag))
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
    leads_session: bool,
}

fn stat_of(pid: Pid) -> Option<Stat> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = stat.rsplit_once(") ")?.1.split_ascii_whitespace();
    let state = fields.next()?;
    let is_zombie = matches!(state, "Z" | "X");
    let is_busy = matches!(state, "R" | "D");
    // A process that is just going has -1 here.
    let group = parse_pid(fields.nth(1)?)?;
    let leads_session = fields.next().and_then(parse_pid) == Some(pid);
    Some(Stat { is_zombie, is_busy, group, leads_session })
}

fn name_of(pid: Pid) -> Option<String> {
    Some(fs::read_to_string(format!("/proc/{pid}/comm")).ok()?.trim_end().to_owned())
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
    let mut text = Vec::new();
    let mut piece = [0; 4 << 10];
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

/// Returns all processes below one.
pub fn descendants(pid: Pid) -> io::Result<Vec<Pid>> {
    Ok(with_all_below(children(pid)).collect())
}

/// Returns the maximum resident memory of a process so far, or `None` if it has exited.
pub fn peak_resident_bytes(pid: Pid) -> io::Result<Option<u64>> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    Ok(super::machine::kib_field(&status, "VmHWM:"))
}

/// Makes this process the parent of its descendants whose own parent exits.
pub fn adopt_orphans() {
    let _ = set_child_subreaper(Some(getpid()));
}

/// Reaps adopted processes that have exited.
pub fn reap_orphans() {
    for pid in own_orphans().into_iter().filter(|pid| is_zombie(*pid)) {
        let _ = waitpid(Some(pid), WaitOptions::NOHANG);
    }
}

/// Kills processes. The monitors of containers and their helpers come last, once they have had time to exit by themselves. If they
/// are killed together with the container, nothing records its exit or removes it.
fn kill_all(processes: Vec<Pid>) {
    let mut monitors: Vec<Pid> = processes.iter().copied().filter(|pid| is_container_monitor(*pid)).collect();
    let spared = with_helpers(monitors.clone());
    processes.into_iter().filter(|pid| !spared.contains(pid)).for_each(|pid| _ = kill_process(pid, Signal::KILL));
    let deadline = Instant::now() + MONITOR_TIMEOUT;
    while !monitors.is_empty() && Instant::now() < deadline {
        std::thread::sleep(LEFTOVER_INTERVAL);
        monitors.retain(|pid| !is_zombie(*pid));
    }
    with_all_below(monitors).for_each(|pid| _ = kill_process(pid, Signal::KILL));
}

/// Returns true for Podman's `conmon`. Only its name identifies it while it removes a container that has exited.
fn is_container_monitor(pid: Pid) -> bool {
    name_of(pid).is_some_and(|name| name == "conmon") && stat_of(pid).is_some_and(|stat| stat.leads_session)
}

/// Returns the monitors and their descendants outside the containers, such as `podman container cleanup`.
fn with_helpers(monitors: Vec<Pid>) -> HashSet<Pid> {
    let namespace = |pid: Pid| fs::read_link(format!("/proc/{pid}/ns/mnt")).ok();
    let in_same_namespace = |monitor: Pid| {
        let own = namespace(monitor);
        with_all_below(vec![monitor]).filter(move |pid| namespace(*pid) == own)
    };
    monitors.into_iter().flat_map(in_same_namespace).collect()
}

/// Kills everything that this process has started.
pub fn kill_descendants() -> io::Result<()> {
    for _ in 0..MAX_KILL_PASSES {
        let living: Vec<Pid> = descendants(getpid())?.into_iter().filter(|pid| !is_zombie(*pid)).collect();
        if living.is_empty() {
            break;
        }
        kill_all(living);
        std::thread::sleep(KILL_INTERVAL);
    }
    Ok(())
}

/// Kills and reaps everything that an exited child has left. Requires [`adopt_orphans`] before the child was started.
pub fn kill_leftovers(_child: Pid) -> io::Result<()> {
    for _ in 0..MAX_KILL_PASSES {
        kill_all(descendants(getpid())?);
        // This must not block: a process that was forked meanwhile is killed only by the next pass.
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some(_)) | Err(Errno::INTR) => {}
                Ok(None) => break,
                Err(_) => return Ok(()),
            }
        }
        std::thread::sleep(LEFTOVER_INTERVAL);
    }
    Err(io::Error::other("they did not exit after SIGKILL"))
}
