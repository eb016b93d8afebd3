//! A cluster whose hosts are shells on the local machine, for tests of detached batches.
//!
//! In a detached batch, each host runs a daemon, and one daemon, the leader, schedules the tasks. This module provides
//! the cluster file, access to the daemons, and viewers (`titan attach` processes). Each host has its own state
//! directory, which distinguishes its processes from those of other hosts.

use std::fs;
use std::path::PathBuf;

use rustix::process::Signal;
use serde_json::Value;

use super::batches::task_start_counts;
use super::process::send_signal;
use super::{TestEnv, TestProcess, WAIT_TIMEOUT};
use crate::program::titan_path;
use crate::testbed::wait_until;

/// Host names for a cluster in which every host is a manager replica: it stores the batch's journal and can become the
/// leader.
pub const THREE_HOSTS: [&str; 3] = ["alpha", "beta", "gamma"];
/// Environment variable that identifies the descendants of a viewer. Each concurrent viewer has a different value.
const VIEWER_ENV_VAR: &str = "TEST_VIEWER";

/// Writes the cluster file `c.toml`. Tasks can read the name of their host from `$HOST_NAME`. The host name `local`
/// selects the local machine.
pub fn write_shell_cluster(env: &TestEnv, host_names: &[&str], slots: u32) {
    let host_table = |host: &&str| {
        let connection_settings = match *host {
            "local" => "local = true".to_owned(),
            _ => format!("name = '{host}'\ncommand = ['env', '{}', 'sh']", state_home_assignment(env, host)),
        };
        format!("[[host]]\n{connection_settings}\nslots = {slots}\nenv = {{ HOST_NAME = '{host}' }}\n")
    };
    let tables: String = host_names.iter().map(host_table).collect();
    env.write_cluster(format!("[scheduler]\ntick = '100ms'\nheartbeat = '300ms'\nspeculate = 'off'\n{tables}"));
}

/// Returns a script that replaces `/tmp` in its mount namespace, to hide the files that all agents of a user share.
///
/// The test's directories and titan, which may both be in `/tmp`, stay visible.
pub fn private_tmp_script(env: &TestEnv) -> String {
    let home = env.home();
    let root = home.parent().expect("the home directory has a parent").display();
    let bin = titan_path().parent().expect("titan is in a directory").display();
    format!(
        "exec 3< {root} 4< {bin}; mount -t tmpfs none /tmp && mkdir -p {root} {bin} && \
         mount --no-canonicalize --rbind /proc/self/fd/3 {root} && \
         mount --no-canonicalize --rbind /proc/self/fd/4 {bin} || exit"
    )
}

/// Returns a script for `titan map -s` that records its start for [`task_start_counts`], blocks, and prints its value.
///
/// Tasks with values up to `unblocked_count` do not block. The others wait for [`TestEnv::unblock_tasks`] or
/// [`unblock_matching_tasks`].
pub fn blocking_task_script(env: &TestEnv, unblocked_count: u32) -> String {
    let start_log = env.path("begun");
    // A gate is a file whose creation unblocks tasks. A selective gate is named `go-VALUE` or `go-HOST`.
    let global_gate = env.gate_path();
    let selective_gate_prefix = env.path("go");
    let start_log = start_log.display();
    let global_gate = global_gate.display();
    let selective_gate_prefix = selective_gate_prefix.display();
    format!(
        "echo {{}} >>{start_log}; until test {{}} -le {unblocked_count} || test -e {global_gate} || test -e {selective_gate_prefix}-{{}} || \
         test -e {selective_gate_prefix}-$HOST_NAME; do sleep 0.05; done; echo {{}}"
    )
}

/// Unblocks the [`blocking_task_script`] tasks whose value or host name is `value_or_host`.
pub fn unblock_matching_tasks(env: &TestEnv, value_or_host: &str) {
    env.write(&format!("go-{value_or_host}"), "");
}

/// Waits until at least `task_count` distinct [`blocking_task_script`] tasks have started.
#[track_caller]
pub fn wait_for_started_tasks(env: &TestEnv, task_count: usize) {
    wait_until(WAIT_TIMEOUT, &format!("{task_count} tasks have started"), || {
        task_start_counts(env).len() >= task_count
    });
}

/// Asserts that the tasks with values `1..=task_count` each started once and printed once, then waits for cleanup.
#[track_caller]
pub fn assert_each_ran_once(env: &TestEnv, task_count: usize, output: &str) {
    assert_eq!(task_start_counts(env).into_values().collect::<Vec<_>>(), vec![1; task_count]);
    assert_eq!(output, (1..=task_count).map(|task| format!("{task}\n")).collect::<String>());
    env.wait_for_cleanup();
}

/// Waits until `titan status --json` satisfies the condition, and returns that status.
#[track_caller]
pub fn wait_for_status(env: &TestEnv, description: &str, condition: impl Fn(&Value) -> bool) -> Value {
    let mut status = Value::Null;
    wait_until(WAIT_TIMEOUT, description, || {
        status = env.run_titan("status --json").json_lines().pop().unwrap_or_default();
        condition(&status)
    });
    status
}

/// Waits until the batch has exactly these numbers of completed and running tasks.
#[track_caller]
pub fn wait_for_task_counts(env: &TestEnv, completed: usize, running: usize) {
    wait_for_status(env, &format!("{completed} tasks are completed and {running} running"), |status| {
        status["tasks"]["completed"] == completed && status["tasks"]["running"] == running
    });
}

/// Waits until the batch has a leader, and returns the name of its host.
#[track_caller]
pub fn wait_for_leader(env: &TestEnv) -> String {
    let status = wait_for_status(env, "there is a leader", |status| status["leader"].is_string());
    status["leader"].as_str().expect("checked by the condition").to_owned()
}

/// Kills the leader's daemon (its `serve` process) and waits until another process becomes the leader.
#[track_caller]
pub fn kill_leader(env: &TestEnv) {
    let killed_pids = daemon_pids(env, &wait_for_leader(env), "serve");
    assert!(!killed_pids.is_empty(), "the leader has no daemon: {:?}", env.processes());
    for pid in &killed_pids {
        send_signal(*pid, Signal::KILL);
    }
    wait_for_status(env, "there is a new leader", |status| {
        let pids = status["leader"].as_str().map(|host| daemon_pids(env, host, "serve"));
        pids.is_some_and(|pids| pids.iter().any(|pid| !killed_pids.contains(pid)))
    });
}

/// Returns the PIDs of a host's daemon processes with the given role: `serve` for the daemon itself, or `supervise` for
/// the process that restarts it.
pub fn daemon_pids(env: &TestEnv, host: &str, role: &str) -> Vec<u32> {
    let mut daemon_dirs = fs::read_dir(state_home(env, host).join("titan/daemons")).into_iter().flatten().flatten();
    let Some(daemon_dir) = daemon_dirs.next() else { return Vec::new() };
    // On a daemon's command line, the name of its directory is followed by its role.
    let expected_args = [daemon_dir.file_name().to_string_lossy().into_owned(), role.to_owned()];
    let is_daemon = |pid: &u32| read_proc_strings(*pid, "cmdline").windows(2).any(|pair| pair == expected_args);
    env.program_pids().into_iter().filter(is_daemon).collect()
}

/// Spawns `titan attach` and waits until it has connected to a host.
#[track_caller]
pub fn spawn_viewer(env: &TestEnv) -> TestProcess {
    let viewer_id = format!("{:?}", std::time::Instant::now());
    let viewer = TestProcess::spawn(env.titan_command("attach").env(VIEWER_ENV_VAR, &viewer_id));
    let marker = format!("{VIEWER_ENV_VAR}={viewer_id}");
    // A connection to a host is a descendant of the viewer with that host's `XDG_STATE_HOME`.
    let is_viewer_connection = |pid: u32| {
        let environ = read_proc_strings(pid, "environ");
        environ.contains(&marker) && environ.iter().any(|variable| variable.starts_with("XDG_STATE_HOME="))
    };
    wait_until(WAIT_TIMEOUT, "the viewer is connected", || {
        env.processes().iter().any(|(pid, _)| is_viewer_connection(*pid))
    });
    viewer
}

/// Cancels a batch, downloads its results from the hosts, and waits for cleanup.
#[track_caller]
pub fn cancel_and_clean_up(env: &TestEnv, batch: &str) {
    env.run_titan(&format!("cancel {batch}")).assert_exit_code(0);
    // `attach` downloads the results. It exits with code 1 because the batch was cancelled.
    env.run_titan(&format!("attach {batch}")).assert_exit_code(1);
    env.wait_for_cleanup();
}

fn state_home(env: &TestEnv, host: &str) -> PathBuf {
    env.home().join("hosts").join(host)
}

fn state_home_assignment(env: &TestEnv, host: &str) -> String {
    format!("XDG_STATE_HOME={}", state_home(env, host).display())
}

/// Reads the NUL-separated strings in `/proc/PID/FILE`.
fn read_proc_strings(pid: u32, file: &str) -> Vec<String> {
    let bytes = fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).split('\0').map(str::to_owned).collect()
}
