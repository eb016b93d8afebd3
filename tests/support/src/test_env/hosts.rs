//! A cluster of shells on this machine, for tests of detached batches: its cluster file, its daemons and its viewers.
//!
//! Each host has its own state directory, which tells its processes from those of the other hosts.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::LazyLock;

use rustix::process::Signal;
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::batches::begun;
use super::running::send_signal;
use super::{Desk, PATIENCE, Running};
use crate::program::titan;
use crate::testbed::wait_until;

/// Host names for a cluster in which every host is a manager replica.
pub const THREE_HOSTS: [&str; 3] = ["alpha", "beta", "gamma"];
/// Marks the processes that a viewer starts. The value is unique among the viewers that run at the same time.
const VIEWER_VARIABLE: &str = "TEST_VIEWER";

/// Writes `c.toml`. Tasks find the name of their host in `$HOST_NAME`. The name `local` stands for the local machine.
pub fn write_cluster(desk: &Desk, hosts: &[&str], slots: u32) {
    let table = |host: &&str| {
        let access = match *host {
            "local" => "local = true".to_owned(),
            _ => format!("name = '{host}'\ncommand = ['env', '{}', 'sh']", state_variable(desk, host)),
        };
        format!("[[host]]\n{access}\nslots = {slots}\nenv = {{ HOST_NAME = '{host}' }}\n")
    };
    let tables: String = hosts.iter().map(table).collect();
    desk.write("c.toml", format!("[scheduler]\ntick = '100ms'\nheartbeat = '300ms'\nspeculate = 'off'\n{tables}"));
    cache_program(desk);
}

/// Puts titan into the hosts' cache, because uploading a debug build for a daemon would take most of a test's CPU time. If the link
/// cannot be made, titan uploads the file.
fn cache_program(desk: &Desk) {
    static HASH: LazyLock<String> = LazyLock::new(|| {
        let hash = Sha256::digest(fs::read(titan()).expect("titan is built"));
        hash.iter().map(|byte| format!("{byte:02x}")).collect()
    });
    let cache = desk.home().join(".cache/titan");
    DirBuilder::new().recursive(true).mode(0o700).create(&cache).expect("the home directory is writable");
    let _ = fs::hard_link(titan(), cache.join(format!("agent-{}", *HASH)));
}

/// A script for `titan map -s` that records its start for [`begun`], blocks, and prints its value.
///
/// Values up to `free` do not block. The others wait for [`Desk::unblock`], or for [`unblock_only`].
pub fn task_script(desk: &Desk, free: u32) -> String {
    let begun = desk.path("begun");
    let gate = desk.gate();
    let own_gate = desk.path("go");
    let begun = begun.display();
    let gate = gate.display();
    let own_gate = own_gate.display();
    format!(
        "echo {{}} >>{begun}; until test {{}} -le {free} || test -e {gate} || test -e {own_gate}-{{}} || \
         test -e {own_gate}-$HOST_NAME; do sleep 0.05; done; echo {{}}"
    )
}

/// Unblocks the tasks of [`task_script`] that have this value, or that run on the host of this name.
pub fn unblock_only(desk: &Desk, value_or_host: &str) {
    desk.write(&format!("go-{value_or_host}"), "");
}

/// Waits until at least that many different tasks of [`task_script`] have started.
#[track_caller]
pub fn wait_for_starts(desk: &Desk, tasks: usize) {
    wait_until(PATIENCE, &format!("{tasks} tasks have started"), || begun(desk).len() >= tasks);
}

/// Asserts that the tasks with the values 1 to `tasks` each started once and printed once, and that nothing is left.
#[track_caller]
pub fn assert_each_ran_once(desk: &Desk, tasks: usize, output: &str) {
    assert_eq!(begun(desk).into_values().collect::<Vec<_>>(), vec![1; tasks]);
    assert_eq!(output, (1..=tasks).map(|task| format!("{task}\n")).collect::<String>());
    desk.wait_until_tidy();
}

/// Waits until `titan status --json` satisfies the condition, and returns that status.
#[track_caller]
pub fn wait_for_status(desk: &Desk, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
    let mut status = Value::Null;
    wait_until(PATIENCE, what, || {
        status = desk.run("status --json").json().pop().unwrap_or_default();
        condition(&status)
    });
    status
}

/// Waits until exactly that many tasks are completed and running.
#[track_caller]
pub fn wait_for_counts(desk: &Desk, completed: usize, running: usize) {
    wait_for_status(desk, &format!("{completed} tasks are completed and {running} running"), |status| {
        status["tasks"]["completed"] == completed && status["tasks"]["running"] == running
    });
}

/// Waits until the batch has a leader, and returns the name of its host.
#[track_caller]
pub fn leader(desk: &Desk) -> String {
    let status = wait_for_status(desk, "there is a leader", |status| status["leader"].is_string());
    status["leader"].as_str().expect("it was waited for").to_owned()
}

/// Kills the leader's `serve` process, and waits until another process leads.
#[track_caller]
pub fn kill_leader(desk: &Desk) {
    let killed = daemon_pids(desk, &leader(desk), "serve");
    assert!(!killed.is_empty(), "the leader has no daemon: {:?}", desk.processes());
    killed.iter().for_each(|pid| send_signal(*pid, Signal::KILL));
    wait_for_status(desk, "there is a new leader", |status| {
        let pids = status["leader"].as_str().map(|host| daemon_pids(desk, host, "serve"));
        pids.is_some_and(|pids| pids.iter().any(|pid| !killed.contains(pid)))
    });
}

/// The pids of a host's daemon in one role: `serve` or `supervise`.
pub fn daemon_pids(desk: &Desk, host: &str, role: &str) -> Vec<u32> {
    let mut directories = fs::read_dir(state_home(desk, host).join("titan/daemons")).into_iter().flatten().flatten();
    let Some(directory) = directories.next() else { return Vec::new() };
    let arguments = [directory.file_name().to_string_lossy().into_owned(), role.to_owned()];
    let is_daemon = |pid: &u32| proc_strings(*pid, "cmdline").windows(2).any(|pair| pair == arguments);
    desk.processes().into_iter().map(|(pid, _)| pid).filter(is_daemon).collect()
}

/// Starts `titan attach`, and waits until it has connected to a host.
#[track_caller]
pub fn attach(desk: &Desk) -> Running {
    let name = format!("{:?}", std::time::Instant::now());
    let viewer = Running::start(desk.titan("attach").env(VIEWER_VARIABLE, &name));
    let mark = format!("{VIEWER_VARIABLE}={name}");
    let is_connection = |pid: u32| {
        let environment = proc_strings(pid, "environ");
        environment.contains(&mark) && environment.iter().any(|variable| variable.starts_with("XDG_STATE_HOME="))
    };
    wait_until(PATIENCE, "the viewer is connected", || desk.processes().iter().any(|(pid, _)| is_connection(*pid)));
    viewer
}

/// Cancels the batch of that name, downloads what it left on the hosts, and waits until nothing is left.
#[track_caller]
pub fn cancel_and_clean_up(desk: &Desk, batch: &str) {
    desk.run(&format!("cancel {batch}")).expect(0);
    desk.run(&format!("attach {batch}")).expect(1);
    desk.wait_until_tidy();
}

fn state_home(desk: &Desk, host: &str) -> PathBuf {
    desk.home().join("hosts").join(host)
}

fn state_variable(desk: &Desk, host: &str) -> String {
    format!("XDG_STATE_HOME={}", state_home(desk, host).display())
}

/// Reads a file of NUL-separated strings from a process's directory in /proc.
fn proc_strings(pid: u32, file: &str) -> Vec<String> {
    let bytes = fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).split('\0').map(str::to_owned).collect()
}
