//! Titan's command-line interface.

#![forbid(unsafe_code)]

mod background;
mod batch;
mod bug;
mod client;
mod commands;
mod exit;
mod host_options;
mod json;
mod options;
mod output;
mod output_files;
mod progress;
mod signals;
mod snapshot;
mod srun_ranks;
mod tell;

use std::panic;
use std::process::ExitCode;

use clap::Parser;

use commands::Cli;
use exit::Failure;

/// Runs `titan` with the arguments of the current process.
pub fn main() -> ExitCode {
    // Before anything else: an agent has threads, a panic hook and a way to end of its own.
    if commands::agent::is_asked_for() {
        return commands::agent::run();
    }
    bug::watch();
    if let Err(problem) = titan_control::diagnostics::log_to_stderr() {
        return ExitCode::from(report(&Failure::plain(exit::USAGE, problem)));
    }
    let outcome = panic::catch_unwind(|| match commands::is_version_asked_for() {
        true => commands::version(),
        false => Cli::try_parse_from(host_options::join_slurm_options(background::words()))
            .map_err(|error| commands::told_by_parser(&error))
            .and_then(Cli::run),
    });
    let code = match outcome {
        Ok(Ok(code)) => code,
        Ok(Err(failure)) => report(&failure),
        Err(_) => exit::BUG,
    };
    if bug::is_noticed() {
        tell::to_stderr("error: this is a bug in Titan; the lines above show where it occurred");
        return ExitCode::from(exit::BUG);
    }
    exit::end_by_signal(code);
    ExitCode::from(code)
}

fn report(failure: &Failure) -> u8 {
    if let Some(message) = &failure.message {
        tell::to_stderr(message);
    }
    failure.code
}
