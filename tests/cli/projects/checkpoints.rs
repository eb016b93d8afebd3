//! Tests for `--checkpoint`, which passes files from one attempt of a task to the next.

use titan_tests::test_env::shell_hosts::{THREE_HOSTS, kill_leader, write_shell_cluster};
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT, batches};
use titan_tests::testbed::{Signal, wait_until};

/// Increments an attempt counter in the checkpoint directory `state`, stores the count in `$n`, and prints it.
///
/// The no-op `: {}` keeps titan from appending the task's value to the script.
const COUNT_ATTEMPTS_SCRIPT: &str =
    ": {}; mkdir -p state; echo x >> state/count; n=$(wc -l < state/count); echo attempt $n";

#[test]
fn checkpoint_survives_failures_and_timeouts() {
    for (options, failing_command) in
        [("--cluster c.toml", "exit 1"), ("--cluster c.toml --timeout 2", "sleep 600"), ("--local", "exit 1")]
    {
        let env = TestEnv::new();
        write_shell_cluster(&env, &["alpha", "beta"], /* slots */ 1);
        // Only the third attempt succeeds. With one retry, that attempt needs a resume.
        let command_line = format!(
            "$titan map {options} --retries 1 --checkpoint state -s '{COUNT_ATTEMPTS_SCRIPT}; test $n = 3 || {failing_command}' ::: a"
        );
        assert_eq!(env.run_sh(&command_line).assert_exit_code(1).stdout_text(), "attempt 2\n");
        assert_eq!(env.run_titan("resume --retry-failed").assert_exit_code(0).stdout_text(), "attempt 3\n");
        assert!(!batches::latest_batch_dir(&env).join("checkpoints").exists());
    }
}

#[test]
fn checkpoint_saved_on_sigterm_reaches_another_host() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 1);
    let started_marker = env.path("started");
    // The first attempt loops until it receives SIGTERM, and then writes the checkpoint. The second attempt prints it.
    let script = format!(
        "cat {{}}.ckpt && exit; trap \"echo saved > {{}}.ckpt; exit 1\" TERM; touch {}; while :; do sleep 0.05; done",
        started_marker.display()
    );
    let mut process = TestProcess::spawn(&mut batches::exec_command(
        &env,
        &format!("$titan map --cluster c.toml --checkpoint {{}}.ckpt -s '{script}' ::: a"),
    ));
    wait_until(WAIT_TIMEOUT, "the task has started", || started_marker.exists());
    process.send_signal(Signal::INT);
    process.wait();
    // Delete the first host's cache, so that the checkpoint can come only from the batch directory.
    std::fs::remove_dir_all(env.home().join(".cache")).unwrap();
    assert_eq!(env.run_titan("resume --local").assert_exit_code(0).stdout_text(), "saved\n");
}

#[test]
fn checkpoint_survives_failover_and_download() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &THREE_HOSTS, /* slots */ 1);
    // The second attempt blocks, so that the failover happens while it runs. Only the fourth attempt succeeds.
    let started_marker = env.path("second-attempt");
    let block = format!("touch {}; {}", started_marker.display(), env.blocking_script());
    let script = format!("{COUNT_ATTEMPTS_SCRIPT}; test $n != 2 || eval \"{block}\"; test $n = 4");
    env.run_sh(&format!("$titan map --cluster c.toml --detach --retries 2 --checkpoint state -s '{script}' ::: a"))
        .assert_exit_code(0);
    let count_checkpoint_copies = || env.run_sh("find .. -path '*/base/checkpoints/*' -size +0 | wc -l").stdout_text();
    wait_until(WAIT_TIMEOUT, "all replicas have the checkpoint", || count_checkpoint_copies() == "3\n");
    wait_until(WAIT_TIMEOUT, "the second attempt has started", || started_marker.exists());
    // The attempt saves its checkpoint while there is no leader.
    kill_leader(&env);
    env.unblock_tasks();
    // Two retries allow three attempts on the hosts. The fourth attempt continues from the downloaded checkpoint.
    assert_eq!(env.run_titan("attach").assert_exit_code(1).stdout_text(), "attempt 3\n");
    assert_eq!(env.run_titan("resume --retry-failed").assert_exit_code(0).stdout_text(), "attempt 4\n");
}

#[test]
fn batch_file_supports_per_task_checkpoints() {
    let env = TestEnv::new();
    let job_keys =
        "name = 'a'\narray = { n = [1, 2] }\nretries = 1\ncheckpoint = '{n}.ckpt'\ncheckpoint_interval = '1s'";
    // The first attempt of each task finds no checkpoint, so it writes one and fails. The retry copies every checkpoint
    // that it received to the output.
    env.write(
        "jobs.toml",
        format!(
            "[[job]]\n{job_keys}\noutputs = ['{{n}}.out']\nshell = 'cp *.ckpt {{n}}.out || ! echo {{n}} > {{n}}.ckpt'"
        ),
    );
    env.run_titan("batch jobs.toml").assert_exit_code(0);
    assert_eq!(env.read_text("1.out") + &env.read_text("2.out"), "1\n2\n");
}

#[test]
fn invalid_checkpoint_options_are_rejected() {
    let env = TestEnv::new();
    env.run_titan("map --checkpoint /state echo ::: a")
        .assert_exit_code(2)
        .assert_stderr_contains("must be a relative path inside the task directory");
    env.run_titan("map --checkpoint state --checkpoint-interval 0 echo ::: a")
        .assert_exit_code(2)
        .assert_stderr_contains("must be at least");
}
