//! The real program over real sshd, on hosts in network namespaces of their own.

mod advertise;
mod batch;
mod cleanup;
mod control;
mod detach;
mod explore;
mod failover;
mod faults;
mod files;
mod harness;
mod homes;
mod hosts;
mod live_control;
mod locale;
mod login_node;
mod logins;
mod loopback;
mod manual;
mod map;
mod project;
mod prompts;
mod quorum;
mod roots;
mod run;
mod services;
mod split;
mod ssh_configs;
mod tasks;

use titan_tests::scene::{ClusterText, Scene};
use titan_tests::test_env::{Outcome, PATIENCE};
use titan_tests::testbed::{HostSpec, Rig, skipped, wait_until};

/// A rig of that many ordinary hosts. None, after a loud line on stderr, where rigs can't be made.
fn rig_with(hosts: usize) -> Option<Rig> {
    (!skipped()).then(|| Rig::new(hosts))
}

/// A rig of these hosts. None as above.
fn rig_of(hosts: impl IntoIterator<Item = HostSpec>) -> Option<Rig> {
    (!skipped()).then(|| Rig::of(hosts))
}

/// A scene on that many ordinary hosts. None as above.
fn scene_with(hosts: usize) -> Option<Scene> {
    rig_with(hosts).map(Scene::on)
}

/// A scene on these hosts. None as above.
fn scene_of(hosts: impl IntoIterator<Item = HostSpec>) -> Option<Scene> {
    rig_of(hosts).map(Scene::on)
}

/// Runs titan on the laptop to its end.
fn titan(scene: &Scene, words: &[&str]) -> Outcome {
    scene.output(words).into()
}

/// Runs `titan map` on these hosts to its end.
fn map(scene: &Scene, hosts: &[&str], words: &[&str]) -> Outcome {
    let cluster = scene.write_cluster(&ClusterText::of(hosts, ""));
    titan(scene, &[&["map", "--cluster", cluster.to_str().unwrap()], words].concat())
}

/// Waits until the newest batch has at least `completed` completed tasks and exactly `running` running ones.
#[track_caller]
fn wait_until_running(scene: &Scene, completed: u64, running: u64) {
    wait_until(PATIENCE, &format!("{completed} tasks are completed and {running} running"), || {
        let status = titan(scene, &["status", "--json"]).json();
        status.first().is_some_and(|batch| {
            batch["tasks"]["completed"].as_u64() >= Some(completed) && batch["tasks"]["running"] == running
        })
    });
}
