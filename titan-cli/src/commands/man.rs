//! `titan man`: prints the man page.

use clap::CommandFactory;

use super::Cli;
use crate::exit::{self, CliError};
use crate::stdio::print;

/// Prints the top-level man page, followed by one page per subcommand.
pub(crate) fn run() -> Result<u8, CliError> {
    let mut command = Cli::command();
    command.build();
    let mut output = Vec::new();
    append_page(&command, &mut output)?;
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        append_page(subcommand, &mut output)?;
        for nested_subcommand in subcommand.get_subcommands() {
            append_page(nested_subcommand, &mut output)?;
        }
    }
    print(output)
}

fn append_page(command: &clap::Command, output: &mut Vec<u8>) -> Result<(), CliError> {
    let result = clap_mangen::Man::new(command.clone()).render(output);
    result.map_err(|error| CliError::new(exit::CANNOT_WRITE, error))
}
