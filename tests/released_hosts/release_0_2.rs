//! Tests of the limitations of batches detached by Titan 0.2.0. Only that release's executable can run the host daemons
//! of such a batch.

use std::fs;

use titan_tests::program;
use titan_tests::test_env::TestEnv;
use titan_tests::test_env::shell_hosts::{THREE_HOSTS, assert_each_ran_once, spawn_viewer};

use super::{TASK_COUNT, assert_cleaned_up, daemon_dirs, simulate_reboot, start_detached_batch};

pub(super) const VERSION: &str = "0.2.0";

#[test]
fn control_commands_are_rejected_and_batch_completes() {
    let env = TestEnv::new();
    let batch_id = start_detached_batch(&env, VERSION);
    let host = THREE_HOSTS[0];
    for command in [
        format!("pause {batch_id}"),
        format!("cancel {batch_id} 3"),
        format!("add {batch_id} 6"),
        format!("host drain {batch_id} {host}"),
    ] {
        env.run_titan(&command).assert_exit_code(2).assert_stderr_contains("it was detached by Titan 0.2.0");
    }
    let viewer = spawn_viewer(&env);
    env.unblock_tasks();
    assert_each_ran_once(&env, TASK_COUNT, &viewer.wait().assert_exit_code(0).stdout_text());
    assert_cleaned_up(&env);
}

#[test]
fn status_reports_missing_old_executable() {
    let env = TestEnv::new();
    start_detached_batch(&env, VERSION);
    simulate_reboot(&env);
    // Delete the executable of 0.2.0 from the hosts' cache, so that the daemons cannot restart. It is recognized by its
    // size, which differs from those of the current build.
    let cache_entries = fs::read_dir(env.home().join(".cache/titan")).unwrap().flatten();
    let cached_executables = cache_entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("agent-"));
    let current_build_sizes =
        [program::titan_path(), &program::agent_path()].map(|path| path.metadata().unwrap().len());
    for old_executable in
        cached_executables.filter(|executable| !current_build_sizes.contains(&executable.metadata().unwrap().len()))
    {
        fs::remove_file(old_executable.path()).unwrap();
    }
    let status = env.run_titan("status --json").single_json_object();
    assert!(status.to_string().contains("no longer in the host's agent cache"), "{status}");
    assert_eq!(status["tasks"]["completed"], 2);
    // Without the daemons' directories, the hosts have no record of the batch.
    for directory in &daemon_dirs(&env) {
        fs::remove_dir_all(directory).unwrap();
    }
    assert!(env.run_titan("status").stdout_text().contains("no longer exists on its hosts"));
}
