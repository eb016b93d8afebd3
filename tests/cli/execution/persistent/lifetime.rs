//! When a worker is killed or replaced: limits, retries, cancellation, and the loss of its manager.

use titan_tests::test_env::batches::{kill_titan, read_stdout, spawn_titan};
use titan_tests::test_env::shell_hosts::{
    THREE_HOSTS, assert_each_ran_once, kill_leader, wait_for_started_tasks, wait_for_task_counts, write_shell_cluster,
};
use titan_tests::test_env::{TestEnv, WAIT_TIMEOUT};
use titan_tests::testbed::{Signal, wait_until};

use super::{env_with_host, map, map_command, words, worker};

/// Returns a task that records its start, blocks if its value is above `unblocked_count`, and then runs `command`.
fn blocking_task(env: &TestEnv, unblocked_count: u32, command: &str) -> String {
    let start_log = env.path("begun");
    format!("echo $v >> {}; test $v -le {unblocked_count} || {}; {command}", start_log.display(), env.blocking_script())
}

#[test]
fn timeout_applies_to_each_task_and_replaces_the_worker() {
    let env = TestEnv::new();
    env.write(
        "b.toml",
        format!(
            "[[job]]\nname = 'a'\npersistent = true\nshell = '''{}'''\ntimeout = '{{limit}}'\n\
             array = {{ seconds = [1, 600, 0], limit = ['1h', '500ms', '1h'] }}\nlink = true",
            worker("", "set -- $v; sleep $1; echo $1 $TITAN_WORKER >> log")
        ),
    );
    env.run_titan("batch -j1 b.toml").assert_exit_code(1).assert_stderr_contains("timed out after 500ms");
    assert_eq!(env.read_text("log"), "1 1\n0 2\n");
    env.wait_for_cleanup();
}

#[test]
fn memory_limit_covers_what_earlier_tasks_left_in_the_worker() {
    let env = TestEnv::new();
    // Each task adds 1 MB, and is too short for the periodic check.
    let script = worker("x=$(yes | head -c 1000000)", r#"eval "y$v=\$x"; echo $TITAN_WORKER"#);
    let output = map(&env, "-j1 --memory 40M --joblog log", &script, "::: $(seq 200)").assert_exit_code(1);
    assert!(env.read_text("log").lines().any(|line| line.split('\t').nth(6) == Some("-1")), "no Exitval is -1");
    output.assert_stderr_contains("memory limit exceeded");
    let stdout = output.stdout_text();
    assert!(stdout.starts_with("1\n1\n") && stdout.contains("\n2\n"), "{stdout}");
}

#[test]
fn retry_gets_a_new_worker() {
    let env = TestEnv::new();
    let script = worker(
        "",
        "test $v = b && is_broken=1 && ! test -e failed && touch failed && exit_code=1
        echo $v$TITAN_WORKER; (exit ${exit_code:-0})",
    );
    let output = map(&env, "-j1 --retries 1", &script, "::: a b").assert_exit_code(0);
    assert_eq!(words(&output), "a1 b2");
}

#[test]
fn cancelled_task_kills_its_worker_and_the_next_task_starts_a_new_one() {
    let env = env_with_host(1);
    let task = format!("echo $v >> {}; test $v != 2 || sleep 600; echo $v-$TITAN_WORKER", env.path("begun").display());
    let titan = spawn_titan(&env, &map_command(&env, "--cluster c.toml", &worker("", &task), "::: 1 2 3"));
    wait_for_started_tasks(&env, 2);
    env.run_titan("cancel map 2").assert_exit_code(0);
    titan.wait();
    assert_eq!(read_stdout(&env), "1-1\n3-2\n");
    env.wait_for_cleanup();
}

#[test]
fn interrupted_batch_stops_idle_and_busy_workers_and_resumes() {
    let env = env_with_host(2);
    let script = worker("sleep 600 &", &blocking_task(&env, 3, "echo $v"));
    let mut titan = spawn_titan(&env, &map_command(&env, "--cluster c.toml", &script, "::: 1 2 3 4"));
    wait_for_task_counts(&env, 3, 1);
    titan.send_signal(Signal::INT);
    titan.wait();
    env.wait_for_cleanup();
    env.unblock_tasks();
    spawn_titan(&env, "$titan resume map").wait().assert_exit_code(0);
    assert_eq!(read_stdout(&env), "1\n2\n3\n4\n");
    env.wait_for_cleanup();
}

#[test]
fn resumed_manager_adopts_a_running_worker() {
    let env = env_with_host(1);
    let script = worker("", &blocking_task(&env, 0, "echo $v-$TITAN_WORKER"));
    let titan = spawn_titan(&env, &map_command(&env, "--cluster c.toml --base c.toml", &script, "::: 1 2"));
    wait_for_task_counts(&env, 0, 1);
    kill_titan(titan);
    let titan = spawn_titan(&env, "$titan resume map");
    env.unblock_tasks();
    titan.wait().assert_exit_code(0);
    assert_eq!([read_stdout(&env), env.read_text("begun")], ["1-1\n2-1\n", "1\n2\n"]);
    env.wait_for_cleanup();
}

#[test]
fn expired_lease_kills_an_idle_worker() {
    let env = env_with_host(1);
    let cluster = env.read_text("c.toml").replace("[scheduler]", "[scheduler]\nunhealthy_after = '2s'\nlease = '3s'");
    env.write("c.toml", cluster);
    env.run_sh("mkfifo values").assert_exit_code(0);
    let titan = spawn_titan(&env, &map_command(&env, "--cluster c.toml", &worker("", "echo $v"), "<> values"));
    env.run_sh("echo a > values").assert_exit_code(0);
    wait_until(WAIT_TIMEOUT, "the task is printed", || read_stdout(&env) == "a\n");
    kill_titan(titan);
    env.wait_for_cleanup();
}

#[test]
fn detached_batch_runs_each_task_once_across_a_failover() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &THREE_HOSTS, /* slots */ 1);
    let script = worker("", &blocking_task(&env, 3, "echo $v"));
    map(&env, "--cluster c.toml --detach", &script, "::: $(seq 12)").assert_exit_code(0);
    wait_for_task_counts(&env, 3, 3);
    kill_leader(&env);
    env.unblock_tasks();
    assert_each_ran_once(&env, 12, &env.run_titan("attach map").assert_exit_code(0).stdout_text());
    env.wait_for_cleanup();
}

#[test]
fn worker_finishes_its_script_before_titan_exits() {
    let env = env_with_host(1);
    let script = format!("{}; sleep 2; touch {}", worker("", "true"), env.path("finished").display());
    map(&env, "--cluster c.toml", &script, "::: a").assert_exit_code(0);
    assert!(env.path("finished").exists());
}

#[test]
fn worker_that_ignores_the_end_of_stdin_is_killed() {
    let env = TestEnv::new();
    let script = format!("{}; sleep 600", worker("trap '' TERM", "true"));
    map(&env, "", &script, "::: a").assert_exit_code(0).assert_stderr_contains("did not exit at the end of its stdin");
    env.wait_for_cleanup();
}
