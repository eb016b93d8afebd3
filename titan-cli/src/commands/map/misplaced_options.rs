//! Detects Titan's options among the values, as in `titan map rm ::: a b --dry-run`, where they have no effect.

use clap::{Arg, Args, Command, CommandFactory};
use titan_config::text::shorten;
use titan_spec::batch::{ListSource, ListSourceKind};

use crate::commands::Cli;
use crate::commands::parser::lookup::{find_long, find_short, requires_value};
use crate::exit::{self, CliError};
use crate::host_options::HostOptions;

const HINT: &str =
    "move the option before the command; to pass it as a value, put --no-option-check before the command";

/// Fails if a value in `sources` is a long option of `titan map`.
///
/// Every program has short options, so one of those causes only a warning, unless ignoring it would run tasks that the
/// user wants to prevent, or run them on the wrong hosts.
pub(super) fn check(sources: &[ListSource]) -> Result<Option<String>, CliError> {
    let suspects: Vec<Suspect> = sources.iter().flat_map(find_suspects).collect();
    // Building the parser again takes time, and few values start with a dash.
    if suspects.is_empty() {
        return Ok(None);
    }
    let mut root = Cli::command();
    root.build();
    let options: Vec<&Arg> = root.find_subcommand("map").into_iter().flat_map(Command::get_arguments).collect();
    let host_options = HostOptions::augment_args(Command::new("hosts"));
    let is_critical = |option: &Arg| match option.get_id().as_str() {
        "dry_run" | "help" => true,
        "jobs" => false,
        id => host_options.get_arguments().any(|host_option| host_option.get_id() == id),
    };
    let mut warning = None;
    for suspect in &suspects {
        let matched_options = suspect.find_options(&options, is_critical);
        let value = shorten(&suspect.text);
        let is_long_option = suspect.text.starts_with("--") && !matched_options.is_empty();
        if is_long_option || matched_options.iter().copied().any(is_critical) {
            let message = format!("'{value}' is an option of Titan, but at this position it would be a value");
            return Err(CliError::with_hint(exit::USAGE, message, HINT));
        }
        if !matched_options.is_empty() {
            warning.get_or_insert_with(|| format!("'{value}' is used as a value, not as Titan's option; {HINT}"));
        }
    }
    Ok(warning)
}

/// A value or file name that starts with a dash.
struct Suspect {
    text: String,
}

fn find_suspects(source: &ListSource) -> Vec<Suspect> {
    let args: Vec<&[u8]> = match &source.kind {
        // A source such as `::: -O2 --verbose` is a list of options for the command.
        ListSourceKind::Values(values) if values.iter().all(|value| is_option_or_empty(value)) => {
            return Vec::new();
        }
        ListSourceKind::Values(values) => values.iter().map(Vec::as_slice).collect(),
        ListSourceKind::File(path) => vec![path.as_os_str().as_encoded_bytes()],
        _ => return Vec::new(),
    };
    // Negative numbers are ordinary values, even though `-0` is an option.
    let args = args.into_iter().filter(|arg| matches!(arg, [b'-', b'-' | b'a'..=b'z' | b'A'..=b'Z', ..]));
    args.map(|arg| Suspect { text: String::from_utf8_lossy(arg).into_owned() }).collect()
}

fn is_option_or_empty(value: &[u8]) -> bool {
    let is_negative_number = matches!(value, [b'-', b'0'..=b'9' | b'.', ..]);
    value.is_empty() || (value.starts_with(b"-") && !is_negative_number)
}

impl Suspect {
    /// Returns the options that the user probably meant, of which `-kv` has two.
    fn find_options<'a>(&self, options: &[&'a Arg], is_critical: impl Fn(&Arg) -> bool) -> Vec<&'a Arg> {
        if let Some(long) = self.text.strip_prefix("--") {
            return Vec::from_iter(find_long(options, long.split_once('=').map_or(long, |(name, _)| name)));
        }
        let mut matched_options = Vec::new();
        let mut letters = self.text.chars().skip(1);
        while let Some(letter) = letters.next() {
            let Some(option) = find_short(options, letter) else { return Vec::new() };
            matched_options.push(option);
            if requires_value(option) {
                // Words such as `-inf` and `-std=c99` only happen to start with the letter of an option.
                let is_word = letters.next().is_some_and(|next| !next.is_ascii_digit()) && !is_critical(option);
                return if is_word { Vec::new() } else { matched_options };
            }
        }
        matched_options
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::super::sources::split_command;
    use super::*;

    fn check_line(line: &str) -> Result<Option<String>, CliError> {
        let args: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        check(&split_command(&args, ":::".as_ref(), None).1)
    }

    #[test]
    fn long_options_help_and_host_selection_are_rejected() {
        for line in [
            "::: a b --dry-run",
            "::: a --dryrun",
            "::: 1 2 --retries 3",
            "::: -1 -2 --keep-order",
            "::: --retries 3",
            ":::: list --json",
            "::: a --json --help",
            "::: a -h",
            "::: a :::+ b --hosts=x",
            "::: a -S x",
            "::: a -kSx",
            ":::: list --local",
            "::::+ list -h",
            "::: a --slurm",
            "::: a --slf file",
            "::: a --cluster c.toml",
            "::: a --kubernetes=image",
        ] {
            assert!(check_line(line).is_err(), "{line}");
        }
    }

    #[test]
    fn other_short_options_cause_a_warning() {
        for value in ["-k", "-vv", "-j", "-j4", "-kP8"] {
            let warning = check_line(&format!("::: a {value}")).unwrap().unwrap_or_default();
            assert!(warning.starts_with(&format!("'{value}' is used as a value")), "{value}: {warning}");
        }
    }

    #[test]
    fn sweeps_over_options_and_numbers_are_accepted() {
        for line in [
            "rm --dry-run -h ::: a",
            "::: a.c ::: -O2 -v -S -h",
            ":::  -v",
            "::: --foo --bar",
            "::: --help --json --dry-run",
            "::: none -O2 -std=c99 -march=native -Iinclude --fast",
            "::: 1 -1 -0 -0.5 -inf - --",
            ":::: -",
        ] {
            assert_eq!(check_line(line).unwrap(), None, "{line}");
        }
    }
}
