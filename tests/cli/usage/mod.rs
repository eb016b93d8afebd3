//! Tests of the help and the manual, and of the errors, hints and exit codes that explain a mistake.

mod exit_codes;
mod manual;
mod usage_errors;

#[cfg(target_os = "linux")]
mod bad_input;
#[cfg(target_os = "linux")]
mod config_files;
#[cfg(target_os = "linux")]
mod help;
#[cfg(target_os = "linux")]
mod hints;
#[cfg(target_os = "linux")]
mod mistakes;
