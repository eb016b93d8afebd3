//! Runs the commands that titan's messages suggest, exactly as printed, and checks that they do what they promise.
//!
//! The batches are in a store other than the default one, and the names of that store and of a host need quotes.

use std::process::Stdio;

use serde_json::{Value, json};
use titan_tests::budget::BudgetPermit;
use titan_tests::test_env::batches::{exec_command, latest_batch_dir, spawn_titan, task_start_counts};
use titan_tests::test_env::fake_agent::cluster_with_bootstrap_reply;
use titan_tests::test_env::hints::{find_hint, hinted_commands};
use titan_tests::test_env::process::send_signal;
use titan_tests::test_env::shell_hosts::{
    blocking_task_script, unblock_matching_tasks, wait_for_started_tasks, write_shell_cluster,
};
use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::{Signal, wait_until};

/// The option that selects the store, with a relative path.
const STORE: &str = r#"--batch-dir "ann's batches""#;
const HOSTS: [&str; 2] = ["alpha", "big one"];

/// Runs `titan SUBCOMMAND` on the test's store. `args` is shell syntax.
#[track_caller]
fn run(env: &TestEnv, subcommand: &str, args: &str) -> ProcessOutput {
    spawn(env, subcommand, args).wait()
}

fn spawn(env: &TestEnv, subcommand: &str, args: &str) -> TestProcess {
    TestProcess::spawn(&mut exec_command(env, &format!("$titan {subcommand} {STORE} {args}")))
}

/// Runs a suggested command in a directory other than the one in which the batch was started.
#[track_caller]
fn run_elsewhere(env: &TestEnv, command_line: &str) -> ProcessOutput {
    TestProcess::spawn(env.hint_command(command_line).current_dir(env.home())).wait()
}

fn status(env: &TestEnv) -> Value {
    run(env, "status", "--json").json_lines().pop().unwrap_or_default()
}

fn batch_id(env: &TestEnv) -> String {
    status(env)["batch"].as_str().unwrap().to_owned()
}

/// Waits until `titan status` suggests a command that contains `part`, and returns that command.
#[track_caller]
fn wait_for_status_hint(env: &TestEnv, part: &str) -> String {
    let mut text = String::new();
    wait_until(WAIT_TIMEOUT, &format!("the status suggests '{part}'"), || {
        text = run(env, "status", "").stdout_text();
        text.contains(part)
    });
    find_hint(&text, part)
}

#[track_caller]
fn wait_for_host_state(env: &TestEnv, host: &str, state: &str) {
    wait_until(WAIT_TIMEOUT, &format!("{host} is {state}"), || {
        let status = status(env);
        status["workers"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|worker| worker["host"] == host && worker["state"] == state)
    });
}

/// Starts a map of four blocked tasks, and waits until `running_count` of them run.
fn spawn_blocked_map(env: &TestEnv, options: &str, running_count: usize) -> TestProcess {
    let script = blocking_task_script(env, /* unblocked_count */ 0);
    let map = spawn(env, "map", &format!("-k {options} -s '{script}' ::: 1 2 3 4"));
    wait_for_started_tasks(env, running_count);
    map
}

/// Runs `scenario` on a map whose tasks block on both [`HOSTS`], once with a local manager and once with the manager on
/// a host. Then checks that the map can complete.
fn with_local_and_remote_manager(scenario: impl Fn(&TestEnv)) {
    let _permit = BudgetPermit::acquire(HOSTS.len());
    for is_detached in [false, true] {
        let env = TestEnv::new();
        write_shell_cluster(&env, &HOSTS, /* slots */ 1);
        let options = if is_detached { "--cluster c.toml --detach" } else { "--cluster c.toml" };
        let mut map = spawn_blocked_map(&env, options, /* running_count */ 2);
        if is_detached {
            map.wait().assert_exit_code(0);
            map = spawn(&env, "attach", "");
        }
        scenario(&env);
        env.unblock_tasks();
        assert_eq!(map.wait().assert_exit_code(0).stdout_text(), "1\n2\n3\n4\n");
    }
}

/// Runs a map whose second task fails until the file `fixed` exists.
fn run_failing_map(env: &TestEnv) -> ProcessOutput {
    run(env, "map", "-s 'echo task {}; test {} = 1 || test -e fixed' ::: 1 2").assert_exit_code(1)
}

/// Checks that `command_line` reruns the failed task of [`run_failing_map`], and no other.
#[track_caller]
fn assert_retries_failed_task(env: &TestEnv, command_line: &str) {
    env.write("fixed", "");
    assert_eq!(run_elsewhere(env, command_line).assert_exit_code(0).stdout_text(), "task 2\n");
    assert_eq!(status(env)["state"], "COMPLETED");
}

#[test]
fn failed_map_suggests_showing_and_retrying_the_task() {
    let env = TestEnv::new();
    let output = run_failing_map(&env);
    assert!(run_elsewhere(&env, &output.hint("titan logs")).assert_exit_code(0).stdout_text().contains("task 2"));
    assert_retries_failed_task(&env, &output.hint("titan resume"));
}

#[test]
fn status_of_failed_map_suggests_showing_and_retrying_the_task() {
    let env = TestEnv::new();
    run_failing_map(&env);
    let output = run(&env, "status", "");
    let logs_command = output.hint("titan logs").replace("TASK", "2");
    assert!(run_elsewhere(&env, &logs_command).assert_exit_code(0).stdout_text().contains("task 2"));
    assert_retries_failed_task(&env, &output.hint("titan resume"));
}

#[test]
fn requests_to_finished_batch_suggest_status_and_resume() {
    let env = TestEnv::new();
    run_failing_map(&env);
    let status_command = run(&env, "pause", "map").assert_exit_code(2).hint("titan status");
    assert!(run_elsewhere(&env, &status_command).assert_exit_code(0).stdout_text().contains("FAILED"));
    assert_retries_failed_task(&env, &run(&env, "retry", "map").assert_exit_code(2).hint("titan resume"));
    // Resuming a completed batch would run nothing.
    run(&env, "retry", "map").assert_exit_code(2).assert_stderr_excludes("titan resume");
}

#[test]
fn other_ways_to_retry_suggest_resume() {
    let env = TestEnv::new();
    run_failing_map(&env);
    assert_retries_failed_task(&env, &run(&env, "retry", "2").assert_exit_code(2).hint("titan resume"));
    // This hint names no batch, so it applies to the current directory.
    let env = TestEnv::new();
    run_failing_map(&env);
    env.write("fixed", "");
    let resume_command = run(&env, "map", "--retry-failed").assert_exit_code(2).hint("titan resume");
    assert_eq!(env.run_hint(&resume_command).assert_exit_code(0).stdout_text(), "task 2\n");
}

#[test]
fn task_without_batch_suggests_the_complete_command() {
    let env = TestEnv::new();
    let map = spawn_blocked_map(&env, "-j1", /* running_count */ 1);
    let id = batch_id(&env);
    // The running batch is meant, although it is not the most recent one.
    run(&env, "map", "true ::: 1").assert_exit_code(0);
    let cancel_command = run(&env, "cancel", "3 4").assert_exit_code(2).hint("titan cancel");
    assert_eq!(run(&env, "cancel", &format!("3 4 {id}")).assert_exit_code(2).hint("titan cancel"), cancel_command);
    run(&env, "cancel", "5").assert_exit_code(2).assert_stderr_contains("task '5' not found");
    assert_eq!(run(&env, "status", &format!("--json {id}")).single_json_object()["tasks"]["cancelled"], 0);
    let retry_command = run(&env, "resume", "--retry-failed").assert_exit_code(2).hint("titan retry");
    assert!(retry_command.ends_with(&id), "{retry_command}");
    run_elsewhere(&env, &cancel_command).assert_exit_code(0);
    env.unblock_tasks();
    assert_eq!(map.wait().assert_exit_code(1).stdout_text(), "1\n2\n");
}

#[test]
fn failed_batch_file_suggests_reproducing_the_task() {
    let env = TestEnv::new();
    env.write("my jobs.toml", "[[job]]\nname = 'sim'\narray = { n = [1, 2] }\nshell = 'echo task {n}; test {n} = 1'\n");
    let output = run(&env, "batch", "'my jobs.toml'").assert_exit_code(1);
    for (part, exit_code) in [("titan logs", 0), ("titan batch", 1)] {
        let stdout = env.run_hint(&output.hint(part)).assert_exit_code(exit_code).stdout_text();
        assert!(stdout.contains("task 2") && !stdout.contains("task 1"), "{part}: {stdout}");
    }
}

#[test]
fn outdated_job_is_rerun_on_same_hosts_from_any_directory() {
    for (keys, suggestion) in [("reuse = false", "titan resume"), ("", "--reuse")] {
        let env = TestEnv::new();
        write_shell_cluster(&env, &["alpha"], /* slots */ 1);
        let work_dir = env.path("").display().to_string();
        env.write(
            "my jobs.toml",
            format!(
                "[[job]]\nname = 'make'\nshell = 'test -e {work_dir}/fixed'\n[[job]]\nname = 'merge'\n{keys}\n\
                 after = [{{ job = 'make', when = 'finished' }}]\nshell = 'echo $HOST_NAME >>{work_dir}/merged'\n"
            ),
        );
        let command = run(&env, "batch", "--cluster c.toml 'my jobs.toml'").assert_exit_code(1).hint(suggestion);
        env.write("fixed", "");
        // The path of the batch file is as the user has typed it.
        let run_hint = if keys.is_empty() { TestEnv::run_hint } else { run_elsewhere };
        run_hint(&env, &command).assert_exit_code(0);
        assert_eq!(env.read_text("merged"), "alpha\nalpha\n");
        assert!(!env.batches_dir().exists());
    }
}

#[test]
fn interrupted_batch_suggests_resuming_it() {
    let env = TestEnv::new();
    let mut map = spawn_blocked_map(&env, "-j1", /* running_count */ 1);
    map.send_signal(Signal::INT);
    let resume_command = map.wait().hint("titan resume");
    assert_eq!(run(&env, "status", "").hint("titan resume"), resume_command);
    assert_eq!(run(&env, "pause", "map").assert_exit_code(2).hint("titan resume"), resume_command);
    // A task in place of the batch must not cancel the whole batch.
    assert_eq!(run(&env, "cancel", "2").assert_exit_code(2).hint("titan resume"), resume_command);
    let packed_resume = run(&env, "map", "--resume --joblog log -X echo ::: 1").assert_exit_code(2);
    assert_eq!(format!("{} {}", packed_resume.hint("titan resume"), batch_id(&env)), resume_command);
    env.unblock_tasks();
    assert_eq!(run_elsewhere(&env, &resume_command).assert_exit_code(0).stdout_text(), "1\n2\n3\n4\n");
}

#[test]
fn interrupted_pipe_suggests_passing_the_remaining_values() {
    let env = TestEnv::new();
    env.write("list", "1\n2\n3\n");
    // The pipe stays open after the first two values.
    let (reader, mut writer) = std::io::pipe().unwrap();
    std::io::Write::write_all(&mut writer, b"1\n2\n").unwrap();
    let script = format!("$titan map {STORE} -k echo");
    let mut map = TestProcess::spawn(exec_command(&env, &script).stdin(Stdio::from(reader)));
    wait_until(WAIT_TIMEOUT, "both values are printed", || map.stdout() == b"1\n2\n");
    map.send_signal(Signal::INT);
    let resume_command = map.wait().hint("LIST").replace("LIST", "list");
    assert_eq!(env.run_hint(&resume_command).assert_exit_code(0).stdout_text(), "3\n");
}

#[test]
fn running_batch_suggests_following_extending_and_cancelling_it() {
    let env = TestEnv::new();
    let map = spawn_blocked_map(&env, "-j1", /* running_count */ 1);
    let id = batch_id(&env);
    let add_command = run(&env, "add", "map ::: 5 ::: 6").assert_exit_code(2).hint("titan add");
    run_elsewhere(&env, &add_command.replace("VALUE…", "5")).assert_exit_code(0);
    let attach_error = run(&env, "attach", &id).assert_exit_code(2);
    let follower = TestProcess::spawn(&mut env.hint_command(&attach_error.hint("titan status")));
    let resume_error = run(&env, "resume", &id).assert_exit_code(2);
    assert!(run_elsewhere(&env, &resume_error.hint("titan status")).stdout_text().contains("RUNNING"));
    run_elsewhere(&env, &resume_error.hint("titan cancel")).assert_exit_code(0);
    map.wait().assert_exit_code(1);
    assert!(follower.wait().stdout_text().contains("CANCELLED"));
    assert_eq!(status(&env)["tasks"]["total"], 5);
    // A cancelled batch cannot be resumed.
    run(&env, "retry", "map").assert_exit_code(2).assert_stderr_excludes("titan resume");
}

#[test]
fn detached_batch_suggests_status_cancel_and_attach() {
    for options in ["--detach -j1", "--detach --cluster c.toml"] {
        let env = TestEnv::new();
        write_shell_cluster(&env, &["alpha"], /* slots */ 1);
        unblock_matching_tasks(&env, "1");
        let output = spawn_blocked_map(&env, options, /* running_count */ 2).wait().assert_exit_code(0);
        let status_command = output.hint("titan status");
        wait_until(WAIT_TIMEOUT, "the status shows the first task", || {
            run_elsewhere(&env, &status_command).assert_exit_code(0).stdout_text().contains("1 of 4")
        });
        run_elsewhere(&env, &output.hint("titan cancel")).assert_exit_code(0);
        assert_eq!(status(&env)["state"], "CANCELLED");
        assert_eq!(run_elsewhere(&env, &output.hint("titan attach")).assert_exit_code(1).stdout_text(), "1\n");
    }
}

#[test]
fn resume_with_managers_suggests_detaching() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 1);
    let mut map = spawn_blocked_map(&env, "--cluster c.toml", /* running_count */ 1);
    map.send_signal(Signal::INT);
    map.wait();
    let detach_command = run(&env, "resume", "--detach --managers 1 map").assert_exit_code(0).hint("titan detach");
    env.run_hint(&detach_command).assert_exit_code(0);
    env.unblock_tasks();
    assert_eq!(run(&env, "attach", "").assert_exit_code(0).stdout_text(), "1\n2\n3\n4\n");
}

#[test]
fn attach_suggests_showing_output_from_before_detaching() {
    let env = TestEnv::new();
    run_failing_map(&env);
    env.write("fixed", "");
    run(&env, "resume", "--detach --retry-failed map").assert_exit_code(0);
    let logs_command = run(&env, "attach", "").hint("titan logs").replace("TASK", "1");
    assert!(run_elsewhere(&env, &logs_command).assert_exit_code(0).stdout_text().contains("task 1"));
}

#[test]
fn failed_detach_suggests_checking_the_same_hosts() {
    let env = TestEnv::new();
    env.write("my hosts.toml", "[[host]]\nname = 'broken'\ncommand = ['false']\n");
    let output = run(&env, "map", "--detach --cluster 'my hosts.toml' echo ::: 1").assert_exit_code(3);
    assert!(env.run_hint(&output.hint("titan hosts")).assert_exit_code(3).stdout_text().contains("broken"));
}

#[test]
fn paused_batch_suggests_continuing_it() {
    with_local_and_remote_manager(|env| {
        let unpause_command = run(env, "pause", "map").assert_exit_code(0).hint("titan unpause");
        assert_eq!(wait_for_status_hint(env, "titan unpause"), unpause_command);
        run_elsewhere(env, &unpause_command).assert_exit_code(0);
    });
}

#[test]
fn hints_about_a_host_drain_and_undrain_it() {
    with_local_and_remote_manager(|env| {
        let drain_command = run(env, "host down", "map 'big one'").assert_exit_code(2).hint("titan host drain");
        run_elsewhere(env, &drain_command).assert_exit_code(0);
        wait_for_host_state(env, "big one", "draining");
        let undrain_command = wait_for_status_hint(env, "titan host undrain");
        assert_eq!(run(env, "host add", "map 'big one'").assert_exit_code(2).hint("titan host"), undrain_command);
        run_elsewhere(env, &undrain_command).assert_exit_code(0);
        wait_for_host_state(env, "big one", "healthy");
    });
}

#[test]
fn wait_for_lease_suggests_declaring_the_host_dead() {
    let _permit = BudgetPermit::acquire(HOSTS.len());
    let env = TestEnv::new();
    write_shell_cluster(&env, &HOSTS, /* slots */ 1);
    let work_dir = env.path("").display().to_string();
    // The first attempt records its agent and blocks.
    let script = format!(
        "echo {{}} >>{work_dir}/begun; if mkdir {work_dir}/first; then echo $PPID >{work_dir}/agent; {}; fi",
        env.blocking_script()
    );
    let mut map = spawn(&env, "map", &format!("--cluster c.toml --unhealthy-after 3s --lease 10m -s '{script}' ::: 1"));
    let agent_pid = || std::fs::read_to_string(env.path("agent")).ok()?.trim().parse().ok();
    wait_until(WAIT_TIMEOUT, "the task is running", || agent_pid().is_some() && status(&env)["tasks"]["running"] == 1);
    send_signal(agent_pid().unwrap(), Signal::STOP);
    let down_command = wait_for_status_hint(&env, "titan host down");
    map.wait_for_stderr(&down_command);
    run_elsewhere(&env, &down_command).assert_exit_code(0);
    wait_until(WAIT_TIMEOUT, "the task has run again", || task_start_counts(&env)["1"] == 2);
}

#[test]
fn unknown_batch_suggests_listing_the_same_store() {
    let env = TestEnv::new();
    run_failing_map(&env);
    let id = batch_id(&env);
    for (subcommand, args) in [("status", "unknown"), ("attach", "")] {
        let list_command = run(&env, subcommand, args).assert_exit_code(2).hint("titan batches");
        assert!(run_elsewhere(&env, &list_command).assert_exit_code(0).stdout_text().contains(&id));
    }
}

#[test]
fn files_left_on_hosts_suggest_fetching_them() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 1);
    let output = run(&env, "map", "--cluster c.toml -s 'echo {} >model' ::: a").assert_exit_code(0);
    run_elsewhere(&env, &output.hint("titan fetch")).assert_exit_code(0);
    let model_path = env.home().join(format!("{}-1/model", batch_id(&env)));
    assert_eq!(std::fs::read_to_string(model_path).unwrap(), "a\n");
}

#[test]
fn missing_output_directory_suggests_creating_it() {
    let env = TestEnv::new();
    let render = || run(&env, "run mandelbrot", "--size 8x8 -o 'my images/a.png'");
    env.run_hint(&render().assert_exit_code(2).hint("mkdir")).assert_exit_code(0);
    render().assert_exit_code(0);
}

#[test]
fn running_a_program_as_a_kernel_suggests_a_map() {
    let env = TestEnv::new();
    let map_command = env.run_titan("run echo").assert_exit_code(2).hint("titan map").replace("VALUE…", "a");
    assert_eq!(env.run_hint(&map_command).assert_exit_code(0).stdout_text(), "a\n");
}

#[test]
fn init_suggests_checking_its_file_despite_titan_cluster() {
    let env = TestEnv::new();
    env.write("cluster.toml", "[[host]]\nname = 'mine'\nlocal = true\n");
    let with_variable = |command_line: &str| env.run_hint(&format!("export TITAN_CLUSTER=other.toml; {command_line}"));
    let check_command = with_variable("titan init").assert_exit_code(2).hint("titan hosts");
    assert!(with_variable(&check_command).assert_exit_code(0).stdout_text().contains("mine"));
}

#[test]
fn hinted_commands_end_at_unquoted_punctuation() {
    let text = "titan: a (run: titan a 'it'\\''s; (b)'); or:  cd d && titan c; b\nlast: titan d\n";
    assert_eq!(hinted_commands(text), [r"titan a 'it'\''s; (b)'", "cd d && titan c", "titan d"]);
}

#[test]
fn reproduction_command_defines_host_variable() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &HOSTS[1..], /* slots */ 1);
    let output = run(&env, "map", "--cluster c.toml --each-host -s 'echo \"on $TITAN_HOST\"; exit 3'");
    let stderr = output.assert_exit_code(1).stderr;
    let command_line = stderr.lines().find_map(|line| line.split_once("reproduce with: ")).unwrap().1;
    assert_eq!(env.run_hint(command_line).assert_exit_code(3).stdout_text(), "on big one\n");
}

#[test]
fn detaching_local_batch_suggests_what_fits_its_state() {
    let env = TestEnv::new();
    let mut map = spawn_blocked_map(&env, "-j1", /* running_count */ 1);
    let detach = || run(&env, "detach", "").assert_exit_code(2);
    let resume_command = detach().assert_stderr_contains("interrupt titan process").hint("titan resume");
    map.send_signal(Signal::INT);
    map.wait();
    assert_eq!(detach().assert_stderr_excludes("interrupt").hint("titan resume"), resume_command);
    run_elsewhere(&env, &resume_command).assert_exit_code(0);
    let attach_command = detach().assert_stderr_excludes("titan resume").hint("titan attach");
    env.unblock_tasks();
    assert_eq!(run_elsewhere(&env, &attach_command).assert_exit_code(0).stdout_text(), "1\n2\n3\n4\n");
}

#[test]
fn detach_handles_a_session_leader_outside_the_pid_namespace() {
    let isolation = ["--map-root-user", "--pid", "--fork", "--mount-proc"];
    if !titan_prerequisites::require_unshare(&isolation, "true") {
        return;
    }
    // The task runs `titan detach`, which looks up the session of its own batch's process.
    let map = "$titan map -s '{} detach; echo $?' ::: $titan";
    let output = TestEnv::new().run_sh(&format!("unshare {} {map}", isolation.join(" ")));
    assert_eq!(output.assert_stderr_contains("interrupt titan process").stdout_text(), "2\n");
}

#[test]
fn timeout_above_time_limit_names_the_setting_of_its_command() {
    let env = TestEnv::new();
    env.write("jobs.toml", "[[job]]\nname = 'a'\nshell = 'true'\ntimeout = '1h'\n");
    // The batch is rejected before Slurm is needed. The empty PATH keeps a regression from reaching a real cluster.
    let reject = |command, args| {
        env.run_sh(&format!("PATH=/nonexistent $titan {command} --slurm='-t 10' {args}")).assert_exit_code(2)
    };
    reject("batch", "jobs.toml")
        .assert_stderr_contains("lower the job's 'timeout'")
        .assert_stderr_excludes("--timeout");
    reject("map", "--timeout 1h /bin/true ::: 1").assert_stderr_contains("lower --timeout");
}

#[test]
fn container_without_writable_directory_gets_no_startup_file_hint() {
    let env = TestEnv::new();
    env.write("c.toml", cluster_with_bootstrap_reply("nowhere /tmp: read-only", ""));
    let output = run(&env, "map", "--cluster c.toml true ::: 1").assert_exit_code(3);
    output.assert_stderr_contains("make /tmp writable").assert_stderr_excludes("startup file");
}

#[test]
fn files_of_deleted_pod_are_not_offered_for_fetching() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 1);
    // The second attempt continues from the checkpoint. Both leave a file behind.
    let script = format!("{}; echo x >>step; wc -l <step | tee log | grep 2", blocking_task_script(&env, 0));
    let map =
        spawn_titan(&env, &format!("$titan map --cluster c.toml --checkpoint step --retries 1 -s '{script}' ::: 1"));
    wait_for_started_tasks(&env, 1);
    // Record the host as a pod, as a resume on Kubernetes would.
    let pod = json!({ "pool": "alpha", "pods": 1, "template": null, "idle": { "secs": 1, "nanos": 0 } });
    let specification = std::fs::read(latest_batch_dir(&env).join("specification")).unwrap();
    let specification = String::from_utf8_lossy(&specification);
    let from_hosts = specification.split_once(r#""hosts":[{"#).map(|(_, rest)| format!("[{{{rest}")).unwrap();
    let mut pods: Value = serde_json::Deserializer::from_str(&from_hosts).into_iter().next().unwrap().unwrap();
    pods[0]["reach"] = json!({ "kubernetes": pod });
    std::fs::write(latest_batch_dir(&env).join("hosts.json"), serde_json::to_vec(&pods).unwrap()).unwrap();
    env.unblock_tasks();
    map.wait()
        .assert_exit_code(0)
        .assert_stderr_contains("deleted with their pods")
        .assert_stderr_excludes("titan fetch");
    assert_eq!(env.run_titan("clean --json map").single_json_object()["batches"][0]["name"], "map");
}

#[test]
fn retry_is_suggested_only_if_it_can_succeed() {
    let env = TestEnv::new();
    env.write("data", "");
    for args in [
        "--sync -o out -s 'echo {} >out' ::: 1 2",
        "--sync -o {} touch ::: a/../out",
        "-o out2 cat ::: data",
        "--memory 9T echo ::: 1",
    ] {
        run(&env, "map", args)
            .assert_exit_code(1)
            .assert_stderr_contains("a new batch")
            .assert_stderr_excludes("retry failed");
    }
    let mixed_failures = run(&env, "map", "--sync -o {} false ::: a/../out out").assert_exit_code(1);
    mixed_failures.assert_stderr_contains("a new batch").assert_stderr_contains("retry failed");
}

#[test]
fn batches_of_one_job_log_do_not_repeat_each_others_tasks() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &HOSTS[1..], /* slots */ 1);
    let map =
        |options: &str| run(&env, "map", &format!("--joblog log {options} -s 'echo {{}}; test -n \"$OK\"' ::: 1"));
    map("--name first --cluster c.toml --detach").assert_exit_code(0);
    let attach_command = map("--resume").assert_exit_code(2).hint("titan attach");
    env.run_hint(&attach_command).assert_exit_code(1);
    assert_eq!(map("--resume-failed --env OK=1").assert_exit_code(0).stdout_text(), "1\n");
    assert_eq!(run(&env, "resume", "--retry-failed").assert_exit_code(0).stdout_text(), "");
    run(&env, "resume", "--retry-failed first").assert_stderr_contains("a later batch has continued");
}
