//! End-to-end tests that run the titan executable on the local machine, without a network.

mod add;
mod batch_file;
mod export_columns;
mod files;
mod image_formats;
mod joblog;
mod mandelbrot_render;
mod manual;
mod many_jobs;
mod many_values;
mod map;
mod released_batch;
mod released_format_1;
mod released_format_2;
mod released_format_3;
mod resume;
mod resume_values;
mod retries;
mod reuse;
mod tables;
mod usage_errors;
mod weather;
mod zoom;

// These tests require Linux: they use /proc, namespaces or Linux-specific tools, or simulate remote hosts with local
// shells.
#[cfg(target_os = "linux")]
mod absences;
#[cfg(target_os = "linux")]
mod agreement;
#[cfg(target_os = "linux")]
mod bad_hosts;
#[cfg(target_os = "linux")]
mod bad_input;
#[cfg(target_os = "linux")]
mod batch_commands;
#[cfg(target_os = "linux")]
mod checkpoints;
#[cfg(target_os = "linux")]
mod cluster;
#[cfg(target_os = "linux")]
mod conda;
#[cfg(target_os = "linux")]
mod config_files;
#[cfg(target_os = "linux")]
mod control;
#[cfg(target_os = "linux")]
mod default_batch;
#[cfg(target_os = "linux")]
mod deleting;
#[cfg(target_os = "linux")]
mod delivery;
#[cfg(target_os = "linux")]
mod detach;
#[cfg(target_os = "linux")]
mod diagnostics;
#[cfg(target_os = "linux")]
mod displays;
#[cfg(target_os = "linux")]
mod examples;
#[cfg(target_os = "linux")]
mod executor;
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
mod full_host_disk;
#[cfg(target_os = "linux")]
mod gnu_parallel;
#[cfg(target_os = "linux")]
mod gpus;
#[cfg(target_os = "linux")]
mod handover;
#[cfg(target_os = "linux")]
mod help;
#[cfg(target_os = "linux")]
mod hints;
#[cfg(target_os = "linux")]
mod interruptions;
#[cfg(target_os = "linux")]
mod json;
#[cfg(target_os = "linux")]
mod kept_files;
#[cfg(target_os = "linux")]
mod live_page;
#[cfg(target_os = "linux")]
mod locality;
#[cfg(target_os = "linux")]
mod manager_changes;
#[cfg(target_os = "linux")]
mod map_options;
#[cfg(target_os = "linux")]
mod memory;
#[cfg(target_os = "linux")]
mod mistakes;
#[cfg(target_os = "linux")]
mod output;
#[cfg(target_os = "linux")]
mod persistent;
#[cfg(target_os = "linux")]
mod pipeline_oracle;
#[cfg(target_os = "linux")]
mod pipelines;
#[cfg(target_os = "linux")]
mod process_environment;
#[cfg(target_os = "linux")]
mod progress;
#[cfg(target_os = "linux")]
mod reading;
#[cfg(target_os = "linux")]
mod recovery;
#[cfg(target_os = "linux")]
mod released_format_4;
#[cfg(target_os = "linux")]
mod released_format_5;
#[cfg(target_os = "linux")]
mod report;
#[cfg(target_os = "linux")]
mod requests;
#[cfg(target_os = "linux")]
mod resource_limits;
#[cfg(target_os = "linux")]
mod result_storage;
#[cfg(target_os = "linux")]
mod resume_settings;
#[cfg(target_os = "linux")]
mod rolling_update;
#[cfg(target_os = "linux")]
mod row_limits;
#[cfg(target_os = "linux")]
mod scripts;
#[cfg(target_os = "linux")]
mod security;
#[cfg(target_os = "linux")]
mod services;
#[cfg(target_os = "linux")]
mod signals;
#[cfg(target_os = "linux")]
mod sleep_inhibitor;
#[cfg(target_os = "linux")]
mod split;
#[cfg(target_os = "linux")]
mod sync;
#[cfg(target_os = "linux")]
mod task_programs;
#[cfg(target_os = "linux")]
mod tasks;
#[cfg(target_os = "linux")]
mod thread_failures;
mod transfers;
#[cfg(target_os = "linux")]
mod unresponsive_hosts;
#[cfg(target_os = "linux")]
mod untrusted_hosts;
mod venv;

/// Makes it visible in the test results that the Linux-only modules above were skipped.
#[test]
#[cfg(not(target_os = "linux"))]
fn host_and_process_tests_require_linux() {
    let _ = titan_prerequisites::require(false, "Linux");
}
