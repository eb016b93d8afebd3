//! Commands with files, and batch files, on hosts that die in the middle: the same outputs as here, each whole and once.

use std::process::Stdio;

use super::{scene_with, titan};
use titan_tests::scene::{BLOCKING_SCRIPT, CLEAN_SPAN, ClusterText, KILLED_CLEAN_SPAN, Scene};
use titan_tests::test_env::Running;

const THREE: [&str; 3] = ["alpha", "beta", "gamma"];
const VALUES: usize = 36;

fn values() -> Vec<String> {
    (0..VALUES).map(|number| format!("in/{number}")).collect()
}

/// Starts a map over the three hosts, and waits until each has completed a task and runs blocked ones in both slots.
fn start(scene: &Scene, words: &[&str], script: &str) -> Running {
    for host in scene.rig.hosts() {
        host.exec("mkdir -m 777 /run/tasks");
    }
    // Not by task number: a task whose input has arrived starts before an earlier one that still waits for its input.
    let script = format!("mkdir /run/tasks/first 2>/dev/null || {BLOCKING_SCRIPT}; {script}");
    let cluster = scene.write_cluster(&ClusterText::of(&THREE, "").short_lease().scheduler("min_workers = 3"));
    let values = values();
    let words = ["map", "--cluster", cluster.to_str().unwrap(), "-j2", "-v"]
        .into_iter()
        .chain(words.iter().copied())
        .chain(["-s", &script, ":::"])
        .chain(values.iter().map(String::as_str));
    let mut running = Running::start(scene.titan(words).stdin(Stdio::null()));
    running.wait_for_times(3 + 6, " started on ");
    for host in scene.rig.hosts() {
        host.exec("chmod 0 /run/tasks && rm -r /run/tasks");
    }
    running
}

fn scene_with_inputs() -> Option<Scene> {
    let scene = scene_with(3)?;
    for value in values() {
        scene.write(&value, &value.repeat(1_000));
    }
    Some(scene)
}

#[test]
fn agents_that_are_killed_cut_off_or_without_power_cost_time_and_no_file() {
    let Some(scene) = scene_with_inputs() else { return };
    let mut running = start(&scene, &["-i", "{}", "-o", "out/{/}"], "tr a-z A-Z < {} > out/{/}");
    scene.rig.host("gamma").cut();
    running.wait_for("gamma: no heartbeat for");
    scene.rig.host("alpha").kill("watched");
    running.wait_for("alpha: worker lost");
    scene.rig.host("gamma").heal();
    scene.rig.host("beta").power_off();
    scene.unblock(&THREE);
    running.wait().expect(0);
    let outputs = scene.files_in("out");
    assert_eq!(outputs.len(), VALUES);
    for value in values() {
        let name = value.trim_start_matches("in/");
        assert_eq!(outputs[name], value.to_uppercase().repeat(1_000).into_bytes(), "{value}");
    }
    scene.assert_clean(KILLED_CLEAN_SPAN);
}

#[test]
fn what_may_not_run_twice_is_printed_once_though_its_host_died() {
    let Some(scene) = scene_with_inputs() else { return };
    let running = start(&scene, &["--no-stage-check", "--results", "results"], "echo {}");
    scene.rig.host("beta").power_off();
    scene.unblock(&THREE);
    let text = running.wait().expect(0).text();
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    let mut expected = values();
    expected.sort();
    assert_eq!(lines, expected);
}

const BATCH: &str = r#"
[[job]]
name = "frame"
kernel = "mandelbrot"
array = { n = { range = [1, 6] }, w = { geometric = [3.0, 0.004], count = 6 } }
link = true
params = { center = "-0.746,0.102", width = "{w}", size = "128x72", iterations = 200 }
outputs = ["frames/{n:02}.png"]
[[job]]
name = "sum"
shell = "cksum < frames/{n:02}.png > sums/{n}"
array = { n = { range = [1, 6] } }
after = [{ job = "frame", each = true }]
inputs = ["frames/{n:02}.png"]
outputs = ["sums/{n}"]
[[job]]
name = "all"
shell = "cat sums/*"
inputs = [{ job = "sum" }]
"#;

#[test]
fn a_batch_over_three_hosts_makes_what_it_makes_here() {
    let Some(scene) = scene_with(3) else { return };
    scene.write("b.toml", BATCH);
    let here = titan(&scene, &["batch", "b.toml", "--local"]).expect(0).text();
    assert_eq!(here.lines().count(), 6);
    let frames = scene.files_in("frames");
    let sums = scene.files_in("sums");
    for folder in ["frames", "sums"] {
        std::fs::remove_dir_all(scene.rig.laptop().work_dir().join(folder)).unwrap();
    }
    let cluster = scene.write_cluster(&ClusterText::of(&THREE, ""));
    let there = titan(&scene, &["batch", "b.toml", "--cluster", cluster.to_str().unwrap()]).expect(0);
    assert_eq!(there.text(), here);
    assert_eq!((scene.files_in("frames"), scene.files_in("sums")), (frames, sums));
    scene.assert_clean(CLEAN_SPAN);
}
