//! Tests for detached batches whose manager replicas crash or freeze.

use std::fs;

use rustix::process::Signal;
use serde_json::{Value, json};
use titan_tests::budget::BudgetPermit;
use titan_tests::test_env::batches::{spawn_titan, task_start_counts};
use titan_tests::test_env::process::send_signal;
use titan_tests::test_env::shell_hosts::{
    THREE_HOSTS, assert_each_ran_once, blocking_task_script, cancel_and_clean_up, daemon_pids, kill_leader,
    unblock_matching_tasks, wait_for_leader, wait_for_started_tasks, wait_for_status, wait_for_task_counts,
    write_shell_cluster,
};
use titan_tests::test_env::{TestEnv, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

/// Length of a list with more values than the manager keeps in memory at once.
const LONG_LIST_LEN: usize = 120_000;

#[test]
#[ignore = "slow; .ci/full runs it"]
fn tasks_from_long_list_survive_detach_and_failovers() {
    let _permit = BudgetPermit::acquire(5);
    let env = TestEnv::new();
    write_shell_cluster(&env, &THREE_HOSTS, /* slots */ 1);
    env.write("list", (1..=LONG_LIST_LEN).map(|value| format!("{value}\n")).collect::<String>());
    let process = spawn_titan(
        &env,
        &format!("$titan map --cluster c.toml -a list -s '{}'", blocking_task_script(&env, /* unblocked_count */ 0)),
    );
    wait_for_started_tasks(&env, 3);
    // Each task appends its value to the file `begun` when it starts.
    let first_task_values = fs::read_to_string(env.path("begun")).unwrap();
    env.run_titan("detach").assert_exit_code(0);
    process.wait().assert_exit_code(1);
    wait_for_task_counts(&env, /* completed */ 0, /* running */ 3);

    // Each of the first three tasks finishes under a different leader, so it must have survived all earlier leader
    // changes.
    for (task_value, completed_count) in first_task_values.lines().zip(1..) {
        kill_leader(&env);
        unblock_matching_tasks(&env, task_value);
        wait_for_started_tasks(&env, 3 + completed_count);
        wait_for_task_counts(&env, completed_count, /* running */ 3);
    }
    // The first three tasks and their three replacements each started once.
    assert_eq!(task_start_counts(&env).into_values().collect::<Vec<_>>(), [1; 6]);
    cancel_and_clean_up(&env, "map");
}

#[test]
fn status_without_quorum_reports_missing_hosts_and_task_counts() {
    let _permit = BudgetPermit::acquire(3);
    let env = TestEnv::new();
    write_shell_cluster(&env, &THREE_HOSTS, /* slots */ 1);
    env.run_sh(&format!(
        "$titan map --detach -k --cluster c.toml -s '{}' ::: $(seq 9)",
        blocking_task_script(&env, /* unblocked_count */ 3)
    ))
    .assert_exit_code(0);
    wait_for_task_counts(&env, /* completed */ 3, /* running */ 3);
    let healthy_status = env.run_titan("status --json").assert_exit_code(0).single_json_object();
    assert_eq!((&healthy_status["quorum"], &healthy_status["unreachable_managers"]), (&json!(true), &json!([])));

    // Freeze all replicas except one follower, which must then answer from its copy of the journal.
    let leader = wait_for_leader(&env);
    let survivor = THREE_HOSTS.into_iter().find(|host| *host != leader).unwrap();
    let missing_hosts: Vec<&str> = THREE_HOSTS.into_iter().filter(|host| *host != survivor).collect();
    let frozen_pids: Vec<u32> = missing_hosts.iter().flat_map(|host| daemon_pids(&env, host, "serve")).collect();
    for pid in &frozen_pids {
        send_signal(*pid, Signal::STOP);
    }
    let status =
        wait_for_status(&env, "there is no quorum", |status| status["quorum"] == false && status["leader"].is_null());
    let status_text = env.run_titan("status").stdout_text();
    for pid in &frozen_pids {
        send_signal(*pid, Signal::CONT);
    }

    assert_eq!(status["unreachable_managers"], json!(missing_hosts), "{status}");
    assert_eq!((&status["tasks"]["completed"], &status["tasks"]["total"]), (&json!(3), &json!(9)), "{status}");
    let reports_missing_hosts =
        |line: &str| line.contains("no quorum") && missing_hosts.iter().all(|host| line.contains(host));
    assert!(status_text.contains("3 of 9 done") && status_text.lines().any(reports_missing_hosts), "{status_text}");
    env.unblock_tasks();
    assert_each_ran_once(&env, 9, &env.run_titan("attach").assert_exit_code(0).stdout_text());
}

#[test]
fn failover_preserves_per_host_counts_without_attach_warning() {
    let _permit = BudgetPermit::acquire(3);
    let env = TestEnv::new();
    write_shell_cluster(&env, &THREE_HOSTS, /* slots */ 1);
    env.run_sh(&format!(
        "$titan map --detach -k --cluster c.toml -s '{}' ::: $(seq 9)",
        blocking_task_script(&env, /* unblocked_count */ 3)
    ))
    .assert_exit_code(0);
    wait_for_task_counts(&env, /* completed */ 3, /* running */ 3);
    // Wait until `attach` has printed the output of the three completed tasks.
    let mut viewer = spawn_titan(&env, "$titan attach >&2");
    viewer.wait_for_stderr("\n3\n");

    // Simulate a power failure: freeze the leader's supervisor process so that it cannot restart the leader, then kill
    // the leader.
    let old_leader = wait_for_leader(&env);
    let frozen_pids = daemon_pids(&env, &old_leader, "supervise");
    for pid in &frozen_pids {
        send_signal(*pid, Signal::STOP);
    }
    for pid in daemon_pids(&env, &old_leader, "serve") {
        send_signal(pid, Signal::KILL);
    }
    let status = wait_for_status(&env, "the new leader reports the old leader's host as away", |status| {
        let is_away = |worker: &Value| worker["host"] == old_leader && worker["state"] == "away";
        status["workers"].as_array().is_some_and(|workers| workers.iter().any(is_away))
    });
    env.unblock_tasks();
    for pid in &frozen_pids {
        send_signal(*pid, Signal::CONT);
    }

    // The new leader must still attribute the three completed tasks to their hosts.
    let completed_counts =
        status["workers"].as_array().unwrap().iter().map(|worker| worker["completed"].as_u64().unwrap());
    assert_eq!(completed_counts.sum::<u64>(), 3, "{status}");
    viewer.wait().assert_exit_code(0).assert_stderr_excludes("cannot reach any host");
    env.wait_for_cleanup();
}

/// Returns the names of the `.txt` files and of the results in the leader's work directory.
fn leader_work_files(env: &TestEnv) -> String {
    let find =
        r"find ~ -path '*/titan/daemons/*/work/*' -type f \( -name '*.txt' -o -path '*/spool/*' \) -printf '%f\n'";
    env.run_sh(&format!("{find} | sort | xargs")).stdout_text().trim().to_owned()
}

#[test]
fn leader_keeps_only_files_that_unfinished_jobs_use() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 2);
    let gate = env.gate_path();
    let gate = gate.display();
    let block = env.blocking_script();
    // The job `read` fails until the gate exists, and `hold` keeps the batch running until then.
    env.write(
        "b.toml",
        format!(
            r#"
            job = [
              {{ name = "spent", array = {{ n = [1, 2] }}, shell = "seq 30000 >spent/{{n}}.txt", outputs = ["spent/{{n}}.txt"] }},
              {{ name = "by_path", inputs = [{{ job = "spent" }}], shell = "cat spent/* >by_path.txt", outputs = ["by_path.txt"] }},
              {{ name = "by_glob", shell = "echo 1 >glob/by_glob.txt", outputs = ["glob/by_glob.txt"] }},
              {{ name = "by_job", after = ["by_path", "by_glob"], shell = "echo 1 >by_job.txt", outputs = ["by_job.txt"] }},
              {{ name = "read", retries = 0, inputs = [{{ job = "by_job" }}, "by_path.txt", "glob/*"], outputs = ["sum"], shell = "test -e {gate} && cat *.txt glob/* | wc -l >sum" }},
              {{ name = "hold", shell = """{block}; until test -e {gate}-end; do sleep 0.05; done""" }},
            ]"#
        ),
    );
    env.run_titan("batch --detach --cluster c.toml b.toml").assert_exit_code(0);
    wait_for_status(&env, "the reader fails", |status| status["tasks"]["failed"] == 1);
    let has_only_used_files = || leader_work_files(&env) == "by_glob.txt by_job.txt by_path.txt";
    wait_until(WAIT_TIMEOUT, "the spent files are removed", has_only_used_files);
    kill_leader(&env);
    wait_until(WAIT_TIMEOUT, "the new leader has unpacked the other files", has_only_used_files);

    env.unblock_tasks();
    env.run_titan("retry b read:1").assert_exit_code(0);
    wait_for_status(&env, "the reader completes", |status| status["tasks"]["completed"] == 6);
    wait_until(WAIT_TIMEOUT, "all files are removed", || leader_work_files(&env).is_empty());
    fs::write(format!("{gate}-end"), "").unwrap();
    env.run_titan("attach").assert_exit_code(0);
    assert_eq!((env.read_text("sum").trim(), env.read_text("spent/2.txt").lines().count()), ("60002", 30_000));
    env.wait_for_cleanup();
}
