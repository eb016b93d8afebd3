//! Tests of how a task runs: its program, environment, resources and retries, and persistent workers.

mod retries;
mod venv;

#[cfg(target_os = "linux")]
mod conda;
#[cfg(target_os = "linux")]
mod executor;
#[cfg(target_os = "linux")]
mod gpus;
#[cfg(target_os = "linux")]
mod persistent;
#[cfg(target_os = "linux")]
mod process_environment;
#[cfg(target_os = "linux")]
mod row_limits;
#[cfg(target_os = "linux")]
mod scripts;
#[cfg(target_os = "linux")]
mod task_programs;
