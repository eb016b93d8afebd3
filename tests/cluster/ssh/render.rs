//! Tests for `titan run` on several hosts: the image matches a local render, each host needs one connection, and the
//! agent is uploaded once.

use super::{NO_FAULTS, start_cluster, start_cluster_with};
use titan_tests::test_cluster::{BLOCK_UNTIL_FINISH, CLEANUP_TIMEOUT, ClusterFileBuilder};
use titan_tests::testbed::{self, HostSpec};

const HOSTS: [&str; 3] = ["alpha", "beta", "gamma"];

#[test]
fn three_hosts_match_local_render_and_receive_agent_once() {
    let Some(cluster) = start_cluster(3) else { return };
    let first_run = cluster.render_on_each_host(&HOSTS);
    first_run.assert_render_succeeded();
    for host in HOSTS {
        let completed_count = first_run.host_summary(host)["completed"].as_u64();
        assert!(completed_count > Some(0), "{host} completed no tiles:\n{}", first_run.events);
        assert_eq!(completed_count, Some(first_run.events.tasks_completed_on(host).len() as u64));
        assert!(first_run.host_summary(host)["sent_bytes"].as_u64() > Some(0), "{}", first_run.summary);
        assert_eq!(first_run.host_summary(host)["state"], "healthy");
    }
    assert_eq!((&first_run.summary["state"], &first_run.summary["retries"]), (&"COMPLETED".into(), &0.into()));
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);

    // The second run finds the agent cached, so it uploads nothing.
    let second_run = cluster.render_on_each_host(&HOSTS);
    second_run.assert_render_succeeded();
    for host in HOSTS {
        assert_eq!(second_run.host_summary(host)["sent_bytes"], 0, "{}", second_run.summary);
    }
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn each_host_uses_one_connection_and_one_channel() {
    // At this log level, sshd logs every connection, channel and channel request.
    let verbose_host = |name: &&str| HostSpec::new(*name).sshd_option("LogLevel DEBUG1");
    let Some(cluster) = start_cluster_with(HOSTS.iter().map(verbose_host)) else { return };
    // Wait for all hosts before starting any task. Otherwise, the batch could finish before the last host connects.
    let cluster_file =
        ClusterFileBuilder::with_hosts(&HOSTS, NO_FAULTS).scheduler_setting(&format!("min_workers = {}", HOSTS.len()));
    cluster.render(&cluster_file).assert_render_succeeded();
    for host in cluster.testbed.hosts() {
        let log = host.sshd_log();
        let count_lines = |pattern: &str| log.lines().filter(|line| line.contains(pattern)).count();
        assert_eq!(count_lines("Connection from "), 1, "{log}");
        assert_eq!(count_lines("server_input_channel_open: ctype"), 1, "{log}");
        // Only three kinds of channel request are allowed. ssh sends end-of-write (`eow`) if titan exits before reading
        // the agent's last message.
        let request_counts =
            ["exec", "env", "eow@openssh.com"].map(|kind| count_lines(&format!("request {kind} reply")));
        assert_eq!(count_lines("server_input_channel_req: channel"), request_counts.iter().sum::<usize>(), "{log}");
        assert_eq!(count_lines("request exec reply"), 1, "{log}");
    }
}

#[test]
fn attached_batch_opens_no_listening_ports() {
    let Some(cluster) = start_cluster(2) else { return };
    let list_listeners = || {
        let host_listeners: Vec<_> = cluster.testbed.hosts().iter().map(testbed::TestHost::listeners).collect();
        (host_listeners, cluster.testbed.client().listeners())
    };
    let listeners_before = list_listeners();
    let mut process = cluster.spawn_render(
        &ClusterFileBuilder::with_hosts(&["alpha", "beta"], BLOCK_UNTIL_FINISH).scheduler_setting("min_workers = 2"),
    );
    process.wait_until_midway(&["alpha", "beta"]);
    assert_eq!(list_listeners(), listeners_before);
    process.finish().assert_render_succeeded();
}

#[test]
fn host_down_at_startup_does_not_delay_others() {
    let Some(cluster) = start_cluster_with([HostSpec::new("alpha"), HostSpec::new("beta").powered_off()]) else {
        return;
    };
    // Cache the agent on alpha first, so that the upload does not delay alpha's start.
    cluster.render(&ClusterFileBuilder::with_hosts(&["alpha"], NO_FAULTS)).assert_render_succeeded();
    let mut process = cluster.spawn_render(&ClusterFileBuilder::with_hosts(&["alpha", "beta"], BLOCK_UNTIL_FINISH));
    process.wait_for_events("alpha completes tiles before beta is marked down", |events| {
        events.tasks_completed_on("alpha").len() > 1 && !events.host_was_in_state("beta", "down")
    });
    process.wait_for_events("beta is marked down", |events| events.host_was_in_state("beta", "down"));
    let output = process.finish();
    output.assert_render_succeeded();
    assert_eq!(output.host_summary("beta")["completed"], 0);
    assert_eq!(output.host_summary("beta")["state"], "down", "{}", output.summary);
    assert!(output.host_error("beta").starts_with("connection timed out: "), "{}", output.summary);
    assert!(output.events.messages().contains("beta: connection timed out"), "{}", output.events);
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}
