//! Logins: every login shell with its rc files, and accounts that refuse, each with its reason and its remedy.

use super::{rig_of, rig_with, scene_of};
use titan_tests::scene::{CLEAN_SPAN, ClusterText, Scene, UNTIL_FINISH};
use titan_tests::testbed::{HostSpec, Shell};

/// One host that works, and others that refuse, each in a way of its own.
fn refusals() -> Option<Scene> {
    let rig = rig_of([
        HostSpec::new("good"),
        HostSpec::new("nologin").shell(Shell::NoLogin),
        HostSpec::new("password").password_only(),
        HostSpec::new("unknown"),
        HostSpec::new("changed"),
        HostSpec::new("silent").without_sshd(),
        HostSpec::new("hole").powered_off(),
        HostSpec::new("swallow").home_file(".bashrc", "exec true\n"),
    ])?;
    let known_hosts = rig.laptop().ssh_dir().join("known_hosts");
    let lines = std::fs::read_to_string(&known_hosts).unwrap();
    let kept: String =
        lines.lines().filter(|line| !line.starts_with("unknown")).map(|line| format!("{line}\n")).collect();
    std::fs::write(&known_hosts, kept).unwrap();
    rig.host("changed").change_host_key();
    Some(Scene::on(rig))
}

/// Refusals: the host, the reason that is told, and the remedy.
const REFUSALS: [(&str, &str, &str); 8] = [
    ("nologin", "the account has no login shell", "chsh"),
    ("password", "authentication failed", "ssh-copy-id password"),
    ("unknown", "unknown host key", "ssh unknown true"),
    ("changed", "the host key has changed", ", then run: ssh changed true"),
    ("silent", "connection refused", "ssh silent true"),
    ("hole", "connection timed out", "ssh hole true"),
    ("nobody", "unknown hostname", "check the hostname"),
    ("swallow", "the shell exited without output", "'exec' in a shell startup file"),
];

#[test]
fn every_login_shell_will_do_and_may_be_chatty() {
    let installed = Shell::installed();
    let shells = || installed.iter().cloned();
    let name = |shell: &Shell| format!("{shell:?}").to_lowercase();
    let host = |shell: Shell| HostSpec::new(name(&shell)).shell(shell).chatty();
    let Some(scene) = scene_of(shells().map(host)) else { return };
    let names: Vec<String> = shells().map(|shell| name(&shell)).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let done = scene.run_on_each(&names);
    done.assert_whole();
    for name in names {
        assert!(done.host(name)["completed"].as_u64() > Some(0), "{}", done.summary);
    }
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn hosts_that_refuse_are_left_out_with_reason_and_remedy_and_end_a_batch_without_others() {
    let Some(scene) = refusals() else { return };
    let bad = REFUSALS.map(|(host, ..)| host);
    let cluster = ClusterText::of(&bad, "").host("good", UNTIL_FINISH);
    let done = scene.run_without(&cluster, &bad);
    done.assert_whole();
    assert_eq!(done.host("good")["completed"], 64);
    for (host, reason, remedy) in REFUSALS {
        let said = done.trouble(host);
        assert!(said.starts_with(reason) && said.contains(remedy), "{host}: {said}");
        assert_eq!(done.host(host)["state"], "down", "{host}: {}", done.summary);
    }

    let done = scene.run(&ClusterText::of(&bad, ""));
    done.assert_code(3);
    assert_eq!(done.picture, None);
    let text = done.events.text();
    let (_, list) = text.split_once("error: no usable workers:\n").unwrap_or_else(|| panic!("{text}"));
    for (host, reason, remedy) in REFUSALS {
        let lines: Vec<&str> = list.lines().filter(|line| line.starts_with(&format!("  {host}: "))).collect();
        assert_eq!(lines.len(), 1, "{host}:\n{list}");
        assert!(lines[0].contains(reason) && lines[0].contains(remedy), "{host}:\n{list}");
    }
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn an_sshd_that_turns_logins_away_is_asked_again() {
    let Some(rig) = rig_of([HostSpec::new("alpha").sshd_line("MaxStartups 2:100:2")]) else { return };
    let aliases = ["a1", "a2", "a3", "a4", "a5", "a6"];
    let address = rig.host("alpha").address();
    rig.laptop().add_ssh_config(&format!("Host a?\n    HostName {address}\n    HostKeyAlias alpha\n"));
    let scene = Scene::on(rig);
    let mut run = scene.start(&ClusterText::of(&aliases, UNTIL_FINISH));
    run.wait_for("all of them work", |events| aliases.iter().all(|alias| !events.started_on(alias).is_empty()));
    run.finish().assert_whole();
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn a_host_behind_a_jump_host_works() {
    let Some(rig) = rig_with(2) else { return };
    rig.laptop().add_ssh_config("Host beta\n    ProxyJump alpha\n");
    let scene = Scene::on(rig);
    let done = scene.run(&ClusterText::of(&["beta"], ""));
    done.assert_whole();
    assert_eq!(done.host("beta")["completed"], 64);
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn behind_a_jump_host_the_reason_is_the_one_that_counts() {
    let specs = [
        HostSpec::new("alpha"),
        HostSpec::new("beta").without_sshd(),
        HostSpec::new("gamma").password_only(),
        HostSpec::new("delta"),
    ];
    let Some(rig) = rig_of(specs) else { return };
    rig.laptop().add_ssh_config("Host beta\n    ProxyJump alpha\nHost delta\n    ProxyJump gamma\n");
    let scene = Scene::on(rig);
    let done = scene.run_without(&ClusterText::of(&["alpha", "beta", "delta"], UNTIL_FINISH), &["beta", "delta"]);
    done.assert_whole();
    assert!(done.trouble("beta").starts_with("connection refused"), "{}", done.trouble("beta"));
    let refused = done.trouble("delta");
    assert!(refused.starts_with("jump host gamma: authentication failed"), "{refused}");
    assert!(refused.contains("ssh-copy-id gamma"), "{refused}");
    scene.assert_clean(CLEAN_SPAN);
}
