//! Tests for diagnostic logs: `TITAN_LOG` and `titan logs --managers`.

use titan_tests::budget::BudgetPermit;
use titan_tests::test_env::contract::JsonContract;
use titan_tests::test_env::shell_hosts::{
    THREE_HOSTS, assert_each_ran_once, blocking_task_script, wait_for_task_counts, write_shell_cluster,
};
use titan_tests::test_env::{TestEnv, TestProcess};

#[test]
fn debug_logs_go_to_stderr_only_when_enabled() {
    let env = TestEnv::new();
    let debug_output =
        TestProcess::spawn(env.titan_command("map echo ::: 1").env("TITAN_LOG", "debug")).wait().assert_exit_code(0);
    assert_eq!(debug_output.assert_stderr_contains("DEBUG").stdout_text(), "1\n");
    env.run_titan("map echo ::: 1").assert_exit_code(0).assert_stderr_excludes("DEBUG");
}

#[test]
fn logs_managers_fetches_logs_from_every_replica() {
    let _permit = BudgetPermit::acquire(3);
    let env = TestEnv::new();
    write_shell_cluster(&env, &THREE_HOSTS, /* slots */ 1);
    env.run_sh(&format!(
        "$titan map --detach --cluster c.toml -s '{}' ::: 1",
        blocking_task_script(&env, /* unblocked_count */ 0)
    ))
    .assert_exit_code(0);
    wait_for_task_counts(&env, /* completed */ 0, /* running */ 1);
    let logs = env.run_titan("logs map --managers").assert_exit_code(0).stdout_text();
    assert!(logs.contains("leader") && THREE_HOSTS.iter().all(|host| logs.contains(host)), "{logs}");
    let json_logs = env.run_titan("logs map --managers --json").assert_exit_code(0).json_lines();
    assert_eq!(json_logs.len(), THREE_HOSTS.len());
    for json_log in &json_logs {
        JsonContract::load().assert_conforms(json_log);
    }
    env.unblock_tasks();
    assert_each_ran_once(&env, 1, &env.run_titan("attach").assert_exit_code(0).stdout_text());
}
