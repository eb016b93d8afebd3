//! Limits `-h` to the most used options of the commands that run a batch. `--help` always shows every option.

use clap::Command;

/// Long names of the shared options that `-h` shows in every command listed in [`SHORTENED`].
const SHARED: &[&str] = &["cluster", "hosts", "local", "slurm", "jobs", "retries", "dry-run", "detach"];

/// Commands with a shortened `-h`, and the options that each shows in addition to [`SHARED`].
const SHORTENED: [(&str, &[&str]); 4] = [
    (
        "map",
        &[
            "script",
            "sync",
            "venv",
            "gpus",
            "input",
            "output",
            "base",
            "workdir",
            "env",
            "timeout",
            "keep-order",
            "tag",
        ],
    ),
    ("run", &["json", "quiet", "verbose"]),
    ("batch", &["check", "only", "reuse", "fresh", "json", "quiet", "verbose"]),
    ("resume", &["retry-failed", "inputs", "arg-file", "json", "quiet", "verbose"]),
];

/// Hides all other options of a command from `-h`. Kernels inherit the shared options of `run`, and show all of their own.
pub(super) fn shorten(command: Command) -> Command {
    let Some((name, own)) = SHORTENED.into_iter().find(|(name, _)| *name == command.get_name()) else {
        return command;
    };
    let command = command.mut_args(|arg| {
        let is_hidden = arg.get_long().is_some_and(|long| !SHARED.contains(&long) && !own.contains(&long));
        arg.hide_short_help(is_hidden)
    });
    point_to_long_help(command, name).mut_subcommands(|kernel| {
        let path = format!("{name} {}", kernel.get_name());
        point_to_long_help(kernel, &path)
    })
}

/// Ends `-h`, but not `--help`, with a line that says where the other options are.
fn point_to_long_help(command: Command, path: &str) -> Command {
    let short = command.get_after_help().cloned().unwrap_or_default();
    let long = command.get_after_long_help().unwrap_or(&short).clone();
    command.after_help(format!("{short}\n\nRun 'titan {path} --help' to see all options.")).after_long_help(long)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::commands::Cli;

    fn command(name: &str) -> Command {
        Cli::command().find_subcommand(name).unwrap().clone()
    }

    fn shown(name: &str) -> Vec<String> {
        let command = command(name);
        let shown = command.get_arguments().filter(|arg| !arg.is_hide_set() && !arg.is_hide_short_help_set());
        shown.filter_map(|arg| arg.get_long().map(str::to_owned)).collect()
    }

    #[test]
    fn map_shows_twenty_options() {
        assert_eq!(shown("map").len(), 20, "{:?}", shown("map"));
    }

    #[test]
    fn every_listed_option_exists() {
        for (name, own) in SHORTENED {
            let shown = shown(name);
            assert!(own.iter().all(|option| shown.iter().any(|long| long == option)), "{name}: {shown:?}");
        }
    }

    #[test]
    fn short_help_points_to_long_help_which_has_the_hidden_options() {
        for (name, _) in SHORTENED {
            let short = command(name).render_help().to_string();
            let long = command(name).render_long_help().to_string();
            let pointer = format!("Run 'titan {name} --help' to see all options.");
            assert!(short.trim_end().ends_with(&pointer) && !short.contains("--wait-for-hosts <"), "{short}");
            assert!(!long.contains(&pointer) && long.contains("--wait-for-hosts <"), "{long}");
        }
    }
}
