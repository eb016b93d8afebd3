//! Enforces task memory limits with cgroup v2.
//!
//! Each task that requests memory gets its own cgroup. This requires a parent cgroup that is delegated to the user and
//! contains only the agent. If the agent does not run in such a cgroup, it requests one from systemd, in the form of a
//! scope unit.
//!
//! All cgroup names start with `titan-` and the agent's ID, so that the watcher (the agent's parent process) can remove
//! them if the agent is killed.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, getpid, getppid, getuid};

use super::tree;
use crate::OomScope;

/// Maximum time for systemd to create a scope and move the agent into it.
const SCOPE_START_TIMEOUT: Duration = Duration::from_secs(5);
/// Polling interval while waiting for a scope to become active or for a cgroup to become empty.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum time to wait for killed processes to exit when removing their cgroup.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(2);

/// A cgroup in which the agent can create a child cgroup for each task.
#[derive(Debug)]
pub struct DelegatedCgroup {
    dir: PathBuf,
    agent_id: String,
}

impl DelegatedCgroup {
    /// Takes over the agent's current cgroup, or else a new systemd scope, and moves the agent into a leaf cgroup below
    /// it.
    ///
    /// Returns `None` if this user cannot set memory limits.
    pub fn acquire(agent_id: &str) -> Option<Self> {
        let mount_point = v2_mount_point()?;
        if !has_memory_controller(&mount_point.join("cgroup.controllers")) {
            return None;
        }
        let from_dir = |dir| Self { dir, agent_id: agent_id.to_owned() };
        let try_acquire = |dir: PathBuf| Some(from_dir(dir)).filter(|cgroup| cgroup.enable_memory_controller().is_ok());
        try_acquire(current_cgroup(&mount_point)?).or_else(|| {
            request_systemd_scope(agent_id)?;
            try_acquire(current_cgroup(&mount_point)?)
        })
    }

    /// Enables the memory controller for child cgroups.
    ///
    /// A cgroup that enables controllers for its children cannot contain processes, so the agent first moves into a
    /// leaf.
    fn enable_memory_controller(&self) -> io::Result<()> {
        let leaf = self.child_path("agent");
        fs::create_dir(&leaf)?;
        let result =
            self.move_processes_to(&leaf).and_then(|()| fs::write(self.dir.join("cgroup.subtree_control"), "+memory"));
        if result.is_err() {
            let _ = remove_leaf(&self.dir, &leaf);
        }
        result
    }

    /// Moves all processes of the delegated cgroup into `leaf`. Fails if any of them is unrelated to the agent.
    fn move_processes_to(&self, leaf: &Path) -> io::Result<()> {
        // Only the root cgroup has no `cgroup.type`. It may contain both processes and child cgroups, so nothing has to
        // move.
        if !self.dir.join("cgroup.type").exists() {
            return Ok(());
        }
        let watcher = getppid().ok_or(io::ErrorKind::NotFound)?;
        let belongs_to_agent = |pid: &Pid| {
            *pid == watcher
                || *pid == getpid()
                || tree::descendants(getpid()).is_ok_and(|descendants| descendants.contains(pid))
        };
        let members = tree::read_pids(&self.dir.join("cgroup.procs"));
        if !members.iter().all(belongs_to_agent) {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        for pid in members {
            move_process(leaf, pid)?;
        }
        Ok(())
    }

    /// Creates the cgroup for one attempt (execution) of a task, with a memory limit of `memory_bytes`.
    pub fn create_task_cgroup(&self, attempt_id: &str, memory_bytes: u64) -> io::Result<TaskCgroup> {
        let cgroup = TaskCgroup { dir: self.child_path(attempt_id) };
        fs::create_dir(&cgroup.dir)?;
        fs::write(cgroup.dir.join("memory.max"), memory_bytes.to_string())?;
        // Disable swap, so that the limit cannot be bypassed by swapping, and make the OOM killer kill the whole task
        // instead of only its largest process. These files are missing on older kernels and on kernels without swap
        // support.
        for (name, value) in [("memory.swap.max", "0"), ("memory.oom.group", "1")] {
            let _ = fs::write(cgroup.dir.join(name), value);
        }
        Ok(cgroup)
    }

    fn child_path(&self, suffix: &str) -> PathBuf {
        self.dir.join(format!("{}{suffix}", name_prefix(&self.agent_id)))
    }
}

/// The cgroup of one task. Dropping it kills the remaining processes and removes the cgroup.
#[derive(Debug)]
pub struct TaskCgroup {
    dir: PathBuf,
}

impl TaskCgroup {
    /// Opens `cgroup.procs` for writing. A process joins the cgroup by writing `0` to this file, and its children
    /// inherit the membership.
    pub fn open_procs(&self) -> io::Result<File> {
        File::options().write(true).open(self.dir.join("cgroup.procs"))
    }

    /// Returns whether the task itself or the machine ran out of memory, or `None` if the OOM killer has not killed any
    /// process of this task.
    pub fn oom_scope(&self) -> Option<OomScope> {
        parse_oom_scope(&fs::read_to_string(self.dir.join("memory.events")).unwrap_or_default())
    }

    /// Kills all processes in the cgroup.
    pub fn kill(&self) {
        kill_cgroup(&self.dir);
    }
}

/// Parses the contents of `memory.events`.
///
/// `oom_kill` counts the processes in the cgroup that any OOM killer has killed. `oom` counts only the times that the
/// cgroup ran out of memory under its own limit.
fn parse_oom_scope(events: &str) -> Option<OomScope> {
    let is_nonzero = |name: &str| {
        let count = events.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        count.is_some_and(|count| count != "0")
    };
    is_nonzero("oom_kill").then(|| if is_nonzero("oom") { OomScope::Task } else { OomScope::Machine })
}

impl Drop for TaskCgroup {
    fn drop(&mut self) {
        remove_cgroup(&self.dir);
    }
}

/// Removes the cgroups that an agent created. The watcher calls this after the agent has exited.
pub fn clean_up(agent_id: &str) {
    let Some(current_dir) = v2_mount_point().and_then(|mount_point| current_cgroup(&mount_point)) else { return };
    let prefix = name_prefix(agent_id);
    let has_prefix = |path: &Path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&prefix));
    // The watcher runs either in the agent's leaf cgroup, or directly in the cgroup that the agent tries to take over.
    let delegated_dir =
        if has_prefix(&current_dir) { current_dir.parent().unwrap_or(&current_dir) } else { &current_dir };
    let agent_cgroups: Vec<PathBuf> = fs::read_dir(delegated_dir)
        .map(|entries| entries.flatten().map(|entry| entry.path()).filter(|path| has_prefix(path)).collect())
        .unwrap_or_default();
    for dir in agent_cgroups.iter().filter(|dir| **dir != current_dir) {
        remove_cgroup(dir);
    }
    if delegated_dir != current_dir {
        let _ = remove_leaf(delegated_dir, &current_dir);
    }
}

/// Reverts [`DelegatedCgroup::enable_memory_controller`]: disables the controller, moves the processes from `leaf` back
/// to `delegated_dir`, and removes `leaf`.
fn remove_leaf(delegated_dir: &Path, leaf: &Path) -> io::Result<()> {
    let _ = fs::write(delegated_dir.join("cgroup.subtree_control"), "-memory");
    for pid in tree::read_pids(&leaf.join("cgroup.procs")) {
        move_process(delegated_dir, pid)?;
    }
    fs::remove_dir(leaf)
}

fn move_process(dir: &Path, pid: Pid) -> io::Result<()> {
    fs::write(dir.join("cgroup.procs"), pid.to_string())
}

fn kill_cgroup(dir: &Path) {
    let _ = fs::write(dir.join("cgroup.kill"), "1");
}

/// Removes a cgroup. While it still contains processes, kills them and retries for up to [`REMOVE_TIMEOUT`].
fn remove_cgroup(dir: &Path) {
    let deadline = Instant::now() + REMOVE_TIMEOUT;
    while fs::remove_dir(dir).is_err_and(|error| error.kind() == io::ErrorKind::ResourceBusy)
        && Instant::now() < deadline
    {
        kill_cgroup(dir);
        thread::sleep(POLL_INTERVAL);
    }
}

fn name_prefix(agent_id: &str) -> String {
    format!("titan-{agent_id}.")
}

/// Returns the mount point of the cgroup v2 hierarchy.
fn v2_mount_point() -> Option<PathBuf> {
    parse_v2_mount_point(&fs::read_to_string("/proc/self/mountinfo").ok()?)
}

/// Finds the cgroup v2 mount point in the contents of `/proc/self/mountinfo`. The mount point is the fifth field of a
/// line, and the file system type follows the `-` separator.
fn parse_v2_mount_point(mounts: &str) -> Option<PathBuf> {
    let line = mounts.lines().find(|line| line.contains(" - cgroup2 "))?;
    line.split(' ').nth(4).map(PathBuf::from)
}

/// Returns the directory of this process's cgroup.
fn current_cgroup(mount_point: &Path) -> Option<PathBuf> {
    let membership = fs::read_to_string("/proc/self/cgroup").ok()?;
    let path = membership.lines().find_map(|line| line.strip_prefix("0::/"))?;
    Some(mount_point.join(path)).filter(|dir| dir.is_dir())
}

fn has_memory_controller(controllers_file: &Path) -> bool {
    fs::read_to_string(controllers_file).is_ok_and(|names| names.split_ascii_whitespace().any(|name| name == "memory"))
}

/// Asks systemd to move the agent into a new delegated scope, and waits until the scope is active. Returns `None` on
/// failure.
///
/// The watcher is not moved, because it may be the last process of the login session. The watcher keeps the session
/// open, which keeps the user's systemd instance and this scope alive.
fn request_systemd_scope(agent_id: &str) -> Option<()> {
    let unit = format!("titan-{agent_id}.scope");
    // Only root may create scopes in the system instance of systemd.
    let bus_flags = if getuid().is_root() { &["--user", "--system"][..] } else { &["--user"] };
    let bus_flag = bus_flags.iter().find(|bus_flag| start_scope(bus_flag, &unit))?;
    let deadline = Instant::now() + SCOPE_START_TIMEOUT;
    // systemd may still be moving the agent until the scope is active. If the agent entered its leaf cgroup before
    // that, systemd would move it back.
    while !run_quietly(Command::new("systemctl").args([bus_flag, "--quiet", "is-active", &unit])) {
        if Instant::now() > deadline {
            return None;
        }
        thread::sleep(POLL_INTERVAL);
    }
    Some(())
}

/// Creates the scope `unit` around this process through D-Bus, and returns true on success. `bus_flag` selects the user
/// or system instance of systemd.
fn start_scope(bus_flag: &str, unit: &str) -> bool {
    let systemd_manager = ["org.freedesktop.systemd1", "/org/freedesktop/systemd1", "org.freedesktop.systemd1.Manager"];
    let mut busctl = Command::new("busctl");
    busctl
        .args([bus_flag, "--quiet", "--timeout=5", "call"])
        .args(systemd_manager)
        .args(["StartTransientUnit", "ssa(sv)a(sa(sv))"]);
    // The arguments are the unit name, the job mode, three properties (each a name, a type and a value), and an empty
    // list of auxiliary units.
    busctl.args([unit, "fail", "3", "PIDs", "au", "1", &getpid().to_string()]);
    busctl.args(["Delegate", "b", "1", "CollectMode", "s", "inactive-or-failed", "0"]);
    run_quietly(&mut busctl)
}

/// Runs a systemd client command with its output discarded, and returns true if it succeeds.
fn run_quietly(command: &mut Command) -> bool {
    if std::env::var_os("XDG_RUNTIME_DIR").is_none() {
        command.env("XDG_RUNTIME_DIR", format!("/run/user/{}", getuid().as_raw()));
    }
    let status = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_v2_mount_in_unified_and_hybrid_layouts() {
        let v2_only = "25 30 0:23 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw\n";
        assert_eq!(parse_v2_mount_point(v2_only), Some("/sys/fs/cgroup".into()));
        let hybrid = "33 24 0:27 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
                      42 24 0:36 / /sys/fs/cgroup/unified rw - cgroup2 none rw\n";
        assert_eq!(parse_v2_mount_point(hybrid), Some("/sys/fs/cgroup/unified".into()));
        assert_eq!(parse_v2_mount_point("33 24 0:27 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n"), None);
    }

    #[test]
    fn distinguishes_task_oom_from_machine_oom() {
        let events =
            |oom, oom_kill| format!("low 0\nhigh 0\nmax 12\noom {oom}\noom_kill {oom_kill}\noom_group_kill 1\n");
        assert_eq!(parse_oom_scope(&events(0, 0)), None);
        assert_eq!(parse_oom_scope(&events(2, 0)), None, "the limit was reached, but no process was killed");
        assert_eq!(parse_oom_scope(&events(1, 3)), Some(OomScope::Task));
        assert_eq!(parse_oom_scope(&events(0, 3)), Some(OomScope::Machine));
        assert_eq!(parse_oom_scope(""), None);
    }
}
