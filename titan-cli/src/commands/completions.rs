//! `titan completions`: prints a shell completion script.

use clap::{Args, CommandFactory};

use super::Cli;
use crate::exit::CliError;
use crate::stdio::print;

/// Generate a shell completion script
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  titan completions bash >> ~/.bash_completion")]
pub(crate) struct CompletionsArgs {
    /// Shell to generate the script for
    shell: clap_complete::Shell,
}

pub(super) fn run(args: &CompletionsArgs) -> Result<u8, CliError> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "titan", &mut script);
    print(script)
}
