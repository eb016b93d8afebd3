//! Titan's command-line interface.

#![forbid(unsafe_code)]

mod background;
mod batch;
mod bug;
mod commands;
mod exit;
mod host_options;
mod options;
mod output;
mod progress;
mod signals;
mod srun_ranks;
mod tell;

use std::panic;
use std::process::ExitCode;

use clap::Parser;
use titan_lifecycle::agent;

use commands::Cli;
use exit::Failure;

/// Runs `titan` with the arguments of the current process.
pub fn main() -> ExitCode {
    // Before anything else: an agent has threads, a panic hook and a way to end of its own.
    if let Some(arguments) = agent::arguments() {
        return agent::run(&arguments).unwrap_or_else(titan_agent::main);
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
    if let Some(text) = failure.text() {
        tell::to_stderr(&text);
    }
    failure.code
}
