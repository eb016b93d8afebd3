//! Tests that titan leaves no processes, sockets or temporary files behind, regardless of how it exits. Only the agent
//! executable, which titan uploads to each host, may remain in the host's cache.
//!
//! Most tests interrupt the render of a reference image. The faults `BLOCK_FOREVER` and `BLOCK_UNTIL_FINISH` hold that
//! render midway by blocking each agent after two tiles.

use super::{NO_FAULTS, start_cluster, start_cluster_with};
use std::time::{Duration, Instant};
use titan_tests::test_cluster::{
    BLOCK_FOREVER, BLOCK_UNTIL_FINISH, BatchProcess, CLEANUP_TIMEOUT, ClusterFileBuilder, SHORT_LEASE,
    SIGKILL_CLEANUP_TIMEOUT, TestCluster, reference_image,
};
use titan_tests::testbed::{HostSpec, Signal, TestHost, wait_until};

const HOSTS: [&str; 2] = ["alpha", "beta"];
/// A bandwidth limit that makes the agent upload slow enough to interrupt.
const SLOW_LINK_KBIT_PER_SECOND: u32 = 2_000;
/// A bandwidth limit that is high enough not to slow down an upload.
const FAST_LINK_KBIT_PER_SECOND: u32 = 1_000_000;
/// Timeout for an upload, a login or a task to start. Each takes about a second, and the margin is for heavily loaded
/// machines.
const START_TIMEOUT: Duration = Duration::from_secs(120);

#[test]
fn termination_signals_cancel_batch_and_clean_up() {
    let Some(cluster) = start_cluster(2) else { return };
    for (signal, exit_code) in [(Signal::INT, 130), (Signal::TERM, 143), (Signal::HUP, 129)] {
        let mut process = cluster.spawn_render(&ClusterFileBuilder::with_hosts(&HOSTS, BLOCK_FOREVER));
        process.wait_until_midway(&HOSTS);
        process.send_signal(signal);
        let signal_time = Instant::now();
        let output = process.finish();
        assert!(signal_time.elapsed() < CLEANUP_TIMEOUT, "shutdown took {:?}", signal_time.elapsed());
        output.assert_exit_code(exit_code);
        let completed_count = output.events.completed_tasks().len();
        assert!(completed_count < reference_image::TILE_COUNT, "the render should have been interrupted midway");
        assert_eq!(output.image, None, "a partial image must not be written");
        assert!(
            output.events.messages().contains(&format!("interrupted: {completed_count} of 64 done")),
            "{}",
            output.events
        );
        assert_eq!((&output.summary["state"], &output.summary["exit_code"]), (&"CANCELLED".into(), &exit_code.into()));
        cluster.assert_no_leftovers(CLEANUP_TIMEOUT.saturating_sub(signal_time.elapsed()));
    }
}

#[test]
fn signal_during_host_startup_exits_promptly() {
    let Some(cluster) = start_cluster_with([HostSpec::new("alpha"), HostSpec::new("hole").powered_off()]) else {
        return;
    };
    // The host `hole` is powered off, so a login to it hangs. Use a long timeout so that the login is still pending
    // when alpha is midway. If the login timed out, titan would stop trying to start that host.
    let cluster_file =
        ClusterFileBuilder::with_hosts(&["alpha", "hole"], BLOCK_FOREVER).ssh_setting("connect_timeout = '5min'");
    let mut process = cluster.spawn_render(&cluster_file);
    process.wait_until_midway(&["alpha"]);
    let is_connecting_to_hole =
        || cluster.testbed.client().processes().iter().any(|process| process.command_line().ends_with("-- hole"));
    wait_until(START_TIMEOUT, "ssh is connecting to the powered-off host", is_connecting_to_hole);
    process.send_signal(Signal::INT);
    let signal_time = Instant::now();
    let output = process.finish();
    output.assert_exit_code(130);
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT.saturating_sub(signal_time.elapsed()));
}

#[test]
fn signal_during_partition_exits_promptly() {
    let Some(cluster) = start_cluster(2) else { return };
    let mut process = cluster.spawn_render(&ClusterFileBuilder::with_hosts(&HOSTS, BLOCK_FOREVER).short_lease());
    process.wait_until_midway(&HOSTS);
    cluster.testbed.host("beta").partition();
    process.send_signal(Signal::TERM);
    let signal_time = Instant::now();
    let output = process.finish();
    output.assert_exit_code(143);
    assert!(signal_time.elapsed() < CLEANUP_TIMEOUT, "shutdown took {:?}", signal_time.elapsed());
    // Titan has already cleaned up the client and alpha. beta is still partitioned, so its agent cleans up when its
    // lease expires.
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

/// Sends SIGTERM, and asserts that titan exits within [`CLEANUP_TIMEOUT`] and leaves no processes on the client.
#[track_caller]
fn assert_exits_promptly_on_sigterm(cluster: &TestCluster, mut process: BatchProcess) {
    process.send_signal(Signal::TERM);
    let signal_time = Instant::now();
    process.finish().assert_exit_code(143);
    assert!(signal_time.elapsed() < CLEANUP_TIMEOUT, "shutdown took {:?}", signal_time.elapsed());
    wait_until(CLEANUP_TIMEOUT, "all client processes have exited", || cluster.testbed.client().processes().is_empty());
}

#[test]
fn signal_while_reconnecting_to_busy_host_exits_promptly() {
    let Some(cluster) = start_cluster(1) else { return };
    let mut process =
        cluster.spawn_render(&ClusterFileBuilder::with_hosts(&["alpha"], BLOCK_FOREVER).short_health_timeout());
    process.wait_until_midway(&["alpha"]);
    cluster.testbed.host("alpha").partition();
    process.wait_for_events("alpha is unhealthy", |events| events.host_was_in_state("alpha", "unhealthy"));
    assert_exits_promptly_on_sigterm(&cluster, process);
}

#[test]
fn exits_promptly_despite_lost_host_and_task_ignoring_sigterm() {
    let Some(cluster) = start_cluster(2) else { return };
    // The only task runs on alpha and ignores SIGTERM. `min_workers` ensures that beta is connected before the test
    // partitions it.
    let cluster_path = cluster.write_cluster_file(
        &ClusterFileBuilder::with_hosts(&HOSTS, NO_FAULTS).short_lease().scheduler_setting("min_workers = 2"),
    );
    let mut command =
        cluster.titan_command(["map", "--cluster", cluster_path.to_str().unwrap(), "--where", "name=alpha"]);
    cluster.write("seconds", "1000\n");
    command.args(["-s", "trap '' TERM; sleep {}", "-a", "seconds"]);
    // This batch writes no output file, so the output path is a dummy.
    let mut process = BatchProcess::spawn(command, cluster.unique_work_path("unused"));
    let is_sleeping =
        || cluster.testbed.host("alpha").processes().iter().any(|process| process.command_line() == "sleep 1000");
    wait_until(START_TIMEOUT, "the task has set its trap and is sleeping", is_sleeping);
    cluster.testbed.host("beta").partition();
    process.wait_for_events("beta is lost", |events| events.messages().contains("heartbeat timed out"));
    let is_reconnecting_to_beta =
        || cluster.testbed.client().processes().iter().any(|process| process.command_line().ends_with("-- beta"));
    wait_until(START_TIMEOUT, "titan logs in to beta again", is_reconnecting_to_beta);
    assert_exits_promptly_on_sigterm(&cluster, process);
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn second_sigint_exits_without_waiting_for_hosts() {
    let Some(cluster) = start_cluster(2) else { return };
    let mut process = cluster.spawn_render(&ClusterFileBuilder::with_hosts(&HOSTS, BLOCK_FOREVER).short_lease());
    process.wait_until_midway(&HOSTS);
    // The partition makes the graceful shutdown wait for beta, which leaves time for a second SIGINT.
    cluster.testbed.host("beta").partition();
    process.send_signal(Signal::INT);
    process.wait_for_events("titan explains how to force an exit", |events| {
        events.messages().contains("press Ctrl-C again")
    });
    process.send_signal(Signal::INT);
    process.finish().assert_exit_code(130);
    cluster.testbed.host("beta").heal_partition();
    cluster.assert_no_leftovers(SHORT_LEASE + CLEANUP_TIMEOUT);
}

#[test]
fn sigkill_leaves_no_processes_and_next_run_removes_files() {
    let Some(cluster) = start_cluster(2) else { return };
    let cluster_file = ClusterFileBuilder::with_hosts(&HOSTS, BLOCK_FOREVER).short_lease();
    let mut process = cluster.spawn_render(&cluster_file);
    process.wait_until_midway(&HOSTS);
    process.send_signal(Signal::KILL);
    let kill_time = Instant::now();
    let output = process.finish();
    assert_eq!(output.status.code(), None);
    assert_eq!(output.image, None);
    cluster.assert_no_leftovers_except_client_files(SIGKILL_CLEANUP_TIMEOUT);
    assert!(kill_time.elapsed() < SIGKILL_CLEANUP_TIMEOUT);
    let batches_dir = cluster.testbed.client().state_dir().join("titan/batches");
    // One of the entries is the lock file of the directory itself.
    assert!(std::fs::read_dir(batches_dir).unwrap().count() > 1, "the batch directory should remain after SIGKILL");

    // The next run removes the temporary files that the killed titan left on the client.
    cluster.render(&ClusterFileBuilder::with_hosts(&HOSTS, NO_FAULTS)).assert_render_succeeded();
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

/// Limits the host's bandwidth. If the Linux kernel does not support bandwidth limits, reports the test as skipped and
/// returns `false`.
fn try_throttle_link(host: &TestHost) -> bool {
    titan_prerequisites::require(
        host.limit_bandwidth(SLOW_LINK_KBIT_PER_SECOND).is_ok(),
        "a kernel with the tbf queueing discipline",
    )
}

/// Waits until `host` is receiving the agent executable, which titan's install script reads with `head -c`.
fn wait_for_upload(host: &TestHost) {
    let is_uploading = || host.processes().iter().any(|process| process.command_line().starts_with("head -c"));
    wait_until(START_TIMEOUT, "the upload is in progress", is_uploading);
}

/// Sends `signal` to titan during an agent upload. Asserts that the partial file is removed and that the next run
/// uploads the agent again.
#[track_caller]
fn assert_signal_during_upload_cleans_up(signal: Signal, cleanup_timeout: Duration) {
    let Some(cluster) = start_cluster(1) else { return };
    let host = cluster.testbed.host("alpha");
    if !try_throttle_link(host) {
        return;
    }
    let cluster_file = ClusterFileBuilder::with_hosts(&["alpha"], NO_FAULTS);
    let mut process = cluster.spawn_render(&cluster_file);
    wait_for_upload(host);
    process.send_signal(signal);
    let signal_time = Instant::now();
    process.finish();
    cluster.assert_no_leftovers_except_client_files(cleanup_timeout.saturating_sub(signal_time.elapsed()));
    let agent_files: Vec<_> =
        host.files().into_iter().filter(|path| path.to_string_lossy().contains("agent-")).collect();
    assert!(agent_files.is_empty(), "{agent_files:?}");

    host.limit_bandwidth(FAST_LINK_KBIT_PER_SECOND).unwrap();
    let next_run = cluster.render(&cluster_file);
    next_run.assert_render_succeeded();
    assert!(next_run.host_summary("alpha")["sent_bytes"].as_u64() > Some(0), "{}", next_run.summary);
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn sigint_during_upload_leaves_no_partial_agent() {
    assert_signal_during_upload_cleans_up(Signal::INT, CLEANUP_TIMEOUT);
}

#[test]
fn sigkill_during_upload_leaves_no_partial_agent() {
    assert_signal_during_upload_cleans_up(Signal::KILL, SIGKILL_CLEANUP_TIMEOUT);
}

#[test]
fn partitioned_host_cleans_up_after_titan_is_killed() {
    let Some(cluster) = start_cluster(2) else { return };
    let mut process = cluster.spawn_render(&ClusterFileBuilder::with_hosts(&HOSTS, BLOCK_FOREVER).short_lease());
    process.wait_until_midway(&HOSTS);
    cluster.testbed.host("beta").partition();
    process.send_signal(Signal::KILL);
    process.finish();
    cluster.assert_no_leftovers_except_client_files(SIGKILL_CLEANUP_TIMEOUT);
}

/// Spawns a render with the injected agent `faults`, and partitions beta during its agent upload. Returns `None` if the
/// test is skipped because bandwidth limits are not supported.
fn spawn_with_stalled_upload(cluster: &TestCluster, faults: &str) -> Option<BatchProcess> {
    let host = cluster.testbed.host("beta");
    if !try_throttle_link(host) {
        return None;
    }
    // Cache the agent on alpha first, so that only beta needs an upload.
    cluster.render(&ClusterFileBuilder::with_hosts(&["alpha"], NO_FAULTS)).assert_render_succeeded();
    let process = cluster.spawn_render(
        &ClusterFileBuilder::with_hosts(&HOSTS, faults).short_lease().ssh_setting("start_timeout = '12s'"),
    );
    wait_for_upload(host);
    host.partition();
    // The partition now stalls the upload, so the throttling is no longer needed.
    host.limit_bandwidth(FAST_LINK_KBIT_PER_SECOND).unwrap();
    Some(process)
}

#[test]
fn host_partitioned_during_upload_cleans_up_after_partition_heals() {
    let Some(cluster) = start_cluster(2) else { return };
    let Some(mut process) = spawn_with_stalled_upload(&cluster, BLOCK_UNTIL_FINISH) else { return };
    process.wait_for_events("beta's upload times out", |events| {
        events.messages().contains("the agent upload stalled for 12 s")
    });
    let output = process.finish();
    output.assert_render_succeeded();
    assert!(output.host_error("beta").starts_with("the agent upload stalled for 12 s"), "{}", output.summary);
    cluster.testbed.host("beta").heal_partition();
    cluster.assert_no_leftovers(SHORT_LEASE + CLEANUP_TIMEOUT);
}

#[test]
fn signal_during_stalled_upload_exits_promptly() {
    let Some(cluster) = start_cluster(2) else { return };
    let Some(mut process) = spawn_with_stalled_upload(&cluster, BLOCK_FOREVER) else { return };
    process.wait_until_midway(&["alpha"]);
    process.send_signal(Signal::INT);
    let signal_time = Instant::now();
    let output = process.finish();
    output.assert_exit_code(130);
    assert!(signal_time.elapsed() < CLEANUP_TIMEOUT, "shutdown took {:?}", signal_time.elapsed());
    cluster.testbed.host("beta").heal_partition();
    cluster.assert_no_leftovers(SHORT_LEASE + CLEANUP_TIMEOUT);
}
