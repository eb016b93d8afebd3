//! Chunks of a file or a pipe as the stdin of tasks on remote hosts.

use std::fs::File;

use super::{scene_with, titan, wait_until_running};
use titan_tests::cli::Outcome;
use titan_tests::scene::{BLOCKING_SCRIPT, ClusterText};

const TWO: [&str; 2] = ["alpha", "beta"];

fn rows() -> String {
    (1..=100_000).map(|number| format!("{number},\"first\n{number},second\"\n")).collect()
}

#[test]
fn chunks_on_remote_hosts_give_the_serial_output() {
    let Some(scene) = scene_with(2) else { return };
    let path = scene.write("table.csv", &format!("id,text\n{}", rows()));
    let cluster = scene.write_cluster(&ClusterText::of(&TWO, "").scheduler("min_workers = 2"));
    for input in [&["--pipe"][..], &["--pipepart", "-a", "table.csv"]] {
        let map = ["map", "--cluster", cluster.to_str().unwrap(), "--csv", "-k", "--block", "200k"];
        let mut command = scene.titan([&map[..], input, &["-s", "tail -n +2; hostname >&2"]].concat());
        let outcome = Outcome::from(command.stdin(File::open(&path).unwrap()).output().unwrap()).expect(0);
        assert!(outcome.says("alpha").says("beta").text() == rows(), "{input:?}");
    }
}

#[test]
fn detached_chunks_survive_the_loss_of_a_host() {
    for input in [&["--pipe"][..], &["--pipepart", "-a", "table.csv"]] {
        let Some(scene) = scene_with(2) else { return };
        let path = scene.write("table.csv", &format!("id,text\n{}", rows()));
        let cluster = scene.write_cluster(&ClusterText::of(&TWO, "").short_lease());
        let map = ["map", "--cluster", cluster.to_str().unwrap(), "--detach", "-j2", "--csv", "-k", "--block", "200k"];
        let script = format!("{BLOCKING_SCRIPT}; tail -n +2");
        let mut command = scene.titan([&map[..], input, &["-s", &script]].concat());
        Outcome::from(command.stdin(File::open(&path).unwrap()).output().unwrap()).expect(0);
        wait_until_running(&scene, 0, 4);
        scene.rig.host("beta").power_off();
        scene.unblock(&TWO);
        assert!(titan(&scene, &["attach"]).expect(0).text() == rows(), "{input:?}");
    }
}
