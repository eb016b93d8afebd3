//! GNU parallel compatibility: hidden options that Titan accepts, and hints for the features that it does not support.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use clap::builder::NonEmptyStringValueParser;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, value_parser};
use titan_config::text::printable;

use super::args::MapArgs;
use crate::exit::{self, CliError};

/// Options that are accepted but have no effect. Titan always shows progress on a terminal, removes uploaded files and
/// groups output, and it has no citation notice, profiles or other dialects.
const IGNORED_OPTIONS: [&str; 9] = ["bar", "eta", "will-cite", "no-notice", "nn", "gnu", "plain", "cleanup", "group"];

const PERL_HINT: &str = "use a placeholder of --plus, such as {/OLD/NEW}, or use -s and transform {} with sed";

/// Options that rename a placeholder, as tuples of the option name, its alias and the standard placeholder.
const PLACEHOLDER_OPTIONS: [(&str, &str, &str); 6] = [
    ("extensionreplace", "er", "{.}"),
    ("basenamereplace", "bnr", "{/}"),
    ("dirnamereplace", "dnr", "{//}"),
    ("basenameextensionreplace", "bner", "{/.}"),
    ("seqreplace", "seq-replace", "{#}"),
    ("slotreplace", "slot-replace", "{%}"),
];

/// The GNU parallel options that are hidden from the help.
#[derive(Debug)]
pub(crate) struct GnuOptions {
    /// The first unsupported option that is set, and a hint on what to use instead.
    unsupported: Option<(String, &'static str)>,
    /// Pairs of a user-defined placeholder and the standard placeholder that it stands for.
    pub(super) custom_placeholders: Vec<(Vec<u8>, &'static str)>,
}

/// Returns the unsupported options, each with a hint. An option's clap ID is also its name in the error message.
fn unsupported_options() -> [(Arg, &'static str); 13] {
    let flag = |name: &'static str| Arg::new(name).long(name.trim_matches('-')).action(ArgAction::SetTrue);
    let value_option = |name| flag(name).action(ArgAction::Set).value_parser(value_parser!(OsString));
    let literal_hint = "use --recstart or --recend with literal text";
    let stdin_file_hint = "pass /dev/stdin as the file name, or use -s 'cat > FILE; COMMAND FILE'";
    [
        (flag("--round-robin").aliases(["round", "roundrobin"]), "use a larger --block, so that fewer tasks start"),
        (flag("--regexp").alias("regex"), literal_hint),
        (
            flag("--remove-rec-sep").aliases(["rrs", "removerecsep"]),
            "remove the separators in the command, with sed or tr",
        ),
        (flag("--cat"), stdin_file_hint),
        (flag("--fifo"), stdin_file_hint),
        (flag("--tee"), "use --stdin - to pass all of stdin to every task"),
        (flag("--transfer"), "use -i {} to upload each value as an input file"),
        (flag("--tmux"), "use -v to follow the tasks, or --results DIR to save their output"),
        (flag("--ungroup").short('u'), "use --line-buffer to stream output line by line"),
        (flag("--nonall").alias("onall"), "use --each-host to run the command once on every host"),
        (value_option("--rpl"), PERL_HINT),
        (
            flag("--retry-failed"),
            "run: titan resume --retry-failed; or repeat the original command with --resume-failed and --joblog",
        ),
        (
            flag("--semaphore").alias("sem"),
            "use flock(1) on a single machine, or limit concurrency within a batch with -j N or --resource",
        ),
    ]
}

impl Args for GnuOptions {
    fn augment_args(command: Command) -> Command {
        let ignored = IGNORED_OPTIONS.map(|name| Arg::new(name).long(name).action(ArgAction::SetTrue));
        let placeholder_options = PLACEHOLDER_OPTIONS.map(|(name, alias, _)| {
            Arg::new(name).long(name).alias(alias).value_name("STR").value_parser(NonEmptyStringValueParser::new())
        });
        command.args(
            ignored
                .into_iter()
                .chain(placeholder_options)
                .chain(unsupported_options().map(|(arg, _)| arg))
                .map(|arg| arg.hide(true)),
        )
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for GnuOptions {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let hints_by_option = unsupported_options().map(|(arg, hint)| (arg.get_id().to_string(), hint));
        let is_set = |name: &str| matches.value_source(name) == Some(ValueSource::CommandLine);
        let custom_placeholder = |(name, _, standard_placeholder)| {
            Some((matches.get_one::<String>(name)?.clone().into_bytes(), standard_placeholder))
        };
        let custom_placeholders = PLACEHOLDER_OPTIONS.into_iter().filter_map(custom_placeholder).collect();
        Ok(Self { unsupported: hints_by_option.into_iter().find(|(name, _)| is_set(name)), custom_placeholders })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Rejects unsupported options and Perl expressions, with a hint on what to use instead.
pub(super) fn check(args: &MapArgs) -> Result<(), CliError> {
    if let Some((option, hint)) = &args.gnu.unsupported {
        let hint = hint.replace("titan resume", &args.common.storage.command("resume"));
        return Err(CliError::with_hint(exit::USAGE, format!("{option} is not supported"), hint));
    }
    let has_marker = |arg: &OsString, marker: &[u8]| arg.as_bytes().windows(2).any(|pair| pair == marker);
    let mut command_args = args.command_and_sources.iter().chain(&args.values.script);
    match command_args.find(|arg| has_marker(arg, b"{=") && has_marker(arg, b"=}")) {
        Some(arg) => {
            let message =
                format!("Perl expressions ({{= … =}}) are not supported: '{}'", printable(&arg.to_string_lossy()));
            Err(CliError::with_hint(exit::USAGE, message, PERL_HINT))
        }
        None => Ok(()),
    }
}

/// Returns a warning if GNU parallel would interpret an argument that Titan passes to the program unchanged.
pub(super) fn shell_syntax_warning(command: &[OsString]) -> Option<String> {
    let command_args: Vec<&[u8]> = command.iter().map(|arg| arg.as_bytes()).collect();
    let (arg, hint) = find_uninterpreted_syntax(&command_args)?;
    Some(format!("'{}' is passed to the program unchanged; {hint}", printable(&String::from_utf8_lossy(arg))))
}

/// Returns the first argument that looks like Perl or shell syntax, and a hint.
fn find_uninterpreted_syntax<'a>(args: &[&'a [u8]]) -> Option<(&'a [u8], String)> {
    const OPERATORS: [&str; 11] = ["|", "||", "&&", "&", ";", ">", ">>", "<", "2>", "2>&1", ">&2"];
    /// Programs whose arguments are not checked, because they accept shell operators or pass them to a shell.
    const EXEMPT_PROGRAMS: [&str; 10] = ["find", "fd", "expr", "test", "[", "tr", "ssh", "sh", "bash", "eval"];
    let perl_start_index = args.iter().position(|arg| memchr::memmem::find(arg, b"{=").is_some());
    if let Some(start) = perl_start_index.filter(|start| args[*start..].iter().any(|arg| arg.ends_with(b"=}"))) {
        return Some((args[start], format!("Perl expressions are not supported: {PERL_HINT}")));
    }
    let program = args.first()?.rsplit(|byte| *byte == b'/').next()?;
    if EXEMPT_PROGRAMS.iter().any(|name| name.as_bytes() == program) {
        return None;
    }
    // `pair` holds the previous argument, which is at `index`, and the argument to check.
    let is_shell_syntax = |(index, pair): &(usize, &[&[u8]])| {
        let is_option_value = pair[0].starts_with(b"-") && pair[0].len() > 1;
        let arg = pair[1];
        let is_operator = OPERATORS.iter().any(|operator| operator.as_bytes() == arg);
        let may_be_script = [&b"sed"[..], b"awk", b"gawk"].contains(&program) || arg.contains(&b' ');
        // A semicolon at the very end of the command does not separate two commands.
        let is_not_trailing_semicolon = index + 2 < args.len() || !arg.ends_with(b";");
        let has_command_separator = !may_be_script
            && is_not_trailing_semicolon
            && (arg.ends_with(b";") || arg.windows(2).any(|window| window == b"};"));
        let is_redirection = arg.starts_with(b">") && arg.contains(&b'{');
        let is_expansion =
            arg.starts_with(b"$(") || arg.starts_with(b"$PARALLEL_") || (program == b"echo" && is_shell_variable(arg));
        is_expansion || (!is_option_value && (is_operator || has_command_separator || is_redirection))
    };
    let (_, pair) = args.windows(2).enumerate().find(is_shell_syntax)?;
    Some((pair[1], "to have a shell interpret it, use: titan map -s 'SCRIPT'".to_owned()))
}

fn is_shell_variable(arg: &[u8]) -> bool {
    matches!(arg, [b'$', b'{' | b'_' | b'A'..=b'Z' | b'a'..=b'z', ..])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first_suspicious_arg(line: &str) -> Option<String> {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        find_uninterpreted_syntax(&args).map(|(arg, _)| String::from_utf8_lossy(arg).into_owned())
    }

    #[test]
    fn detects_shell_and_perl_syntax() {
        for (line, expected) in [
            ("echo {}; exit {}", "{};"),
            ("echo {= s/a/b/ =}", "{="),
            ("echo {#};cat", "{#};cat"),
            ("cat {} | wc", "|"),
            ("md5sum {} >{}.md5", ">{}.md5"),
            ("echo $HOME", "$HOME"),
        ] {
            assert_eq!(first_suspicious_arg(line).as_deref(), Some(expected), "{line}");
        }
    }

    #[test]
    fn legitimate_arguments_cause_no_warning() {
        for line in ["find {} -exec rm x ;", "cut -d ; -f1", "sed s/a/b/; {}", "tr | ,", "awk $NF {}", "psql {};", ""] {
            assert_eq!(first_suspicious_arg(line), None, "{line}");
        }
    }
}
