//! Rolling updates of a detached service: with a viewer, across a failover, and to a version that fails.

use std::fs;
use std::path::Path;
use std::time::Duration;

use titan_tests::budget::Permit;
use titan_tests::test_env::hosts::{
    THREE_HOSTS, attach, cancel_and_clean_up, kill_leader, wait_for_status, write_cluster,
};
use titan_tests::test_env::{Desk, PATIENCE};
use titan_tests::testbed::{holds_within, wait_until};

/// Time in which an update that should have stopped would reach the next replica.
const OBSERVATION: Duration = Duration::from_secs(3);

/// Starts or updates a service of three replicas, and returns the batch ID.
///
/// Each replica appends its pid to the file `version`, and becomes ready when `startup` has run.
fn deploy(desk: &Desk, version: &str, startup: &str) -> String {
    let pids = desk.path(version);
    let service = format!(
        "[[service]]\nname = 'web'\nreplicas = 3\nrestart = {{ max = 1, wait = 0 }}\nworkdir = '...'\n\
         shell = 'echo $$ >>{}; {startup}; touch up; exec sleep 1000'\nready = {{ shell = 'test -e up' }}\n",
        pids.display()
    );
    desk.write("web.toml", service);
    desk.run("batch --detach --cluster c.toml web.toml").expect(0).text().trim().to_owned()
}

fn started(desk: &Desk, version: &str) -> Vec<String> {
    fs::read_to_string(desk.path(version)).unwrap_or_default().lines().map(str::to_owned).collect()
}

fn alive(desk: &Desk, version: &str) -> usize {
    started(desk, version).iter().filter(|pid| Path::new("/proc").join(pid).exists()).count()
}

#[track_caller]
fn wait_until_ready(desk: &Desk, replicas: usize) {
    wait_for_status(desk, &format!("{replicas} replicas are ready"), |status| {
        let all = status["services"].as_array().into_iter().flatten();
        all.filter(|replica| replica["state"] == "ready").count() == replicas
    });
}

/// Deploys the version `old`, and returns the batch ID.
fn start_service(desk: &Desk) -> String {
    write_cluster(desk, &THREE_HOSTS, 1);
    let batch = deploy(desk, "old", "true");
    wait_until_ready(desk, 3);
    batch
}

#[track_caller]
fn wait_until_updated(desk: &Desk) {
    wait_until(PATIENCE, "all replicas are replaced", || (alive(desk, "old"), alive(desk, "new")) == (0, 3));
    wait_until_ready(desk, 3);
}

#[test]
fn an_update_takes_effect_while_a_viewer_is_attached() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    let batch = start_service(&desk);
    let mut viewer = attach(&desk);
    assert_eq!(deploy(&desk, "new", "true"), batch);
    wait_until_updated(&desk);
    assert!(!viewer.has_ended(), "{}", viewer.stderr());
    desk.run(&format!("cancel {batch}")).expect(0);
    viewer.wait().expect(1);
    desk.wait_until_tidy();
}

#[test]
fn a_new_leader_finishes_an_update() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    let batch = start_service(&desk);
    deploy(&desk, "new", &desk.blocking_script());
    wait_until(PATIENCE, "the first replica is replaced", || alive(&desk, "new") == 1);
    kill_leader(&desk);
    assert_eq!(alive(&desk, "old"), 2, "the first new replica is not ready yet");
    desk.unblock();
    wait_until_updated(&desk);
    cancel_and_clean_up(&desk, &batch);
}

#[test]
fn an_update_stops_at_the_first_replica_that_fails() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    let batch = start_service(&desk);
    deploy(&desk, "broken", "exit 1");
    wait_until(PATIENCE, "the new version has been tried", || !started(&desk, "broken").is_empty());
    let lost_healthy_replica = holds_within(OBSERVATION, || alive(&desk, "old") < 2);
    assert!(!lost_healthy_replica, "{}", desk.run("status").text());
    wait_until_ready(&desk, 2);
    cancel_and_clean_up(&desk, &batch);
}
