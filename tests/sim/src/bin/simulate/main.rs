//! Runs seeded simulations of Titan.

#[cfg(target_os = "linux")]
mod cli;
#[cfg(target_os = "linux")]
mod entropy;
#[cfg(target_os = "linux")]
mod runner;
#[cfg(target_os = "linux")]
mod syscalls;

use std::process::ExitCode;

#[cfg(target_os = "linux")]
fn main() -> ExitCode {
    cli::run()
}

#[cfg(not(target_os = "linux"))]
fn main() -> ExitCode {
    eprintln!("error: the simulation runs host daemons, which need Linux");
    ExitCode::FAILURE
}
