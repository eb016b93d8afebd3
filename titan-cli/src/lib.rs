//! Titan's command-line interface.

#![forbid(unsafe_code)]

mod background;
mod batch;
mod commands;
mod exit;
mod host_options;
mod options;
mod output;
mod panic_hook;
mod progress;
mod signals;
mod srun_ranks;
mod stdio;

use std::panic;
use std::process::ExitCode;

use titan_lifecycle::agent;

use commands::Cli;
use exit::CliError;

/// Runs `titan` with the arguments of the current process.
pub fn main() -> ExitCode {
    // Check for agent mode first, because an agent sets up its own threads, panic hook and exit handling.
    if let Some(agent_args) = agent::agent_args() {
        return agent::run(&agent_args).unwrap_or_else(titan_agent::main);
    }
    panic_hook::install();
    if let Err(error) = titan_control::diagnostics::log_to_stderr() {
        return ExitCode::from(report_error(&CliError::new(exit::USAGE, error)));
    }
    let result = panic::catch_unwind(|| {
        if commands::is_version_requested() {
            commands::print_version()
        } else {
            commands::parser::parse(background::user_args())
                .map_err(|error| commands::print_clap_error(&error))
                .and_then(Cli::run)
        }
    });
    let code = match result {
        Ok(Ok(code)) => code,
        Ok(Err(error)) => report_error(&error),
        Err(_) => exit::BUG,
    };
    titan_launch::close_logins();
    if panic_hook::has_panicked() {
        stdio::print_stderr("error: this is a bug in Titan; the lines above show where it occurred");
        return ExitCode::from(exit::BUG);
    }
    exit::reraise_signal(code);
    ExitCode::from(code)
}

/// Prints an error to stderr, and returns its exit code.
fn report_error(error: &CliError) -> u8 {
    if let Some(text) = error.render() {
        stdio::print_stderr(&text);
    }
    error.code
}
