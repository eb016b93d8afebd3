//! Requests to a batch: with or without a viewer, and when the batch does not respond.

use rustix::process::Signal;
use titan_tests::budget::Permit;
use titan_tests::test_env::batches::{begun, count, start, stdout};
use titan_tests::test_env::hosts::{
    THREE_HOSTS, attach, daemon_pids, leader, task_script, wait_for_counts, wait_for_starts, write_cluster,
};
use titan_tests::test_env::running::send_signal;
use titan_tests::test_env::{Desk, PATIENCE, Running};
use titan_tests::testbed::wait_until;

const COMPLETED_OUTPUT: &str = "1\n2\n3\n4\n5\n6\n";
const NOTICE: &str = "yet; waiting up to 20 s";
const WITHDRAWN: &str = "the request was withdrawn";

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
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    start_batch(&desk);
    cancel(&desk);
    assert_cancelled(&desk);
}

#[test]
fn cancel_with_a_viewer_stops_the_hosts_and_keeps_their_results() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    start_batch(&desk);
    let viewer = attach(&desk);
    wait_until(PATIENCE, "the viewer shows the results", || viewer.stdout() == COMPLETED_OUTPUT.as_bytes());
    cancel(&desk);
    assert_eq!(viewer.wait().expect(1).text(), COMPLETED_OUTPUT);
    assert_cancelled(&desk);
}

#[test]
fn downloading_a_batch_does_not_change_when_it_ended() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    start_batch(&desk);
    cancel(&desk);
    let ended = || desk.run("status --json").expect(0).one_object()["ended"].as_str().unwrap().to_owned();
    let on_hosts = ended();
    desk.run("attach").expect(1);
    assert_eq!(ended(), on_hosts);
}

/// Starts a command, and waits until it reports that the batch does not respond.
fn unanswered(desk: &Desk, command: &str) -> Running {
    let mut client = Running::start(&mut desk.titan(command));
    client.wait_for(NOTICE);
    client
}

/// Sends requests to a silent batch, whose clients are interrupted, are killed or give up.
fn abandon_requests(desk: &Desk, commands: &[&str]) {
    let patient: Vec<Running> = commands.iter().map(|command| Running::start(&mut desk.titan(command))).collect();
    let mut interrupted = unanswered(desk, "add map 8");
    interrupted.signal(Signal::TERM);
    interrupted.wait().expect(143).says("interrupted").says(WITHDRAWN);
    let mut killed = unanswered(desk, "add map 9");
    killed.signal(Signal::KILL);
    killed.wait();
    for client in patient {
        client.wait().expect(4).says(NOTICE).says(WITHDRAWN);
    }
}

#[test]
fn requests_to_a_suspended_batch_take_effect_only_if_their_client_still_waits() {
    let desk = Desk::new();
    write_cluster(&desk, &["alpha"], 1);
    let mut running = start(&desk, &format!("$titan map -k --cluster c.toml -s '{}' ::: 1", task_script(&desk, 0)));
    wait_for_starts(&desk, 1);
    running.signal(Signal::STOP);
    let commands =
        ["add map 7", "cancel map", "cancel map 1", "pause map", "retry map", "host drain map alpha", "detach"];
    abandon_requests(&desk, &commands);
    let waiting = unanswered(&desk, "add map 2");
    running.signal(Signal::CONT);
    waiting.wait().expect(0);
    desk.unblock();
    running.wait().expect(0);
    assert_eq!(stdout(&desk), "1\n2\n");
}

#[test]
fn requests_to_frozen_hosts_take_effect_only_if_their_client_still_waits() {
    let desk = Desk::new();
    write_cluster(&desk, &["alpha", "beta"], 1);
    let script = task_script(&desk, 0);
    desk.sh(&format!("$titan map --detach -k --cluster c.toml -S alpha -s '{script}' ::: 1")).expect(0);
    wait_for_starts(&desk, 1);
    let frozen = daemon_pids(&desk, &leader(&desk), "serve");
    frozen.iter().for_each(|pid| send_signal(*pid, Signal::STOP));
    for query in ["status", "status -f", "logs map", "batches"] {
        let mut query = Running::start(&mut desk.titan(query));
        query.wait_for("no response from its hosts yet");
        query.signal(Signal::KILL);
        query.wait();
    }
    abandon_requests(&desk, &["add map 7", "cancel map", "host add map beta"]);
    let waiting = unanswered(&desk, "add map 2");
    frozen.iter().for_each(|pid| send_signal(*pid, Signal::CONT));
    waiting.wait().expect(0);
    desk.unblock();
    assert_eq!(desk.run("attach").expect(0).text(), "1\n2\n");
    desk.wait_until_tidy();
}

#[test]
fn a_client_that_is_interrupted_before_the_commit_says_that_the_outcome_is_unknown() {
    let desk = Desk::new();
    let syncs = desk.write("syncs", "");
    let mut map = desk.line(&format!("exec $titan map -j1 -k -s '{}' ::: 1", task_script(&desk, 0)));
    map.env("TITAN_TEST_FAULTS", format!("block-thread:journal:{}", syncs.display())).env("TITAN_LOG", "info");
    let mut running = Running::start(&mut map);
    wait_for_starts(&desk, 1);
    std::fs::remove_file(syncs).unwrap();
    let mut client = unanswered(&desk, "add map 2");
    running.wait_for("the user has added values");
    client.signal(Signal::TERM);
    client.wait().expect(143).says("may or may not take effect").says("titan logs").never_says(WITHDRAWN);
    desk.write("syncs", "");
    desk.unblock();
    assert_eq!(running.wait().expect(0).text(), "1\n2\n");
}

#[test]
fn a_detach_gives_up_if_the_batch_is_suspended_while_it_drains() {
    let desk = Desk::new();
    write_cluster(&desk, &["alpha", "local"], 1);
    let mut running = start(&desk, &format!("$titan map -k --cluster c.toml -s '{}' ::: 1 2", task_script(&desk, 0)));
    wait_for_counts(&desk, 0, 2);
    let mut detach = Running::start(&mut desk.titan("detach"));
    detach.wait_for("cannot take over tasks");
    running.signal(Signal::STOP);
    detach.wait().expect(4).says(NOTICE).says(WITHDRAWN);
    running.signal(Signal::CONT);
    desk.unblock();
    running.wait().expect(0);
    assert_eq!(stdout(&desk), "1\n2\n");
    desk.wait_until_tidy();
}
