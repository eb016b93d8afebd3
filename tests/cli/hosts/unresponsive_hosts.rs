//! Tests with a host that stops responding long before its lease expires. The lease is how long an agent keeps running
//! its tasks without contact with titan.
//!
//! A task that may have side effects must not rerun on another host until the lease has expired. The tests check which
//! tasks wait, and how titan explains the wait to the user.

use std::fs;

use rustix::process::Signal;
use titan_tests::budget::BudgetPermit;
use titan_tests::test_env::batches::{read_stdout, spawn_titan, task_start_counts};
use titan_tests::test_env::process::send_signal;
use titan_tests::test_env::shell_hosts::{
    THREE_HOSTS, spawn_viewer, wait_for_status, wait_for_task_counts, write_shell_cluster,
};
use titan_tests::test_env::{TestEnv, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

/// Options for a lease that is much longer than any timeout in these tests.
const LONG_LEASE_OPTIONS: &str = "--cluster c.toml --unhealthy-after 3s --lease 10m";

/// Returns a shell script that appends its agent's PID and its host name to the file `agents`.
fn record_agent_script(env: &TestEnv) -> String {
    format!("echo $PPID $HOST_NAME >>{}", env.path("agents").display())
}

/// Returns the PIDs and host names that [`record_agent_script`] has written.
fn recorded_agents(env: &TestEnv) -> Vec<(u32, String)> {
    let text = fs::read_to_string(env.path("agents")).unwrap_or_default();
    let records = text.lines().filter_map(|line| line.split_once(' '));
    records.map(|(pid, host)| (pid.parse().unwrap(), host.to_owned())).collect()
}

/// Suspends the first recorded agent with SIGSTOP, and returns its PID and host name.
fn suspend_agent(env: &TestEnv) -> (u32, String) {
    wait_until(WAIT_TIMEOUT, "an agent is recorded", || !recorded_agents(env).is_empty());
    let (pid, host) = recorded_agents(env).remove(0);
    send_signal(pid, Signal::STOP);
    (pid, host)
}

/// Returns a shell script that logs its start and prints `value`. The first attempt of the task with the value 1 also
/// records its agent and blocks. All other attempts finish quickly.
fn block_once_script(env: &TestEnv, value: &str) -> String {
    format!(
        "echo {value} >>{}; if test {value} = 1 && mkdir {} 2>/dev/null; then {}; {}; fi; sleep 0.1; echo {value}",
        env.path("begun").display(),
        env.path("first-attempt").display(),
        record_agent_script(env),
        env.blocking_script()
    )
}

fn is_lease_explanation(line: &&str) -> bool {
    line.contains("lease") || line.contains("--idempotent")
}

/// Returns `true` if `text` mentions the host, the remaining minutes of its lease, and the option that avoids the wait.
fn explains_lease_wait(text: &str, host: &str) -> bool {
    let explanation: String = text.lines().filter(is_lease_explanation).collect();
    [host, " min", "--idempotent"].iter().all(|part| explanation.contains(part))
}

#[test]
fn status_and_attach_explain_wait_for_lease() {
    let _permit = BudgetPermit::acquire(THREE_HOSTS.len());
    let env = TestEnv::new();
    write_shell_cluster(&env, &THREE_HOSTS, 2);
    env.run_sh(&format!(
        "$titan map --detach -k {LONG_LEASE_OPTIONS} -s '{}' ::: $(seq 12)",
        block_once_script(&env, "{}")
    ))
    .assert_exit_code(0);
    // Eleven tasks complete, and task 1 blocks.
    wait_for_task_counts(&env, 11, 1);
    let viewer = spawn_viewer(&env);
    let (agent_pid, host) = suspend_agent(&env);

    let mut status = String::new();
    wait_until(WAIT_TIMEOUT, "status explains the wait", || {
        status = env.run_titan("status").stdout_text();
        explains_lease_wait(&status, &host)
    });
    // The status must not estimate the batch's remaining time while the batch waits for the lease.
    let has_time_estimate = status.lines().any(|line| !is_lease_explanation(&line) && line.contains(" left"));
    assert!(!has_time_estimate, "{status}");
    wait_until(WAIT_TIMEOUT, "attach explains the wait", || explains_lease_wait(&viewer.stderr(), &host));

    send_signal(agent_pid, Signal::CONT);
    env.unblock_tasks();
    assert_eq!(viewer.wait().assert_exit_code(0).stdout_text().lines().count(), 12);
    assert_eq!(task_start_counts(&env)["1"], 1);
    env.wait_for_cleanup();
}

#[test]
fn command_waits_for_lease_whatever_files_it_has() {
    let _permit = BudgetPermit::acquire(THREE_HOSTS.len());
    for options in ["--sync", "-o out"] {
        let env = TestEnv::new();
        write_shell_cluster(&env, &THREE_HOSTS, 1);
        let script = format!("{}; touch out", block_once_script(&env, "{}"));
        let titan = spawn_titan(&env, &format!("$titan map {options} {LONG_LEASE_OPTIONS} -s '{script}' ::: 1"));
        let (agent_pid, host) = suspend_agent(&env);
        let status = || env.run_titan("status").stdout_text();
        wait_until(WAIT_TIMEOUT, "status explains the wait", || explains_lease_wait(&status(), &host));
        assert!(status().contains("titan host down"), "{}", status());
        send_signal(agent_pid, Signal::CONT);
        env.unblock_tasks();
        titan.wait().assert_exit_code(0);
        assert_eq!(task_start_counts(&env)["1"], 1);
    }
}

#[test]
fn wait_for_lease_names_only_an_option_that_the_job_accepts() {
    let _permit = BudgetPermit::acquire(THREE_HOSTS.len());
    for (command, table, expected) in
        [("batch", "job", Some("idempotent = true")), ("batch", "service", None), ("map -o out --rerun lost", "", None)]
    {
        let env = TestEnv::new();
        write_shell_cluster(&env, &THREE_HOSTS, 1);
        let script = format!("{}; exec sleep 1000", record_agent_script(&env));
        env.write("b.toml", format!("[[{table}]]\nname = 'a'\nshell = '{script}'\n"));
        let work = if table.is_empty() { format!("-n0 -s '{script}' ::: 1") } else { "b.toml".to_owned() };
        let mut titan = spawn_titan(&env, &format!("$titan {command} {LONG_LEASE_OPTIONS} {work}"));
        let (agent_pid, _) = suspend_agent(&env);
        let explanation =
            || env.run_titan("status").stdout_text().lines().find(|line| line.contains("its lease")).map(str::to_owned);
        wait_until(WAIT_TIMEOUT, "status explains the wait", || explanation().is_some());
        let explanation = explanation().unwrap();
        assert!(
            expected.map_or(!explanation.contains("idempotent"), |option| explanation.contains(option)),
            "{explanation}"
        );
        send_signal(agent_pid, Signal::CONT);
        titan.send_signal(Signal::INT);
        titan.wait().assert_exit_code(130);
    }
}

#[test]
fn halt_now_does_not_wait_for_lease() {
    let _permit = BudgetPermit::acquire(2);
    let env = TestEnv::new();
    write_shell_cluster(&env, &THREE_HOSTS[..2], 1);
    // Both tasks block and then fail. The agent of task 1 is suspended, so only the failure of task 2 is reported. That
    // failure halts the batch, which must not wait for the suspended agent.
    let script = format!(
        "test {{}} = 2 || {}; echo {{}} >>{}; {}; false",
        record_agent_script(&env),
        env.path("begun").display(),
        env.blocking_script()
    );
    let options = "--cluster c.toml --unhealthy-after 5m --lease 10m --kill-after 1s --halt now,fail=1";
    let titan = spawn_titan(&env, &format!("$titan map {options} -s '{script}' ::: 1 2"));
    wait_until(WAIT_TIMEOUT, "both tasks have started", || task_start_counts(&env).len() == 2);
    let (agent_pid, _) = suspend_agent(&env);
    env.unblock_tasks();
    titan.wait().assert_exit_code(1).assert_stderr_contains("halted");
    send_signal(agent_pid, Signal::KILL);
}

/// Runs a batch whose only task is a [`block_once_script`], suspends the task's agent, and asserts that another host
/// reruns the task.
fn assert_rerun_before_lease_expires(env: &TestEnv, command_line: &str) {
    write_shell_cluster(env, &THREE_HOSTS, 1);
    let titan = spawn_titan(env, command_line);
    let (agent_pid, _) = suspend_agent(env);
    wait_until(WAIT_TIMEOUT, "another host has completed the task", || read_stdout(env) == "1\n");
    send_signal(agent_pid, Signal::CONT);
    titan.wait().assert_exit_code(0);
    assert_eq!((task_start_counts(env)["1"], read_stdout(env).as_str()), (2, "1\n"));
    env.wait_for_cleanup();
}

#[test]
fn idempotent_command_reruns_before_lease_expires() {
    let _permit = BudgetPermit::acquire(THREE_HOSTS.len());
    let env = TestEnv::new();
    let command_line =
        format!("$titan map --idempotent {LONG_LEASE_OPTIONS} -s '{}' ::: 1", block_once_script(&env, "{}"));
    assert_rerun_before_lease_expires(&env, &command_line);
}

#[test]
fn idempotent_job_reruns_before_lease_expires() {
    let _permit = BudgetPermit::acquire(THREE_HOSTS.len());
    let env = TestEnv::new();
    env.write(
        "b.toml",
        format!("[[job]]\nname = 'job'\nidempotent = true\nshell = '{}'\n", block_once_script(&env, "1")),
    );
    assert_rerun_before_lease_expires(&env, &format!("$titan batch {LONG_LEASE_OPTIONS} b.toml"));
}

#[test]
fn replica_on_unresponsive_host_is_replaced_before_lease_expires() {
    let _permit = BudgetPermit::acquire(THREE_HOSTS.len());
    let env = TestEnv::new();
    write_shell_cluster(&env, &THREE_HOSTS, 1);
    let service_script = format!("{}; exec sleep 1000", record_agent_script(&env));
    env.write("web.toml", format!("[[service]]\nname = 'web'\nreplicas = 2\nshell = '{service_script}'\n"));
    let mut titan = spawn_titan(&env, &format!("$titan batch {LONG_LEASE_OPTIONS} web.toml"));
    titan.wait_for_stderr("web:1 is ready");
    titan.wait_for_stderr("web:2 is ready");
    let (agent_pid, host) = suspend_agent(&env);

    wait_for_status(&env, "two replicas are ready on other hosts", |status| {
        let replicas = status["services"].as_array().into_iter().flatten();
        let ready_replicas: Vec<_> = replicas.filter(|replica| replica["state"] == "ready").collect();
        ready_replicas.len() == 2 && ready_replicas.iter().all(|replica| replica["host"] != host)
    });
    assert!(recorded_agents(&env).len() > 2, "no replacement was started");
    send_signal(agent_pid, Signal::CONT);
    titan.send_signal(Signal::INT);
    titan.wait().assert_exit_code(130);
    env.wait_for_cleanup();
}

#[test]
fn final_wait_for_unresponsive_host_is_not_encoding() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha", "beta"], /* slots */ 1);
    let pid_path = env.path("agent").display().to_string();
    let first_job = format!("[[job]]\nname = 'a'\nwhere = 'name=alpha'\nshell = 'echo $PPID > {pid_path}'\n");
    let freeze_alpha = format!("kill -STOP $(cat {pid_path})");
    env.write(
        "b.toml",
        format!("{first_job}[[job]]\nname = 'b'\nwhere = 'name=beta'\nafter = ['a']\nshell = '{freeze_alpha}'\n"),
    );
    let output = env.run_titan("batch --cluster c.toml --json b.toml").assert_exit_code(0);
    send_signal(env.read_text("agent").trim().parse().unwrap(), Signal::CONT);
    output.assert_stderr_contains(", shutdown ").assert_stderr_excludes("encoding");
    assert_eq!(output.json_lines().last().unwrap()["phases"]["encoding"], 0.0);
}
