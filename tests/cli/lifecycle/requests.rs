//! Tests of control requests such as `titan cancel` and `titan add`, including requests to an unresponsive batch.
//!
//! A *client* is a titan command that sends a request, and a *viewer* is a running `titan attach`. Commands refer to
//! the batch by its name, `map`.

use rustix::process::Signal;
use titan_tests::budget::BudgetPermit;
use titan_tests::test_env::batches::{count_tasks_in_state, read_stdout, spawn_titan, task_start_counts};
use titan_tests::test_env::process::send_signal;
use titan_tests::test_env::shell_hosts::{
    THREE_HOSTS, blocking_task_script, daemon_pids, spawn_viewer, wait_for_leader, wait_for_started_tasks,
    wait_for_task_counts, write_shell_cluster,
};
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

// The state in which `start_detached_batch` leaves its batch.
const COMPLETED_TASK_COUNT: usize = 6;
const BLOCKED_TASK_COUNT: usize = 3;
const STARTED_TASK_COUNT: usize = 9;
const COMPLETED_TASKS_STDOUT: &str = "1\n2\n3\n4\n5\n6\n";
/// Part of the message that a client prints when the batch has not responded yet.
const NO_RESPONSE_NOTICE: &str = "yet; waiting up to 20 s";
const WITHDRAWN_NOTICE: &str = "the request was withdrawn";

/// Starts a detached batch of 40 tasks, and waits until six have completed and three are blocked.
fn start_detached_batch(env: &TestEnv) {
    write_shell_cluster(env, &THREE_HOSTS, 1);
    env.run_sh(&format!("$titan map --detach -k --cluster c.toml -s '{}' ::: $(seq 40)", blocking_task_script(env, 6)))
        .assert_exit_code(0);
    wait_for_started_tasks(env, STARTED_TASK_COUNT);
    wait_for_task_counts(env, COMPLETED_TASK_COUNT, BLOCKED_TASK_COUNT);
}

/// Cancels the batch, and unblocks its tasks so that any host that missed the request would start more of them.
fn cancel_batch(env: &TestEnv) {
    env.run_titan("cancel map").assert_exit_code(0).assert_stderr_contains("CANCELLED, 6 of 40 tasks COMPLETED");
    env.unblock_tasks();
}

/// Downloads the batch, and asserts that it is cancelled, that its results are intact, and that no more tasks started.
#[track_caller]
fn assert_cancelled(env: &TestEnv) {
    assert_eq!(env.run_titan("attach").assert_exit_code(1).stdout_text(), COMPLETED_TASKS_STDOUT);
    env.wait_for_cleanup();
    assert_eq!(env.run_titan("status --json").assert_exit_code(0).single_json_object()["state"], "CANCELLED");
    assert_eq!(count_tasks_in_state(env, "COMPLETED"), COMPLETED_TASK_COUNT);
    assert_eq!(task_start_counts(env).into_values().collect::<Vec<_>>(), [1; STARTED_TASK_COUNT]);
}

#[test]
fn cancel_without_viewer_stops_hosts_and_retains_results() {
    let _permit = BudgetPermit::acquire(THREE_HOSTS.len());
    let env = TestEnv::new();
    start_detached_batch(&env);
    cancel_batch(&env);
    assert_cancelled(&env);
}

#[test]
fn cancel_with_viewer_stops_hosts_and_retains_results() {
    let _permit = BudgetPermit::acquire(THREE_HOSTS.len());
    let env = TestEnv::new();
    start_detached_batch(&env);
    let viewer = spawn_viewer(&env);
    wait_until(WAIT_TIMEOUT, "the viewer shows the results", || viewer.stdout() == COMPLETED_TASKS_STDOUT.as_bytes());
    cancel_batch(&env);
    assert_eq!(viewer.wait().assert_exit_code(1).stdout_text(), COMPLETED_TASKS_STDOUT);
    assert_cancelled(&env);
}

#[test]
fn download_preserves_batch_end_time() {
    let _permit = BudgetPermit::acquire(THREE_HOSTS.len());
    let env = TestEnv::new();
    start_detached_batch(&env);
    cancel_batch(&env);
    let end_time = || {
        env.run_titan("status --json").assert_exit_code(0).single_json_object()["ended"].as_str().unwrap().to_owned()
    };
    let end_time_before_download = end_time();
    // `attach` downloads the batch from its hosts.
    env.run_titan("attach").assert_exit_code(1);
    assert_eq!(end_time(), end_time_before_download);
}

/// Spawns a titan command, and waits until it reports that the batch is not responding.
fn spawn_unanswered_client(env: &TestEnv, args: &str) -> TestProcess {
    let mut client = TestProcess::spawn(&mut env.titan_command(args));
    client.wait_for_stderr(NO_RESPONSE_NOTICE);
    client
}

/// Sends requests to an unresponsive batch and abandons them all.
///
/// The clients for `commands` time out. One additional client is interrupted, and another is killed.
fn abandon_requests(env: &TestEnv, commands: &[&str]) {
    let timing_out_clients: Vec<TestProcess> =
        commands.iter().map(|command| TestProcess::spawn(&mut env.titan_command(command))).collect();
    let mut interrupted_client = spawn_unanswered_client(env, "add map 8");
    interrupted_client.send_signal(Signal::TERM);
    interrupted_client
        .wait()
        .assert_exit_code(143)
        .assert_stderr_contains("interrupted")
        .assert_stderr_contains(WITHDRAWN_NOTICE);
    let mut killed_client = spawn_unanswered_client(env, "add map 9");
    killed_client.send_signal(Signal::KILL);
    killed_client.wait();
    for client in timing_out_clients {
        client
            .wait()
            .assert_exit_code(4)
            .assert_stderr_contains(NO_RESPONSE_NOTICE)
            .assert_stderr_contains(WITHDRAWN_NOTICE);
    }
}

#[test]
fn abandoned_requests_to_suspended_batch_have_no_effect() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], 1);
    let mut titan =
        spawn_titan(&env, &format!("$titan map -k --cluster c.toml -s '{}' ::: 1", blocking_task_script(&env, 0)));
    wait_for_started_tasks(&env, 1);
    titan.send_signal(Signal::STOP);
    let commands =
        ["add map 7", "cancel map", "cancel map 1", "pause map", "retry map", "host drain map alpha", "detach"];
    abandon_requests(&env, &commands);
    // This client is still waiting when titan continues, so only its request takes effect.
    let waiting_client = spawn_unanswered_client(&env, "add map 2");
    titan.send_signal(Signal::CONT);
    waiting_client.wait().assert_exit_code(0);
    env.unblock_tasks();
    titan.wait().assert_exit_code(0);
    assert_eq!(read_stdout(&env), "1\n2\n");
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn abandoned_requests_to_suspended_leader_have_no_effect() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha", "beta"], 1);
    let script = blocking_task_script(&env, 0);
    env.run_sh(&format!("$titan map --detach -k --cluster c.toml -S alpha -s '{script}' ::: 1")).assert_exit_code(0);
    wait_for_started_tasks(&env, 1);
    // The leader is the host that schedules the detached batch. `serve` is the role of its daemon process.
    let leader_pids = daemon_pids(&env, &wait_for_leader(&env), "serve");
    for pid in &leader_pids {
        send_signal(*pid, Signal::STOP);
    }
    // Read-only commands also report that the hosts are not responding.
    for args in ["status", "status -f", "logs map", "batches"] {
        let mut client = TestProcess::spawn(&mut env.titan_command(args));
        client.wait_for_stderr("no response from its hosts yet");
        client.send_signal(Signal::KILL);
        client.wait();
    }
    abandon_requests(&env, &["add map 7", "cancel map", "host add map beta"]);
    // This client is still waiting when the leader continues, so only its request takes effect.
    let waiting_client = spawn_unanswered_client(&env, "add map 2");
    for pid in &leader_pids {
        send_signal(*pid, Signal::CONT);
    }
    waiting_client.wait().assert_exit_code(0);
    env.unblock_tasks();
    assert_eq!(env.run_titan("attach").assert_exit_code(0).stdout_text(), "1\n2\n");
    env.wait_for_cleanup();
}

#[test]
fn client_interrupted_before_commit_reports_unknown_outcome() {
    let env = TestEnv::new();
    // The injected fault blocks titan's journal thread whenever this file is missing.
    let journal_gate = env.write("syncs", "");
    let mut command = env.sh_command(&format!("exec $titan map -j1 -k -s '{}' ::: 1", blocking_task_script(&env, 0)));
    command
        .env("TITAN_TEST_FAULTS", format!("block-thread:journal:{}", journal_gate.display()))
        .env("TITAN_LOG", "info");
    let mut titan = TestProcess::spawn(&mut command);
    wait_for_started_tasks(&env, 1);
    // Block the journal thread, so that titan accepts the request but cannot commit it to the journal.
    std::fs::remove_file(journal_gate).unwrap();
    let mut client = spawn_unanswered_client(&env, "add map 2");
    titan.wait_for_stderr("the user has added values");
    client.send_signal(Signal::TERM);
    client
        .wait()
        .assert_exit_code(143)
        .assert_stderr_contains("may or may not take effect")
        .assert_stderr_contains("titan logs")
        .assert_stderr_excludes(WITHDRAWN_NOTICE);
    // Once the journal thread is unblocked, the request does take effect.
    env.write("syncs", "");
    env.unblock_tasks();
    assert_eq!(titan.wait().assert_exit_code(0).stdout_text(), "1\n2\n");
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn detach_times_out_if_batch_is_suspended_during_wait() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha", "local"], 1);
    let mut titan =
        spawn_titan(&env, &format!("$titan map -k --cluster c.toml -s '{}' ::: 1 2", blocking_task_script(&env, 0)));
    wait_for_task_counts(&env, 0, 2);
    // A detached batch cannot take over the task on the local machine, so `titan detach` waits for it to finish.
    let mut detach_client = TestProcess::spawn(&mut env.titan_command("detach"));
    detach_client.wait_for_stderr("cannot take over tasks");
    titan.send_signal(Signal::STOP);
    detach_client
        .wait()
        .assert_exit_code(4)
        .assert_stderr_contains(NO_RESPONSE_NOTICE)
        .assert_stderr_contains(WITHDRAWN_NOTICE);
    // The request was withdrawn, so the batch finishes in the foreground.
    titan.send_signal(Signal::CONT);
    env.unblock_tasks();
    titan.wait().assert_exit_code(0);
    assert_eq!(read_stdout(&env), "1\n2\n");
    env.wait_for_cleanup();
}
