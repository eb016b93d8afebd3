//! A request to a detached batch has the same effect with or without a viewer.

use titan_tests::budget::Permit;
use titan_tests::cli::batches::{begun, count};
use titan_tests::cli::hosts::{THREE_HOSTS, attach, task_script, wait_for_counts, wait_for_starts, write_cluster};
use titan_tests::cli::{Desk, PATIENCE};
use titan_tests::rig::wait_until;

const COMPLETED_OUTPUT: &str = "1\n2\n3\n4\n5\n6\n";

/// Starts 40 tasks, and waits until six are completed and three are blocked.
fn start_batch(desk: &Desk) {
    write_cluster(desk, &THREE_HOSTS, 1);
    desk.sh(&format!("$titan map --detach -k --cluster c.toml -s '{}' ::: $(seq 40)", task_script(desk, 6))).expect(0);
    wait_for_starts(desk, 9);
    wait_for_counts(desk, 6, 3);
}

/// Cancels the batch, and unblocks its tasks so that any host that missed the request would start more of them.
fn cancel(desk: &Desk) {
    desk.run("cancel map").expect(0).says("CANCELLED, 6 of 40 tasks COMPLETED");
    desk.unblock();
}

#[track_caller]
fn assert_cancelled(desk: &Desk) {
    assert_eq!(desk.run("attach").expect(1).text(), COMPLETED_OUTPUT);
    desk.wait_until_tidy();
    assert_eq!(desk.run("status --json").expect(0).one_object()["state"], "CANCELLED");
    assert_eq!(count(desk, "COMPLETED"), 6);
    assert_eq!(begun(desk).into_values().collect::<Vec<_>>(), [1; 9]);
}

#[test]
fn cancel_without_a_viewer_stops_the_hosts_and_keeps_their_results() {
    let (_permit, desk) = (Permit::acquire(3), Desk::new());
    start_batch(&desk);
    cancel(&desk);
    assert_cancelled(&desk);
}

#[test]
fn cancel_with_a_viewer_stops_the_hosts_and_keeps_their_results() {
    let (_permit, desk) = (Permit::acquire(3), Desk::new());
    start_batch(&desk);
    let viewer = attach(&desk);
    wait_until(PATIENCE, "the viewer shows the results", || viewer.stdout() == COMPLETED_OUTPUT.as_bytes());
    cancel(&desk);
    assert_eq!(viewer.wait().expect(1).text(), COMPLETED_OUTPUT);
    assert_cancelled(&desk);
}

#[test]
fn downloading_a_batch_does_not_change_when_it_ended() {
    let (_permit, desk) = (Permit::acquire(3), Desk::new());
    start_batch(&desk);
    cancel(&desk);
    let ended = || desk.run("status --json").expect(0).one_object()["ended"].as_str().unwrap().to_owned();
    let on_hosts = ended();
    desk.run("attach").expect(1);
    assert_eq!(ended(), on_hosts);
}
