//! Tests that each task runs exactly once when a resume, detach or failover replaces the manager while tasks are
//! running. The new manager must *adopt* those tasks: it waits for their results instead of starting them again.
//!
//! The hosts are shells on the local machine. Each task records its start by appending its input value to the file
//! `begun`. After a successful `titan detach`, one host (the leader) runs the manager, and the original titan process
//! exits with code 1.

use std::fs;

use rustix::process::Signal;
use serde_json::{Value, json};
use titan_tests::budget::BudgetPermit;
use titan_tests::test_env::batches::{kill_titan, read_stdout, spawn_titan, task_start_counts};
use titan_tests::test_env::shell_hosts::{
    THREE_HOSTS, assert_each_ran_once, blocking_task_script, cancel_and_clean_up, daemon_pids, kill_leader,
    unblock_matching_tasks, wait_for_started_tasks, wait_for_task_counts, write_shell_cluster,
};
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

/// Starts a batch in the foreground, and waits until each host is running one blocked task.
fn start_blocked_batch(env: &TestEnv, hosts: &[&str], options: &str, task_count: usize) -> TestProcess {
    write_shell_cluster(env, hosts, /* slots */ 1);
    let script = blocking_task_script(env, /* unblocked */ 0);
    let manager =
        spawn_titan(env, &format!("$titan map -k {options} --cluster c.toml -s '{script}' ::: $(seq {task_count})"));
    wait_for_started_tasks(env, hosts.len());
    manager
}

/// Returns a fault specification that blocks the manager's thread that reads input values, until
/// [`TestEnv::unblock_tasks`] is called. The agents therefore report their running tasks before the manager has read
/// the values of those tasks.
fn block_input_reader_fault(env: &TestEnv) -> String {
    format!("block-thread:values:{}", env.gate_path().display())
}

#[test]
fn resume_adopts_running_tasks_before_reading_input_values() {
    let _permit = BudgetPermit::acquire(3);
    let env = TestEnv::new();
    kill_titan(start_blocked_batch(&env, &THREE_HOSTS, "", /* tasks */ 3));
    let mut resume =
        TestProcess::spawn(env.titan_command("resume -v").env(titan_faults::VARIABLE, block_input_reader_fault(&env)));
    resume.wait_for_stderr_count(3, " is still running on ");
    env.unblock_tasks();
    assert_each_ran_once(&env, 3, &resume.wait().assert_exit_code(0).stdout_text());
}

#[test]
fn detach_and_failover_adopt_running_tasks_before_reading_input_values() {
    let _permit = BudgetPermit::acquire(3);
    let env = TestEnv::new();
    let manager = start_blocked_batch(&env, &THREE_HOSTS, "", /* tasks */ 3);
    env.run_titan_with_faults(&block_input_reader_fault(&env), "detach").assert_exit_code(0);
    manager.wait().assert_exit_code(1);
    // The first leader adopts the three tasks. After it is killed, its successor must adopt them too.
    wait_for_task_counts(&env, /* completed */ 0, /* running */ 3);
    kill_leader(&env);
    wait_for_task_counts(&env, /* completed */ 0, /* running */ 3);
    env.unblock_tasks();
    assert_each_ran_once(&env, 3, &env.run_titan("attach").assert_exit_code(0).stdout_text());
}

#[test]
fn leader_retains_image_tiles_for_dependent_job() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 1);
    env.write(
        "jobs.toml",
        "[[job]]\nname = 'image'\nkernel = 'mandelbrot'\nparams = { size = '64x64', tiles = '2x2' }\noutputs = ['a.png']\n\
         [[job]]\nname = 'copy'\nshell = 'cp a.png b.png'\ninputs = [{ job = 'image' }]\noutputs = ['b.png']",
    );
    // Block the last of the four tiles. The image is written one row of tiles at a time, so the leader must retain the
    // other tile of the last row, although that tile's task has completed.
    env.run_titan_with_faults(
        &format!("block:3:{}", env.gate_path().display()),
        "batch --detach --cluster c.toml jobs.toml",
    )
    .assert_exit_code(0);
    wait_for_task_counts(&env, /* completed */ 3, /* running */ 1);
    env.unblock_tasks();
    env.run_titan("attach").assert_exit_code(0);
    assert_eq!(fs::read(env.path("a.png")).unwrap(), fs::read(env.path("b.png")).unwrap());
}

#[test]
fn detached_batch_cancelled_before_first_result_reports_task_counts() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 1);
    env.write("jobs.toml", "[[job]]\nname = 'wait'\narray = { n = [1, 2, 3] }\nshell = 'sleep 600; echo {n}'");
    let batch_id = env.run_titan("batch --detach --cluster c.toml jobs.toml").assert_exit_code(0).stdout_text();
    env.run_titan(&format!("cancel {}", batch_id.trim())).assert_exit_code(0);
    let task_counts = &env.run_titan("status --json").assert_exit_code(0).single_json_object()["tasks"];
    assert_eq!((&task_counts["total"], &task_counts["cancelled"]), (&3.into(), &3.into()));
    assert!(!env.run_titan("clean --dry-run").stdout_text().contains("unread output"));
}

#[test]
fn detached_batch_cancelled_before_first_result_keeps_its_attempts_and_their_output() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 3);
    // Task 1 fails, task 2 prints nothing, and task 5 never starts.
    let script = "test {} = 2 || echo out{}; test {} != 1 && sleep 600";
    let batch_id = env.run_sh(&format!("$titan map --detach --cluster c.toml -s '{script}' ::: 1 2 3 4 5"));
    let batch_id = batch_id.assert_exit_code(0).stdout_text().trim().to_owned();
    let output_of = |task: u32| env.run_titan(&format!("logs {batch_id} {task}")).stdout_text();
    let has_all_output = || [1, 3, 4].into_iter().all(|task| output_of(task) == format!("out{task}\n"));
    wait_until(WAIT_TIMEOUT, "the tasks have printed their output", has_all_output);
    wait_for_task_counts(&env, /* completed */ 0, /* running */ 3);
    for command in ["pause {}", "retry {}", "cancel {} 3 5", "cancel {}"] {
        env.run_titan(&command.replace("{}", &batch_id)).assert_exit_code(0);
    }
    assert!(has_all_output());
    let tasks = env.run_titan("tasks --json").assert_exit_code(0).json_lines();
    let rows: Vec<Value> = tasks.iter().map(|task| json!([task["attempts"], task["host"], task["reason"]])).collect();
    let (stopped, cancelled) = ("the batch was stopped", "cancelled by 'titan cancel'");
    let expected = [
        json!([1, "alpha", stopped]),
        json!([1, "alpha", stopped]),
        json!([1, "alpha", cancelled]),
        json!([1, "alpha", stopped]),
        json!([0, null, cancelled]),
    ];
    assert_eq!(rows, expected);
}

#[test]
fn batch_cancelled_before_first_result_keeps_output_that_attach_has_printed() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 1);
    let batch_id = env.run_sh("$titan map --detach --line-buffer --cluster c.toml -s 'echo out{}; sleep 600' ::: 1");
    let batch_id = batch_id.assert_exit_code(0).stdout_text();
    let mut viewer = spawn_titan(&env, "$titan attach");
    wait_until(WAIT_TIMEOUT, "attach has printed the line", || read_stdout(&env) == "out1\n");
    viewer.send_signal(Signal::INT);
    viewer.wait();
    env.run_titan(&format!("cancel {batch_id}")).assert_exit_code(0);
    env.run_titan("attach").assert_stderr_contains("attach again afterwards");
    assert_eq!(env.run_titan("attach").stdout_text(), "out1\n");
}

#[test]
fn log_shows_cancellation_once_after_detach() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 2);
    let script = blocking_task_script(&env, /* unblocked */ 0);
    let titan = spawn_titan(&env, &format!("$titan map --cluster c.toml -s '{script}' ::: 1 2"));
    wait_for_started_tasks(&env, 2);
    let read_log = || env.run_titan("logs").stdout_text();
    env.run_titan("cancel map 1").assert_exit_code(0);
    env.run_titan("detach map").assert_exit_code(0);
    titan.wait();
    wait_until(WAIT_TIMEOUT, "the leader has task 2", || read_log().contains("ADOPTED"));
    assert_eq!(read_log().matches("task 1  CANCELLED").count(), 1);
    cancel_and_clean_up(&env, "map");
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn detach_under_load_neither_loses_nor_repeats_results() {
    const TASK_COUNT: usize = 600;
    let _permit = BudgetPermit::acquire_exclusive();
    let env = TestEnv::new();
    write_shell_cluster(&env, &THREE_HOSTS, /* slots */ 1);
    // The last task blocks, so that the batch cannot finish before the detach. The other tasks sleep for 0 to 80 ms, so
    // that results keep arriving during the detach.
    let block_last_task = format!("test {{}} != {TASK_COUNT} || {}", env.blocking_script());
    let script =
        format!("echo {{}} >>{}; sleep 0.0$(expr {{}} % 9); {block_last_task}; echo {{}}", env.path("begun").display());
    let manager =
        spawn_titan(&env, &format!("$titan map -k -j8 --cluster c.toml -s '{script}' ::: $(seq {TASK_COUNT})"));
    wait_until(WAIT_TIMEOUT, "50 tasks have started", || task_start_counts(&env).len() >= 50);
    env.run_titan("detach").assert_exit_code(0);
    manager.wait().assert_exit_code(1);
    env.unblock_tasks();
    let attach_stdout = env.run_titan("attach").assert_exit_code(0).stdout_text();
    assert_each_ran_once(&env, TASK_COUNT, &(read_stdout(&env) + &attach_stdout));
}

#[test]
fn detach_uploads_inputs_of_pending_tasks() {
    let _permit = BudgetPermit::acquire(1);
    let env = TestEnv::new();
    env.write_cluster("[[host]]\ncommand = ['sh']\nslots = 1\n");
    env.run_sh("mkdir in; for n in $(seq 9); do echo $n >in/$n; done").assert_exit_code(0);
    // The host has one slot and the first task blocks, so the other eight tasks are pending at the detach.
    let script = format!("echo {{}} >>{}; {}; cat {{}}", env.path("begun").display(), env.blocking_script());
    let manager = spawn_titan(&env, &format!("$titan map -k --cluster c.toml -i {{}} -s '{script}' ::: in/*"));
    wait_until(WAIT_TIMEOUT, "a task has started", || !task_start_counts(&env).is_empty());
    env.run_titan("detach").assert_exit_code(0);
    manager.wait().assert_exit_code(1);
    // The host is a local shell, so it could read the original input files. Delete them, so that the pending tasks
    // succeed only if the detach has uploaded them.
    fs::remove_dir_all(env.path("in")).unwrap();
    env.unblock_tasks();
    assert_each_ran_once(&env, 9, &env.run_titan("attach").assert_exit_code(0).stdout_text());
}

#[test]
fn failed_detach_leaves_batch_running() {
    let _permit = BudgetPermit::acquire(2);
    let env = TestEnv::new();
    let manager = start_blocked_batch(&env, &["alpha", "beta"], "", /* tasks */ 6);
    // The first request names an unknown host, and fails argument validation. The second asks for three managers on two
    // hosts, and fails only after the hosts have been prepared.
    env.run_titan("detach --managers alpha,beta,nobody").assert_exit_code(2);
    assert_ne!(env.run_titan("detach --managers 3").exit_code, 0);
    env.unblock_tasks();
    manager.wait().assert_exit_code(0);
    assert_each_ran_once(&env, 6, &read_stdout(&env));
}

/// Starts a batch on the local machine and three hosts, then a `titan detach` that blocks until the local task
/// finishes.
///
/// Returns the `titan map` and `titan detach` processes.
fn start_pending_detach(env: &TestEnv, task_count: usize) -> (TestProcess, TestProcess) {
    let manager =
        start_blocked_batch(env, &["local", "alpha", "beta", "gamma"], "--unhealthy-after 10s --lease 20s", task_count);
    let mut detach = TestProcess::spawn(&mut env.titan_command("detach"));
    wait_until(WAIT_TIMEOUT, "the host daemons have started", || {
        THREE_HOSTS.iter().all(|host| !daemon_pids(env, host, "serve").is_empty())
    });
    detach.wait_for_stderr("waiting");
    (manager, detach)
}

#[test]
fn detach_waits_for_local_tasks_without_rerunning_them() {
    let _permit = BudgetPermit::acquire(4);
    let env = TestEnv::new();
    let (manager, detach) = start_pending_detach(&env, /* tasks */ 12);
    unblock_matching_tasks(&env, "local");
    detach.wait().assert_exit_code(0);
    manager.wait().assert_exit_code(1);
    env.unblock_tasks();
    let attach_stdout = env.run_titan("attach").assert_exit_code(0).stdout_text();
    assert_each_ran_once(&env, 12, &(read_stdout(&env) + &attach_stdout));
}

#[test]
fn killing_pending_detach_leaves_batch_running_on_all_hosts() {
    let _permit = BudgetPermit::acquire(4);
    let env = TestEnv::new();
    let (manager, detach) = start_pending_detach(&env, /* tasks */ 20);
    kill_titan(detach);
    // The other hosts stay blocked, so only the local machine can start a fifth task.
    unblock_matching_tasks(&env, "local");
    wait_for_started_tasks(&env, 5);
    env.unblock_tasks();
    manager.wait().assert_exit_code(0);
    // `titan clean` must delete the finished batch, although the killed `titan detach` left a record of the host
    // daemons that it had started.
    let clean_report = env.run_titan("clean --local --json").assert_exit_code(0).single_json_object();
    assert_eq!(clean_report["batches"].as_array().map(Vec::len), Some(1), "{clean_report}");
    assert_each_ran_once(&env, 20, &read_stdout(&env));
}

#[test]
fn detach_is_rejected_while_input_pipe_is_open() {
    let _permit = BudgetPermit::acquire(3);
    let env = TestEnv::new();
    write_shell_cluster(&env, &THREE_HOSTS, /* slots */ 1);
    // The pipe delivers three values, and then stays open until the tasks are unblocked.
    let values_script = format!("seq 3; {}; seq 4 6", env.blocking_script());
    let script = blocking_task_script(&env, /* unblocked */ 0);
    let pipeline = format!("{{ {values_script}; }} | $titan map -k --cluster c.toml -s '{script}'");
    let manager = TestProcess::spawn(&mut env.sh_command(&pipeline));
    wait_for_started_tasks(&env, 1);
    // The hosts need all input values, so the detach fails with a usage error (2) or a local error (4).
    let detach_output = env.run_titan("detach");
    assert!(matches!(detach_output.exit_code, 2 | 4), "{detach_output:?}");
    env.unblock_tasks();
    assert_each_ran_once(&env, 6, &manager.wait().assert_exit_code(0).stdout_text());
}
