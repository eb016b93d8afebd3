//! Tests of what the fault matrix does not check: an sshd that refuses connections for good, the error after all hosts
//! are lost, and late results from a thawed agent.
//!
//! A host that misses its heartbeats becomes `unhealthy`. `BLOCK_UNTIL_FINISH` holds a render midway until the test
//! calls `finish`.

use super::{EXIT_NO_USABLE_HOSTS, start_cluster};
use std::time::Duration;
use titan_tests::test_cluster::{
    BLOCK_UNTIL_FINISH, BatchProcessOutput, CLEANUP_TIMEOUT, ClusterFileBuilder, SHORT_LEASE,
};

const TWO_HOSTS: [&str; 2] = ["alpha", "beta"];
/// Suffix of the agent's command line that identifies the agent among a host's processes.
const AGENT_COMMAND_SUFFIX: &str = " watched";
/// Time limit for a disconnected host to clean up. It includes the lease, because cleanup starts only when the lease
/// expires.
const LEASE_CLEANUP_TIMEOUT: Duration = SHORT_LEASE.saturating_add(CLEANUP_TIMEOUT);

/// Returns `true` if a tile that started on `host` did not complete there, and was started again.
fn has_reassigned_tile(output: &BatchProcessOutput, host: &str) -> bool {
    let completed_on_host = output.events.tasks_completed_on(host);
    output
        .events
        .tasks_started_on(host)
        .iter()
        .any(|task| !completed_on_host.contains(task) && output.events.start_count(*task) > 1)
}

#[test]
fn tiles_are_reassigned_when_sshd_stops_permanently() {
    let Some(cluster) = start_cluster(2) else { return };
    let mut process =
        cluster.spawn_render(&ClusterFileBuilder::with_hosts(&TWO_HOSTS, BLOCK_UNTIL_FINISH).short_lease());
    process.wait_until_midway(&TWO_HOSTS);
    let host = cluster.testbed.host("beta");
    host.stop_sshd();
    host.kill_ssh_sessions();
    let output = process.finish();
    output.assert_render_succeeded();
    assert!(has_reassigned_tile(&output, "beta"), "{}", output.events);
    assert_ne!(output.host_summary("beta")["state"], "healthy", "{}", output.summary);
    host.start_sshd();
    cluster.assert_no_leftovers(LEASE_CLEANUP_TIMEOUT);
}

#[test]
fn thawed_agent_causes_no_duplicate_completions() {
    let Some(cluster) = start_cluster(2) else { return };
    // All tiles block until `unblock_tasks` creates `/etc/ssh/finish`. The last tile, 63, also waits for
    // `/etc/ssh/last`, so that alpha cannot finish the batch while beta is frozen.
    let faults = "block:0..:/etc/ssh/finish,block:63:/etc/ssh/last";
    let mut process = cluster.spawn_render(&ClusterFileBuilder::with_hosts(&TWO_HOSTS, faults).short_health_timeout());
    process.wait_for_events("beta runs two tiles", |events| events.tasks_running_on("beta").len() == 2);
    let host = cluster.testbed.host("beta");
    assert_eq!(host.freeze_matching(AGENT_COMMAND_SUFFIX).len(), 1);
    cluster.unblock_tasks(&TWO_HOSTS);
    process.wait_for_events("beta is UNHEALTHY and alpha has completed one of beta's tiles", |events| {
        let completed_on_beta = events.tasks_completed_on("beta");
        let has_moved_to_alpha =
            |task: &u64| !completed_on_beta.contains(task) && events.tasks_completed_on("alpha").contains(task);
        events.host_was_in_state("beta", "unhealthy") && events.tasks_started_on("beta").iter().any(has_moved_to_alpha)
    });
    host.thaw_matching(AGENT_COMMAND_SUFFIX);
    process.wait_for_events("beta is healthy again", |events| events.is_healthy("beta"));
    // Unblock the last tile. `assert_render_succeeded` checks that each tile completed exactly once.
    for host in cluster.testbed.hosts() {
        std::fs::write(host.etc_ssh_dir().join("last"), "").unwrap();
    }
    let output = process.finish();
    output.assert_render_succeeded();
    assert!(has_reassigned_tile(&output, "beta"), "{}", output.events);
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn losing_all_hosts_fails_with_one_error_per_host() {
    let Some(cluster) = start_cluster(2) else { return };
    let mut process = cluster.spawn_render(
        &ClusterFileBuilder::with_hosts(&TWO_HOSTS, BLOCK_UNTIL_FINISH)
            .short_lease()
            .ssh_setting("connect_timeout = '4s'"),
    );
    process.wait_until_midway(&TWO_HOSTS);
    cluster.testbed.host("alpha").power_off();
    let host = cluster.testbed.host("beta");
    host.stop_sshd();
    host.kill_ssh_sessions();
    let output = process.finish();
    output.assert_exit_code(EXIT_NO_USABLE_HOSTS);
    assert_eq!(output.image, None);
    let messages = output.events.messages();
    let (_, host_errors) =
        messages.split_once("error: no usable workers:\n").unwrap_or_else(|| panic!("{}", output.events));
    for (host, reason) in [("alpha", "connection timed out"), ("beta", "connection refused")] {
        let lines: Vec<&str> = host_errors.lines().filter(|line| line.starts_with(&format!("  {host}: "))).collect();
        assert!(lines.len() == 1 && lines[0].contains(reason), "{host_errors}");
    }
    assert_eq!(output.summary["exit_code"], EXIT_NO_USABLE_HOSTS, "{}", output.summary);
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}
