//! Limits `-h` to the most used options of the commands that run a batch. `--help` always shows every option.

use clap::Command;

/// Long names of the options that say where and how a batch runs.
const SHARED_OPTIONS: &[&str] = &["cluster", "hosts", "local", "slurm", "jobs", "retries", "dry-run", "detach"];
/// Long names of the options that say how much is printed.
const OUTPUT_OPTIONS: &[&str] = &["json", "quiet", "verbose"];

/// Commands with a shortened `-h`, and the options that each shows.
const SHORTENED_COMMANDS: [(&str, &[&[&str]]); 4] = [
    // The `after_help` of `map` has a summary of its options instead.
    ("map", &[]),
    ("run", &[SHARED_OPTIONS, OUTPUT_OPTIONS]),
    ("batch", &[SHARED_OPTIONS, OUTPUT_OPTIONS, &["set", "check", "only", "reuse", "fresh"]]),
    ("resume", &[SHARED_OPTIONS, OUTPUT_OPTIONS, &["retry-failed", "timeout", "memory", "inputs", "arg-file"]]),
];

/// Hides from `-h` every option that is not listed for the command in the constants above.
///
/// The subcommands of `run`, one per built-in kernel, inherit the visible options of `run`, and show all of their own
/// options.
pub(super) fn shorten(command: Command) -> Command {
    let Some((name, option_lists)) = SHORTENED_COMMANDS.into_iter().find(|(name, _)| *name == command.get_name())
    else {
        return command;
    };
    let command = command.mut_args(|arg| {
        let is_hidden =
            arg.get_long().is_some_and(|long_name| !option_lists.iter().any(|options| options.contains(&long_name)));
        arg.hide_short_help(is_hidden)
    });
    add_short_help_footer(command, name).mut_subcommands(|kernel| {
        let command_path = format!("{name} {}", kernel.get_name());
        add_short_help_footer(kernel, &command_path)
    })
}

/// Appends a footer that refers to `--help`. The footer appears only in the output of `-h`.
fn add_short_help_footer(command: Command, command_path: &str) -> Command {
    let short_after_help = command.get_after_help().cloned().unwrap_or_default();
    let long_after_help = command.get_after_long_help().unwrap_or(&short_after_help).clone();
    command
        .after_help(format!("{short_after_help}\n\nRun 'titan {command_path} --help' to see all options."))
        .after_long_help(long_after_help)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::commands::Cli;

    fn command(name: &str) -> Command {
        Cli::command().find_subcommand(name).unwrap().clone()
    }

    fn short_help_options(name: &str) -> Vec<String> {
        let command = command(name);
        let visible_args = command.get_arguments().filter(|arg| !arg.is_hide_set() && !arg.is_hide_short_help_set());
        visible_args.filter_map(|arg| arg.get_long().map(str::to_owned)).collect()
    }

    #[test]
    fn every_listed_option_exists() {
        for (name, option_lists) in SHORTENED_COMMANDS {
            let visible_options = short_help_options(name);
            // Not every command has all the shared options.
            let mut own_options = option_lists.iter().filter(|options| **options != SHARED_OPTIONS).copied().flatten();
            assert!(
                own_options.all(|option| visible_options.iter().any(|long_name| long_name == option)),
                "{name}: {visible_options:?}"
            );
        }
    }

    #[test]
    fn short_help_refers_to_long_help_for_hidden_options() {
        for (name, _) in SHORTENED_COMMANDS {
            let short_help = command(name).render_help().to_string();
            let long_help = command(name).render_long_help().to_string();
            let footer = format!("Run 'titan {name} --help' to see all options.");
            assert!(
                short_help.trim_end().ends_with(&footer) && !short_help.contains("--wait-for-hosts <"),
                "{short_help}"
            );
            assert!(!long_help.contains(&footer) && long_help.contains("--wait-for-hosts <"), "{long_help}");
        }
    }
}
