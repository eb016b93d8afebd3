//! Manager replicas drop out because of a full disk or a partition, and rejoin without any help from the user.

use std::fs;
use std::time::Duration;

use titan_tests::scene::{BLOCKING_SCRIPT, ClusterText, KILLED_CLEAN_SPAN, Scene};
use titan_tests::testbed::{Host, holds_within, wait_until};

use super::{rig_with, titan, wait_until_running};

const HOSTS: [&str; 3] = ["alpha", "beta", "gamma"];
const TASKS: usize = 36;
/// Tasks that start before any is unblocked: one in each slot.
const SLOTS: usize = 6;
/// Each task prints this many lines. That is several pages, so no result fits in the rest of a file's last page.
const LINES: usize = 3_000;
/// Maximum duration of a full disk, if status does not report the loss of the quorum earlier.
const FULL_DISK_DURATION: Duration = Duration::from_secs(5);
/// Maximum time from the end of an outage to the next start of a task. It is twice the target, for loaded machines.
const RESTART_TIMEOUT: Duration = Duration::from_secs(20);

/// Starts a detached batch on hosts with small state disks, and waits until every slot holds a blocked task.
///
/// The last task blocks until [`finish`], so that the batch keeps a leader.
fn start_batch() -> Option<Scene> {
    let rig = rig_with(HOSTS.len())?;
    rig.hosts().iter().for_each(Host::mount_state_disk);
    let scene = Scene::on(rig);
    let cluster = scene.write_cluster(&ClusterText::of(&HOSTS, "").short_health_timeout());
    let script = format!(
        "echo {{}} >>~/ran; {BLOCKING_SCRIPT}; until test {{}} != {TASKS} || test -e /etc/ssh/last; do sleep 0.1; done; \
         seq {LINES}"
    );
    let values: Vec<String> = (1..=TASKS).map(|value| value.to_string()).collect();
    let options = ["map", "--cluster", cluster.to_str().unwrap(), "--detach", "-s", &script, ":::"];
    titan(&scene, &options.into_iter().chain(values.iter().map(String::as_str)).collect::<Vec<_>>()).expect(0);
    wait_until_running(&scene, 0, SLOTS as u64);
    Some(scene)
}

/// The number of starts on all hosts, counted without titan.
fn starts(scene: &Scene) -> usize {
    let on = |host: &Host| fs::read_to_string(host.home_source().join("ran")).unwrap_or_default().lines().count();
    scene.rig.hosts().iter().map(on).sum()
}

fn followers(scene: &Scene) -> Vec<&Host> {
    let leader = scene.leader().name();
    scene.rig.hosts().iter().filter(|host| host.name() != leader).collect()
}

#[track_caller]
fn wait_until_all_but_the_last_completed(scene: &Scene) {
    wait_until_running(scene, TASKS as u64 - 1, 1);
}

#[track_caller]
fn wait_until_all_replicas_rejoined(scene: &Scene) {
    scene.wait_for_status("all replicas have rejoined", |status| {
        status["quorum"] == true && status["unreachable_managers"] == serde_json::json!([])
    });
}

/// Lets the batch finish, and checks that every task ran once and succeeded.
#[track_caller]
fn finish(scene: &Scene) {
    scene.rig.hosts().iter().for_each(|host| fs::write(host.etc_ssh().join("last"), "").unwrap());
    assert_eq!(titan(scene, &["attach"]).expect(0).text().lines().count(), TASKS * LINES);
    assert_eq!(starts(scene), TASKS);
    scene.rig.hosts().iter().for_each(|host| fs::remove_file(host.home_source().join("ran")).unwrap());
    scene.assert_clean(KILLED_CLEAN_SPAN);
}

#[test]
fn a_leader_with_a_full_disk_steps_down_and_fails_no_task() {
    let Some(scene) = start_batch() else { return };
    let leader = scene.leader();
    leader.fill_state_disk();
    scene.unblock(&HOSTS);
    scene.wait_for_leader_other_than(leader);
    wait_until_all_but_the_last_completed(&scene);
    leader.free_state_disk();
    wait_until_all_replicas_rejoined(&scene);
    finish(&scene);
}

#[test]
fn followers_rejoin_when_their_disks_have_space_again() {
    let Some(scene) = start_batch() else { return };
    let followers = followers(&scene);
    followers.iter().for_each(|host| host.fill_state_disk());
    scene.unblock(&HOSTS);
    holds_within(FULL_DISK_DURATION, || scene.status()["quorum"] == false);
    assert!(starts(&scene) < TASKS, "the batch continued without a quorum");
    followers.iter().for_each(|host| host.free_state_disk());
    wait_until(RESTART_TIMEOUT, "all tasks have started", || starts(&scene) >= TASKS);
    wait_until_all_replicas_rejoined(&scene);
    finish(&scene);
}

#[test]
fn work_restarts_when_a_partition_of_the_leader_heals() {
    let Some(scene) = start_batch() else { return };
    let followers = followers(&scene);
    followers.iter().for_each(|host| host.cut());
    scene.wait_for_status("there is no quorum", |status| status["quorum"] == false);
    scene.unblock(&HOSTS);
    followers.iter().for_each(|host| host.heal());
    // No titan command runs meanwhile, because it could restart the daemons.
    wait_until(RESTART_TIMEOUT, "all tasks have started", || starts(&scene) >= TASKS);
    wait_until_all_but_the_last_completed(&scene);
    finish(&scene);
}
