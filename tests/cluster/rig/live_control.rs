//! Changing the hosts of a running batch over ssh.

use super::{scene_with, titan, wait_until_running};
use titan_tests::scene::{BLOCKING_SCRIPT, ClusterText, KILLED_CLEAN_SPAN, Scene};
use titan_tests::test_env::Running;

const HOSTS: [&str; 4] = ["alpha", "beta", "gamma", "delta"];
const TASKS: usize = 12;

fn wait_for_host(scene: &Scene, host: &str, states: &[&str]) {
    scene.wait_for_status(&format!("{host} is one of {states:?}"), |status| {
        let mut workers = status["workers"].as_array().into_iter().flatten();
        workers.any(|worker| worker["host"] == host && states.iter().any(|state| worker["state"] == *state))
    });
}

/// The lease is ten minutes, so the batch finishes in time only if declaring a host dead releases its task.
fn one_host_dies_one_is_drained_and_one_is_added(is_detached: bool) {
    let Some(scene) = scene_with(4) else { return };
    let cluster = scene.write_cluster(&ClusterText::of(&HOSTS, "").short_health_timeout().scheduler("lease = '10m'"));
    let script = format!("{BLOCKING_SCRIPT}; echo {{}} $(cat /proc/sys/kernel/hostname)");
    let values: Vec<String> = (1..=TASKS).map(|value| value.to_string()).collect();
    let mut arguments = vec!["map", "--cluster", cluster.to_str().unwrap(), "-S", "alpha,beta,gamma", "-k", "-j1"];
    arguments.extend(is_detached.then_some("--detach"));
    arguments.extend(["-s", &script, ":::"].into_iter().chain(values.iter().map(String::as_str)));
    let mut foreground = Some(Running::start(&mut scene.titan(&arguments)));
    if let Some(process) = foreground.take_if(|_| is_detached) {
        process.wait().expect(0);
    }
    wait_until_running(&scene, 0, 3);
    titan(&scene, &["host", "add", "map", "delta"]).expect(0);
    wait_until_running(&scene, 0, 4);
    let dead = if is_detached { scene.leader().name() } else { "alpha" };
    let drained = if dead == "beta" { "gamma" } else { "beta" };
    titan(&scene, &["host", "drain", "map", drained]).expect(0);
    scene.rig.host(dead).power_off();
    wait_for_host(&scene, dead, &["away", "unhealthy"]);
    titan(&scene, &["host", "down", "map", dead]).expect(0);
    wait_for_host(&scene, dead, &["down"]);
    if let Some(process) = &mut foreground {
        process.wait_for("alpha: worker lost: declared dead");
    }
    wait_for_host(&scene, drained, &["draining"]);
    wait_for_host(&scene, "delta", &["healthy"]);
    scene.unblock(&HOSTS);

    let output = foreground.map_or_else(|| titan(&scene, &["attach"]), Running::wait).expect(0).text();
    let (printed, hosts): (Vec<&str>, Vec<&str>) = output.lines().map(|line| line.split_once(' ').unwrap()).unzip();
    let tasks_of = |host| hosts.iter().filter(|it| **it == host).count();
    assert_eq!(printed, values);
    assert_eq!((tasks_of(dead), tasks_of(drained), tasks_of("delta") > 0), (0, 1, true), "{output}");
    scene.rig.host(dead).power_on();
    titan(&scene, &["clean"]).expect(0);
    scene.assert_no_process(KILLED_CLEAN_SPAN);
}

#[test]
fn an_attached_batch_finishes_while_its_hosts_change() {
    one_host_dies_one_is_drained_and_one_is_added(false);
}

#[test]
fn a_detached_batch_finishes_while_its_hosts_change() {
    one_host_dies_one_is_drained_and_one_is_added(true);
}
