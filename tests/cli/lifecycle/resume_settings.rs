//! Tests of resuming a batch with other environment variables or other limits.

use titan_tests::test_env::TestEnv;
use titan_tests::test_env::batches::{latest_batch_dir, latest_batch_id};
use titan_tests::test_env::shell_hosts::write_shell_cluster;

const REFUSAL: &str = "other environment variables than the batch started with: ";

#[test]
fn resume_refuses_other_variables_until_they_are_accepted() {
    let env = TestEnv::new();
    let start = "RATE=hunter2 MODE=a KEPT=1 TMUX=1 $titan map -q --env KEPT -n0 -s 'echo mode $MODE >&2; false' ::: 1";
    env.run_sh(start).assert_exit_code(1);
    env.run_sh(&format!("grep -r hunter2 '{}'", latest_batch_dir(&env).display())).assert_exit_code(1);
    let id = latest_batch_id(&env);
    env.run_sh(&format!("cd /; RATE=hunter2 MODE=a DISPLAY=:1 SSH_AUTH_SOCK=/s $titan resume --retry-failed {id}"))
        .assert_stderr_contains("mode a")
        .assert_stderr_excludes(REFUSAL);
    env.run_sh("MODE=b EXTRA=1 $titan resume --retry-failed")
        .assert_exit_code(2)
        .assert_stderr_contains(&format!("{REFUSAL}EXTRA (new), MODE (changed), RATE (unset)\n"))
        .assert_stderr_contains(&format!("titan resume --retry-failed --new-env {id}"))
        .assert_stderr_excludes("mode b");
    env.run_titan("resume --retry-failed --detach").assert_exit_code(2).assert_stderr_contains(REFUSAL);
    for options in ["--new-env", ""] {
        env.run_sh(&format!("MODE=b $titan resume --retry-failed {options}")).assert_stderr_contains("mode b");
    }
}

#[test]
fn variables_matter_only_if_the_resume_has_a_local_host() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["a"], 1);
    env.run_sh("RATE=1 $titan map --cluster c.toml false ::: 1").assert_exit_code(1);
    env.run_titan("resume --retry-failed").assert_exit_code(1).assert_stderr_excludes(REFUSAL);
    env.run_titan("resume --retry-failed --local").assert_stderr_contains("RATE (unset)");
}

#[test]
fn new_timeout_applies_to_later_resumes_too() {
    let env = TestEnv::new();
    env.run_sh("$titan map --name slow --timeout 50ms -s 'sleep 0.5; cat {}' ::: file")
        .assert_stderr_contains("resume --retry-failed --timeout 1s ");
    env.run_titan("map echo ::: newest").assert_exit_code(0);
    env.run_titan("resume slow --retry-failed --timeout 1h").assert_exit_code(1).assert_stderr_contains("exit 1");
    env.write("file", "done");
    assert_eq!(env.run_titan("resume slow --retry-failed").assert_exit_code(0).stdout_text(), "done");
    assert!(env.run_titan("tasks").stdout_text().contains("newest"), "the order of the batches has changed");
}

#[test]
fn new_memory_limit_lets_a_failed_task_run() {
    let env = TestEnv::new();
    let start = "$titan map --memory 10M -s 'v=$(seq 4000000); until test -e {}; do sleep 0.1; done' ::: file";
    let output = env.run_sh(start).assert_exit_code(1);
    let used_bytes = env.run_titan("tasks --json").single_json_object()["max_rss"].as_u64().unwrap();
    let suggested_mib = used_bytes.div_ceil(1 << 20).max(10) * 2;
    output.assert_stderr_contains(&format!("resume --retry-failed --memory {suggested_mib}M "));
    env.write("file", "");
    env.run_titan("resume --retry-failed --memory 500M").assert_exit_code(0);
}
