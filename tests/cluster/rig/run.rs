//! Pictures from several hosts: the same bytes as from this machine, over one connection each, with agents sent once.

use super::{scene_of, scene_with};
use titan_tests::scene::{CLEAN_SPAN, ClusterText, UNTIL_FINISH};
use titan_tests::testbed::{self, HostSpec};

const HOSTS: [&str; 3] = ["alpha", "beta", "gamma"];

#[test]
fn three_hosts_make_the_same_picture_as_this_machine_and_get_the_agent_once() {
    let Some(scene) = scene_with(3) else { return };
    let first = scene.run_on_each(&HOSTS);
    first.assert_whole();
    for host in HOSTS {
        let completed = first.host(host)["completed"].as_u64();
        assert!(completed > Some(0), "{host} did nothing:\n{}", first.events);
        assert_eq!(completed, Some(first.events.completed_on(host).len() as u64));
        assert!(first.host(host)["sent_bytes"].as_u64() > Some(0), "{}", first.summary);
        assert_eq!(first.host(host)["state"], "healthy");
    }
    assert_eq!((&first.summary["state"], &first.summary["retries"]), (&"COMPLETED".into(), &0.into()));
    scene.assert_clean(CLEAN_SPAN);

    let second = scene.run_on_each(&HOSTS);
    second.assert_whole();
    for host in HOSTS {
        assert_eq!(second.host(host)["sent_bytes"], 0, "{}", second.summary);
    }
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn each_host_is_reached_by_one_connection_with_one_channel() {
    let chatty = |name: &&str| HostSpec::new(*name).sshd_line("LogLevel DEBUG1");
    let Some(scene) = scene_of(HOSTS.iter().map(chatty)) else { return };
    // No task begins before all hosts are there, because the batch could be over before the last one comes.
    let cluster = ClusterText::of(&HOSTS, "").scheduler(&format!("min_workers = {}", HOSTS.len()));
    scene.run(&cluster).assert_whole();
    for host in scene.rig.hosts() {
        let log = host.sshd_log();
        let count = |words: &str| log.lines().filter(|line| line.contains(words)).count();
        assert_eq!(count("Connection from "), 1, "{log}");
        assert_eq!(count("server_input_channel_open: ctype"), 1, "{log}");
        // ssh sends eow if titan has ended before it reads the agent's last message.
        let expected = ["exec", "env", "eow@openssh.com"].map(|kind| count(&format!("request {kind} reply")));
        assert_eq!(count("server_input_channel_req: channel"), expected.iter().sum::<usize>(), "{log}");
        assert_eq!(count("request exec reply"), 1, "{log}");
    }
}

#[test]
fn while_a_batch_runs_nothing_of_it_listens_on_the_network() {
    let Some(scene) = scene_with(2) else { return };
    let listeners = || {
        let hosts: Vec<_> = scene.rig.hosts().iter().map(testbed::Host::listeners).collect();
        (hosts, scene.rig.laptop().listeners())
    };
    let before = listeners();
    let mut run = scene.start(&ClusterText::of(&["alpha", "beta"], UNTIL_FINISH).scheduler("min_workers = 2"));
    run.wait_until_midway(&["alpha", "beta"]);
    assert_eq!(listeners(), before);
    run.finish().assert_whole();
}

#[test]
fn a_host_that_is_down_from_the_start_holds_nobody_up() {
    let Some(scene) = scene_of([HostSpec::new("alpha"), HostSpec::new("beta").powered_off()]) else { return };
    // The first start on a host takes as long as the agent's way there, so alpha gets its agent before.
    scene.run(&ClusterText::of(&["alpha"], "")).assert_whole();
    let mut run = scene.start(&ClusterText::of(&["alpha", "beta"], UNTIL_FINISH));
    run.wait_for("alpha works before beta is given up", |events| {
        events.completed_on("alpha").len() > 1 && !events.was("beta", "down")
    });
    run.wait_for("beta is given up", |events| events.was("beta", "down"));
    let done = run.finish();
    done.assert_whole();
    assert_eq!(done.host("beta")["completed"], 0);
    assert_eq!(done.host("beta")["state"], "down", "{}", done.summary);
    assert!(done.trouble("beta").starts_with("connection timed out: "), "{}", done.summary);
    assert!(done.events.text().contains("beta: connection timed out"), "{}", done.events);
    scene.assert_clean(CLEAN_SPAN);
}
