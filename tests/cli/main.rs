//! Tests of the real program on this machine, without a network.

mod add;
mod batch;
mod files;
mod images;
mod joblog;
mod many_jobs;
mod many_values;
mod map;
mod picture;
mod refusals;
mod released_batches;
mod released_format_3;
mod released_renders;
mod resume;
mod resume_values;
mod retries;
mod reuse;
mod tables;
mod weather;
mod zoom;

// These need shell hosts, which must run Linux, or /proc, namespaces or the tools of a Linux distribution.
#[cfg(target_os = "linux")]
mod bad_input;
#[cfg(target_os = "linux")]
mod batches;
#[cfg(target_os = "linux")]
mod bugs;
#[cfg(target_os = "linux")]
mod checkpoints;
#[cfg(target_os = "linux")]
mod cluster;
#[cfg(target_os = "linux")]
mod commands;
#[cfg(target_os = "linux")]
mod control;
#[cfg(target_os = "linux")]
mod delivery;
#[cfg(target_os = "linux")]
mod detach;
#[cfg(target_os = "linux")]
mod diagnostics;
#[cfg(target_os = "linux")]
mod endings;
#[cfg(target_os = "linux")]
mod examples;
#[cfg(target_os = "linux")]
mod exit_codes;
#[cfg(target_os = "linux")]
mod explore;
#[cfg(target_os = "linux")]
mod failover;
#[cfg(target_os = "linux")]
mod file_model;
#[cfg(target_os = "linux")]
mod file_oracle;
#[cfg(target_os = "linux")]
mod follow;
#[cfg(target_os = "linux")]
mod gnu_parallel;
#[cfg(target_os = "linux")]
mod gpus;
#[cfg(target_os = "linux")]
mod handover;
#[cfg(target_os = "linux")]
mod json;
#[cfg(target_os = "linux")]
mod kept_files;
#[cfg(target_os = "linux")]
mod manager_changes;
#[cfg(target_os = "linux")]
mod map_asks;
#[cfg(target_os = "linux")]
mod memory;
#[cfg(target_os = "linux")]
mod noise;
#[cfg(target_os = "linux")]
mod output;
#[cfg(target_os = "linux")]
mod report;
#[cfg(target_os = "linux")]
mod requests;
#[cfg(target_os = "linux")]
mod results;
#[cfg(target_os = "linux")]
mod rolling_update;
#[cfg(target_os = "linux")]
mod room;
#[cfg(target_os = "linux")]
mod screens;
#[cfg(target_os = "linux")]
mod security;
#[cfg(target_os = "linux")]
mod services;
#[cfg(target_os = "linux")]
mod signals;
#[cfg(target_os = "linux")]
mod silent_hosts;
#[cfg(target_os = "linux")]
mod split;
#[cfg(target_os = "linux")]
mod strangers;
#[cfg(target_os = "linux")]
mod surroundings;
#[cfg(target_os = "linux")]
mod sync;
#[cfg(target_os = "linux")]
mod venv;
#[cfg(target_os = "linux")]
mod written_files;

#[test]
#[cfg(not(target_os = "linux"))]
fn tests_of_hosts_and_processes_run_only_on_linux() {
    let _ = titan_prerequisites::require(false, "Linux");
}
