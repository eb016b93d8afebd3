//! Tests of the files that tasks read and write, and of how titan transfers and stores them.

mod files;
mod transfers;

#[cfg(target_os = "linux")]
mod checkpoints;
#[cfg(target_os = "linux")]
mod delivery;
#[cfg(target_os = "linux")]
mod file_model;
#[cfg(target_os = "linux")]
mod file_oracle;
#[cfg(target_os = "linux")]
mod input_copies;
#[cfg(target_os = "linux")]
mod kept_files;
#[cfg(target_os = "linux")]
mod large_outputs;
#[cfg(target_os = "linux")]
mod local_run;
#[cfg(target_os = "linux")]
mod locality;
#[cfg(target_os = "linux")]
mod result_storage;
#[cfg(target_os = "linux")]
mod sync;
