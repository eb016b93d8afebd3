//! Chunks of a file or a pipe as the stdin of tasks on remote hosts.

use std::fs::{self, File};
use std::io::{BufWriter, Write};

use super::{scene_with, titan, wait_until_running};
use titan_tests::scene::{BLOCKING_SCRIPT, ClusterText};
use titan_tests::test_env::{Outcome, Running};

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

/// `TITAN_TEST_CSV_BYTES` sets the size of the file.
#[test]
fn the_output_is_the_serial_one_while_a_host_dies_one_is_drained_and_one_is_added() {
    const HOSTS: [&str; 4] = ["alpha", "beta", "gamma", "delta"];
    const FILTER: &str = "tail -n +2 | tr a-z A-Z";
    let Some(scene) = scene_with(4) else { return };
    let bytes = std::env::var("TITAN_TEST_CSV_BYTES").map_or(30_000_000, |bytes| bytes.parse().unwrap());
    let input = scene.write("table.csv", "");
    let output = scene.work_file("out");
    let mut file = BufWriter::new(File::create(&input).unwrap());
    let mut written = 0;
    while written < bytes {
        let row = format!("{written},\"{}\",\"first {written}\n\"\"second\"\"\"\n", "text ".repeat(written % 40));
        let row = if written == 0 { "id,text,lines\n" } else { &row };
        file.write_all(row.as_bytes()).unwrap();
        written += row.len();
    }
    drop(file);

    let cluster = scene.write_cluster(&ClusterText::of(&HOSTS, "").short_lease());
    let block = (bytes / 100).to_string();
    let script = format!("test {{#}} -le 30 || {{ {BLOCKING_SCRIPT}; }}; hostname >&2; {FILTER}");
    let place = ["map", "--cluster", cluster.to_str().unwrap(), "-S", "alpha,beta,gamma", "-j1"];
    let split = ["--pipepart", "-a", "table.csv", "--csv", "--block", &block, "-k", "-s", &script];
    let running =
        Running::start_with_stdout(&mut scene.titan([&place[..], &split].concat()), File::create(&output).unwrap());
    wait_until_running(&scene, 30, 3);
    scene.rig.host("alpha").power_off();
    titan(&scene, &["host", "drain", "map", "beta"]).expect(0);
    titan(&scene, &["host", "add", "map", "delta"]).expect(0);
    scene.wait_for_status("delta is connected", |status| {
        let mut workers = status["workers"].as_array().into_iter().flatten();
        workers.any(|worker| worker["host"] == "delta" && worker["state"] == "healthy")
    });
    scene.unblock(&HOSTS);
    running.wait().expect(0).says("\ndelta\n");
    let mut serial = std::process::Command::new("sh");
    serial.args(["-c", &format!("{FILTER} | cmp - \"$0\"")]).arg(&output).stdin(File::open(&input).unwrap());
    assert!(serial.status().unwrap().success());
    assert_eq!(fs::metadata(output).unwrap().len() as usize, written - "id,text,lines\n".len());
}
