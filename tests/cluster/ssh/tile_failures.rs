//! Tests that a tile which fails on one host is retried on another.
//!
//! The tests inject two kinds of fault into the agents: `panic:N` makes the computation of tile N panic, and `abort:N`
//! makes the whole agent crash on that tile.

use std::ops::Range;

use super::{NO_FAULTS, start_cluster};
use titan_tests::test_cluster::{CLEANUP_TIMEOUT, ClusterFileBuilder};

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
