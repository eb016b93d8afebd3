//! Tests for tiles that fail. Titan retries a tile on other hosts up to a limit, then omits it from the image.
//!
//! The tests inject two kinds of fault into the agents: `panic:N` makes the computation of tile N panic, and `abort:N`
//! makes the whole agent crash on that tile.

use std::ops::Range;

use super::{NO_FAULTS, start_cluster};
use titan_tests::test_cluster::{BatchProcessOutput, CLEANUP_TIMEOUT, ClusterFileBuilder, reference_image};

const HOSTS: [&str; 2] = ["alpha", "beta"];
const TILE_FAILING_EVERYWHERE: u32 = 20;

/// Asserts that [`TILE_FAILING_EVERYWHERE`] failed after `expected_attempt_count` attempts, and that the image contains
/// all other tiles.
#[track_caller]
fn assert_one_tile_failed(output: &BatchProcessOutput, expected_attempt_count: usize, reason_fragment: &str) {
    output.assert_exit_code(1);
    assert_eq!(
        output.events.start_count(u64::from(TILE_FAILING_EVERYWHERE)),
        expected_attempt_count,
        "{}",
        output.events
    );
    assert_eq!(output.events.completed_tasks().len(), reference_image::TILE_COUNT - 1, "{}", output.events);
    let failures = output.summary["failures"].as_array().unwrap();
    assert_eq!(failures.len(), 1, "{}", output.summary);
    assert_eq!(failures[0]["tasks"], serde_json::json!([TILE_FAILING_EVERYWHERE]));
    assert!(failures[0]["reason"].as_str().unwrap().contains(reason_fragment), "{}", output.summary);
    let task_counts = &output.summary["tasks"];
    assert_eq!((&task_counts["completed"], &task_counts["failed"]), (&63.into(), &1.into()), "{}", output.summary);
    assert_eq!(output.summary["state"], "FAILED");
    reference_image::assert_only_tile_missing(
        output.image.as_ref().expect("the image is written even if a tile fails"),
        TILE_FAILING_EVERYWHERE,
    );
}

#[test]
fn tile_that_crashes_every_agent_fails_after_five_attempts() {
    let Some(cluster) = start_cluster(2) else { return };
    let mut process =
        cluster.spawn_render(&ClusterFileBuilder::with_hosts(&HOSTS, &format!("abort:{TILE_FAILING_EVERYWHERE}")));
    process.wait_for_events("some tiles have completed and an agent has crashed", |events| {
        !events.completed_tasks().is_empty() && HOSTS.iter().any(|host| events.host_was_in_state(host, "restarting"))
    });
    let output = process.finish();
    assert_one_tile_failed(&output, 5, "lost");
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn panicking_tile_fails_after_three_attempts_without_crashing_agents() {
    let Some(cluster) = start_cluster(2) else { return };
    let cluster_file = ClusterFileBuilder::with_hosts(&HOSTS, &format!("panic:{TILE_FAILING_EVERYWHERE}"))
        .scheduler_setting("min_workers = 2");
    let output = cluster.render(&cluster_file);
    assert_one_tile_failed(&output, 3, "told to panic");
    assert_eq!(output.summary["retries"], 2, "{}", output.summary);
    for host in HOSTS {
        assert_eq!(output.events.host_states(host), ["healthy"], "{}", output.events);
    }
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

/// Tiles that fail on alpha. They are scheduled first, so alpha is certain to receive at least one.
const TILES_FAILING_ON_ALPHA: Range<u64> = 0..4;

/// Returns a cluster file with both hosts, in which alpha's agent injects a fault of `fault_kind` into each of
/// [`TILES_FAILING_ON_ALPHA`].
fn cluster_file_with_faults_on_alpha(fault_kind: &str) -> ClusterFileBuilder {
    let faults: Vec<String> = TILES_FAILING_ON_ALPHA.map(|tile| format!("{fault_kind}:{tile}")).collect();
    // `min_workers` makes the batch wait for beta to connect. Otherwise, alpha would use up all attempts.
    ClusterFileBuilder::new()
        .host("alpha", &faults.join(","))
        .host("beta", NO_FAULTS)
        .scheduler_setting("min_workers = 2\nspeculate = 'off'")
}

#[test]
fn tile_that_panics_on_one_host_is_retried_elsewhere() {
    let Some(cluster) = start_cluster(2) else { return };
    let output = cluster.render(&cluster_file_with_faults_on_alpha("panic"));
    output.assert_render_succeeded();
    let failed_on_alpha: Vec<u64> =
        TILES_FAILING_ON_ALPHA.filter(|task| output.events.tasks_started_on("alpha").contains(task)).collect();
    assert!(!failed_on_alpha.is_empty(), "{}", output.events);
    assert!(
        failed_on_alpha.iter().all(|task| output.events.tasks_completed_on("beta").contains(task)),
        "{}",
        output.events
    );
    assert!(output.summary["retries"].as_u64() > Some(0), "{}", output.summary);
    assert_eq!(output.events.host_states("alpha"), ["healthy"], "{}", output.events);
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn tile_that_crashes_one_agent_is_retried_elsewhere() {
    let Some(cluster) = start_cluster(2) else { return };
    let output = cluster.render(&cluster_file_with_faults_on_alpha("abort"));
    output.assert_render_succeeded();
    assert!(output.events.host_was_in_state("alpha", "restarting"), "{}", output.events);
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}
