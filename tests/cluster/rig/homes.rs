//! Homes that don't take an agent: titan takes the next folder, and a host without a usable one says why.

use super::scene_of;
use titan_tests::scene::{CLEAN_SPAN, ClusterText, UNTIL_FINISH};
use titan_tests::testbed::{Home, HostSpec};

#[test]
fn where_the_home_takes_no_agent_another_folder_does() {
    let hosts = [
        ("noexec", Home::NoExec),
        ("readonly", Home::ReadOnly),
        ("full", Home::Full),
        ("small", Home::Small { kib: 2048 }),
    ];
    let specs = hosts.clone().map(|(name, home)| HostSpec::new(name).home(home));
    let Some(scene) = scene_of(specs) else { return };
    let names = hosts.map(|(name, _)| name);
    let first = scene.run_on_each(&names);
    first.assert_whole();
    for name in names {
        assert!(first.host(name)["completed"].as_u64() > Some(0), "{}", first.summary);
        let agents = scene.rig.host(name).files();
        let mut agents = agents.iter().filter(|path| path.to_string_lossy().contains("/agent-"));
        assert!(agents.next().is_some_and(|path| path.starts_with("/var/tmp")), "{name}: {agents:?}");
    }
    scene.assert_clean(CLEAN_SPAN);

    let second = scene.run_on_each(&names);
    second.assert_whole();
    for name in names {
        assert_eq!(second.host(name)["sent_bytes"], 0, "{}", second.summary);
    }
}

#[test]
fn a_host_where_nothing_may_be_executed_says_so() {
    let Some(scene) = scene_of([HostSpec::new("alpha"), HostSpec::new("beta").noexec_everywhere()]) else { return };
    let with_another = scene.run_without(&ClusterText::of(&["alpha", "beta"], UNTIL_FINISH), &["beta"]);
    with_another.assert_whole();
    let alone = scene.run(&ClusterText::of(&["beta"], ""));
    alone.assert_code(3);
    assert_eq!(alone.picture, None);
    for run in [with_another, alone] {
        let said = run.trouble("beta");
        assert!(said.starts_with("cannot install the agent in any directory: "), "{said}");
        assert!(said.contains("/home/worker/.cache/titan is mounted noexec"), "{said}");
        assert!(said.contains("XDG_CACHE_HOME"), "{said}");
        assert_eq!(run.host("beta")["state"], "down");
    }
    scene.assert_clean(CLEAN_SPAN);
    let left = scene.rig.host("beta").files().into_iter().filter(|path| path.to_string_lossy().contains("titan"));
    assert_eq!(left.count(), 0, "not even an empty folder");
}

#[test]
fn hosts_that_share_a_home_may_all_upload_at_once() {
    let names = ["alpha", "beta", "gamma"];
    let specs = names.map(|name| HostSpec::new(name).home(Home::Shared));
    let Some(scene) = scene_of(specs) else { return };
    let first = scene.run_on_each(&names);
    first.assert_whole();
    for name in names {
        assert!(first.host(name)["completed"].as_u64() > Some(0), "{}", first.summary);
    }
    let files = scene.rig.host("alpha").files();
    let names_in_cache = files.iter().filter(|path| path.parent().is_some_and(|dir| dir.ends_with(".cache/titan")));
    assert_eq!(names_in_cache.count(), 1, "one agent and nothing half-written: {files:?}");
    scene.assert_clean(CLEAN_SPAN);
    scene.run_on_each(&names).assert_whole();
}

#[test]
fn an_upload_that_the_host_breaks_off_is_told_with_the_hosts_own_words() {
    let limited = HostSpec::new("beta").home_file(".bashrc", "ulimit -f 1024\n");
    let Some(scene) = scene_of([HostSpec::new("alpha"), limited]) else { return };
    let done = scene.run_without(&ClusterText::of(&["alpha", "beta"], UNTIL_FINISH), &["beta"]);
    done.assert_whole();
    let said = done.trouble("beta");
    assert!(said.starts_with("the agent upload to /home/worker/.cache/titan is incomplete"), "{said}");
    scene.assert_clean(CLEAN_SPAN);
}
