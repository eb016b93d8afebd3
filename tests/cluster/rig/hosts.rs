//! Looking at hosts, and the ways of naming them.

use super::{scene_of, scene_with, titan};
use std::fs;
use std::process::Stdio;
use std::time::Instant;
use titan_tests::scene::{CLEAN_SPAN, ClusterText, KILLED_CLEAN_SPAN, Scene};
use titan_tests::test_env::{PATIENCE, Running};
use titan_tests::testbed::{HostSpec, Signal, wait_until};

/// Three hosts, of which one refuses the login and one isn't there.
fn mixed() -> Option<Scene> {
    scene_of([
        HostSpec::new("alpha").chatty(),
        HostSpec::new("beta").password_only(),
        HostSpec::new("gamma").powered_off(),
    ])
}

#[test]
fn hosts_shows_a_table_and_sends_nothing() {
    let Some(scene) = scene_with(2) else { return };
    let look = || titan(&scene, &["hosts", "-S", "alpha,beta"]).expect(0);
    let outcome = look();
    let table = outcome.text();
    let lines: Vec<&str> = table.lines().collect();
    assert_eq!(lines.len(), 3, "{table}");
    assert!(lines[0].starts_with("HOST ") && lines[0].ends_with(" AGENT"), "{table}");
    for (line, host) in lines[1..].iter().zip(["alpha", "beta"]) {
        assert!(line.starts_with(host) && line.ends_with("not cached"), "{table}");
    }
    assert!(outcome.stderr.starts_with("titan: hosts: "), "{}", outcome.stderr);
    scene.assert_hosts_untouched();
    scene.assert_clean(CLEAN_SPAN);

    scene.start_with(&["-S", "alpha"]).finish().assert_whole();
    let table = look().text();
    assert!(table.lines().nth(1).is_some_and(|line| line.ends_with("  cached")), "{table}");
    assert!(table.lines().nth(2).is_some_and(|line| line.ends_with("not cached")), "{table}");
}

#[test]
fn hosts_says_in_json_what_it_says_to_people() {
    let Some(scene) = mixed() else { return };
    let cluster = scene.write_cluster(&ClusterText::of(&["alpha", "beta", "gamma"], "").ssh("connect_timeout = '5s'"));
    let cluster = cluster.to_str().unwrap();
    let outcome = titan(&scene, &["hosts", "--json", "--cluster", cluster]).expect(1);
    assert_eq!(outcome.stderr, "");
    let object = outcome.one_object();
    assert_eq!((&object["titan"], &object["type"]), (&1.into(), &"hosts".into()));
    let hosts = object["hosts"].as_array().unwrap();
    assert_eq!(hosts.iter().map(|host| &host["host"]).collect::<Vec<_>>(), ["alpha", "beta", "gamma"]);
    assert_eq!(hosts[0]["usable"], true, "{object}");
    assert!(hosts[0]["cores"].as_u64() > Some(0) && hosts[0]["memory"].as_u64() > Some(1 << 20), "{object}");
    assert!(hosts[0]["login_seconds"].as_f64() > Some(0.0) && hosts[0]["round_trip_seconds"].as_f64() > Some(0.0));
    assert_eq!(hosts[0]["agent_cached"], false);
    assert_eq!(hosts[1]["usable"], false);
    assert!(hosts[1]["hint"].as_str().unwrap().starts_with("install your key with ssh-copy-id beta"), "{object}");
    assert!(hosts[2]["reason"].as_str().unwrap().starts_with("connection timed out: "), "{object}");

    let table = titan(&scene, &["hosts", "--cluster", cluster]).text();
    assert!(table.lines().nth(1).is_some_and(|line| line.starts_with("alpha ")), "{table}");
    assert!(table.contains("beta: authentication failed") && table.contains("gamma: connection timed out"), "{table}");
    titan(&scene, &["hosts", "-S", "beta,nobody"]).expect(3);
    scene.assert_hosts_untouched();
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn init_writes_a_file_that_hosts_and_run_then_find() {
    let Some(scene) = scene_with(2) else { return };
    let table = titan(&scene, &["init", "alpha", "beta"]).expect(0).text();
    assert_eq!(table.lines().count(), 3, "it looks at them: {table}");
    let file = scene.rig.laptop().work_dir().join("cluster.toml");
    let written = fs::read_to_string(&file).unwrap();
    scene.assert_hosts_untouched();

    titan(&scene, &["hosts"]).expect(0).says("cluster.toml");
    // Never overwrites a file that is there.
    titan(&scene, &["init", "alpha"]).expect(2);
    assert_eq!(fs::read_to_string(&file).unwrap(), written);

    let none: [&str; 0] = [];
    let done = scene.start_with(&none).finish();
    done.assert_whole();
    assert_eq!(done.summary["hosts"].as_array().unwrap().len(), 2, "{}", done.summary);
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn hosts_can_be_named_with_user_port_and_slots() {
    let Some(scene) = scene_with(2) else { return };
    let done = scene.start_with(&["-S", "alpha,beta"]).finish();
    done.assert_whole();
    assert_eq!(done.summary["hosts"].as_array().unwrap().len(), 2, "{}", done.summary);
    scene.start_with(&["-S", "worker@alpha:22", "-S", "10.213.1.2"]).finish().assert_whole();

    let cluster = scene.write_cluster(&ClusterText::of(&["alpha", "beta"], ""));
    let cluster = cluster.to_str().unwrap();
    let done = scene.start_with(&["-S", "1/alpha", "--cluster", cluster]).finish();
    done.assert_whole();
    assert_eq!(done.host("alpha")["completed"], 64);
    let slots = titan(&scene, &["run", "mandelbrot", "--dry-run", "-S", "1/alpha", "--cluster", cluster]);
    slots.expect(0).says("alpha: 1 slot");

    // The host that was probably meant is named.
    titan(&scene, &["hosts", "-S", "alfa", "--cluster", cluster]).expect(2).says("alfa").says("alpha");
    scene.assert_clean(CLEAN_SPAN);
}

/// Starts a look at gamma, and waits until ssh waits for an answer.
fn look_at_gamma(scene: &Scene) -> Running {
    let look = Running::start(scene.titan(["hosts", "-S", "gamma"]).stdin(Stdio::null()));
    let logging_in = || scene.rig.laptop().processes().iter().any(|process| process.line().ends_with("-- gamma"));
    wait_until(PATIENCE, "ssh waits for the black hole", logging_in);
    look
}

#[test]
fn a_look_that_is_interrupted_leaves_nothing() {
    let Some(scene) = mixed() else { return };
    let look = look_at_gamma(&scene);
    scene.rig.laptop().signal("hosts -S gamma", Signal::INT);
    let signalled = Instant::now();
    look.wait().expect(130);
    scene.assert_clean(CLEAN_SPAN.saturating_sub(signalled.elapsed()));
}

#[test]
fn what_a_killed_look_leaves_the_next_titan_removes() {
    let Some(scene) = mixed() else { return };
    let look = look_at_gamma(&scene);
    drop(look);
    scene.assert_no_process(KILLED_CLEAN_SPAN);
    scene.start_with(&["-S", "alpha"]).finish().assert_whole();
    scene.assert_clean(CLEAN_SPAN);
}
