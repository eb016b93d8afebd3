//! Tests that finished work and checkpoints survive when titan's machine sleeps, or when an agent exits.
//!
//! SIGSTOP stands for a sleep. The no-op `: {}` keeps titan from appending the task's value to a script.

use std::fs;
use std::time::Duration;

use rustix::process::Signal;
use titan_prerequisites::require_unshare;
use titan_tests::test_env::batches::{
    exec_command, kill_titan, latest_batch_id, read_stdout, spawn_titan, task_start_counts,
};
use titan_tests::test_env::process::send_signal;
use titan_tests::test_env::shell_hosts::{
    assert_each_ran_once, blocking_task_script, private_tmp_script, unblock_matching_tasks, wait_for_started_tasks,
    wait_for_task_counts, write_shell_cluster,
};
use titan_tests::test_env::terminal::PseudoTerminal;
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

const SHORT_LEASE_OPTIONS: &str = "--cluster c.toml --unhealthy-after 2s --lease 4s --wait-for-hosts 1m";

fn wait_for_file(env: &TestEnv, name: &str) -> String {
    let read = || fs::read_to_string(env.path(name)).unwrap_or_default();
    wait_until(WAIT_TIMEOUT, &format!("{name} is written"), || read().ends_with('\n'));
    read()
}

fn wait_for_lease_expiry(env: &TestEnv) {
    wait_until(WAIT_TIMEOUT, "the agents have exited", || env.agent_pids().is_empty());
}

/// Writes a cluster whose only host is connected through a relay. The file `relay` has the relay's PID.
fn write_relayed_cluster(env: &TestEnv) {
    let login = env.write("login", format!("sh | sh -c 'echo $$ > {}; exec cat'", env.path("relay").display()));
    let host = format!("[[host]]\nname = 'alpha'\ncommand = ['sh', '{}']\nslots = 2\n", login.display());
    env.write_cluster(format!("[scheduler]\ntick = '100ms'\nheartbeat = '300ms'\ncrash_limit = 1\n{host}"));
}

/// Sleeps past the lease, and calls `meanwhile` at the start. Nothing that the host sends meanwhile ever arrives.
fn sleep_past_lease(env: &TestEnv, titan: &mut TestProcess, meanwhile: impl FnOnce()) {
    let relay_pid = wait_for_file(env, "relay").trim().parse().unwrap();
    titan.send_signal(Signal::STOP);
    send_signal(relay_pid, Signal::STOP);
    meanwhile();
    wait_for_lease_expiry(env);
    send_signal(relay_pid, Signal::KILL);
    titan.send_signal(Signal::CONT);
}

#[test]
fn sleep_past_lease_repeats_only_the_tasks_that_were_stopped() {
    let env = TestEnv::new();
    write_relayed_cluster(&env);
    let script = format!("{}; echo {{}} > {{}}.txt", blocking_task_script(&env, 0));
    let mut titan =
        spawn_titan(&env, &format!("$titan map -k {SHORT_LEASE_OPTIONS} -o {{}}.txt -s '{script}' ::: 1 2"));
    wait_for_task_counts(&env, 0, 2);
    sleep_past_lease(&env, &mut titan, || unblock_matching_tasks(&env, "1"));
    wait_until(WAIT_TIMEOUT, "task 2 has started again", || task_start_counts(&env)["2"] == 2);
    env.unblock_tasks();
    // The crash limit is 1, so the lost attempt has not counted as a crash.
    titan.wait().assert_exit_code(0).assert_stderr_excludes("quarantin");
    assert_eq!((task_start_counts(&env)["1"], read_stdout(&env)), (1, "1\n2\n".to_owned()));
    assert_eq!([env.read_text("1.txt"), env.read_text("2.txt")], ["1\n", "2\n"]);
    env.wait_for_cleanup();
}

#[test]
fn resume_collects_results_from_a_host_that_it_does_not_use() {
    for has_lease_expired in [false, true] {
        let env = TestEnv::new();
        write_shell_cluster(&env, &["alpha", "beta"], /* slots */ 2);
        let options = if has_lease_expired { SHORT_LEASE_OPTIONS } else { "--cluster c.toml" };
        let script = blocking_task_script(&env, 0);
        let titan = spawn_titan(&env, &format!("$titan map -k {options} -S alpha -s '{script}' ::: 1 2"));
        wait_for_task_counts(&env, 0, 2);
        kill_titan(titan);
        env.unblock_tasks();
        if has_lease_expired {
            wait_for_lease_expiry(&env);
        }
        let output = env.run_titan("resume --cluster c.toml -S beta").assert_exit_code(0);
        output.assert_stderr_excludes("ran again");
        assert_each_ran_once(&env, 2, &output.stdout_text());
    }
}

#[test]
fn fetch_reaches_the_hosts_of_a_resume() {
    let env = TestEnv::new();
    // Hosts keep files in their cache. If they shared one, alpha could serve beta's file.
    env.write_cluster(format!(
        "[[host]]\nname = 'alpha'\ncommand = ['sh']\n\
         [[host]]\nname = 'beta'\ncommand = ['env', 'XDG_CACHE_HOME={}', 'sh']\n",
        env.home().join("beta-cache").display()
    ));
    env.run_sh("$titan map --cluster c.toml -S alpha -s 'test $TITAN_HOST = beta && echo {} > undeclared' ::: 1")
        .assert_exit_code(1);
    env.run_titan("resume --retry-failed --cluster c.toml -S beta").assert_exit_code(0);
    env.run_titan("fetch").assert_exit_code(0);
    assert_eq!(env.read_text(&format!("{}-1/undeclared", latest_batch_id(&env))), "1\n");
}

#[test]
fn terminated_agent_gives_its_task_time_to_write_a_checkpoint() {
    // A shutdown signals every process, and a preemption may signal only the agent, or only its parent.
    for signalled_pids in ["$PPID $$", "$PPID", "$(cut -d\" \" -f4 /proc/$PPID/stat)"] {
        let env = TestEnv::new();
        write_shell_cluster(&env, &["alpha"], /* slots */ 1);
        let script = format!(
            ": {{}}; cat state && exit; trap \"sleep 0.5; echo progress > state; exit 143\" TERM; \
             echo {signalled_pids} > {}; sleep 600 & wait",
            env.path("pids").display()
        );
        let titan = spawn_titan(&env, &format!("$titan map --cluster c.toml --checkpoint state -s '{script}' ::: 1"));
        for pid in wait_for_file(&env, "pids").split_whitespace() {
            send_signal(pid.parse().unwrap(), Signal::TERM);
        }
        titan.wait().assert_exit_code(0).assert_stderr_contains("continued from a checkpoint");
        assert_eq!(read_stdout(&env), "progress\n");
        env.wait_for_cleanup();
    }
}

#[test]
fn checkpoint_written_at_lease_expiry_reaches_the_next_attempt() {
    let env = TestEnv::new();
    write_relayed_cluster(&env);
    let script = format!(
        ": {{}}; cat state && exit; echo progress > state; echo > {}; sleep 600",
        env.path("started").display()
    );
    let mut titan =
        spawn_titan(&env, &format!("$titan map {SHORT_LEASE_OPTIONS} --checkpoint state -s '{script}' ::: 1"));
    wait_for_file(&env, "started");
    sleep_past_lease(&env, &mut titan, || ());
    titan.wait().assert_exit_code(0);
    assert_eq!(read_stdout(&env), "progress\n");
}

#[test]
fn checkpoint_that_never_stops_changing_is_saved() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 1);
    let script = ": {}; cat state && exit; while :; do echo progress > new; mv new state; sleep 0.1; done";
    let options = "--cluster c.toml --checkpoint state --checkpoint-interval 1s";
    let titan = spawn_titan(&env, &format!("$titan map {options} -s '{script}' ::: 1"));
    let saved_checkpoints = || env.run_sh("find .. -path '*/batches/*/checkpoints/*' -size +0 ! -name '.*'").stdout;
    wait_until(WAIT_TIMEOUT, "a checkpoint is saved", || !saved_checkpoints().is_empty());
    for pid in env.agent_pids() {
        send_signal(pid, Signal::KILL);
    }
    titan.wait().assert_exit_code(0);
    assert_eq!(read_stdout(&env), "progress\n");
}

#[test]
fn restart_without_checkpoint_is_reported_as_a_repetition() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 1);
    let script = blocking_task_script(&env, 0);
    let titan = spawn_titan(&env, &format!("$titan map --cluster c.toml --checkpoint state -s '{script}' ::: 1"));
    wait_for_task_counts(&env, 0, 1);
    for pid in env.agent_pids() {
        send_signal(pid, Signal::KILL);
    }
    wait_until(WAIT_TIMEOUT, "the task has started again", || task_start_counts(&env).get("1") == Some(&2));
    env.unblock_tasks();
    titan
        .wait()
        .assert_exit_code(0)
        .assert_stderr_excludes("continued from a checkpoint")
        .assert_stderr_contains("1 task ran again after an attempt was lost");
}

#[test]
fn interruption_names_the_host_that_could_not_be_stopped() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 1);
    let script = blocking_task_script(&env, 0);
    let mut titan = spawn_titan(&env, &format!("$titan map --cluster c.toml -s '{script}' ::: 1"));
    wait_for_task_counts(&env, 0, 1);
    let agent_pids = env.agent_pids();
    for pid in &agent_pids {
        send_signal(*pid, Signal::STOP);
    }
    titan.send_signal(Signal::INT);
    let output = titan.wait();
    for pid in &agent_pids {
        send_signal(*pid, Signal::CONT);
    }
    output.assert_stderr_contains("cannot reach alpha").assert_stderr_contains("lease expires, in at most ");
}

#[test]
fn cleaned_tmp_does_not_make_a_running_agent_look_dead() {
    if !require_unshare(&["--mount", "--map-root-user"], "true") {
        return;
    }
    let env = TestEnv::new();
    // The host has a private /tmp, so that no other agent's files are removed.
    let private_tmp = private_tmp_script(&env);
    env.write_cluster("[[host]]\nname = 'alpha'\ncommand = ['sh']\n");
    let task_script = blocking_task_script(&env, 0);
    env.write(
        "test.sh",
        format!(
            "{private_tmp}
             $titan map --cluster c.toml -s '{task_script}' ::: 1 &
             until $titan status | grep -q '1 running'; do sleep 0.05; done
             kill -9 $!; wait; rm -r /tmp/titan-meet-* && exec $titan resume -v"
        ),
    );
    let mut titan = spawn_titan(&env, "unshare --mount --map-root-user sh test.sh");
    wait_for_started_tasks(&env, 1);
    titan.wait_for_stderr("resuming");
    wait_for_task_counts(&env, 0, 1);
    env.unblock_tasks();
    titan.wait().assert_exit_code(0);
    assert_eq!((task_start_counts(&env)["1"], read_stdout(&env)), (1, "1\n".to_owned()));
}

/// Starts a batch with one blocked task. Its only inhibitor is a fake `program`, which writes its arguments to the file
/// `inhibited`.
fn spawn_with_fake_inhibitor(env: &TestEnv, program: &str, inhibit_sleep: bool) -> TestProcess {
    env.write_cluster(format!("[scheduler]\ninhibit_sleep = {inhibit_sleep}\n[[host]]\nlocal = true\n"));
    env.write(&format!("bin/{program}"), "#!/bin/sh\necho \"$@\" > inhibited; exec cat");
    // The PATH must not have the machine's own inhibitor.
    env.run_sh("chmod +x bin/*; for name in sh cat sleep; do ln -s $(command -v $name) bin; done").assert_exit_code(0);
    let script = blocking_task_script(env, 0);
    let titan = spawn_titan(env, &format!("env PATH=$PWD/bin $titan map --cluster c.toml -s '{script}' ::: 1"));
    wait_for_started_tasks(env, 1);
    titan
}

#[test]
fn idle_sleep_is_inhibited_unless_turned_off() {
    // Titan inhibits sleep only after a delay. This batch outlasts it, because it runs during both of the others.
    let turned_off_env = TestEnv::new();
    let turned_off_titan =
        spawn_with_fake_inhibitor(&turned_off_env, "systemd-inhibit", /* inhibit_sleep */ false);
    for (program, first_arg) in [("systemd-inhibit", "--what=idle "), ("caffeinate", "-i ")] {
        let env = TestEnv::new();
        let titan = spawn_with_fake_inhibitor(&env, program, /* inhibit_sleep */ true);
        let args = wait_for_file(&env, "inhibited");
        assert!(args.starts_with(first_arg), "{program} {args}");
        env.unblock_tasks();
        titan.wait().assert_exit_code(0);
        env.wait_for_cleanup();
    }
    turned_off_env.unblock_tasks();
    turned_off_titan.wait().assert_exit_code(0);
    assert!(!turned_off_env.path("inhibited").exists(), "sleep was inhibited although that is turned off");
    turned_off_env.wait_for_cleanup();
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn long_remote_batch_suggests_detaching_once() {
    const HINT: &str = "while this machine is off, run: titan detach";
    const HINT_DELAY: Duration = Duration::from_secs(60);
    let env = TestEnv::new();
    write_relayed_cluster(&env);
    let terminal = PseudoTerminal::open();
    let script = format!("$titan map --cluster c.toml -s '{}' ::: 1", blocking_task_script(&env, 0));
    let mut titan = terminal.attach(&mut exec_command(&env, &script)).spawn().unwrap();
    wait_until(HINT_DELAY + WAIT_TIMEOUT, "the hint appears", || terminal.raw_output().contains(HINT));
    env.unblock_tasks();
    assert!(titan.wait().unwrap().success(), "{}", terminal.screen_text());
    assert_eq!(terminal.raw_output().matches(HINT).count(), 1);
}
