//! Batches without a terminal, and films, on hosts of which one goes in the middle.

use titan_tests::program;
use titan_tests::scene::{BLOCKING_SCRIPT, ClusterText, KILLED_CLEAN_SPAN, UNTIL_FINISH};
use titan_tests::test_env::Outcome;

use super::{scene_with, titan, wait_until_running};

const TWO: [&str; 2] = ["alpha", "beta"];

#[test]
fn a_detached_batch_gets_over_a_host_that_is_switched_off() {
    let Some(scene) = scene_with(2) else { return };
    let cluster = scene.write_cluster(&ClusterText::of(&TWO, "").short_lease());
    let place = ["--cluster", cluster.to_str().unwrap()];
    let script = format!("{BLOCKING_SCRIPT}; echo {{}}");
    let line = ["--detach", "-k", "-j2", "-s", &script, ":::", "1", "2", "3", "4", "5", "6", "7", "8", "9"];
    titan(&scene, &[&["map"], &place[..], &line].concat()).expect(0);
    wait_until_running(&scene, 0, 4);
    scene.rig.host("beta").power_off();
    scene.unblock(&TWO);
    let shown = titan(&scene, &["attach"]).expect(0);
    assert_eq!(shown.text(), "1\n2\n3\n4\n5\n6\n7\n8\n9\n", "{}", shown.stderr);
    scene.rig.host("beta").power_on();
    titan(&scene, &["clean"]).expect(0);
    scene.assert_no_process(KILLED_CLEAN_SPAN);
}

#[test]
fn a_program_detaches_a_batch_file_and_a_later_one_attaches() {
    let Some(scene) = scene_with(2) else { return };
    let jobs = format!(
        "[[job]]\nname = 'part'\narray = {{ n = [1, 2] }}\nshell = '{BLOCKING_SCRIPT}; echo {{n}} > part-{{n}}'\noutputs = ['part-{{n}}']\n\
         [[job]]\nname = 'join'\ninputs = [{{ job = 'part' }}]\nshell = 'cat part-* > all'\noutputs = ['all']\n"
    );
    scene.write("jobs.toml", &jobs);
    let pipeline = |arguments: &[&str]| {
        let mut command = scene.rig.command(program::example("pipeline"));
        Outcome::from(command.args(arguments).current_dir(scene.rig.laptop().work_dir()).output().unwrap()).expect(0)
    };
    let id = pipeline(&["detach", "jobs.toml", "alpha", "beta"]).text().trim().to_owned();
    wait_until_running(&scene, 0, 2);
    scene.unblock(&TWO);
    assert!(pipeline(&["finish", &id]).text().ends_with("join 1: Completed \nCompleted: 3 of 3 tasks completed\n"));
    assert_eq!(std::fs::read_to_string(scene.rig.laptop().work_dir().join("all")).unwrap(), "1\n2\n");
    scene.assert_no_process(KILLED_CLEAN_SPAN);
}

#[test]
fn a_film_is_the_same_from_hosts_of_which_one_is_switched_off() {
    let video = ["run", "zoom", "--view", "amulet", "--size", "96x54", "--seconds", "8", "--fps", "30"];
    assert_same_when_a_host_is_powered_off(&video, ["local.y4m", "remote.y4m"]);
}

#[test]
fn a_deep_image_is_the_same_from_hosts_of_which_one_is_powered_off() {
    let image = ["run", "mandelbrot", "--view", "flake", "--width", "1e-150", "--size", "192x108", "--tiles", "16x12"];
    let style = ["--iterations", "auto", "--rotate", "20", "--color-density", "2"];
    assert_same_when_a_host_is_powered_off(&[&image[..], &style].concat(), ["local.webp", "remote.webp"]);
}

fn assert_same_when_a_host_is_powered_off(command: &[&str], [local, remote]: [&str; 2]) {
    let Some(scene) = scene_with(2) else { return };
    titan(&scene, &[command, &["-o", local]].concat()).expect(0);
    let cluster = scene.write_cluster(&ClusterText::of(&TWO, UNTIL_FINISH).short_lease());
    titan(&scene, &[command, &["--cluster", cluster.to_str().unwrap(), "--detach", "-o", remote]].concat()).expect(0);
    wait_until_running(&scene, 0, 4);
    scene.rig.host("beta").power_off();
    scene.unblock(&TWO);
    titan(&scene, &["attach"]).expect(0);
    let read = |name: &str| std::fs::read(scene.rig.laptop().work_dir().join(name)).unwrap();
    assert!(read(local) == read(remote));
    scene.rig.host("beta").power_on();
    titan(&scene, &["clean"]).expect(0);
    scene.assert_no_process(KILLED_CLEAN_SPAN);
}
