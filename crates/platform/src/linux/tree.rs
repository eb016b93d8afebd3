//! Finds and signals the processes of a task, using `/proc`.
//!
//! A task consists of its process group, its descendants, and its orphans. An orphan is re-parented to the agent, which
//! is a subreaper. The agent matches an orphan to its task by the inherited `TaskTag` or by marker variables in its
//! environment.

use std::collections::{BTreeSet, HashSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group, set_child_subreaper, test_kill_process_group,
    wait, waitpid,
};

use super::memory;
use super::tag::TaskTag;
use crate::sync::lock;

/// Delay between kill passes. Each pass finds the children that were forked during the previous pass.
const KILL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_KILL_PASSES: u32 = 1_000;
/// Polling interval while waiting for killed processes to exit.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum time for a container monitor (`conmon`) to clean up after its container was killed.
const MONITOR_EXIT_TIMEOUT: Duration = Duration::from_secs(3);

/// Polling interval while waiting for a process to complete an `exec`.
const EXEC_POLL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_EXEC_POLLS: u32 = 100;

/// The root process of every [`ProcessTree`].
static TREE_ROOTS: Mutex<Vec<Pid>> = Mutex::new(Vec::new());

/// The processes of a task.
#[derive(Debug)]
pub struct ProcessTree {
    /// The process that was spawned for the task. Its pid is also the ID of the task's process group.
    root: Pid,
    /// The `NAME=value` environment entries that together identify the processes of this task.
    env_markers: Vec<Vec<u8>>,
}

impl ProcessTree {
    /// Creates the tree for `root`, which must be a process group leader.
    ///
    /// `env_markers` are `NAME=value` entries. Any orphan that has all of them in its environment is attributed to this
    /// task, so the combination must be unique to the task.
    pub fn new(root: Pid, env_markers: Vec<Vec<u8>>) -> Self {
        lock(&TREE_ROOTS).push(root);
        Self { root, env_markers }
    }

    /// Returns true if any process is running or waiting for disk I/O.
    pub fn is_busy(&self) -> bool {
        self.members().into_iter().any(|pid| read_stat(pid).is_some_and(|stat| stat.is_busy))
    }

    /// Returns the names of all live processes except the root.
    pub fn process_names(&self) -> io::Result<BTreeSet<String>> {
        Ok(self.members().into_iter().filter(|pid| *pid != self.root && !is_dead(*pid)).filter_map(read_name).collect())
    }

    /// Returns the memory that the processes use, if it exceeds `limit_bytes`. Pages that they share count once.
    pub fn memory_above(&self, limit_bytes: u64) -> io::Result<Option<u64>> {
        let members = self.members();
        // The total RSS is an upper limit, and much cheaper to read.
        if members.iter().copied().map(memory::resident_bytes).sum::<u64>() <= limit_bytes {
            return Ok(None);
        }
        let has_own_memory = |pid: &Pid| {
            let parent = read_stat(*pid).and_then(|stat| stat.parent);
            !parent.is_some_and(|parent| memory::share_address_space(parent, *pid))
        };
        let used_bytes = memory::total_proportional_bytes(members.into_iter().filter(has_own_memory));
        Ok((used_bytes > limit_bytes).then_some(used_bytes))
    }

    /// Sends `signal` to each process once. For SIGKILL, this also waits for container monitors (Podman's `conmon`) to
    /// exit (see `kill_all`).
    pub fn signal(&self, signal: Signal) {
        // List the processes before signaling, so that commands started by a signal handler are not signaled.
        let mut members = self.members();
        if signal != Signal::KILL {
            // While the root is alive, a client such as `podman run` forwards the signal to its container, so skip the
            // container. Once the root has exited, signal the container directly. The monitors are skipped in both
            // cases.
            let monitors = members.iter().copied().filter(|pid| is_container_monitor(*pid)).collect();
            let excluded =
                if is_dead(self.root) { monitors_with_helpers(monitors) } else { with_descendants(monitors).collect() };
            members.retain(|pid| !excluded.contains(pid));
        }
        let _ = kill_process_group(self.root, signal);
        let outside_group =
            members.into_iter().filter(|pid| read_stat(*pid).is_some_and(|stat| stat.process_group != self.root));
        match signal {
            Signal::KILL => kill_all(outside_group.collect()),
            _ => {
                for pid in outside_group {
                    let _ = kill_process(pid, signal);
                }
            }
        }
    }

    /// Returns true if all processes of the task have exited. Call this only after the root has exited.
    pub fn has_exited(&self) -> bool {
        // Fast path: the children of a process are re-parented to the agent before its exit is reported. If the agent
        // has no live orphans, no process of the task remains.
        if adopted_orphans().into_iter().all(is_dead) {
            return true;
        }
        // The root stays a zombie until it is reaped, so the group can exist without a live member. Any live member
        // must be an orphan or a descendant of one.
        let is_live_group_member =
            |pid| read_stat(pid).is_some_and(|stat| stat.process_group == self.root && !stat.is_zombie);
        let is_group_alive =
            test_kill_process_group(self.root).is_ok() && with_descendants(adopted_orphans()).any(is_live_group_member);
        !is_group_alive && self.task_orphans().is_empty()
    }

    /// Returns all processes of the task: the root, the task's orphans, and the descendants of both.
    pub(super) fn members(&self) -> HashSet<Pid> {
        let mut subtree_roots = self.task_orphans();
        subtree_roots.push(self.root);
        with_descendants(subtree_roots).collect()
    }

    /// Returns the live orphans that belong to this task.
    fn task_orphans(&self) -> Vec<Pid> {
        adopted_orphans()
            .into_iter()
            .filter(|pid| !is_dead(*pid) && (self.has_tag(*pid) || self.has_env_markers(*pid)))
            .collect()
    }

    /// Returns true if a process has the same [`TaskTag`] as the root.
    fn has_tag(&self, pid: Pid) -> bool {
        TaskTag::of_process(pid).is_some_and(|tag| TaskTag::of_process(self.root) == Some(tag))
    }

    fn has_env_markers(&self, pid: Pid) -> bool {
        let environment = read_environment(pid);
        let variables: BTreeSet<&[u8]> = environment.split(|byte| *byte == 0).collect();
        self.env_markers.iter().all(|marker| variables.contains(&marker[..]))
    }
}

impl Drop for ProcessTree {
    fn drop(&mut self) {
        lock(&TREE_ROOTS).retain(|root| *root != self.root);
    }
}

/// Returns the environment that a process was started with.
///
/// During `exec`, the kernel reports both the environment and the command line as empty, so this function retries.
fn read_environment(pid: Pid) -> Vec<u8> {
    let read = |file: &str| fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
    for _ in 0..MAX_EXEC_POLLS {
        let environment = read("environ");
        if !environment.is_empty() || is_dead(pid) {
            return environment;
        }
        // A non-empty command line means that `exec` has completed. Read the environment again, because `exec` may have
        // completed after the first read.
        if !read("cmdline").is_empty() {
            return read("environ");
        }
        std::thread::sleep(EXEC_POLL_INTERVAL);
    }
    Vec::new()
}

pub(super) fn parse_pid(text: &str) -> Option<Pid> {
    text.parse().ok().filter(|pid| *pid > 0).and_then(Pid::from_raw)
}

/// The relevant fields of `/proc/PID/stat`.
struct ProcStat {
    is_zombie: bool,
    /// Whether the process is running or waiting for disk I/O.
    is_busy: bool,
    parent: Option<Pid>,
    process_group: Pid,
    is_session_leader: bool,
}

fn read_stat(pid: Pid) -> Option<ProcStat> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The fields after the parenthesized process name are the state, parent, process group and session.
    let mut fields = stat.rsplit_once(") ")?.1.split_ascii_whitespace();
    let state = fields.next()?;
    let is_zombie = matches!(state, "Z" | "X");
    let is_busy = matches!(state, "R" | "D");
    let parent = parse_pid(fields.next()?);
    // The group is -1 while a process is being torn down.
    let process_group = parse_pid(fields.next()?)?;
    let is_session_leader = fields.next().and_then(parse_pid) == Some(pid);
    Some(ProcStat { is_zombie, is_busy, parent, process_group, is_session_leader })
}

fn read_name(pid: Pid) -> Option<String> {
    Some(fs::read_to_string(format!("/proc/{pid}/comm")).ok()?.trim_end().to_owned())
}

/// Returns true if a process has exited, and has not been reaped yet.
pub fn is_zombie(pid: i32) -> bool {
    Pid::from_raw(pid.max(0)).and_then(read_stat).is_some_and(|stat| stat.is_zombie)
}

/// Returns true if a process is a zombie or no longer exists.
fn is_dead(pid: Pid) -> bool {
    read_stat(pid).is_none_or(|stat| stat.is_zombie)
}

/// Returns the children of all threads of a process.
fn children(pid: Pid) -> Vec<Pid> {
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return Vec::new() };
    threads.flatten().flat_map(|thread| read_pids(&thread.path().join("children"))).collect()
}

/// Returns the orphans that were re-parented to this process.
///
/// The kernel makes them children of the main thread, which spawns no processes of its own. It does the same with a
/// root that outlives the thread that spawned it. Such a root is no orphan, because its owner still waits for it.
fn adopted_orphans() -> Vec<Pid> {
    static CHILDREN_FILE: OnceLock<File> = OnceLock::new();
    if CHILDREN_FILE.get().is_none()
        && let Ok(file) = File::open(format!("/proc/self/task/{}/children", std::process::id()))
    {
        let _ = CHILDREN_FILE.set(file);
    }
    let Some(file) = CHILDREN_FILE.get() else { return Vec::new() };
    let mut text = Vec::new();
    let mut buffer = [0; 4 << 10];
    while let Ok(length @ 1..) = file.read_at(&mut buffer, text.len() as u64) {
        text.extend_from_slice(&buffer[..length]);
    }
    let mut orphans = parse_pids(&String::from_utf8_lossy(&text));
    orphans.retain(|pid| !lock(&TREE_ROOTS).contains(pid));
    orphans
}

pub(super) fn read_pids(file: &std::path::Path) -> Vec<Pid> {
    parse_pids(&fs::read_to_string(file).unwrap_or_default())
}

fn parse_pids(text: &str) -> Vec<Pid> {
    text.split_ascii_whitespace().filter_map(parse_pid).collect()
}

/// Iterates over the given processes and their descendants, parents first.
fn with_descendants(mut pending_pids: Vec<Pid>) -> impl Iterator<Item = Pid> {
    std::iter::from_fn(move || {
        let pid = pending_pids.pop()?;
        pending_pids.extend(children(pid));
        Some(pid)
    })
}

/// Returns all descendants of a process.
pub fn descendants(pid: Pid) -> io::Result<Vec<Pid>> {
    Ok(with_descendants(children(pid)).collect())
}

/// Returns the peak resident memory of a process, or `None` if it has exited.
pub fn peak_resident_bytes(pid: Pid) -> io::Result<Option<u64>> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    Ok(super::machine::parse_kib_field(&status, "VmHWM:"))
}

/// Makes this process a subreaper, so that its orphaned descendants are re-parented to it.
pub fn become_subreaper() {
    let _ = set_child_subreaper(Some(getpid()));
}

/// Returns the other processes of this user that have `args` as consecutive arguments.
pub fn processes_with_args(args: &[&str]) -> Vec<Pid> {
    use std::os::unix::fs::MetadataExt;

    let wanted = format!("\0{}\0", args.join("\0"));
    let uid = rustix::process::geteuid().as_raw();
    // A process that exits during the scan cannot be read, and does not count.
    let pid_if_wanted = |entry: std::fs::DirEntry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        if pid == getpid() || entry.metadata().ok()?.uid() != uid {
            return None;
        }
        let command_line = std::fs::read(entry.path().join("cmdline")).ok()?;
        String::from_utf8_lossy(&command_line).contains(&wanted).then_some(pid)
    };
    std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(pid_if_wanted).collect()
}

/// Reaps adopted processes that have exited.
pub fn reap_orphans() {
    for pid in adopted_orphans().into_iter().filter(|pid| is_dead(*pid)) {
        let _ = waitpid(Some(pid), WaitOptions::NOHANG);
    }
}

/// Kills processes with SIGKILL.
///
/// Container monitors and their helpers first get up to [`MONITOR_EXIT_TIMEOUT`] to exit on their own. If they were
/// killed together with the container, nothing would record its exit or remove it.
fn kill_all(processes: Vec<Pid>) {
    let mut monitors: Vec<Pid> = processes.iter().copied().filter(|pid| is_container_monitor(*pid)).collect();
    let excluded = monitors_with_helpers(monitors.clone());
    for pid in processes.into_iter().filter(|pid| !excluded.contains(pid)) {
        let _ = kill_process(pid, Signal::KILL);
    }
    let deadline = Instant::now() + MONITOR_EXIT_TIMEOUT;
    while !monitors.is_empty() && Instant::now() < deadline {
        std::thread::sleep(EXIT_POLL_INTERVAL);
        monitors.retain(|pid| !is_dead(*pid));
    }
    for pid in with_descendants(monitors) {
        let _ = kill_process(pid, Signal::KILL);
    }
}

/// Returns true for Podman's `conmon`. The check uses the process name, because nothing else identifies `conmon` while
/// it removes an exited container.
fn is_container_monitor(pid: Pid) -> bool {
    read_name(pid).is_some_and(|name| name == "conmon") && read_stat(pid).is_some_and(|stat| stat.is_session_leader)
}

/// Returns the monitors and their helpers: the descendants that run outside the container, such as
/// `podman container cleanup`.
fn monitors_with_helpers(monitors: Vec<Pid>) -> HashSet<Pid> {
    let mount_namespace = |pid: Pid| fs::read_link(format!("/proc/{pid}/ns/mnt")).ok();
    let in_same_namespace = |monitor: Pid| {
        let monitor_namespace = mount_namespace(monitor);
        with_descendants(vec![monitor]).filter(move |pid| mount_namespace(*pid) == monitor_namespace)
    };
    monitors.into_iter().flat_map(in_same_namespace).collect()
}

/// Kills all descendants of this process.
pub fn kill_descendants() -> io::Result<()> {
    for _ in 0..MAX_KILL_PASSES {
        let live_pids: Vec<Pid> = descendants(getpid())?.into_iter().filter(|pid| !is_dead(*pid)).collect();
        if live_pids.is_empty() {
            break;
        }
        kill_all(live_pids);
        std::thread::sleep(KILL_INTERVAL);
    }
    Ok(())
}

/// Kills and reaps the processes that an exited child left behind.
///
/// [`become_subreaper`] must have been called before the child was spawned. The leftover processes are then descendants
/// of this process, so the child's pid is not needed.
pub fn kill_leftovers(_child: Pid) -> io::Result<()> {
    for _ in 0..MAX_KILL_PASSES {
        kill_all(descendants(getpid())?);
        // Do not block: a process that was forked after the list was taken stays alive until the next pass.
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some(_)) | Err(Errno::INTR) => {}
                // The remaining children have not exited yet.
                Ok(None) => break,
                // No children remain (`ECHILD`).
                Err(_) => return Ok(()),
            }
        }
        std::thread::sleep(EXIT_POLL_INTERVAL);
    }
    Err(io::Error::other("they did not exit after SIGKILL"))
}
