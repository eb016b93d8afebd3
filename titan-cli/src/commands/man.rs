//! `titan man`: prints the man page.

use clap::CommandFactory;

use super::Cli;
use crate::exit::{self, CliError};
use crate::stdio::print;

/// Prints the top-level man page, followed by one page per subcommand.
pub(crate) fn run() -> Result<u8, CliError> {
    let mut command = Cli::command();
    command.build();
    let mut page = Vec::new();
    render(&command, &mut page)?;
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        render(subcommand, &mut page)?;
        for nested_subcommand in subcommand.get_subcommands() {
            render(nested_subcommand, &mut page)?;
        }
    }
    print(page)
}

fn render(command: &clap::Command, page: &mut Vec<u8>) -> Result<(), CliError> {
    let rendered = clap_mangen::Man::new(command.clone()).render(page);
    rendered.map_err(|error| CliError::new(exit::CANNOT_WRITE, error))
}
