//! Other ways to a shell: a connection that the person has opened, and any command.

use super::{scene_of, scene_with};
use std::process::Stdio;
use std::time::Duration;
use titan_tests::scene::{BLOCKED, CLEAN_SPAN, ClusterText, UNTIL_FINISH};
use titan_tests::testbed::{HostSpec, Signal, wait_until};

#[test]
fn a_connection_that_the_person_has_opened_is_joined_and_left_open() {
    let Some(scene) = scene_of([HostSpec::new("alpha").sshd_line("LogLevel VERBOSE")]) else { return };
    let laptop = scene.rig.laptop();
    let socket = laptop.work_dir().join("control");
    laptop.add_ssh_config(&format!("Host alpha\n    ControlPath {}\n", socket.display()));
    let mut master = scene.rig.command("ssh");
    master.args(["-M", "-N", "-oBatchMode=yes", "alpha"]).stdin(Stdio::null()).stderr(Stdio::null());
    let mut master = master.spawn().unwrap();
    wait_until(Duration::from_secs(20), "the master is there", || socket.exists());

    let cluster = ClusterText::of(&["alpha"], "").ssh("control = 'user'");
    scene.run(&cluster).assert_whole();
    let second = scene.run(&cluster);
    second.assert_whole();
    assert_eq!(second.host("alpha")["sent_bytes"], 0);
    let log = scene.rig.host("alpha").sshd_log();
    assert_eq!(log.matches("Connection from ").count(), 1, "{log}");
    assert!(master.try_wait().unwrap().is_none(), "the person's connection is theirs");
    assert!(scene.rig.ssh("alpha", "true").status().unwrap().success());
    assert_eq!(scene.rig.host("alpha").sshd_log().matches("Connection from ").count(), 1, "it still works");
    assert!(master.kill().is_ok() && master.wait().is_ok());
    std::fs::remove_file(socket).unwrap();
    let files = scene.half_written();
    assert!(files.is_empty(), "{files:?}");
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn without_an_open_connection_plain_ssh_makes_its_own() {
    let Some(scene) = scene_of([HostSpec::new("alpha"), HostSpec::new("beta").password_only()]) else { return };
    let done = scene.run_without(&ClusterText::of(&["alpha", "beta"], UNTIL_FINISH).ssh("control = 'user'"), &["beta"]);
    done.assert_whole();
    assert_eq!(done.host("alpha")["completed"], 64);
    let said = done.trouble("beta");
    assert!(said.starts_with("authentication failed"), "{said}");
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn an_interrupted_batch_over_plain_ssh_leaves_nothing() {
    let Some(scene) = scene_with(2) else { return };
    let hosts = ["alpha", "beta"];
    let mut run = scene.start(&ClusterText::of(&hosts, BLOCKED).ssh("control = 'user'"));
    run.wait_until_midway(&hosts);
    run.signal(Signal::INT);
    run.finish().assert_code(130);
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn a_killed_titan_leaves_no_process_behind_plain_ssh() {
    let Some(scene) = scene_with(2) else { return };
    let hosts = ["alpha", "beta"];
    let mut run = scene.start(&ClusterText::of(&hosts, BLOCKED).ssh("control = 'user'").short_lease());
    run.wait_until_midway(&hosts);
    run.signal(Signal::KILL);
    run.finish();
    scene.assert_no_process(Duration::from_secs(30));
}

#[test]
fn any_command_that_gives_a_shell_will_do() {
    let Some(scene) = scene_with(1) else { return };
    let over_ssh = ["ssh", "-oBatchMode=yes", "alpha", "sh"];
    let cluster = ClusterText::new().command("by-command", &over_ssh, "").command("here", &["sh"], "");
    let cluster = cluster.scheduler("min_workers = 2");
    let first = scene.run(&cluster);
    first.assert_whole();
    let second = scene.run(&cluster);
    second.assert_whole();
    for host in ["by-command", "here"] {
        assert!(first.host(host)["completed"].as_u64() > Some(0), "{}", first.summary);
    }
    for host in ["by-command", "here"] {
        assert_eq!(second.host(host)["sent_bytes"], 0, "{}", second.summary);
    }
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn a_command_that_cant_be_run_is_a_host_that_is_left_out() {
    let Some(scene) = scene_with(1) else { return };
    let cluster = ClusterText::of(&["alpha"], UNTIL_FINISH).command("missing", &["no-such-program"], "").command(
        "talker",
        &["echo", "hello"],
        "",
    );
    let done = scene.run_without(&cluster, &["missing", "talker"]);
    done.assert_whole();
    assert!(done.trouble("missing").contains("cannot run no-such-program"), "{}", done.summary);
    assert!(done.trouble("talker").contains("hello"), "{}", done.summary);
    scene.assert_clean(CLEAN_SPAN);
}
