//! Hosts whose C library is older than the build's, or missing. `.ci/roots` creates their root file systems.

use std::path::{Path, PathBuf};

use super::{scene_of, titan};
use titan_tests::program;
use titan_tests::scene::{CLEAN_SPAN, ClusterText, Scene, picture};
use titan_tests::test_env::Outcome;
use titan_tests::testbed::HostSpec;

/// Returns a scene with the host `old` on that root file system, and the ordinary host `new`.
fn scene_with_root(name: &str) -> Option<Scene> {
    let root =
        std::env::var_os("TITAN_TEST_ROOTS").map(|roots| PathBuf::from(roots).join(name)).filter(|root| root.is_dir());
    if !titan_prerequisites::require(
        root.is_some(),
        &format!("the root file system {name} in $TITAN_TEST_ROOTS (.ci/roots)"),
    ) {
        return None;
    }
    scene_of([HostSpec::new("old").root_file_system(root?), HostSpec::new("new")])
}

fn size(file: &Path) -> u64 {
    file.metadata().unwrap().len()
}

fn cached_executable_sizes(scene: &Scene, host: &str) -> Vec<u64> {
    let entries = scene.rig.host(host).home_source().join(".cache/titan").read_dir().unwrap().flatten();
    let agents = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("agent-"));
    agents.map(|entry| size(&entry.path())).collect()
}

fn assert_everything_works(scene: &Scene) {
    for host in ["old", "new"] {
        scene.run(&ClusterText::of(&[host], "")).assert_whole();
    }
    assert!(!scene.rig.host("new").files().iter().any(|path| path.ends_with("ld.so")), "its own libraries fit");
    assert_eq!(cached_executable_sizes(scene, "new"), [size(&program::agent())]);
    let cached = scene.run(&ClusterText::of(&["old"], ""));
    assert_eq!(cached.assert_whole().host("old")["sent_bytes"], 0);

    let task = ["-S", "old", "-s", "env; test ! -e /etc/debian_version && echo confined {}", ":::", "1"];
    let attached = titan(scene, &[&["map"], &task[..]].concat()).expect(0).text();
    titan(scene, &[&["map", "--detach"], &task[..]].concat()).expect(0);
    for printed in [attached, titan(scene, &["attach"]).expect(0).text()] {
        assert!(
            printed.ends_with("confined 1\n") && !printed.contains("LD_") && !printed.contains(".lib"),
            "{printed}"
        );
    }

    titan(
        scene,
        &[&picture::ARGUMENTS[..], &["-S", "old,new", "--detach", "--managers", "old", "-o", "detached.png"]].concat(),
    )
    .expect(0);
    titan(scene, &["attach"]).expect(0);
    assert!(std::fs::read(scene.rig.laptop().work_dir().join("detached.png")).unwrap() == picture::local());
    assert!(cached_executable_sizes(scene, "new").contains(&size(program::titan())), "a daemon is the whole program");
    scene.assert_clean(CLEAN_SPAN);
    titan(scene, &["clean", "--hosts", "old"]).expect(0);
    assert!(!scene.rig.host("old").home_source().join(".cache/titan").exists());
}

#[test]
fn a_host_with_only_busybox_works_attached_and_detached() {
    scene_with_root("busybox").inspect(assert_everything_works);
}

#[test]
fn a_host_with_glibc_2_28_works_attached_and_detached() {
    scene_with_root("glibc-2.28").inspect(assert_everything_works);
}

#[test]
fn a_program_that_embeds_titan_runs_on_a_host_with_only_busybox() {
    let Some(scene) = scene_with_root("busybox") else { return };
    let mut program = scene.rig.command(program::example("threshold"));
    program.args(["test {} -ge 31", "0", "100", "old"]).current_dir(scene.rig.laptop().work_dir());
    assert!(Outcome::from(program.output().unwrap()).expect(0).text().contains("31"));
    assert!(scene.rig.host("old").files().iter().any(|path| path.ends_with("ld.so")));
    scene.assert_no_process(CLEAN_SPAN);
}
