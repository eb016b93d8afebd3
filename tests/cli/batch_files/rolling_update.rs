//! Tests of rolling updates of a detached service: with a viewer (a running `titan attach`), across a failover, and to
//! a broken version.

use std::fs;
use std::path::Path;
use std::time::Duration;

use titan_tests::budget::BudgetPermit;
use titan_tests::test_env::shell_hosts::{
    THREE_HOSTS, cancel_and_clean_up, kill_leader, spawn_viewer, wait_for_status, write_shell_cluster,
};
use titan_tests::test_env::{TestEnv, WAIT_TIMEOUT};
use titan_tests::testbed::{poll_until, wait_until};

/// How long to watch a failed update. An update that wrongly continues reaches the next replica within this time.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(3);

/// Starts or updates a service with three replicas, and returns the batch ID.
///
/// Each replica appends its PID to a file named after `version`, and becomes ready after `startup_script` finishes. The
/// setting `workdir = '...'` gives each replica its own directory.
fn deploy(env: &TestEnv, version: &str, startup_script: &str) -> String {
    let pid_file = env.path(version);
    let service = format!(
        "[[service]]\nname = 'web'\nreplicas = 3\nrestart = {{ max = 1, wait = 0 }}\nworkdir = '...'\n\
         shell = 'echo $$ >>{}; {startup_script}; touch up; exec sleep 1000'\nready = {{ shell = 'test -e up' }}\n",
        pid_file.display()
    );
    env.write("web.toml", service);
    env.run_titan("batch --detach --cluster c.toml web.toml").assert_exit_code(0).stdout_text().trim().to_owned()
}

fn started_pids(env: &TestEnv, version: &str) -> Vec<String> {
    fs::read_to_string(env.path(version)).unwrap_or_default().lines().map(str::to_owned).collect()
}

fn running_replica_count(env: &TestEnv, version: &str) -> usize {
    started_pids(env, version).iter().filter(|pid| Path::new("/proc").join(pid).exists()).count()
}

#[track_caller]
fn wait_until_ready(env: &TestEnv, replica_count: usize) {
    wait_for_status(env, &format!("{replica_count} replicas are ready"), |status| {
        let replicas = status["services"].as_array().into_iter().flatten();
        replicas.filter(|replica| replica["state"] == "ready").count() == replica_count
    });
}

/// Deploys the version `old`, waits until its replicas are ready, and returns the batch ID.
fn start_service(env: &TestEnv) -> String {
    write_shell_cluster(env, &THREE_HOSTS, 1);
    let batch_id = deploy(env, "old", "true");
    wait_until_ready(env, 3);
    batch_id
}

#[track_caller]
fn wait_until_updated(env: &TestEnv) {
    wait_until(WAIT_TIMEOUT, "all replicas are replaced", || {
        (running_replica_count(env, "old"), running_replica_count(env, "new")) == (0, 3)
    });
    wait_until_ready(env, 3);
}

#[test]
fn update_applies_while_viewer_is_attached() {
    let _permit = BudgetPermit::acquire(THREE_HOSTS.len());
    let env = TestEnv::new();
    let batch_id = start_service(&env);
    let mut viewer = spawn_viewer(&env);
    assert_eq!(deploy(&env, "new", "true"), batch_id);
    wait_until_updated(&env);
    assert!(!viewer.has_exited(), "{}", viewer.stderr());
    env.run_titan(&format!("cancel {batch_id}")).assert_exit_code(0);
    viewer.wait().assert_exit_code(1);
    env.wait_for_cleanup();
}

#[test]
fn new_leader_finishes_update() {
    let _permit = BudgetPermit::acquire(THREE_HOSTS.len());
    let env = TestEnv::new();
    let batch_id = start_service(&env);
    // The first new replica blocks during startup, so the update is still in progress when the leader is killed.
    deploy(&env, "new", &env.blocking_script());
    wait_until(WAIT_TIMEOUT, "the first replica is replaced", || running_replica_count(&env, "new") == 1);
    kill_leader(&env);
    assert_eq!(running_replica_count(&env, "old"), 2, "the first new replica is not ready yet");
    env.unblock_tasks();
    wait_until_updated(&env);
    cancel_and_clean_up(&env, &batch_id);
}

#[test]
fn update_stops_at_first_failing_replica() {
    let _permit = BudgetPermit::acquire(THREE_HOSTS.len());
    let env = TestEnv::new();
    let batch_id = start_service(&env);
    deploy(&env, "broken", "exit 1");
    wait_until(WAIT_TIMEOUT, "a replica of the broken version has started", || {
        !started_pids(&env, "broken").is_empty()
    });
    // The update has replaced one old replica. It must leave the other two running.
    let lost_healthy_replica = poll_until(OBSERVATION_PERIOD, || running_replica_count(&env, "old") < 2);
    assert!(!lost_healthy_replica, "{}", env.run_titan("status").stdout_text());
    wait_until_ready(&env, 2);
    cancel_and_clean_up(&env, &batch_id);
}
