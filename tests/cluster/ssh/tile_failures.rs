//! Tests for tiles that fail. Titan retries a tile on other hosts up to a limit, then omits it from the image.

use std::ops::Range;

use super::start_cluster;
use titan_tests::test_cluster::{BatchProcessOutput, CLEANUP_TIMEOUT, ClusterFileBuilder, reference_image};

const HOSTS: [&str; 2] = ["alpha", "beta"];
const BAD_TILE: u32 = 20;

#[track_caller]
fn assert_one_tile_failed(output: &BatchProcessOutput, attempts: usize, reason: &str) {
    output.assert_exit_code(1);
    assert_eq!(output.events.start_count(u64::from(BAD_TILE)), attempts, "{}", output.events);
    assert_eq!(output.events.completed_tasks().len(), reference_image::TILE_COUNT - 1, "{}", output.events);
    let failures = output.summary["failures"].as_array().unwrap();
    assert_eq!(failures.len(), 1, "{}", output.summary);
    assert_eq!(failures[0]["tasks"], serde_json::json!([BAD_TILE]));
    assert!(failures[0]["reason"].as_str().unwrap().contains(reason), "{}", output.summary);
    let tasks = &output.summary["tasks"];
    assert_eq!((&tasks["completed"], &tasks["failed"]), (&63.into(), &1.into()), "{}", output.summary);
    assert_eq!(output.summary["state"], "FAILED");
    reference_image::assert_only_tile_missing(
        output.image.as_ref().expect("the image is written even if a tile fails"),
        BAD_TILE,
    );
}

#[test]
fn tile_that_crashes_every_agent_fails_after_five_attempts() {
    let Some(cluster) = start_cluster(2) else { return };
    let mut process = cluster.spawn_render(&ClusterFileBuilder::with_hosts(&HOSTS, &format!("abort:{BAD_TILE}")));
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
    let cluster_file =
        ClusterFileBuilder::with_hosts(&HOSTS, &format!("panic:{BAD_TILE}")).scheduler_setting("min_workers = 2");
    let output = cluster.render(&cluster_file);
    assert_one_tile_failed(&output, 3, "told to panic");
    assert_eq!(output.summary["retries"], 2, "{}", output.summary);
    for host in HOSTS {
        assert_eq!(output.events.host_states(host), ["healthy"], "{}", output.events);
    }
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

/// Tiles that fail on alpha. They are scheduled first, so alpha is certain to receive at least one.
const BAD_TILES: Range<u64> = 0..4;

/// Returns a cluster file with both hosts, in which alpha's agent injects `fault` into each of [`BAD_TILES`].
fn cluster_file_with_bad_tiles_on_alpha(fault: &str) -> ClusterFileBuilder {
    let faults: Vec<String> = BAD_TILES.map(|tile| format!("{fault}:{tile}")).collect();
    // Wait for beta to connect. Otherwise, alpha would use up all attempts.
    ClusterFileBuilder::new()
        .host("alpha", &faults.join(","))
        .host("beta", "")
        .scheduler_setting("min_workers = 2\nspeculate = 'off'")
}

#[test]
fn tile_that_panics_on_one_host_is_retried_elsewhere() {
    let Some(cluster) = start_cluster(2) else { return };
    let output = cluster.render(&cluster_file_with_bad_tiles_on_alpha("panic"));
    output.assert_render_succeeded();
    let failed_on_alpha: Vec<u64> =
        BAD_TILES.filter(|task| output.events.tasks_started_on("alpha").contains(task)).collect();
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
    let output = cluster.render(&cluster_file_with_bad_tiles_on_alpha("abort"));
    output.assert_render_succeeded();
    assert!(output.events.host_was_in_state("alpha", "restarting"), "{}", output.events);
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}
