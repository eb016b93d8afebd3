//! Options of GNU parallel: those that change nothing here, and those that are refused with titan's way.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, value_parser};
use titan_config::text::printable;

use super::args::MapArgs;
use crate::exit::{self, Failure};

/// Options that change nothing: progress is shown on a terminal anyway, there is nothing to be quiet about, files that were sent are removed
/// anyway, and output is never mixed.
const IDLE: [&str; 5] = ["bar", "eta", "will-cite", "cleanup", "group"];

/// The first option that was given and that titan doesn't have, with titan's way.
#[derive(Debug)]
pub(crate) struct GnuOptions(Option<(String, &'static str)>);

/// Returns the options that titan doesn't have, with titan's way. The id of each is its name in the refusal.
fn refused() -> [(Arg, &'static str); 16] {
    let flag = |name: &'static str| Arg::new(name).long(name.trim_matches('-')).action(ArgAction::SetTrue);
    let text = |name| flag(name).action(ArgAction::Set).value_parser(value_parser!(OsString));
    let fixed = "pass a fixed number of values per task, such as -n 100";
    [
        (flag("--pipe"), "split the input first: split -l 1000 FILE part. && titan map --stdin {} COMMAND ::: part.*"),
        (
            flag("--pipepart").alias("pipe-part"),
            "split the file first: split -l 1000 FILE part. && titan map -i {} COMMAND ::: part.*",
        ),
        (flag("-X").short('X').long("xargs"), fixed),
        (flag("--transfer"), "use -i {} to upload each value as an input file"),
        (Arg::new("-m").short('m').action(ArgAction::SetTrue), fixed),
        (flag("--tmux"), "use -v to follow the tasks, or --results DIR to save their output"),
        (flag("--ungroup").short('u'), "use --line-buffer to stream output line by line"),
        (flag("--nonall").alias("onall"), "use --each-host to run the command once on every host"),
        (text("-L").short('L').long("max-lines"), fixed),
        (text("--tagstring"), "use --tag to prefix each line with the task's values"),
        (flag("--plus"), "use -s with shell parameter expansion: x={}; echo \"${x%.tar.gz}\""),
        (text("--rpl"), "use -s and transform {} with sh, sed or awk"),
        (text("--trim"), "trim the values before passing them to Titan: sed 's/^ *//; s/ *$//'"),
        (
            flag("--retry-failed"),
            "run 'titan resume --retry-failed', or repeat the original command and values: titan map --resume-failed \
             --joblog FILE COMMAND …",
        ),
        (flag("--files"), "use --results DIR to save each task's output in files"),
        (
            flag("--semaphore").alias("sem"),
            "use flock(1) on a single machine, or limit concurrency within a batch with -j N or --resource",
        ),
    ]
}

impl Args for GnuOptions {
    fn augment_args(command: Command) -> Command {
        let idle = IDLE.map(|name| Arg::new(name).long(name).action(ArgAction::SetTrue));
        command.args(idle.into_iter().chain(refused().map(|(arg, _)| arg)).map(|arg| arg.hide(true)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for GnuOptions {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let named = refused().map(|(arg, way)| (arg.get_id().to_string(), way));
        let is_given = |name: &str| matches.value_source(name) == Some(ValueSource::CommandLine);
        Ok(Self(named.into_iter().find(|(name, _)| is_given(name))))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Refuses what titan doesn't have, and names titan's way.
pub(super) fn check(args: &MapArgs) -> Result<(), Failure> {
    if let GnuOptions(Some((option, way))) = &args.gnu {
        return Err(Failure::hinted(exit::USAGE, format!("{option} is not supported"), way));
    }
    let has = |word: &OsString, mark: &[u8]| word.as_bytes().windows(2).any(|pair| pair == mark);
    let mut words = args.words.iter().chain(&args.values.script);
    match words.find(|word| has(word, b"{=") && has(word, b"=}")) {
        Some(word) => {
            let problem =
                format!("Perl expressions ({{= … =}}) are not supported: '{}'", printable(&word.to_string_lossy()));
            Err(Failure::hinted(exit::USAGE, problem, "use -s and transform {} with sh, sed or awk"))
        }
        None => Ok(()),
    }
}
