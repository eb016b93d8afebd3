//! Runs the `simulate` binary. `.ci/full` runs many more seeds, and `.ci/mutations` checks that they find bugs.

#![cfg(target_os = "linux")]

use std::process::Command;

const CONTROLS: [&str; 7] =
    ["AddValues: ok", "Pause: ok", "Drain: ok", "CancelTask: ok", "Slots: ok", "AddHost: ok", "Retry: ok"];
const FEATURES: [&str; 9] = [
    "compared with a baseline",
    "change: Resume",
    "change: Detach",
    "change: Failover",
    "file: delivered",
    "wait: retry wait",
    "wait: start delay",
    "reader: paused",
    "fault: FullLocalDisk",
];

/// Returns the output of a run without violations.
fn simulate(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_simulate")).args(arguments).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "simulate {arguments:?}:\n{stdout}{}", String::from_utf8_lossy(&output.stderr));
    stdout
}

#[test]
fn the_first_seeds_break_no_rule_and_cover_every_recovery_path() {
    let summary = simulate(&["0", "200"]);
    for event in ["manager: resumed", "manager: handed over", "manager: failed over", "Cancel: ok", "Update: ok"]
        .into_iter()
        .chain(CONTROLS)
        .chain(FEATURES)
    {
        assert!(summary.contains(event), "no seed covers '{event}':\n{summary}");
    }
}

#[test]
fn a_paused_manager_neither_gives_up_its_hosts_nor_displaces_its_successor() {
    for (seed, event) in [("57234", "the handover was abandoned"), ("48383", "the handover is committed")] {
        assert!(simulate(&["seed", seed]).contains(event), "seed {seed} no longer covers '{event}'");
    }
}

#[test]
fn a_host_that_reconnects_just_before_its_lease_expires_keeps_its_tasks() {
    let trace = simulate(&["seed", "97761"]);
    assert!(trace.contains("Unhealthy { host: HostId(2)") && trace.contains("admission=GoesOn"), "{trace}");
    assert!(!trace.contains("heartbeat timed out"), "{trace}");
}

#[test]
fn a_change_that_races_with_the_end_of_the_batch_is_refused_or_takes_effect() {
    assert!(simulate(&["seed", "6159"]).contains("the batch is stopping"));
}

#[test]
fn a_download_also_removes_the_daemon_of_a_host_that_was_added_meanwhile() {
    for (seed, event) in [("8413", "AddHost: ok"), ("7858", "AddHost: failed")] {
        assert!(simulate(&["seed", seed]).contains(event), "seed {seed} no longer covers '{event}'");
    }
}

#[test]
fn a_seed_always_gives_the_same_trace() {
    for seed in 0..8 {
        let [first, second] = [(); 2].map(|()| simulate(&["seed", &seed.to_string()]));
        let difference = first.lines().zip(second.lines()).find(|(one, other)| one != other);
        assert_eq!(difference, None, "seed {seed}");
    }
}

#[test]
fn a_killed_batch_with_local_tasks_is_not_detached() {
    assert!(simulate(&["seed", "1862"]).contains("its tasks on this machine may still be running"));
}

#[test]
fn a_resume_finishes_what_a_retry_or_a_full_disk_has_left_undelivered() {
    for (seed, event) in [("5239", "Retry: ok"), ("9663", "Run: stopped"), ("11371", "fault: FullProjectDisk")] {
        assert!(simulate(&["seed", seed]).contains(event), "seed {seed} no longer covers '{event}'");
    }
}

#[test]
fn a_resume_prints_the_rest_of_a_batch_that_was_cancelled_and_interrupted() {
    let trace = simulate(&["seed", "5496"]);
    assert!(["Cancel: ok", "Ctrl-C", "Resume: ok"].iter().all(|event| trace.contains(event)), "{trace}");
}
