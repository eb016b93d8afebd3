//! Scans a command line before clap parses it, to attach optional values to their options.
//!
//! Clap takes an optional value either from any next argument, even a command as in `--local wc`, or only after `=`.
//! Titan's options require the `=`, and the scan inserts it if the next argument looks like a value of the option.

use std::ffi::OsString;

use clap::{Arg, Command};

use super::lookup::{find_long, find_short, requires_value};
use crate::host_options::{is_agent_count, is_srun_options};
use crate::options::is_progress_mode;

/// Returns `true` if an argument that follows an option is its value.
type ValuePredicate = fn(&str) -> bool;

/// The options whose value is optional.
const OPTIONAL_VALUES: [(&str, ValuePredicate); 4] = [
    ("--progress", is_progress_mode),
    ("--local", is_agent_count),
    ("--slurm", is_srun_options),
    // A path may just as well be the command.
    ("--venv", |_| false),
];

pub(super) struct ScannedArgs {
    /// The arguments, with `--local 2` rewritten as `--local=2`.
    pub(super) args: Vec<OsString>,
    /// The subcommands that the arguments select, such as `run` and `mandelbrot`.
    pub(super) subcommand_names: Vec<String>,
}

/// Scans `args`, which start with the program name. The arguments of the user's own command are left unchanged.
pub(super) fn scan(root: &Command, args: impl IntoIterator<Item = OsString>) -> ScannedArgs {
    let mut remaining = args.into_iter().peekable();
    let mut args: Vec<OsString> = remaining.next().into_iter().collect();
    let mut subcommand_names = Vec::new();
    let mut command = root;
    // Clap has not copied the global options to the subcommands yet, so collect them along the way.
    let mut options: Vec<&Arg> = root.get_arguments().collect();
    while let Some(arg) = remaining.next() {
        let text = arg.to_string_lossy().into_owned();
        args.push(arg);
        if let Some((_, is_value)) = OPTIONAL_VALUES.iter().find(|(name, _)| *name == text)
            && let Some(value) = remaining.next_if(|next| is_value(&next.to_string_lossy()))
        {
            args.last_mut().expect("the option was just pushed").extend(["=".into(), value]);
        } else if text.starts_with('-') && text != "-" {
            // The scan ends at `--`, and at an unknown option, which clap will report.
            let Some(needs_value) = needs_next_arg(&options, &text) else { break };
            args.extend(remaining.next_if(|_| needs_value));
        } else if let Some(subcommand) = command.find_subcommand(&text) {
            command = subcommand;
            options.retain(|option| option.is_global_set());
            options.extend(command.get_arguments());
            subcommand_names.push(text);
        } else if command.has_subcommands() || command.get_arguments().any(Arg::is_trailing_var_arg_set) {
            break;
        }
    }
    args.extend(remaining);
    ScannedArgs { args, subcommand_names }
}

/// Returns whether the argument after `text` is the value of an option in `text`, or `None` if an option is unknown.
fn needs_next_arg(options: &[&Arg], text: &str) -> Option<bool> {
    if let Some(long) = text.strip_prefix("--") {
        let (name, value) = long.split_once('=').map_or((long, None), |(name, value)| (name, Some(value)));
        return Some(requires_value(find_long(options, name)?) && value.is_none());
    }
    let mut letters = text.chars().skip(1);
    while let Some(letter) = letters.next() {
        if requires_value(find_short(options, letter)?) {
            return Some(letters.next().is_none());
        }
    }
    Some(false)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::super::{parse, split_line};
    use super::*;
    use crate::commands::Cli;

    fn scanned(line: &str) -> String {
        scan(&Cli::command(), split_line(line)).args[1..].join(" ".as_ref()).into_string().unwrap()
    }

    #[test]
    fn local_takes_only_a_number_in_every_command() {
        for (line, expected) in [
            ("map --local wc -l", None),
            ("map --local 7z t", None),
            ("map --local 2 wc", Some(2)),
            ("map --local=2 wc", Some(2)),
            ("--no-prompt map -kP 4 -N2 --wd . --lease=1h --slurm --local 2 wc", Some(2)),
            ("batch --local jobs.toml", None),
            ("batch jobs.toml --local 3", Some(3)),
            ("run --local mandelbrot", None),
            ("run --local 2 mandelbrot", Some(2)),
            ("run mandelbrot --center -1,0 -o a.png --local 2", Some(2)),
            ("resume --local k3f9", None),
            ("resume --local 2 k3f9", Some(2)),
        ] {
            let command = parse(split_line(line)).unwrap().command.unwrap();
            assert_eq!(command.host_options().unwrap().local, Some(expected), "{line}");
        }
    }

    #[test]
    fn slurm_takes_only_srun_options() {
        assert_eq!(scanned("map --slurm --mem=9G x"), "map --slurm=--mem=9G x");
        assert_eq!(scanned("map --slurm -c2 x"), "map --slurm=-c2 x");
        let args = ["titan", "map", "--slurm", "-p batch -N 4"].map(OsString::from);
        assert_eq!(scan(&Cli::command(), args).args, ["titan", "map", "--slurm=-p batch -N 4"]);
        for line in ["map --slurm -s x", "map --slurm=-N4 -k x", "map --slurm a\tb x", "map --slurm --gpus 1"] {
            assert_eq!(scanned(line), line);
        }
    }

    #[test]
    fn commands_and_values_are_left_unchanged() {
        for line in [
            "map ./train --local 2 --slurm -p ::: a",
            "map -s echo ::: --local 2",
            "map -- --local 2",
            "map --pipe --recend --local 2",
        ] {
            assert_eq!(scanned(line), line);
        }
    }

    #[test]
    fn every_optional_value_has_a_predicate() {
        let mut root = Cli::command();
        root.build();
        let mut commands = vec![&root];
        while let Some(command) = commands.pop() {
            commands.extend(command.get_subcommands());
            for option in command.get_opts().filter(|option| !requires_value(option)) {
                let name = format!("--{}", option.get_long().unwrap());
                let has_predicate = OPTIONAL_VALUES.iter().any(|(listed_name, _)| *listed_name == name);
                assert!(has_predicate && option.is_require_equals_set(), "{} {name}", command.get_name());
            }
        }
    }
}
