//! Tests of task retries and retry delays.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use rustix::process::Signal;
use titan_tests::test_env::{TestEnv, TestProcess};

/// Shell script that appends the current time in milliseconds to the file `tries`, then fails.
#[cfg(target_os = "linux")]
const LOG_TIME_AND_FAIL: &str = "date +%s%3N >> tries; exit 3";

/// Returns the delays between consecutive runs of [`LOG_TIME_AND_FAIL`].
#[cfg(target_os = "linux")]
fn read_retry_delays_ms(env: &TestEnv) -> Vec<u64> {
    let log = env.read_text("tries");
    let start_times_ms: Vec<u64> = log.lines().map(|time| time.parse().unwrap()).collect();
    start_times_ms.windows(2).map(|pair| pair[1] - pair[0]).collect()
}

#[test]
#[cfg(target_os = "linux")] // Needs GNU date.
fn retry_delay_doubles_after_each_attempt() {
    let env = TestEnv::new();
    let mut command = env.titan_command("map --retries 2 --retry-wait 300ms -s");
    let output = TestProcess::spawn(command.args([LOG_TIME_AND_FAIL, ":::", "1"])).wait().assert_exit_code(1);
    let delays_ms = read_retry_delays_ms(&env);
    // The delays are 300 ms and 600 ms, with a tolerance of 10 ms.
    assert!(delays_ms.len() == 2 && delays_ms[0] >= 290 && delays_ms[1] >= 590, "{delays_ms:?}");
    output.assert_stderr_contains("(attempt 2 of 3, retrying in 600 ms)");
}

#[test]
fn job_retry_delay_overrides_batch_file_default() {
    let env = TestEnv::new();
    let job = |name: &str, setting: &str| format!("[[job]]\nname = '{name}'\ncommand = ['false']\n{setting}\n");
    let defaults = "[defaults]\nretries = 1\nretry_wait = '40ms'\n";
    env.write("b.toml", [defaults, &job("own", "retry_wait = '70ms'"), &job("shared", "")].concat());
    // The job `own` sets its own delay, and `shared` uses `[defaults]`. Both take precedence over the command line.
    let stderr = env.run_titan("batch b.toml --retry-wait 10ms").assert_exit_code(1).stderr;
    assert!(stderr.contains("retrying in 70 ms") && stderr.contains("retrying in 40 ms"), "{stderr}");
}

#[test]
fn default_retry_delay_applies_only_to_spawn_failures() {
    let env = TestEnv::new();
    // A command that starts and then fails is retried immediately, so the message mentions no delay.
    env.run_titan("map --retries 1 false ::: 1").assert_exit_code(1).assert_stderr_contains("(attempt 1 of 2)");
    // This script cannot be spawned until the test makes it executable during the delay.
    let script = env.write("late.sh", "#!/bin/sh\necho there\n");
    fs::set_permissions(&script, fs::Permissions::from_mode(0o644)).unwrap();
    let mut titan = TestProcess::spawn(&mut env.titan_command("map --retries 1 ./late.sh ::: 1"));
    titan.wait_for_stderr("(attempt 1 of 2, retrying in 1.0 s)");
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    assert_eq!(titan.wait().assert_exit_code(0).stdout_text(), "there\n");
}

#[test]
fn retry_delay_blocks_neither_other_tasks_nor_interruption() {
    let env = TestEnv::new();
    // Task 1 fails until the file `mended` exists. Tasks 2 and 3 must use the only slot while task 1 waits to retry.
    let mut command = env.titan_command("map -v -j 1 --retries 3 --retry-wait 1h -s");
    let mut titan = TestProcess::spawn(command.args(["test {} != 1 || test -e mended", ":::", "1", "2", "3"]));
    titan.wait_for_stderr("task 3 on localhost: done");
    titan.wait_for_stderr("retrying in 1 h");
    titan.send_signal(Signal::TERM);
    titan.wait().assert_interrupted("2 of 3");
    env.write("mended", "");
    env.run_titan("resume").assert_exit_code(0);
}

#[test]
fn summary_counts_failed_attempts_and_strips_stderr_colors() {
    let env = TestEnv::new();
    env.write("fail.sh", r"printf '\033[91mERROR: no data\n\033[0m' >&2; exit 1");
    let output = env.run_titan("map --retries 1 sh fail.sh ::: a b").assert_exit_code(1);
    output
        .assert_stderr_contains("localhost      0 tasks, 4 failed attempts\n")
        .assert_stderr_contains("last line of stderr: ERROR: no data\n");
    env.run_titan("map no-such-program ::: a b")
        .assert_exit_code(1)
        .assert_stderr_contains("localhost      0 tasks, 2 failed attempts\n");
}
