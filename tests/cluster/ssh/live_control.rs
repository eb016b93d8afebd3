//! Tests for `titan host`, which adds, drains and removes the hosts of a running batch.

use super::{run_titan, start_cluster, wait_for_running_tasks};
use titan_tests::test_cluster::{BLOCKING_SCRIPT, ClusterFileBuilder, SIGKILL_CLEANUP_TIMEOUT, TestCluster};
use titan_tests::test_env::TestProcess;

const HOSTS: [&str; 4] = ["alpha", "beta", "gamma", "delta"];
const TASK_COUNT: usize = 12;

#[derive(Clone, Copy, PartialEq)]
enum AttachMode {
    Attached,
    Detached,
}

/// Waits until `host` is in one of `states`.
fn wait_for_host_state(cluster: &TestCluster, host: &str, states: &[&str]) {
    cluster.wait_for_status(&format!("the state of {host} is one of {states:?}"), |status| {
        let mut workers = status["workers"].as_array().into_iter().flatten();
        workers.any(|worker| worker["host"] == host && states.iter().any(|state| worker["state"] == *state))
    });
}

/// Runs a batch during which one host is added, one is drained, and one is powered off and declared dead.
///
/// The lease is ten minutes, so the batch finishes in time only if declaring a host dead releases its task.
fn assert_finishes_while_hosts_change(mode: AttachMode) {
    let is_detached = mode == AttachMode::Detached;
    let Some(cluster) = start_cluster(4) else { return };
    let cluster_path = cluster.write_cluster_file(
        &ClusterFileBuilder::with_hosts(&HOSTS, "").short_health_timeout().scheduler_setting("lease = '10m'"),
    );
    let script = format!("{BLOCKING_SCRIPT}; echo {{}} $(cat /proc/sys/kernel/hostname)");
    let values: Vec<String> = (1..=TASK_COUNT).map(|value| value.to_string()).collect();
    let mut args = vec!["map", "--cluster", cluster_path.to_str().unwrap(), "-S", "alpha,beta,gamma", "-k", "-j1"];
    args.extend(is_detached.then_some("--detach"));
    args.extend(["-s", &script, ":::"].into_iter().chain(values.iter().map(String::as_str)));
    let mut foreground = Some(TestProcess::spawn(&mut cluster.titan_command(&args)));
    if let Some(process) = foreground.take_if(|_| is_detached) {
        process.wait().assert_exit_code(0);
    }
    wait_for_running_tasks(&cluster, 3);
    run_titan(&cluster, &["host", "add", "map", "delta"]).assert_exit_code(0);
    wait_for_running_tasks(&cluster, 4);
    let dead_host = if is_detached { cluster.wait_for_leader().name() } else { "alpha" };
    let drained_host = if dead_host == "beta" { "gamma" } else { "beta" };
    run_titan(&cluster, &["host", "drain", "map", drained_host]).assert_exit_code(0);
    cluster.testbed.host(dead_host).power_off();
    wait_for_host_state(&cluster, dead_host, &["away", "unhealthy"]);
    run_titan(&cluster, &["host", "down", "map", dead_host]).assert_exit_code(0);
    wait_for_host_state(&cluster, dead_host, &["down"]);
    if let Some(process) = &mut foreground {
        process.wait_for_stderr("alpha: worker lost: declared dead");
    }
    wait_for_host_state(&cluster, drained_host, &["draining"]);
    wait_for_host_state(&cluster, "delta", &["healthy"]);
    cluster.unblock_tasks(&HOSTS);

    let stdout = foreground
        .map_or_else(|| run_titan(&cluster, &["attach"]), TestProcess::wait)
        .assert_exit_code(0)
        .stdout_text();
    let (printed_values, task_hosts): (Vec<&str>, Vec<&str>) =
        stdout.lines().map(|line| line.split_once(' ').unwrap()).unzip();
    let task_count_on = |host| task_hosts.iter().filter(|task_host| **task_host == host).count();
    assert_eq!(printed_values, values);
    assert_eq!(
        (task_count_on(dead_host), task_count_on(drained_host), task_count_on("delta") > 0),
        (0, 1, true),
        "{stdout}"
    );
    cluster.testbed.host(dead_host).power_on();
    run_titan(&cluster, &["clean"]).assert_exit_code(0);
    cluster.assert_no_leftover_processes(SIGKILL_CLEANUP_TIMEOUT);
}

#[test]
fn attached_batch_finishes_while_hosts_change() {
    assert_finishes_while_hosts_change(AttachMode::Attached);
}

#[test]
fn detached_batch_finishes_while_hosts_change() {
    assert_finishes_while_hosts_change(AttachMode::Detached);
}
