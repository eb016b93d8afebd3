//! Lists the commands by purpose in `titan --help`. Clap itself supports only one heading for all commands.

use std::fmt::Write as _;

use clap::Command;

use crate::commands::MAX_HELP_WIDTH;

/// Each heading and its commands, in the order of the help.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Run a batch", &["map", "batch", "run", "resume"]),
    ("Inspect batches and results", &["batches", "status", "tasks", "logs", "export", "report", "fetch"]),
    ("Control a running batch", &["cancel", "retry", "add", "pause", "unpause", "host", "detach", "attach"]),
    ("Set up and maintain hosts", &["init", "hosts", "clean"]),
    ("Tools", &["explore", "bench"]),
    ("Help and shell integration", &["help", "man", "completions"]),
];

/// Replaces the list of commands in the help of `root` with [`GROUPS`].
pub(super) fn add_to_help(root: Command) -> Command {
    // Building adds the `help` command.
    let mut built_root = root.clone();
    built_root.build();
    let name_width = GROUPS.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or(0);
    let style = root.get_styles().get_header();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in GROUPS {
        // Clap styles and wraps each group as the list of a temporary command. Padded names align the groups.
        let entries = names.iter().filter_map(|name| {
            let about = built_root.find_subcommand(name)?.get_about()?.clone();
            Some(Command::new(format!("{name:name_width$}")).about(about))
        });
        let group = Command::new("group").subcommands(entries).disable_help_subcommand(true);
        let list = group.max_term_width(MAX_HELP_WIDTH).help_template("{subcommands}").render_help();
        let _ = writeln!(template, "{style}{heading}:{style:#}\n{}", list.ansi());
    }
    let _ = write!(template, "{style}Options:{style:#}\n{{options}}");
    root.help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::commands::Cli;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let mut root = Cli::command();
        root.build();
        let mut commands: Vec<_> =
            root.get_subcommands().filter(|command| !command.is_hide_set()).map(Command::get_name).collect();
        let mut grouped: Vec<_> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, commands);
    }
}
