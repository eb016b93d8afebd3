//! Runs the `simulate` binary. `.ci/full` runs many more seeds, and `.ci/mutations` checks that the simulation finds
//! known bugs.
//!
//! Regression tests run the scenarios in `scenarios/`. The simulation itself checks the behavior in the test's name.
//! The assertions on its trace mainly ensure that the scenario still reaches the situation under test.

#![cfg(target_os = "linux")]

use std::fs;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use titan_prerequisites::quick_or_exhaustive;
use titan_sim::FIRST_FAN_OUT_SEED;

/// Summary entries that show that each kind of control request succeeded at least once.
const CONTROL_EVENTS: [&str; 7] =
    ["AddValues: ok", "Pause: ok", "Drain: ok", "CancelTask: ok", "Slots: ok", "AddHost: ok", "Retry: ok"];
/// Summary entries that show that manager changes, files, delays and local faults were exercised.
const FEATURE_EVENTS: [&str; 14] = [
    "compared with a baseline",
    "change: Resume",
    "change: Detach",
    "change: Failover",
    "file: delivered",
    "wait: retry wait",
    "wait: start delay",
    "reader: paused",
    "fault: FullLocalDisk",
    "fault: Sleep",
    "fault: Shutdown",
    "fault: TerminateAgent",
    "task: failed on a bad host",
    "task: got more memory",
];

/// Runs the `simulate` binary, asserts that it found no violations, and returns its stdout.
fn simulate(args: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_simulate")).args(args).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "simulate {args:?}:\n{stdout}{}", String::from_utf8_lossy(&output.stderr));
    stdout
}

/// Runs a stored scenario like [`simulate`], and returns its trace.
fn run_stored(name: &str) -> String {
    simulate(&["run", &format!("{}/scenarios/{name}.json", env!("CARGO_MANIFEST_DIR"))])
}

#[test]
fn first_seeds_pass() {
    assert!(simulate(&["0", "14"]).contains("14 seeds, 0 violations"));
}

#[test]
#[ignore = "slow; .ci/full runs it"]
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
fn fan_out_survives_resume_and_failover_before_and_after_reading_rows() {
    let mut missing_events = vec![
        "resumed before the rows were read",
        "resumed after the rows were read",
        "failed over before the rows were read",
        "failed over after the rows were read",
        "a group was joined while another was incomplete",
        "no rows, because the producer failed",
        "no rows, because they are invalid",
    ];
    // About a dozen seeds from the start of this range suffice. The others are for when Titan's timing changes.
    for seed in (FIRST_FAN_OUT_SEED + 35..FIRST_FAN_OUT_SEED + 200).step_by(4) {
        let summary = simulate(&[&seed.to_string(), &(seed + 4).to_string()]);
        missing_events.retain(|event| !summary.contains(event));
        if missing_events.is_empty() {
            return;
        }
    }
    panic!("no seed covers {missing_events:?}");
}

#[test]
fn paused_manager_keeps_hosts_and_does_not_displace_successor() {
    for (name, event) in
        [("abandoned-handover", "the handover was abandoned"), ("committed-handover", "the handover is committed")]
    {
        assert!(run_stored(name).contains(event), "{name} no longer covers '{event}'");
    }
}

#[test]
fn host_keeps_tasks_after_reconnecting_just_before_lease_expiry() {
    let trace = run_stored("reconnect-before-lease-expiry");
    assert!(trace.contains("Unhealthy { host: HostId(2)") && trace.contains("admission=Resume"), "{trace}");
    assert!(!trace.contains("heartbeat timed out"), "{trace}");
}

#[test]
fn new_manager_waits_out_the_grant_of_an_isolated_host() {
    for name in ["resume-after-long-grant", "detach-after-long-grant"] {
        let trace = run_stored(name);
        assert!(trace.contains("SetLease { lease_ms: 40000 }") && trace.contains("TasksHeld"), "{trace}");
    }
}

#[test]
fn request_racing_with_batch_completion_is_rejected_or_applied() {
    let mut scenario: Value = serde_json::from_str(include_str!("../scenarios/request-at-completion.json")).unwrap();
    let path = concat!(env!("CARGO_TARGET_TMPDIR"), "/request-at-completion.json");
    let mut missing_outcomes = vec!["AddValues: ok", "the batch is stopping"];
    // The time of the completion depends on a random election timeout, so try the request at a range of times.
    for time in (6_000..9_000).step_by(40).map(Duration::from_millis) {
        let request = scenario["schedule"].as_array_mut().unwrap().last_mut().unwrap();
        request[0] = json!(time);
        fs::write(path, scenario.to_string()).unwrap();
        let trace = simulate(&["run", path]);
        missing_outcomes.retain(|outcome| !trace.contains(outcome));
        if missing_outcomes.is_empty() {
            return;
        }
    }
    panic!("no request had the outcomes {missing_outcomes:?}");
}

#[test]
fn download_removes_daemon_of_concurrently_added_host() {
    // Downloading a finished detached batch also removes its host daemons. The simulation's cleanup check fails if one
    // remains, such as the daemon of a host that was being added at the same time.
    for (name, event) in
        [("host-added-during-download", "AddHost: ok"), ("host-refused-during-download", "AddHost: failed")]
    {
        assert!(run_stored(name).contains(event), "{name} no longer covers '{event}'");
    }
}

#[test]
fn same_seed_produces_same_trace() {
    for seed in 0..quick_or_exhaustive(3, 8) {
        let [first, second] = [(); 2].map(|()| simulate(&["seed", &seed.to_string()]));
        let difference = first.lines().zip(second.lines()).find(|(left, right)| left != right);
        assert_eq!(difference, None, "seed {seed}");
        assert_eq!(first.len(), second.len(), "seed {seed}: one trace is truncated");
        assert!(first.contains(" manager "), "seed {seed} has no trace:\n{first}");
    }
}

#[test]
fn detach_rejects_killed_batch_with_local_tasks() {
    assert!(run_stored("detach-with-local-tasks").contains("its tasks on this machine may still be running"));
}

#[test]
fn resume_delivers_remaining_results_after_retry_or_full_disk() {
    for (name, event) in [
        ("resume-after-retry", "Retry: ok"),
        ("resume-after-stop", "Run: stopped"),
        ("resume-after-full-project-disk", "fault: FullProjectDisk"),
    ] {
        assert!(run_stored(name).contains(event), "{name} no longer covers '{event}'");
    }
}

#[test]
fn resume_prints_remaining_output_of_cancelled_and_interrupted_batch() {
    let trace = run_stored("cancel-then-interrupt");
    assert!(["Cancel: ok", "Ctrl-C", "Resume: ok"].iter().all(|event| trace.contains(event)), "{trace}");
}

#[test]
fn saved_scenario_produces_trace_of_its_seed() {
    let path = format!("{}/saved-scenario.json", env!("CARGO_TARGET_TMPDIR"));
    // One seed of each family of scenarios.
    for seed in ["0", "1", "2", &(FIRST_FAN_OUT_SEED + 4).to_string()] {
        std::fs::write(&path, simulate(&["save", seed])).unwrap();
        assert!(simulate(&["run", &path]) == simulate(&["seed", seed]), "seed {seed}");
    }
}
