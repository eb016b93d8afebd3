//! Compatibility tests in which a real executable of an earlier release detaches a batch, and the current build acts as
//! its client.
//!
//! Each host of a detached batch runs a daemon. One daemon, the *leader*, schedules the tasks, and the others are
//! *followers*. A *viewer* is a running `titan attach`.

mod reuse;

use std::fs;
use std::path::PathBuf;

use rustix::process::Signal;
use titan_tests::test_env::batches::{kill_titan, read_stdout, spawn_titan, task_start_counts};
use titan_tests::test_env::process::send_signal;
use titan_tests::test_env::shell_hosts::{
    THREE_HOSTS, assert_each_ran_once, blocking_task_script, spawn_viewer, unblock_matching_tasks, wait_for_leader,
    wait_for_started_tasks, wait_for_status, write_shell_cluster,
};
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

/// Environment variable with the directory that contains the `titan-VERSION` executables.
const RELEASES_DIR_ENV_VAR: &str = "TITAN_TEST_RELEASES";
/// Number of tasks in the batch of [`start_detached_batch`].
const TASK_COUNT: usize = 5;
const EXPECTED_STDOUT: &str = "1\n2\n3\n4\n5\n";

fn releases_dir() -> String {
    std::env::var(RELEASES_DIR_ENV_VAR)
        .unwrap_or_else(|_| panic!("{RELEASES_DIR_ENV_VAR} is not set; run: .ci/full released"))
}

/// Returns the versions from `oldest` on whose executables have been built.
fn releases(oldest: &str) -> Vec<String> {
    let names = fs::read_dir(releases_dir()).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut versions: Vec<String> = names.filter_map(|name| name.strip_prefix("titan-").map(str::to_owned)).collect();
    versions.retain(|version| version.as_str() >= oldest);
    assert!(!versions.is_empty());
    versions
}

/// Returns the path of a release's executable, quoted for the shell.
fn release_executable(version: &str) -> String {
    format!("'{}/titan-{version}'", releases_dir())
}

/// Runs a release's executable, and returns the batch ID that it prints.
#[track_caller]
fn run_release(env: &TestEnv, version: &str, args: &str) -> String {
    env.run_sh(&format!("{} {args}", release_executable(version))).assert_exit_code(0).stdout_text().trim().to_owned()
}

/// Starts a detached batch with the given release, and returns the batch ID. Two tasks complete and three block. Each
/// task also writes an output file.
fn start_detached_batch(env: &TestEnv, version: &str) -> String {
    write_shell_cluster(env, &THREE_HOSTS, 1);
    let script = format!("{}; echo file {{}} >{{}}.txt", blocking_task_script(env, 2));
    let options = "--detach --managers 3 --cluster c.toml -k -o {}.txt";
    let batch_id = run_release(env, version, &format!("map {options} -s '{script}' ::: 1 2 3 4 5"));
    // The first query may upload the current executable to the hosts. On a busy machine, the upload exceeds the timeout
    // of `titan status`, so run `titan export` before the next line polls the status.
    env.run_titan(&format!("export {batch_id}")).assert_exit_code(0);
    wait_for_started_tasks(env, TASK_COUNT);
    wait_for_status(env, "the completed tasks are shown", |status| {
        status["tasks"]["completed"].as_u64() >= Some(visible_results(version) as u64)
    });
    batch_id
}

/// Returns how many of the two completed tasks a running batch is sure to show. Titan 0.2.0 marks a record as committed
/// only when it writes the next one.
fn visible_results(version: &str) -> usize {
    if version == "0.2.0" { 1 } else { 2 }
}

/// Returns the state directories of all host daemons. Titan 0.2.0 calls their parent directory `deputies`.
fn daemon_dirs(env: &TestEnv) -> Vec<PathBuf> {
    let is_daemon_dir = |path: &PathBuf| {
        path.parent().is_some_and(|parent| parent.ends_with("titan/deputies") || parent.ends_with("titan/daemons"))
    };
    env.home_files().into_iter().filter(is_daemon_dir).collect()
}

/// Kills all processes in the test environment, as a reboot of all hosts would.
fn simulate_reboot(env: &TestEnv) {
    wait_until(WAIT_TIMEOUT, "all processes are gone", || {
        let processes = env.processes();
        // Suspend all processes first, so that none can react to the death of another.
        for signal in [Signal::STOP, Signal::KILL] {
            for (pid, _) in &processes {
                send_signal(*pid, signal);
            }
        }
        processes.is_empty()
    });
}

#[track_caller]
fn assert_cleaned_up(env: &TestEnv) {
    env.wait_for_cleanup();
    assert_eq!(daemon_dirs(env), Vec::<PathBuf>::new());
}

#[track_caller]
fn assert_outputs_downloaded(env: &TestEnv) {
    for task in 1..=TASK_COUNT {
        assert_eq!(env.read_text(&format!("{task}.txt")), format!("file {task}\n"));
    }
}

#[test]
fn batch_can_be_inspected_attached_and_downloaded() {
    for version in &releases("0.2.0") {
        let env = TestEnv::new();
        let batch_id = start_detached_batch(&env, version);
        assert_eq!(daemon_dirs(&env).len(), THREE_HOSTS.len());
        let rows = env.run_titan(&format!("export --json {batch_id}")).assert_exit_code(0).json_lines();
        let completed: Vec<_> = rows.iter().filter(|row| row["state"] == "COMPLETED").collect();
        assert!((visible_results(version)..=2).contains(&completed.len()), "{rows:?}");
        let task = completed[0]["id"].as_str().unwrap();
        assert!(env.run_titan(&format!("logs {batch_id} {task}")).assert_exit_code(0).stdout_text().contains(task));
        env.run_titan(&format!("report {batch_id} -o report.html")).assert_exit_code(0);
        for command in [format!("pause {batch_id}"), format!("cancel {batch_id} 3"), format!("add {batch_id} 6")] {
            env.run_titan(&command).assert_exit_code(2).assert_stderr_contains("can only be read or cancelled");
        }
        let viewer = spawn_viewer(&env);
        env.unblock_tasks();
        assert_each_ran_once(&env, TASK_COUNT, &viewer.wait().assert_exit_code(0).stdout_text());
        assert_outputs_downloaded(&env);
        assert_cleaned_up(&env);
    }
}

#[test]
fn cancel_works_while_viewer_is_attached() {
    for version in &releases("0.2.0") {
        let env = TestEnv::new();
        let batch_id = start_detached_batch(&env, version);
        let viewer = spawn_viewer(&env);
        env.run_titan(&format!("cancel {batch_id}")).assert_exit_code(0).assert_stderr_excludes("cannot reach");
        assert_eq!(viewer.wait().assert_exit_code(1).stdout_text(), "1\n2\n");
        assert_cleaned_up(&env);
    }
}

#[test]
fn attach_finishes_the_batch_after_a_reboot() {
    for version in &releases("0.2.0") {
        let env = TestEnv::new();
        let batch_id = start_detached_batch(&env, version);
        simulate_reboot(&env);
        // `titan clean` must not remove anything that the batch needs.
        env.run_titan("clean --cluster c.toml");
        env.unblock_tasks();
        assert_eq!(env.run_titan(&format!("attach {batch_id}")).assert_exit_code(0).stdout_text(), EXPECTED_STDOUT);
        assert_outputs_downloaded(&env);
        assert_cleaned_up(&env);
    }
}

#[test]
fn another_machine_can_download_batch_from_follower() {
    for version in &releases("0.2.0") {
        let env = TestEnv::new();
        let batch_id = start_detached_batch(&env, version);
        let leader = wait_for_leader(&env);
        let follower = THREE_HOSTS.into_iter().find(|host| *host != leader).unwrap();
        // The second environment is the other machine. It knows only the follower, under a different host name.
        let other_env = TestEnv::new();
        let env_assignments = format!("'HOME={0}', 'XDG_STATE_HOME={0}/hosts/{follower}'", env.home().display());
        other_env.write("c.toml", format!("[[host]]\nname = 'remote'\ncommand = ['env', {env_assignments}, 'sh']\n"));
        let viewer = TestProcess::spawn(
            other_env.titan_command(&format!("attach {batch_id} --hosts remote")).env("TITAN_CLUSTER", "c.toml"),
        );
        wait_for_status(&other_env, "a task is completed", |status| status["tasks"]["completed"].as_u64() >= Some(1));
        env.unblock_tasks();
        assert_eq!(viewer.wait().assert_exit_code(0).stdout_text(), EXPECTED_STDOUT);
        // The original machine can still download the results.
        assert_eq!(env.run_titan("attach").assert_exit_code(0).stdout_text(), EXPECTED_STDOUT);
        assert_cleaned_up(&env);
    }
}

#[test]
fn reading_a_finished_batch_stops_its_old_replicas() {
    for version in &releases("0.2.0") {
        let env = TestEnv::new();
        start_detached_batch(&env, version);
        env.unblock_tasks();
        wait_for_status(&env, "only the current build runs", |status| {
            let is_old = |dir: &PathBuf| {
                let name = dir.file_name().unwrap().to_str().unwrap();
                env.processes().iter().any(|(_, command)| command.contains(&format!("{name} s")))
            };
            status["state"] == "COMPLETED" && !daemon_dirs(&env).iter().any(is_old)
        });
        assert_each_ran_once(&env, TASK_COUNT, &env.run_titan("attach").assert_exit_code(0).stdout_text());
        assert_cleaned_up(&env);
    }
}

#[test]
fn attach_names_cancel_for_a_paused_batch_and_for_services() {
    for version in &releases("0.3.0") {
        let env = TestEnv::new();
        let paused_batch = start_detached_batch(&env, version);
        run_release(&env, version, &format!("pause {paused_batch}"));
        env.write("web.toml", "[[service]]\nname = 'web'\nshell = 'echo listening; exec sleep 1000'\n");
        let service_batch = run_release(&env, version, "batch --detach --managers 3 --cluster c.toml web.toml");
        wait_until(WAIT_TIMEOUT, "the service has started", || {
            env.run_titan(&format!("logs {service_batch} web")).stdout_text().contains("listening")
        });
        for batch_id in [paused_batch, service_batch] {
            let output = env.run_titan(&format!("attach {batch_id}")).assert_exit_code(2);
            env.run_hint(&output.hint("titan cancel")).assert_exit_code(0).assert_stderr_excludes("cannot reach");
            env.run_titan(&format!("attach {batch_id}")).assert_exit_code(1);
        }
        assert_cleaned_up(&env);
    }
}

#[test]
fn resume_stops_the_old_agents_and_collects_their_results() {
    for version in &releases("0.5.0") {
        let env = TestEnv::new();
        write_shell_cluster(&env, &["alpha"], 2);
        // Let the release upload its large, unoptimized executable first, so that the waits below cover only the tasks.
        run_release(&env, version, "map --cluster c.toml true ::: 1");
        let script = format!("{}; touch {}-{{}}", blocking_task_script(&env, 0), env.path("done").display());
        let command = format!("{} map --cluster c.toml -k -s '{script}' ::: 1 2", release_executable(version));
        let titan = spawn_titan(&env, &command);
        wait_for_started_tasks(&env, 2);
        kill_titan(titan);
        unblock_matching_tasks(&env, "1");
        wait_until(WAIT_TIMEOUT, "the first task has exited", || {
            env.path("done-1").exists() && env.processes().iter().all(|(_, command)| !command.contains("echo 1"))
        });
        let resumed = spawn_titan(&env, "$titan resume");
        wait_until(WAIT_TIMEOUT, "the second task has started again", || {
            task_start_counts(&env).into_values().eq([1, 2])
        });
        env.unblock_tasks();
        resumed.wait().assert_exit_code(0);
        assert_eq!(read_stdout(&env), "1\n2\n");
        assert_cleaned_up(&env);
    }
}

#[test]
fn locally_detached_batch_can_be_cancelled() {
    for version in &releases("0.3.0") {
        let env = TestEnv::new();
        let batch_id =
            run_release(&env, version, &format!("map --detach -s '{}' ::: 1", blocking_task_script(&env, 0)));
        wait_for_started_tasks(&env, 1);
        env.run_titan(&format!("cancel {batch_id}")).assert_exit_code(0);
        assert_eq!(env.run_titan("status --json").single_json_object()["state"], "CANCELLED");
        assert_cleaned_up(&env);
    }
}
