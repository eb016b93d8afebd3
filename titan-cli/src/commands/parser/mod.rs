//! Parses a command line with clap, and adds what clap cannot express:
//!
//! - [`scan`] decides whether the argument after an option such as `--local` is its optional value.
//! - [`suggestions`] finds the command or option that the user meant.
//! - [`command_groups`] lists the commands by purpose in `titan --help`.
//! - [`lookup`] finds an option by any of its names.

mod command_groups;
pub(super) mod lookup;
mod scan;
mod suggestions;

use std::ffi::OsString;

use clap::{CommandFactory, FromArgMatches};

use super::Cli;
use scan::ScannedArgs;

/// Parses `args`, which start with the program name.
pub(crate) fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Cli, clap::Error> {
    let mut root = Cli::command();
    let ScannedArgs { args, subcommand_names } = scan::scan(&root, args);
    // Rendering the groups takes time, and they appear only in the top-level help.
    if subcommand_names.is_empty() {
        root = command_groups::add_to_help(root);
    }
    match root.try_get_matches_from_mut(args) {
        Ok(mut matches) => Cli::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut root)),
        Err(error) => {
            let command =
                subcommand_names.iter().fold(&root, |command, name| command.find_subcommand(name).unwrap_or(command));
            Err(suggestions::improve(error, command))
        }
    }
}

#[cfg(test)]
fn split_line(line: &str) -> impl Iterator<Item = OsString> {
    std::iter::once("titan").chain(line.split(' ')).map(OsString::from)
}
