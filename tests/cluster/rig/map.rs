//! `titan map` over several hosts: the same output as here, and nothing left there.

use super::{map, scene_with, titan};
use titan_tests::scene::{CLEAN_SPAN, ClusterText};

const THREE: [&str; 3] = ["alpha", "beta", "gamma"];

#[test]
fn three_hosts_print_what_this_machine_prints() {
    let Some(scene) = scene_with(3) else { return };
    // Nothing begins before all hosts are there, so each gets tasks.
    let cluster = scene.write_cluster(&ClusterText::of(&THREE, "").scheduler("min_workers = 3"));
    let there = ["map", "--cluster", cluster.to_str().unwrap()];
    let words = ["-k", "--tag", "-s", "echo {}; echo {} | wc -c", ":::", "1", "20", "a b", "300", "4"];
    let here = titan(&scene, &[&["map", "--local"], &words[..]].concat()).expect(0);
    assert_eq!(titan(&scene, &[&there, &words[..]].concat()).expect(0).text(), here.text());
    scene.write("values", &"x\n".repeat(24));
    let words = ["-a", "values", "-s", "echo {} $TITAN_HOST"];
    let hosts = titan(&scene, &[&there, &words[..]].concat()).expect(0).text();
    assert!(THREE.iter().all(|host| hosts.contains(host)), "{hosts}");
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn tasks_run_in_scratch_folders_that_go_with_them() {
    let Some(scene) = scene_with(1) else { return };
    let words = ["-n0", "-s", "ls -A | wc -l; mkdir -p a/b; touch a/b/c; chmod 500 a/b; ls", ":::", "1", "2"];
    assert_eq!(map(&scene, &["alpha"], &words).expect(0).text(), "0\na\n0\na\n");
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn a_program_that_one_host_lacks_runs_on_the_others() {
    let Some(scene) = scene_with(2) else { return };
    let program = "mkdir -p /tmp/only && printf '#!/bin/sh\\necho here\\n' > /tmp/only/x && chmod 755 /tmp/only/x";
    scene.rig.exec("beta", program);
    let outcome = map(&scene, &["alpha", "beta"], &["-n0", "/tmp/only/x", ":::", "1", "2", "3", "4"]);
    assert_eq!(outcome.expect(0).text(), "here\n".repeat(4));
    let outcome = map(&scene, &["alpha", "beta"], &["no-such-program", ":::", "1"]).expect(1);
    outcome
        .says("no-such-program: command not found on alpha (PATH=")
        .says("no-such-program: command not found on beta (PATH=");
}

#[test]
fn labels_choose_hosts() {
    let Some(scene) = scene_with(2) else { return };
    let words = ["--where", "name=beta,os=linux", "-n0", "-s", "echo $TITAN_HOST", ":::", "1", "2", "3"];
    assert_eq!(map(&scene, &["alpha", "beta"], &words).expect(0).text(), "beta\n".repeat(3));
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn a_command_runs_once_on_each_host_and_says_which_is_down() {
    let Some(scene) = scene_with(3) else { return };
    let words = ["--each-host", "-s", "hostname"];
    let text = map(&scene, &THREE, &words).expect(0).text();
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["alpha\talpha", "beta\tbeta", "gamma\tgamma"]);
    scene.rig.host("beta").stop_sshd();
    let outcome = map(&scene, &THREE, &words).expect(1);
    let text = outcome.says("beta").text();
    assert!(text.contains("alpha\talpha") && text.contains("gamma\tgamma"), "{text}");
}
