//! Tests of controlling, interrupting, resuming, detaching and deleting a batch, also one from an earlier release.

mod released_batch;
mod released_format_1;
mod released_format_2;
mod released_format_3;
mod resume;
mod resume_values;

#[cfg(target_os = "linux")]
mod batch_commands;
#[cfg(target_os = "linux")]
mod control;
#[cfg(target_os = "linux")]
mod deleting;
#[cfg(target_os = "linux")]
mod detach;
#[cfg(target_os = "linux")]
mod failover;
#[cfg(target_os = "linux")]
mod handover;
#[cfg(target_os = "linux")]
mod interruptions;
#[cfg(target_os = "linux")]
mod manager_changes;
#[cfg(target_os = "linux")]
mod recovery;
#[cfg(target_os = "linux")]
mod released_daemons;
#[cfg(target_os = "linux")]
mod released_format_4;
#[cfg(target_os = "linux")]
mod released_format_5;
#[cfg(target_os = "linux")]
mod released_format_6;
#[cfg(target_os = "linux")]
mod requests;
#[cfg(target_os = "linux")]
mod resume_settings;
#[cfg(target_os = "linux")]
mod signals;
