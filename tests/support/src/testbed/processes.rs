//! Reads processes and listening sockets from procfs.

use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// The flag `PF_FORKNOEXEC` in `/proc/PID/stat`.
const FORKED_WITHOUT_EXEC: u32 = 0x40;

/// The PID and command line of a running process.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProcessInfo {
    /// The PID in the host's PID namespace, or in the test's namespace for a client process.
    pub pid: u32,
    /// The command-line arguments, starting with the program name.
    pub args: Vec<String>,
    /// If false, the process still has its parent's command line, as a task does while its agent starts it.
    pub has_called_exec: bool,
}

impl ProcessInfo {
    /// Returns the arguments joined by spaces.
    pub fn command_line(&self) -> String {
        self.args.join(" ")
    }
}

/// Lists the processes in a procfs mount, excluding zombies. `filter` receives the procfs directory of each process.
pub(super) fn list(procfs_root: &Path, filter: impl Fn(&Path) -> bool) -> Vec<ProcessInfo> {
    let Ok(entries) = fs::read_dir(procfs_root) else { return Vec::new() };
    let pids = entries.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let mut processes: Vec<ProcessInfo> = pids.filter_map(|pid| read_process(procfs_root, pid, &filter)).collect();
    processes.sort();
    processes
}

fn read_process(procfs_root: &Path, pid: u32, filter: &impl Fn(&Path) -> bool) -> Option<ProcessInfo> {
    let proc_dir = procfs_root.join(pid.to_string());
    if !filter(&proc_dir) || read_stat_fields(&proc_dir)?.starts_with('Z') {
        return None;
    }
    let has_called_exec = has_called_exec(&proc_dir);
    let bytes = fs::read(proc_dir.join("cmdline")).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let mut args: Vec<String> = text.trim_end_matches('\0').split('\0').map(str::to_owned).collect();
    // The command line is empty for a process that is exiting, so fall back to its name.
    if bytes.is_empty() {
        args = vec![fs::read_to_string(proc_dir.join("comm")).ok()?.trim_end().to_owned()];
    }
    Some(ProcessInfo { pid, args, has_called_exec })
}

/// Returns true if a process exists and has called `exec` since it was forked.
///
/// Until then, it has the executable, command line and environment of its parent. Call this before reading any of them,
/// because the process may call `exec` in between.
pub(crate) fn has_called_exec(proc_dir: &Path) -> bool {
    let fields = read_stat_fields(proc_dir).unwrap_or_default();
    let flags = fields.split(' ').nth(6).and_then(|field| field.parse::<u32>().ok());
    flags.is_some_and(|flags| flags & FORKED_WITHOUT_EXEC == 0)
}

/// Returns all descendants of a process in the test's PID namespace.
pub(super) fn descendants_of(ancestor_pid: u32) -> Vec<ProcessInfo> {
    let mut descendants = children_of(ancestor_pid);
    let mut next_index = 0;
    while let Some(process) = descendants.get(next_index) {
        descendants.extend(children_of(process.pid));
        next_index += 1;
    }
    descendants
}

/// Returns the children of a process in the test's PID namespace.
pub(super) fn children_of(parent_pid: u32) -> Vec<ProcessInfo> {
    let is_child = |proc_dir: &Path| {
        let fields = read_stat_fields(proc_dir).unwrap_or_default();
        fields.split(' ').nth(1).and_then(|field| field.parse().ok()) == Some(parent_pid)
    };
    list(Path::new("/proc"), is_child)
}

/// Signals a process in the test's PID namespace. Does nothing if the process has already exited.
pub(super) fn send_signal(process: &ProcessInfo, signal: Signal) {
    if let Some(pid) = Pid::from_raw(process.pid as i32) {
        let _ = kill_process(pid, signal);
    }
}

/// Returns the part of `/proc/PID/stat` after the program name. It starts with the state and the parent PID.
fn read_stat_fields(proc_dir: &Path) -> Option<String> {
    let stat = fs::read_to_string(proc_dir.join("stat")).ok()?;
    let (_, fields) = stat.rsplit_once(") ")?;
    Some(fields.to_owned())
}

/// Returns the listening TCP sockets and unconnected UDP sockets in a process's network namespace. Addresses are in
/// `/proc/net` format, such as `tcp 0101D50A:0016`.
pub(super) fn read_listeners(proc_dir: &Path) -> BTreeSet<String> {
    // `0A` is `TCP_LISTEN`. `07` is `TCP_CLOSE`, the state of an unconnected UDP socket.
    let tables = [("tcp", "0A"), ("tcp6", "0A"), ("udp", "07"), ("udp6", "07")];
    tables.into_iter().flat_map(|(table, state)| read_sockets(proc_dir, table, state)).collect()
}

/// Returns the local address of each socket in `/proc/PID/net/TABLE` whose state is `required_state`.
fn read_sockets(proc_dir: &Path, table: &str, required_state: &str) -> Vec<String> {
    let text = fs::read_to_string(proc_dir.join("net").join(table)).unwrap_or_default();
    let parse_row = |line: &str| {
        let mut fields = line.split_whitespace().skip(1);
        let local_address = fields.next()?;
        let state = fields.nth(1)?;
        (state == required_state).then(|| format!("{table} {local_address}"))
    };
    text.lines().skip(1).filter_map(parse_row).collect()
}
