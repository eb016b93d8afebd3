//! Suggests a replacement for an unknown command or option.
//!
//! Clap's similarity measure favors names that share letters, so it answers `mpa` with `man`, and knows no synonyms.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command};
use titan_config::suggest::closest_match;

/// Titan's names, each with the words that other tools use for it, separated by spaces. If a word appears twice, the
/// first name that the command has is suggested.
type Synonyms = [(&'static str, &'static str)];

const COMMAND_SYNONYMS: &Synonyms = &[
    ("map", "exec parallel xargs"),
    ("batch", "submit sbatch apply start"),
    ("batches", "ls list ps jobs queue squeue history"),
    ("status", "show info inspect describe top watch progress"),
    ("logs", "log tail cat output events"),
    ("cancel", "kill stop abort scancel"),
    ("resume", "continue restart"),
    ("retry", "rerun"),
    ("pause", "suspend hold"),
    ("attach", "wait"),
    ("fetch", "download pull get"),
    ("clean", "rm remove delete prune gc"),
    ("hosts", "nodes workers ping sinfo"),
    ("drain", "rm remove delete cordon"),
];

const OPTION_SYNONYMS: &Synonyms = &[
    ("retries", "retry tries attempts max-retries"),
    ("retry-failed", "retry retries failed rerun"),
    ("jobs", "parallel threads workers concurrency"),
    ("hosts", "nodes servers"),
    ("memory", "mem"),
    ("timeout", "time time-limit"),
    ("workdir", "cwd chdir"),
    ("detach", "background"),
    ("follow", "watch tail"),
    ("quiet", "silent"),
    ("to", "width"),
    ("width", "to"),
];

/// Minimum length of a word that is taken for an abbreviation.
const MIN_PREFIX_CHARS: usize = 3;

/// Replaces clap's suggestion in `error` if there is a better one. `command` is the subcommand that failed to parse.
pub(super) fn improve(mut error: clap::Error, command: &Command) -> clap::Error {
    let unknown = error.get(ContextKind::InvalidSubcommand).or_else(|| error.get(ContextKind::InvalidArg));
    let Some(ContextValue::String(unknown)) = unknown.cloned() else { return error };
    match (error.kind(), unknown.strip_prefix("--")) {
        (ErrorKind::InvalidSubcommand, _) => {
            let subcommands = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
            let names: Vec<_> = subcommands.map(Command::get_name).collect();
            if let Some(name) = suggest(&unknown, &names, COMMAND_SYNONYMS) {
                error.insert(ContextKind::SuggestedSubcommand, ContextValue::String(name.to_owned()));
            }
        }
        (ErrorKind::UnknownArgument, Some(word)) => {
            let options = command.get_arguments().filter(|option| !option.is_hide_set());
            let names: Vec<_> = options.filter_map(Arg::get_long).collect();
            if let Some(name) = suggest(word, &names, OPTION_SYNONYMS) {
                error.insert(ContextKind::SuggestedArg, ContextValue::String(format!("--{name}")));
                // The usage line contains clap's own suggestion, and the other tip is to pass the option as a value.
                error.remove(ContextKind::Usage);
                error.remove(ContextKind::Suggested);
            }
        }
        _ => {}
    }
    error
}

/// Returns the name of which `word` is a synonym, an abbreviation or a misspelling, in that order of preference.
fn suggest<'a>(word: &str, names: &[&'a str], synonyms: &Synonyms) -> Option<&'a str> {
    let mut meanings = synonyms.iter().filter(|(_, words)| words.split(' ').any(|synonym| synonym == word));
    let completions = names.iter().copied().filter(|name| word.len() >= MIN_PREFIX_CHARS && name.starts_with(word));
    meanings
        .find_map(|(meaning, _)| names.iter().copied().find(|name| name == meaning))
        .or_else(|| completions.min_by_key(|name| name.len()))
        .or_else(|| closest_match(word, names.iter().copied()))
        // After `--`, clap rejects even a name that exists.
        .filter(|name| *name != word)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::super::{parse, split_line};
    use super::*;
    use crate::commands::Cli;

    #[test]
    fn near_misses_get_exactly_one_suggestion() {
        for (line, expected) in [
            ("mpa echo", "map"),
            ("ls", "batches"),
            ("ps", "batches"),
            ("kill k3f9", "cancel"),
            ("log", "logs"),
            ("show", "status"),
            ("stat", "status"),
            ("rm", "clean"),
            ("help mpa", "map"),
            ("host rm k3f9 a", "drain"),
            ("map --retry 3 echo", "--retries"),
            ("map --retry=3 echo", "--retries"),
            ("map --dry echo", "--dry-run"),
            ("map --mem 1G echo", "--memory"),
            ("map --host a echo", "--hosts"),
            ("batch jobs.toml --retry 3", "--retries"),
            ("run mandelbrot --retry 3", "--retries"),
            ("run zoom --width 0.1", "--to"),
            ("run mandelbrot --to 0.1", "--width"),
            ("resume --retry", "--retry-failed"),
            ("status --watch", "--follow"),
        ] {
            let message = parse(split_line(line)).unwrap_err().to_string();
            let tips: Vec<_> = message.lines().filter(|line| line.contains("tip:")).collect();
            assert!(matches!(tips[..], [tip] if tip.ends_with(&format!("exists: '{expected}'"))), "{line}: {message}");
        }
    }

    #[test]
    fn unrelated_words_get_no_suggestion() {
        for line in ["frobnicate", "status --threads", "--local map"] {
            let message = parse(split_line(line)).unwrap_err().to_string();
            assert!(!message.contains("similar"), "{line}: {message}");
        }
    }

    #[test]
    fn every_synonym_refers_to_an_existing_name() {
        let root = Cli::command();
        let commands: Vec<_> =
            root.get_subcommands().flat_map(|command| command.get_subcommands().chain([command])).collect();
        for (name, _) in COMMAND_SYNONYMS {
            assert!(commands.iter().any(|command| command.get_name() == *name), "{name}");
        }
        for (name, _) in OPTION_SYNONYMS {
            let mut options = commands.iter().flat_map(|command| command.get_arguments());
            assert!(options.any(|option| option.get_long() == Some(name)), "--{name}");
        }
    }
}
