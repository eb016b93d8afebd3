//! Compatibility tests in which a real executable of an earlier release detaches a batch, and the current build acts as
//! its client.
//!
//! Each host of a detached batch runs a daemon. One daemon, the *leader*, schedules the tasks, and the others are
//! *followers*. A *viewer* is a running `titan attach`.

mod raft_releases;
mod release_0_2;
mod reuse;

use std::fs;
use std::path::PathBuf;

use rustix::process::Signal;
use titan_tests::test_env::process::send_signal;
use titan_tests::test_env::shell_hosts::{
    THREE_HOSTS, assert_each_ran_once, blocking_task_script, spawn_viewer, wait_for_leader, wait_for_started_tasks,
    wait_for_status, wait_for_task_counts, write_shell_cluster,
};
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

/// Environment variable with the directory that contains the `titan-VERSION` executables.
const RELEASES_DIR_ENV_VAR: &str = "TITAN_TEST_RELEASES";
const RELEASES: [&str; 4] =
    [release_0_2::VERSION, raft_releases::VERSIONS[0], raft_releases::VERSIONS[1], raft_releases::VERSIONS[2]];
/// Number of tasks in the batch of [`start_detached_batch`].
const TASK_COUNT: usize = 5;
const EXPECTED_STDOUT: &str = "1\n2\n3\n4\n5\n";

/// Returns the path of a release's executable, quoted for the shell.
#[track_caller]
fn release_executable(version: &str) -> String {
    let directory = std::env::var(RELEASES_DIR_ENV_VAR)
        .unwrap_or_else(|_| panic!("{RELEASES_DIR_ENV_VAR} is not set; run: .ci/full released"));
    format!("'{directory}/titan-{version}'")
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
    wait_for_task_counts(env, 2, 3);
    batch_id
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
    for version in RELEASES {
        let env = TestEnv::new();
        let batch_id = start_detached_batch(&env, version);
        assert_eq!(daemon_dirs(&env).len(), THREE_HOSTS.len());
        assert!(env.run_titan(&format!("logs {batch_id} 2")).assert_exit_code(0).stdout_text().contains('2'));
        let rows = env.run_titan(&format!("export --json {batch_id}")).assert_exit_code(0).json_lines();
        assert_eq!(rows.iter().filter(|row| row["state"] == "COMPLETED").count(), 2);
        env.run_titan(&format!("report {batch_id} -o report.html")).assert_exit_code(0);
        let viewer = spawn_viewer(&env);
        env.unblock_tasks();
        assert_each_ran_once(&env, TASK_COUNT, &viewer.wait().assert_exit_code(0).stdout_text());
        assert_outputs_downloaded(&env);
        assert_cleaned_up(&env);
    }
}

#[test]
fn cancel_works_while_viewer_is_attached() {
    for version in RELEASES {
        let env = TestEnv::new();
        let batch_id = start_detached_batch(&env, version);
        let viewer = spawn_viewer(&env);
        env.run_titan(&format!("cancel {batch_id}")).assert_exit_code(0);
        assert_eq!(viewer.wait().assert_exit_code(1).stdout_text(), "1\n2\n");
        assert_cleaned_up(&env);
    }
}

#[test]
fn daemons_restart_after_reboot() {
    for version in RELEASES {
        let env = TestEnv::new();
        let batch_id = start_detached_batch(&env, version);
        simulate_reboot(&env);
        // `titan clean` must not remove anything that the daemons need to restart.
        env.run_titan("clean --cluster c.toml");
        env.unblock_tasks();
        assert_eq!(env.run_titan(&format!("attach {batch_id}")).assert_exit_code(0).stdout_text(), EXPECTED_STDOUT);
        assert_outputs_downloaded(&env);
        assert_cleaned_up(&env);
    }
}

#[test]
fn another_machine_can_download_batch_from_follower() {
    for version in RELEASES {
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
        wait_for_status(&other_env, "two tasks are completed", |status| status["tasks"]["completed"] == 2);
        env.unblock_tasks();
        assert_eq!(viewer.wait().assert_exit_code(0).stdout_text(), EXPECTED_STDOUT);
        // The original machine can still download the results.
        assert_eq!(env.run_titan("attach").assert_exit_code(0).stdout_text(), EXPECTED_STDOUT);
        assert_cleaned_up(&env);
    }
}

#[test]
fn service_update_uploads_new_input_files() {
    for release in RELEASES {
        let env = TestEnv::new();
        write_shell_cluster(&env, &THREE_HOSTS, 1);
        let version_marker_path = env.path("started");
        // Each version of the service has its own input file, which it copies to the marker file when it starts.
        let write_service_version = |name: &str| {
            env.write(name, name);
            let command = format!("cat {name} >{}; exec sleep 1000", version_marker_path.display());
            env.write("web.toml", format!("[[service]]\nname = 'web'\ninputs = ['{name}']\nshell = '{command}'\n"));
        };
        let wait_for_service_version = |name: &str| {
            wait_until(WAIT_TIMEOUT, name, || fs::read_to_string(&version_marker_path).is_ok_and(|text| text == name));
        };
        write_service_version("old");
        let batch_id = run_release(&env, release, "batch --detach --managers 3 --cluster c.toml web.toml");
        wait_for_service_version("old");
        write_service_version("new");
        assert_eq!(
            env.run_titan("batch --detach --cluster c.toml web.toml").assert_exit_code(0).stdout_text().trim(),
            batch_id
        );
        wait_for_service_version("new");
        env.run_titan(&format!("cancel {batch_id}")).assert_exit_code(0);
        env.run_titan(&format!("attach {batch_id}")).assert_exit_code(1);
        assert_cleaned_up(&env);
    }
}

#[test]
fn locally_detached_batch_can_be_cancelled() {
    for version in RELEASES {
        let env = TestEnv::new();
        let batch_id =
            run_release(&env, version, &format!("map --detach -s '{}' ::: 1", blocking_task_script(&env, 0)));
        wait_for_started_tasks(&env, 1);
        env.run_titan(&format!("cancel {batch_id}")).assert_exit_code(0);
        assert_eq!(env.run_titan("status --json").single_json_object()["state"], "CANCELLED");
        assert_cleaned_up(&env);
    }
}
