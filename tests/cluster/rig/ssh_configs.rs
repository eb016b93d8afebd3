//! Settings that the user's own ssh config has for other logins, and obstacles between this machine and its hosts. They don't
//! break a batch, and titan names those that do.

use std::fs;
use std::process::Stdio;
use std::time::Duration;

use super::{rig_of, scene_of, scene_with, titan};
use titan_tests::scene::{CLEAN_SPAN, ClusterText, Scene, UNTIL_FINISH};
use titan_tests::test_env::Outcome;
use titan_tests::testbed::{HostSpec, Names, Rig, wait_until};

/// Lines of an ssh config that would break a login, or hide its messages, if nothing were done about them.
const LINES: [&str; 12] = [
    "ForkAfterAuthentication yes",
    "SessionType none",
    "StdinNull yes",
    "RemoteCommand exec true",
    "RequestTTY force",
    "LocalForward 2222 localhost:22",
    "PermitLocalCommand yes\n    LocalCommand touch ~/local-command-ran",
    "LogLevel QUIET",
    "VisualHostKey yes",
    "ControlMaster auto\n    ControlPath ~/.ssh/auto-%n",
    "UseKeychain yes",
    "SessionType none\n    StdinNull yes\n    ForkAfterAuthentication yes\n    RequestTTY yes\n    LogLevel FATAL",
];

/// Names for one host, each with a line of its own in the ssh config.
fn aliases(rig: &Rig) -> Vec<String> {
    let address = rig.host("alpha").address();
    let alias = |(number, line): (usize, &&str)| {
        let name = format!("with{number}");
        rig.laptop()
            .add_ssh_config(&format!("Host {name}\n    HostName {address}\n    HostKeyAlias alpha\n    {line}\n"));
        name
    };
    let aliases = LINES.iter().enumerate().map(alias).collect();
    // People who share their configuration with a Mac have this line.
    rig.laptop().add_ssh_config("IgnoreUnknown UseKeychain");
    aliases
}

/// Asserts that each of those names runs a task.
fn assert_all_work(scene: &Scene, aliases: &[String], settings: &str) {
    let mut cluster = ClusterText::new().ssh(settings);
    for alias in aliases {
        cluster = cluster.host(alias, "");
    }
    let cluster = scene.write_cluster(&cluster);
    let words = ["map", "--each-host", "--cluster", cluster.to_str().unwrap(), "echo", "works"];
    let outcome = titan(scene, &words).expect(0);
    for alias in aliases {
        assert!(outcome.text().contains(&format!("{alias}\tworks\n")), "{alias}: {outcome:?}");
    }
    assert!(!scene.rig.laptop().home().join("local-command-ran").exists());
}

#[test]
fn what_an_ssh_config_says_for_other_logins_breaks_none_of_titans() {
    let spec = HostSpec::new("alpha").sshd_line("Banner /etc/passwd").sshd_line("MaxStartups 100");
    let Some(rig) = rig_of([spec]) else { return };
    let aliases = aliases(&rig);
    let scene = Scene::on(rig);
    assert_all_work(&scene, &aliases, "control = 'own'");
    // Opens one of the connections that people open themselves.
    let mut master = scene.rig.command("ssh");
    master.args(["-M", "-N", "-oBatchMode=yes", "with9"]).stdin(Stdio::null()).stderr(Stdio::null());
    let mut master = master.spawn().unwrap();
    let socket = scene.rig.laptop().ssh_dir().join("auto-with9");
    wait_until(Duration::from_secs(20), "the master is there", || socket.exists());
    assert_all_work(&scene, &aliases, "control = 'user'");
    assert_all_work(&scene, &aliases, "control = 'own'");
    assert!(master.try_wait().unwrap().is_none(), "it is theirs");
    master.kill().unwrap();
    master.wait().unwrap();
    fs::remove_file(socket).unwrap();
    scene.assert_clean(CLEAN_SPAN);
}

/// An ssh from before version 8.7, which lacks some options.
const OLD_SSH: &str = r#"#!/bin/sh
for word; do
    case "$word" in SessionType=*|StdinNull=*|ForkAfterAuthentication=*|RemoteCommand=*)
        echo "command-line: line 0: Bad configuration option: ${word%=*}" >&2; exit 255;;
    esac
done
case "$1" in
-G) "$REAL_SSH" "$@" | grep -viE '^(sessiontype|stdinnull|forkafterauthentication|remotecommand) ';;
*) exec "$REAL_SSH" "$@";;
esac
"#;

#[test]
fn an_ssh_that_lacks_newer_options_is_told_none_of_them() {
    let Some(scene) = scene_with(1) else { return };
    let path = std::env::var("PATH").unwrap();
    let real = std::env::split_paths(&path).map(|folder| folder.join("ssh")).find(|file| file.is_file()).unwrap();
    let folder = scene.rig.laptop().work_dir().join("bin");
    fs::create_dir_all(&folder).unwrap();
    titan_tests::program::write(&folder.join("ssh"), OLD_SSH.as_bytes());
    let mut titan = scene.titan(["map", "-S", "alpha", "echo", ":::", "works"]);
    titan.env("PATH", format!("{}:{path}", folder.display())).env("REAL_SSH", real);
    assert_eq!(Outcome::from(titan.output().unwrap()).expect(0).text(), "works\n");
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn a_host_that_still_boots_is_said_to_and_works_when_it_is_up() {
    let Some(scene) = scene_of([HostSpec::new("alpha").sshd_line("UsePAM yes")]) else { return };
    let text = "System is booting up. Unprivileged users are not permitted to log in yet. See pam_nologin(8).";
    assert!(scene.rig.exec("alpha", &format!("echo '{text}' >/run/nologin")).status.success());
    let looked = titan(&scene, &["hosts", "-S", "alpha"]).text();
    assert!(looked.contains("alpha: the host is still booting: "), "{looked}");
    let mut run = scene.start(&ClusterText::of(&["alpha"], ""));
    run.wait_for("it is told", |events| {
        events.text().contains("alpha: the host is still booting: System is booting up")
    });
    assert!(scene.rig.exec("alpha", "rm /run/nologin").status.success());
    run.finish().assert_whole();
    // PAM makes this file when somebody logs in.
    scene.rig.exec("alpha", "rm -f /run/motd.dynamic");
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn a_jump_host_that_does_not_answer_is_named() {
    let Some(rig) = rig_of([
        HostSpec::new("alpha"),
        HostSpec::new("beta"),
        HostSpec::new("gamma"),
        HostSpec::new("hop").powered_off(),
        HostSpec::new("shut").without_sshd(),
    ]) else {
        return;
    };
    rig.laptop().add_ssh_config("Host beta\n    ProxyJump hop\nHost gamma\n    ProxyJump alpha,worker@shut:22\n");
    let scene = Scene::on(rig);
    let done = scene.run_without(&ClusterText::of(&["alpha", "beta", "gamma"], UNTIL_FINISH), &["beta", "gamma"]);
    done.assert_whole();
    let beta = done.trouble("beta");
    let gamma = done.trouble("gamma");
    assert!(beta.starts_with("jump host hop: connection timed out: ") && beta.contains("ssh hop true"), "{beta}");
    assert!(gamma.starts_with("jump host worker@shut:22: connection refused: "), "{gamma}");
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn the_remedy_for_a_changed_host_key_works_as_it_is() {
    let Some(scene) = scene_of([HostSpec::new("alpha").sshd_line("Port 22\nPort 2222")]) else { return };
    let laptop = scene.rig.laptop();
    let known = laptop.ssh_dir().join("known_hosts");
    let address = scene.rig.host("alpha").address();
    let key = fs::read_to_string(&known).unwrap().split_once(' ').unwrap().1.to_owned();
    let second = laptop.ssh_dir().join("known hosts of the lab");
    fs::write(&known, "").unwrap();
    fs::write(&second, format!("[{address}]:2222 {key}")).unwrap();
    laptop.add_ssh_config(&format!(
        "Host lab\n    HostName {address}\n    Port 2222\n    UserKnownHostsFile {} \"{}\"\n",
        known.display(),
        second.display()
    ));
    assert_eq!(titan(&scene, &["map", "-S", "lab", "echo", ":::", "1"]).expect(0).text(), "1\n");
    scene.rig.host("alpha").change_host_key();
    let said = titan(&scene, &["hosts", "-S", "worker@lab"]).text();
    let (_, remedy) =
        said.split_once("if the change is expected, remove the old key: ").unwrap_or_else(|| panic!("{said}"));
    let (command, _) = remedy.split_once(", then run: ssh worker@lab true").unwrap_or_else(|| panic!("{said}"));
    Outcome::from(scene.rig.command("sh").args(["-c", command]).output().unwrap()).expect(0);
    let said = titan(&scene, &["hosts", "-S", "worker@lab"]).text();
    assert!(said.contains("unknown host key"), "{said}");
}

#[test]
fn a_moment_without_names_ends_no_host() {
    let Some(scene) = scene_with(1) else { return };
    scene.rig.laptop().add_ssh_config("Host alpha\n    HostName alpha\n");
    for names in [Names::Unknown, Names::Unanswered] {
        let mut run = scene.start(&ClusterText::of(&["alpha"], UNTIL_FINISH));
        run.wait_until_midway(&["alpha"]);
        scene.rig.laptop().set_names(names);
        scene.rig.host("alpha").end_sessions();
        run.wait_for("its name is missed", |events| events.text().contains("Could not resolve hostname alpha"));
        assert!(!run.events().was("alpha", "down"), "{}", run.events());
        scene.rig.laptop().set_names(Names::Known);
        run.finish().assert_whole();
        scene.assert_clean(CLEAN_SPAN);
    }
}

#[test]
fn names_that_nobody_resolves_yet_are_waited_for_and_one_that_does_not_exist_is_said_at_once() {
    let Some(scene) = scene_with(1) else { return };
    scene.rig.laptop().add_ssh_config("Host alpha\n    HostName alpha\n");
    scene.rig.laptop().set_names(Names::Unanswered);
    let mut run = scene.start(&ClusterText::of(&["alpha"], ""));
    run.wait_for("it is told", |events| {
        events.text().contains("alpha: temporary DNS failure") && !events.was("alpha", "down")
    });
    scene.rig.laptop().set_names(Names::Known);
    run.finish().assert_whole();
    scene.rig.laptop().set_names(Names::Unknown);
    let done = scene.run(&ClusterText::of(&["alpha"], "").scheduler("wait_for_hosts = '1h'"));
    done.assert_code(3);
    assert!(done.trouble("alpha").starts_with("unknown hostname: "), "{}", done.trouble("alpha"));
    scene.assert_clean(CLEAN_SPAN);
}
