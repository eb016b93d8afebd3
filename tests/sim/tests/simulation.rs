//! Runs the `simulate` binary. `.ci/full` runs many more seeds, and `.ci/mutations` checks that the simulation finds
//! known bugs.
//!
//! Tests that name specific seeds are regression tests. The simulation itself checks the behavior in the test's name.
//! The assertions on its trace mainly ensure that the seed still reaches the situation under test.

#![cfg(target_os = "linux")]

use std::process::Command;

/// Summary entries that show that each kind of control request succeeded at least once.
const CONTROL_EVENTS: [&str; 7] =
    ["AddValues: ok", "Pause: ok", "Drain: ok", "CancelTask: ok", "Slots: ok", "AddHost: ok", "Retry: ok"];
/// Summary entries that show that manager changes, files, delays and local faults were exercised.
const FEATURE_EVENTS: [&str; 9] = [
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

/// Runs the `simulate` binary, asserts that it found no violations, and returns its stdout.
fn simulate(args: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_simulate")).args(args).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "simulate {args:?}:\n{stdout}{}", String::from_utf8_lossy(&output.stderr));
    stdout
}

#[test]
fn first_seeds_pass_and_cover_all_recovery_paths() {
    let summary = simulate(&["0", "200"]);
    for event in ["manager: resumed", "manager: handed over", "manager: failed over", "Cancel: ok", "Update: ok"]
        .into_iter()
        .chain(CONTROL_EVENTS)
        .chain(FEATURE_EVENTS)
    {
        assert!(summary.contains(event), "no seed covers '{event}':\n{summary}");
    }
}

#[test]
fn paused_manager_keeps_hosts_and_does_not_displace_successor() {
    for (seed, event) in [("57234", "the handover was abandoned"), ("48383", "the handover is committed")] {
        assert!(simulate(&["seed", seed]).contains(event), "seed {seed} no longer covers '{event}'");
    }
}

#[test]
fn host_keeps_tasks_after_reconnecting_just_before_lease_expiry() {
    let trace = simulate(&["seed", "97761"]);
    assert!(trace.contains("Unhealthy { host: HostId(2)") && trace.contains("admission=Resume"), "{trace}");
    assert!(!trace.contains("heartbeat timed out"), "{trace}");
}

#[test]
fn request_racing_with_batch_completion_is_rejected_or_applied() {
    assert!(simulate(&["seed", "6159"]).contains("the batch is stopping"));
}

#[test]
fn download_removes_daemon_of_concurrently_added_host() {
    // Downloading a finished detached batch also removes its host daemons. The simulation's cleanup check fails if one
    // remains, such as the daemon of a host that was being added at the same time.
    for (seed, event) in [("8413", "AddHost: ok"), ("7858", "AddHost: failed")] {
        assert!(simulate(&["seed", seed]).contains(event), "seed {seed} no longer covers '{event}'");
    }
}

#[test]
fn same_seed_produces_same_trace() {
    for seed in 0..8 {
        let [first, second] = [(); 2].map(|()| simulate(&["seed", &seed.to_string()]));
        let difference = first.lines().zip(second.lines()).find(|(left, right)| left != right);
        assert_eq!(difference, None, "seed {seed}");
    }
}

#[test]
fn detach_rejects_killed_batch_with_local_tasks() {
    assert!(simulate(&["seed", "1862"]).contains("its tasks on this machine may still be running"));
}

#[test]
fn resume_delivers_remaining_results_after_retry_or_full_disk() {
    for (seed, event) in [("5239", "Retry: ok"), ("9663", "Run: stopped"), ("11371", "fault: FullProjectDisk")] {
        assert!(simulate(&["seed", seed]).contains(event), "seed {seed} no longer covers '{event}'");
    }
}

#[test]
fn resume_prints_remaining_output_of_cancelled_and_interrupted_batch() {
    let trace = simulate(&["seed", "5496"]);
    assert!(["Cancel: ok", "Ctrl-C", "Resume: ok"].iter().all(|event| trace.contains(event)), "{trace}");
}
