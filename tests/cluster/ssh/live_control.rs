//! Tests for `titan host`, which changes the hosts of a running batch: it adds a host, drains one (lets its running
//! tasks finish but assigns no new ones), or declares one dead.

use super::{NO_FAULTS, run_titan, start_cluster, wait_for_running_tasks};
use titan_tests::test_cluster::{BLOCKING_SCRIPT, ClusterFileBuilder, SIGKILL_CLEANUP_TIMEOUT, TestCluster};
use titan_tests::test_env::TestProcess;

const HOSTS: [&str; 4] = ["alpha", "beta", "gamma", "delta"];
const TASK_COUNT: usize = 12;

/// Whether titan manages the batch in the foreground, or hands it over to the hosts with `--detach`.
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
/// Titan normally retries the task of an unreachable host only after the host's lease expires. The lease here is ten
/// minutes, so the batch finishes in time only if declaring a host dead lets titan retry the task at once.
fn assert_finishes_while_hosts_change(mode: AttachMode) {
    let is_detached = mode == AttachMode::Detached;
    let Some(cluster) = start_cluster(4) else { return };
    let cluster_path = cluster.write_cluster_file(
        &ClusterFileBuilder::with_hosts(&HOSTS, NO_FAULTS).short_health_timeout().scheduler_setting("lease = '10m'"),
    );
    let script = format!("{BLOCKING_SCRIPT}; echo {{}} $(cat /proc/sys/kernel/hostname)");
    let values: Vec<String> = (1..=TASK_COUNT).map(|value| value.to_string()).collect();
    let mut args = vec!["map", "--cluster", cluster_path.to_str().unwrap(), "-S", "alpha,beta,gamma", "-k", "-j1"];
    args.extend(is_detached.then_some("--detach"));
    args.extend(["-s", &script, ":::"].into_iter().chain(values.iter().map(String::as_str)));
    let mut foreground = Some(TestProcess::spawn(&mut cluster.titan_command(&args)));
    // With `--detach`, titan exits once the batch has started, so no foreground process remains.
    if let Some(process) = foreground.take_if(|_| is_detached) {
        process.wait().assert_exit_code(0);
    }
    // Each host has one slot, so it runs one blocked task. `titan host` selects the batch by its default name, `map`.
    wait_for_running_tasks(&cluster, 3);
    run_titan(&cluster, &["host", "add", "map", "delta"]).assert_exit_code(0);
    wait_for_running_tasks(&cluster, 4);
    // In a detached batch, power off the leader's host, which also forces a failover.
    let dead_host = if is_detached { cluster.wait_for_leader().name() } else { "alpha" };
    let drained_host = if dead_host == "beta" { "gamma" } else { "beta" };
    run_titan(&cluster, &["host", "drain", "map", drained_host]).assert_exit_code(0);
    cluster.testbed.host(dead_host).power_off();
    // `away` means that the host is disconnected.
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
    // The dead host completed nothing, the drained host only its running task, and the added host at least one task.
    assert_eq!(
        (task_count_on(dead_host), task_count_on(drained_host), task_count_on("delta") > 0),
        (0, 1, true),
        "{stdout}"
    );
    // The batch's files remain on the dead host until it is back and `titan clean` removes them.
    cluster.testbed.host(dead_host).power_on();
    run_titan(&cluster, &["clean"]).assert_exit_code(0);
    cluster.assert_no_leftovers_except_client_files(SIGKILL_CLEANUP_TIMEOUT);
}

#[test]
fn attached_batch_finishes_while_hosts_change() {
    assert_finishes_while_hosts_change(AttachMode::Attached);
}

#[test]
fn detached_batch_finishes_while_hosts_change() {
    assert_finishes_while_hosts_change(AttachMode::Detached);
}
