//! Options of GNU parallel: those that change nothing here, and those that are refused with titan's way.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use clap::builder::NonEmptyStringValueParser;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, value_parser};
use titan_config::text::printable;

use super::args::MapArgs;
use crate::exit::{self, Failure};
use crate::tell::to_stderr;

/// Options that change nothing: progress is shown on a terminal anyway, there is nothing to be quiet about, files that were sent are removed
/// anyway, and output is never mixed.
const IDLE: [&str; 5] = ["bar", "eta", "will-cite", "cleanup", "group"];

const INSTEAD_OF_PERL: &str = "use a placeholder of --plus, such as {/OLD/NEW}, or use -s and transform {} with sed";

/// Options that choose another text for a placeholder: the long name, the short one, and the usual spelling.
const RENAMING: [(&str, &str, &str); 6] = [
    ("extensionreplace", "er", "{.}"),
    ("basenamereplace", "bnr", "{/}"),
    ("dirnamereplace", "dnr", "{//}"),
    ("basenameextensionreplace", "bner", "{/.}"),
    ("seqreplace", "seq-replace", "{#}"),
    ("slotreplace", "slot-replace", "{%}"),
];

/// The options of GNU parallel that the help does not list.
#[derive(Debug)]
pub(crate) struct GnuOptions {
    /// The first unsupported option that was given, and what to use instead.
    unsupported: Option<(String, &'static str)>,
    pub(super) renamed: Vec<(Vec<u8>, &'static str)>,
}

/// Returns the options that titan doesn't have, with titan's way. The id of each is its name in the refusal.
fn refused() -> [(Arg, &'static str); 13] {
    let flag = |name: &'static str| Arg::new(name).long(name.trim_matches('-')).action(ArgAction::SetTrue);
    let text = |name| flag(name).action(ArgAction::Set).value_parser(value_parser!(OsString));
    let literal = "use --recstart or --recend with literal text";
    let as_file = "pass /dev/stdin as the file name, or use -s 'cat > FILE; COMMAND FILE'";
    [
        (flag("--round-robin").aliases(["round", "roundrobin"]), "use a larger --block, so that fewer tasks start"),
        (flag("--regexp").alias("regex"), literal),
        (
            flag("--remove-rec-sep").aliases(["rrs", "removerecsep"]),
            "remove the separators in the command, with sed or tr",
        ),
        (flag("--cat"), as_file),
        (flag("--fifo"), as_file),
        (flag("--tee"), "use --stdin - to pass all of stdin to every task"),
        (flag("--transfer"), "use -i {} to upload each value as an input file"),
        (flag("--tmux"), "use -v to follow the tasks, or --results DIR to save their output"),
        (flag("--ungroup").short('u'), "use --line-buffer to stream output line by line"),
        (flag("--nonall").alias("onall"), "use --each-host to run the command once on every host"),
        (text("--rpl"), INSTEAD_OF_PERL),
        (
            flag("--retry-failed"),
            "run 'titan resume --retry-failed', or repeat the original command and values: titan map --resume-failed \
             --joblog FILE COMMAND …",
        ),
        (
            flag("--semaphore").alias("sem"),
            "use flock(1) on a single machine, or limit concurrency within a batch with -j N or --resource",
        ),
    ]
}

impl Args for GnuOptions {
    fn augment_args(command: Command) -> Command {
        let idle = IDLE.map(|name| Arg::new(name).long(name).action(ArgAction::SetTrue));
        let renaming = RENAMING.map(|(name, alias, _)| {
            Arg::new(name).long(name).alias(alias).value_name("STR").value_parser(NonEmptyStringValueParser::new())
        });
        command.args(idle.into_iter().chain(renaming).chain(refused().map(|(arg, _)| arg)).map(|arg| arg.hide(true)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for GnuOptions {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let named = refused().map(|(arg, way)| (arg.get_id().to_string(), way));
        let is_given = |name: &str| matches.value_source(name) == Some(ValueSource::CommandLine);
        let chosen = |(name, _, usual)| Some((matches.get_one::<String>(name)?.clone().into_bytes(), usual));
        let renamed = RENAMING.into_iter().filter_map(chosen).collect();
        Ok(Self { unsupported: named.into_iter().find(|(name, _)| is_given(name)), renamed })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Refuses what titan doesn't have, and names titan's way.
pub(super) fn check(args: &MapArgs) -> Result<(), Failure> {
    if let Some((option, way)) = &args.gnu.unsupported {
        return Err(Failure::hinted(exit::USAGE, format!("{option} is not supported"), way));
    }
    let has = |word: &OsString, mark: &[u8]| word.as_bytes().windows(2).any(|pair| pair == mark);
    let mut words = args.words.iter().chain(&args.values.script);
    match words.find(|word| has(word, b"{=") && has(word, b"=}")) {
        Some(word) => {
            let problem =
                format!("Perl expressions ({{= … =}}) are not supported: '{}'", printable(&word.to_string_lossy()));
            Err(Failure::hinted(exit::USAGE, problem, INSTEAD_OF_PERL))
        }
        None => Ok(()),
    }
}

/// Warns of arguments that GNU parallel would interpret, but that Titan passes to the program unchanged.
pub(super) fn warn_of_shell_syntax(command: &[OsString], args: &MapArgs) {
    let words: Vec<&[u8]> = command.iter().map(|word| word.as_bytes()).collect();
    if let Some((word, hint)) = uninterpreted(&words).filter(|_| !args.common.noise.quiet) {
        let word = printable(&String::from_utf8_lossy(word));
        to_stderr(&format!("titan: warning: '{word}' is passed to the program unchanged; {hint}"));
    }
}

/// Returns the first argument that looks like Perl or shell syntax, and a hint.
fn uninterpreted<'w>(words: &[&'w [u8]]) -> Option<(&'w [u8], String)> {
    const OPERATORS: [&str; 11] = ["|", "||", "&&", "&", ";", ">", ">>", "<", "2>", "2>&1", ">&2"];
    /// Programs that take such arguments, or pass them to a shell.
    const INTERPRETERS: [&str; 10] = ["find", "fd", "expr", "test", "[", "tr", "ssh", "sh", "bash", "eval"];
    let perl_start = words.iter().position(|word| memchr::memmem::find(word, b"{=").is_some());
    if let Some(start) = perl_start.filter(|start| words[*start..].iter().any(|word| word.ends_with(b"=}"))) {
        return Some((words[start], format!("Perl expressions are not supported: {INSTEAD_OF_PERL}")));
    }
    let program = words.first()?.rsplit(|byte| *byte == b'/').next()?;
    if INTERPRETERS.iter().any(|name| name.as_bytes() == program) {
        return None;
    }
    let is_shell = |(place, pair): &(usize, &[&[u8]])| {
        let is_option_value = pair[0].starts_with(b"-") && pair[0].len() > 1;
        let word = pair[1];
        let is_operator = OPERATORS.iter().any(|operator| operator.as_bytes() == word);
        let is_script = [&b"sed"[..], b"awk", b"gawk"].contains(&program) || word.contains(&b' ');
        let is_followed = place + 2 < words.len() || !word.ends_with(b";");
        let ends_command = !is_script && is_followed && (word.ends_with(b";") || word.windows(2).any(|it| it == b"};"));
        let redirects = word.starts_with(b">") && word.contains(&b'{');
        let expands =
            word.starts_with(b"$(") || word.starts_with(b"$PARALLEL_") || (program == b"echo" && is_variable(word));
        expands || (!is_option_value && (is_operator || ends_command || redirects))
    };
    let (_, pair) = words.windows(2).enumerate().find(is_shell)?;
    Some((pair[1], "to have a shell interpret it, use: titan map -s 'SCRIPT'".to_owned()))
}

fn is_variable(word: &[u8]) -> bool {
    matches!(word, [b'$', b'{' | b'_' | b'A'..=b'Z' | b'a'..=b'z', ..])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(line: &str) -> Option<String> {
        let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        uninterpreted(&words).map(|(word, _)| String::from_utf8_lossy(word).into_owned())
    }

    #[test]
    fn shell_and_perl_syntax_among_the_arguments_is_found() {
        for (line, word) in [
            ("echo {}; exit {}", "{};"),
            ("echo {= s/a/b/ =}", "{="),
            ("echo {#};cat", "{#};cat"),
            ("cat {} | wc", "|"),
            ("md5sum {} >{}.md5", ">{}.md5"),
            ("echo $HOME", "$HOME"),
        ] {
            assert_eq!(found(line).as_deref(), Some(word), "{line}");
        }
    }

    #[test]
    fn arguments_that_programs_expect_cause_no_warning() {
        for line in ["find {} -exec rm x ;", "cut -d ; -f1", "sed s/a/b/; {}", "tr | ,", "awk $NF {}", "psql {};", ""] {
            assert_eq!(found(line), None, "{line}");
        }
    }
}
