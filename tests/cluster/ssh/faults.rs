//! Tests that a render completes and cleans up when a host, its network or its agent fails midway.
//!
//! A host that misses its heartbeats becomes `unhealthy`. Once titan considers the host's agent lost, the host's state
//! changes to `restarting`. `BLOCK_UNTIL_FINISH` holds each render midway until the test calls `finish`.

use super::{EXIT_NO_USABLE_HOSTS, start_cluster};
use std::time::Duration;
use titan_tests::test_cluster::{
    BLOCK_UNTIL_FINISH, BatchProcessOutput, CLEANUP_TIMEOUT, ClusterFileBuilder, SHORT_LEASE,
};
use titan_tests::testbed::{self, Signal, wait_until};

const TWO_HOSTS: [&str; 2] = ["alpha", "beta"];
const THREE_HOSTS: [&str; 3] = ["alpha", "beta", "gamma"];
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
fn partitioned_host_is_lost_and_its_tiles_are_reassigned() {
    let Some(cluster) = start_cluster(3) else { return };
    let mut process =
        cluster.spawn_render(&ClusterFileBuilder::with_hosts(&THREE_HOSTS, BLOCK_UNTIL_FINISH).short_lease());
    process.wait_until_midway(&THREE_HOSTS);
    cluster.testbed.host("beta").partition();
    process.wait_for_events("beta is UNHEALTHY", |events| events.host_was_in_state("beta", "unhealthy"));
    let running_on_beta = process.events().tasks_running_on("beta");
    process.wait_for_events("beta is lost", |events| events.host_was_in_state("beta", "restarting"));
    let output = process.finish();
    output.assert_render_succeeded();
    assert!(!running_on_beta.is_empty() && has_reassigned_tile(&output, "beta"), "{}", output.events);
    let states = output.events.host_states("beta");
    assert_eq!(states[..3], ["healthy", "unhealthy", "restarting"], "{}", output.events);
    assert!(output.summary["retries"].as_u64() > Some(0), "{}", output.summary);

    cluster.testbed.host("beta").heal_partition();
    cluster.assert_no_leftovers(LEASE_CLEANUP_TIMEOUT);
}

#[test]
fn host_resumes_after_brief_partition() {
    let Some(cluster) = start_cluster(2) else { return };
    let cluster_file = ClusterFileBuilder::with_hosts(&TWO_HOSTS, BLOCK_UNTIL_FINISH).short_health_timeout();
    let mut process = cluster.spawn_render(&cluster_file);
    process.wait_until_midway(&TWO_HOSTS);
    cluster.testbed.host("beta").partition();
    process.wait_for_events("beta is UNHEALTHY", |events| events.host_was_in_state("beta", "unhealthy"));
    let completed_before = process.events().tasks_completed_on("beta").len();
    cluster.testbed.host("beta").heal_partition();
    cluster.unblock_tasks(&["beta"]);
    // beta has two slots, so more than two further completions show that it is receiving new tiles.
    process.wait_for_events("beta completes more tiles", |events| {
        events.tasks_completed_on("beta").len() > completed_before + 2
    });
    let output = process.finish();
    output.assert_render_succeeded();
    assert_eq!(output.host_summary("beta")["state"], "healthy", "{}", output.events);
    cluster.assert_no_leftovers(LEASE_CLEANUP_TIMEOUT);
}

#[test]
fn killed_agent_is_restarted() {
    let Some(cluster) = start_cluster(2) else { return };
    let mut process = cluster.spawn_render(&ClusterFileBuilder::with_hosts(&TWO_HOSTS, BLOCK_UNTIL_FINISH));
    process.wait_until_midway(&TWO_HOSTS);
    let completed_before = process.events().tasks_completed_on("beta").len();
    assert_eq!(
        cluster.testbed.host("beta").kill_matching(AGENT_COMMAND_SUFFIX).len(),
        1,
        "each host should run one agent"
    );
    process.wait_for_events("beta is lost", |events| events.host_was_in_state("beta", "restarting"));
    cluster.unblock_tasks(&["beta"]);
    // beta has two slots, so more than two further completions show that it is receiving new tiles.
    process.wait_for_events("beta completes more tiles", |events| {
        events.tasks_completed_on("beta").len() > completed_before + 2
    });
    let output = process.finish();
    output.assert_render_succeeded();
    assert_eq!(output.events.host_states("beta"), ["healthy", "restarting", "healthy"], "{}", output.events);
    assert_eq!(output.host_summary("beta")["state"], "healthy", "{}", output.summary);
    assert!(output.summary["retries"].as_u64() > Some(0), "{}", output.summary);
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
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
    cluster.testbed.hosts().iter().for_each(|host| std::fs::write(host.etc_ssh_dir().join("last"), "").unwrap());
    let output = process.finish();
    output.assert_render_succeeded();
    assert!(has_reassigned_tile(&output, "beta"), "{}", output.events);
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn stale_agent_exits_when_thawed() {
    let Some(cluster) = start_cluster(2) else { return };
    let mut process =
        cluster.spawn_render(&ClusterFileBuilder::with_hosts(&TWO_HOSTS, BLOCK_UNTIL_FINISH).short_lease());
    process.wait_until_midway(&TWO_HOSTS);
    let host = cluster.testbed.host("beta");
    let frozen_pid = host.freeze_matching(AGENT_COMMAND_SUFFIX)[0].pid;
    process.wait_for_events("beta is lost", |events| events.host_was_in_state("beta", "restarting"));
    process.wait_for_events("a new agent is running on beta", |events| events.is_healthy("beta"));
    // Thaw the old agent. The leftover check below fails unless that agent exits.
    host.exec(&format!("kill -{} {frozen_pid}", Signal::CONT.as_raw()));
    let output = process.finish();
    output.assert_render_succeeded();
    cluster.assert_no_leftovers(LEASE_CLEANUP_TIMEOUT);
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

#[test]
fn batch_finishes_after_client_is_suspended_past_lease() {
    let Some(cluster) = start_cluster(2) else { return };
    let mut process =
        cluster.spawn_render(&ClusterFileBuilder::with_hosts(&TWO_HOSTS, BLOCK_UNTIL_FINISH).short_lease());
    process.wait_until_midway(&TWO_HOSTS);
    // Stopping titan simulates a suspended laptop. The agents exit when their leases expire.
    process.send_signal(Signal::STOP);
    let host_process_count = || cluster.testbed.hosts().iter().flat_map(testbed::TestHost::processes).count();
    wait_until(LEASE_CLEANUP_TIMEOUT, "the agents have exited", || host_process_count() == 0);
    process.send_signal(Signal::CONT);
    let output = process.finish();
    output.assert_render_succeeded();
    for host in TWO_HOSTS {
        assert!(output.events.host_was_in_state(host, "restarting"), "{}", output.events);
    }
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}
