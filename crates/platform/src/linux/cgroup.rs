//! Memory limits that the kernel enforces: a cgroup (version 2) for each task that asked for memory, where this user may make them. That
//! is possible in a cgroup that was delegated and holds the agent alone; the user's systemd makes one when it is asked. The cgroups' names
//! begin with titan's and the agent's own, so that the watcher can clean up after an agent that was killed.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, getpid, getppid, getuid};

use super::tree;
use crate::Exhausted;

/// Longest time for systemd to make a scope and to move the agent there.
const SCOPE_SPAN: Duration = Duration::from_secs(5);
/// Time between two looks whether the agent was moved, or whether the processes of a cgroup are gone.
const LOOK_SPAN: Duration = Duration::from_millis(10);
/// Longest time for killed processes to leave their cgroup.
const LEAVE_SPAN: Duration = Duration::from_secs(2);

/// A cgroup that is divided among tasks.
#[derive(Debug)]
pub struct Cgroups {
    base: PathBuf,
    word: String,
}

impl Cgroups {
    /// Finds such a cgroup, or has one made, and moves the agent to a leaf of it. None: this user may not limit memory.
    pub fn find(word: &str) -> Option<Self> {
        let root = mount()?;
        if !has_memory(&root.join("cgroup.controllers")) {
            return None;
        }
        let here = |base| Self { base, word: word.to_owned() };
        let divided = |base: PathBuf| Some(here(base)).filter(|cgroups| cgroups.divide().is_ok());
        divided(own(&root)?).or_else(|| {
            ask_for_scope(word)?;
            divided(own(&root)?)
        })
    }

    /// Hands the memory controller on to the cgroups below. Only leaves may hold processes then, so the agent goes to one.
    fn divide(&self) -> io::Result<()> {
        let leaf = self.named("agent");
        fs::create_dir(&leaf)?;
        let handed_on =
            self.move_to(&leaf).and_then(|()| fs::write(self.base.join("cgroup.subtree_control"), "+memory"));
        if handed_on.is_err() {
            let _ = leave(&self.base, &leaf);
        }
        handed_on
    }

    fn move_to(&self, leaf: &Path) -> io::Result<()> {
        // The root of all cgroups may hold processes beside its children.
        if !self.base.join("cgroup.type").exists() {
            return Ok(());
        }
        let watcher = getppid().ok_or(io::ErrorKind::NotFound)?;
        let is_ours = |pid: &Pid| {
            *pid == watcher || *pid == getpid() || tree::descendants(getpid()).is_ok_and(|all| all.contains(pid))
        };
        let inside = tree::pids_in(&self.base.join("cgroup.procs"));
        if !inside.iter().all(is_ours) {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        inside.into_iter().try_for_each(|pid| enter(leaf, pid))
    }

    /// Makes a cgroup for an attempt with that much memory.
    pub fn make(&self, attempt: &str, memory_bytes: u64) -> io::Result<TaskCgroup> {
        let made = TaskCgroup { folder: self.named(attempt) };
        fs::create_dir(&made.folder)?;
        fs::write(made.folder.join("memory.max"), memory_bytes.to_string())?;
        // Memory that a task asked for may not come from a disk, so there is no swap. When memory ends, the kernel kills the whole task,
        // not only its largest process. Older kernels and those without swap lack these files.
        for (name, value) in [("memory.swap.max", "0"), ("memory.oom.group", "1")] {
            let _ = fs::write(made.folder.join(name), value);
        }
        Ok(made)
    }

    fn named(&self, rest: &str) -> PathBuf {
        self.base.join(format!("{}{rest}", prefix(&self.word)))
    }
}

/// Cgroup of one task.
#[derive(Debug)]
pub struct TaskCgroup {
    folder: PathBuf,
}

impl TaskCgroup {
    /// Opens its `cgroup.procs` for writing. A process that writes `0` there belongs to the cgroup, and so does everything that it starts.
    pub fn procs(&self) -> io::Result<File> {
        File::options().write(true).open(self.folder.join("cgroup.procs"))
    }

    /// Tells whose memory had ended when the kernel killed something of the task. None: it has killed nothing.
    pub fn ended_for(&self) -> Option<Exhausted> {
        exhausted(&fs::read_to_string(self.folder.join("memory.events")).unwrap_or_default())
    }

    /// Kills all processes in the cgroup.
    pub fn kill(&self) {
        kill(&self.folder);
    }
}

/// Evaluates the cgroup's counters: `oom_kill` counts processes that were killed in it, whoever's memory had ended; `oom` counts only the
/// times that the cgroup's own memory had ended.
fn exhausted(events: &str) -> Option<Exhausted> {
    let has_some = |name: &str| {
        let times = events.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        times.is_some_and(|times| times != "0")
    };
    has_some("oom_kill").then(|| if has_some("oom") { Exhausted::Task } else { Exhausted::Machine })
}

impl Drop for TaskCgroup {
    fn drop(&mut self) {
        remove(&self.folder);
    }
}

/// Removes the cgroups that an agent has made. The agent's watcher calls this after the agent's end.
pub fn clean_up(word: &str) {
    let Some(here) = mount().and_then(|root| own(&root)) else { return };
    let prefix = prefix(word);
    let is_named = |path: &Path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&prefix));
    let base = if is_named(&here) { here.parent().unwrap_or(&here) } else { &here };
    let made: Vec<PathBuf> = fs::read_dir(base)
        .map(|entries| entries.flatten().map(|entry| entry.path()).filter(|path| is_named(path)).collect())
        .unwrap_or_default();
    for folder in made.iter().filter(|folder| **folder != here) {
        remove(folder);
    }
    if base != here {
        let _ = leave(base, &here);
    }
}

/// Moves processes from the leaf back to where they came from, which can hold processes again then.
fn leave(base: &Path, leaf: &Path) -> io::Result<()> {
    let _ = fs::write(base.join("cgroup.subtree_control"), "-memory");
    tree::pids_in(&leaf.join("cgroup.procs")).into_iter().try_for_each(|pid| enter(base, pid))?;
    fs::remove_dir(leaf)
}

fn enter(folder: &Path, pid: Pid) -> io::Result<()> {
    fs::write(folder.join("cgroup.procs"), pid.to_string())
}

fn kill(folder: &Path) {
    let _ = fs::write(folder.join("cgroup.kill"), "1");
}

fn remove(folder: &Path) {
    let until = Instant::now() + LEAVE_SPAN;
    while fs::remove_dir(folder).is_err_and(|error| error.kind() == io::ErrorKind::ResourceBusy)
        && Instant::now() < until
    {
        kill(folder);
        thread::sleep(LOOK_SPAN);
    }
}

fn prefix(word: &str) -> String {
    format!("titan-{word}.")
}

/// Returns the folder where version 2 is mounted.
fn mount() -> Option<PathBuf> {
    find_mount(&fs::read_to_string("/proc/self/mountinfo").ok()?)
}

/// Finds the mount point, which is the fifth field of a line. After a `-` comes the file system's type.
fn find_mount(mounts: &str) -> Option<PathBuf> {
    let line = mounts.lines().find(|line| line.contains(" - cgroup2 "))?;
    line.split(' ').nth(4).map(PathBuf::from)
}

/// Returns the cgroup of this process.
fn own(root: &Path) -> Option<PathBuf> {
    let membership = fs::read_to_string("/proc/self/cgroup").ok()?;
    let path = membership.lines().find_map(|line| line.strip_prefix("0::/"))?;
    Some(root.join(path)).filter(|folder| folder.is_dir())
}

fn has_memory(list: &Path) -> bool {
    fs::read_to_string(list).is_ok_and(|names| names.split_ascii_whitespace().any(|name| name == "memory"))
}

/// Asks systemd for a scope of the agent's own, and returns when it is there. The watcher stays where it is: it may be the last process
/// that is left of a login. As long as one is left, the user's systemd stays, and this scope with it.
fn ask_for_scope(word: &str) -> Option<()> {
    let unit = format!("titan-{word}.scope");
    // The system's own systemd makes scopes for root alone.
    let managers = if getuid().is_root() { &["--user", "--system"][..] } else { &["--user"] };
    let manager = managers.iter().find(|manager| start_scope(manager, &unit))?;
    let until = Instant::now() + SCOPE_SPAN;
    // Until the scope is active systemd is moving the agent, and would move it again.
    while !says_yes(Command::new("systemctl").args([manager, "--quiet", "is-active", &unit])) {
        if Instant::now() > until {
            return None;
        }
        thread::sleep(LOOK_SPAN);
    }
    Some(())
}

fn start_scope(manager: &str, unit: &str) -> bool {
    let call = ["org.freedesktop.systemd1", "/org/freedesktop/systemd1", "org.freedesktop.systemd1.Manager"];
    let mut busctl = Command::new("busctl");
    busctl
        .args([manager, "--quiet", "--timeout=5", "call"])
        .args(call)
        .args(["StartTransientUnit", "ssa(sv)a(sa(sv))"]);
    busctl.args([unit, "fail", "3", "PIDs", "au", "1", &getpid().to_string()]);
    busctl.args(["Delegate", "b", "1", "CollectMode", "s", "inactive-or-failed", "0"]);
    says_yes(&mut busctl)
}

fn says_yes(asked: &mut Command) -> bool {
    if std::env::var_os("XDG_RUNTIME_DIR").is_none() {
        asked.env("XDG_RUNTIME_DIR", format!("/run/user/{}", getuid().as_raw()));
    }
    let status = asked.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_2_is_found_alone_and_beside_version_1() {
        let alone = "25 30 0:23 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw\n";
        assert_eq!(find_mount(alone), Some("/sys/fs/cgroup".into()));
        let beside = "33 24 0:27 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
                      42 24 0:36 / /sys/fs/cgroup/unified rw - cgroup2 none rw\n";
        assert_eq!(find_mount(beside), Some("/sys/fs/cgroup/unified".into()));
        assert_eq!(find_mount("33 24 0:27 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n"), None);
    }

    #[test]
    fn who_is_ended_since_the_machine_has_no_memory_has_not_taken_too_much() {
        let events =
            |oom, oom_kill| format!("low 0\nhigh 0\nmax 12\noom {oom}\noom_kill {oom_kill}\noom_group_kill 1\n");
        assert_eq!(exhausted(&events(0, 0)), None);
        assert_eq!(exhausted(&events(2, 0)), None, "it has got its memory after all");
        assert_eq!(exhausted(&events(1, 3)), Some(Exhausted::Task));
        assert_eq!(exhausted(&events(0, 3)), Some(Exhausted::Machine));
        assert_eq!(exhausted(""), None);
    }
}
