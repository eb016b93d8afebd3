//! Turns the command, or the script, and its options into a job.

use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rustix::fs::FileType;
use titan_config::Error;
use titan_config::pattern::language::{Language, NoSuchValue};
use titan_config::pattern::{Hole, Part, Pattern, ShellLine, Which};
use titan_config::text::printable;
use titan_manager::Request;
use titan_spec::batch::builder::{JobError, JobOption, JobProblem};
use titan_spec::batch::job::Variable;
use titan_spec::batch::{Batch, FrontEnd, InputSpec, Job, JobBuilder, Run, Stdin, Workdir};
use titan_spec::glob::Exclude;
use titan_spec::paths::Input;

use super::args::{MapArgs, ValueOptions};
use super::checks;
use crate::exit::{self, Failure};

/// Makes the job of a command, without its values. The language says which replacement strings there are.
pub(crate) fn job(
    args: &MapArgs,
    batch: &Batch,
    command: &[OsString],
    language: &Language<'_>,
    env: Vec<Variable>,
    chunk: Option<Stdin>,
) -> Result<Job, Failure> {
    let MapArgs { values, files, process, printing, .. } = args;
    let appends_values = values.max_args != Some(0) && !args.split.is_active();
    let pattern = |text: &OsString| parse(text, language);
    let trc_input = (!files.trc.is_empty()).then(|| OsStr::from_bytes(language.whole).to_owned());
    let inputs = files.inputs.iter().chain(&trc_input).map(|text| pattern(text).map(InputSpec::Path));
    let exclude =
        files.exclude.iter().map(|text| Exclude::new(text.clone()).map_err(|error| usage("--exclude", &error)));
    let shared_inputs = files.base.iter().map(|text| {
        let is_glob = titan_proto::files::has_glob(text.as_bytes()) && !batch.folder.join(text).exists();
        Input::shared(text.as_bytes(), is_glob).map_err(|error| usage("--base", &error))
    });
    let job = Job {
        name: "map".to_owned(),
        run: match &values.script {
            Some(script) => Run::Shell(script_line(script.as_bytes(), language, appends_values)?),
            None if command.is_empty() => Run::Command(value_as_script()),
            None => Run::Command(command_words(command, language, appends_values)?),
        },
        stdin: match &process.stdin {
            None => chunk.unwrap_or_default(),
            Some(stdin) if stdin == "-" => Stdin::Kept,
            Some(stdin) => Stdin::File(pattern(stdin)?),
        },
        inputs: inputs.collect::<Result<_, _>>()?,
        outputs: files.outputs.iter().chain(&files.trc).map(pattern).collect::<Result<_, _>>()?,
        env,
        setup: process.setup.as_ref().map(|setup| setup.as_bytes().to_vec()),
        timeout: process.timeout,
        nice: process.nice.unwrap_or(0),
        is_mute: printing.no_output && printing.results.is_none(),
        request: Request {
            cpus: process.cpus.unwrap_or(0),
            memory_bytes: process.memory.unwrap_or(0),
            resources: process.resources.iter().cloned().collect(),
            wanted: process.wanted.iter().flat_map(|wanted| wanted.0.clone()).collect(),
            ..Request::default()
        },
        ..Job::default()
    };
    let workdir =
        |text: &OsString| if text == Workdir::FRESH { Workdir::Fresh } else { Workdir::Named(text.as_bytes().into()) };
    let builder = JobBuilder {
        job,
        workdir: process.workdir.as_ref().map(workdir),
        sync: files.sync.then_some(true),
        exclude: (!files.exclude.is_empty()).then(|| exclude.collect()).transpose()?,
        shared_inputs: Some(shared_inputs.collect::<Result<_, _>>()?),
        venv: process.venv.then_some(true),
        gpus: process.gpus,
        checkpoint: files.checkpoint.as_ref().map(pattern).transpose()?,
        checkpoint_interval: files.checkpoint_interval,
        idempotent: process.idempotent.then_some(true),
    };
    let job = builder.build(FrontEnd::Flags).map_err(|error| explain(&error, args))?;
    if let (Workdir::Named(_), Some(directory)) = (&job.workdir, &process.workdir) {
        checks::workdir(directory, batch)?;
    }
    Ok(job)
}

/// Spells an error with the flag that caused it.
fn explain(JobError { option, problem }: &JobError, MapArgs { files, process, .. }: &MapArgs) -> Failure {
    let usual = format!("--{}", option.key().replace('_', "-"));
    let (flag, text) = match *option {
        JobOption::Input(index) => ("--input", files.inputs.get(index)),
        JobOption::Output(index) if index < files.outputs.len() => ("--output", files.outputs.get(index)),
        JobOption::Output(index) => ("--trc", files.trc.get(index - files.outputs.len())),
        JobOption::Stdin => (&*usual, process.stdin.as_ref()),
        JobOption::Workdir => (&*usual, process.workdir.as_ref()),
        _ => (&*usual, None),
    };
    let text = text.map(|text| text.to_string_lossy()).unwrap_or_default();
    let (message, hint) = match problem {
        JobProblem::SlotInPath => (format!("{flag} {text}: {problem}"), "use {#} (the task number) instead"),
        JobProblem::HasFiles => (
            format!(
                "{flag} {text} cannot be used with -i, -o, --base, --sync or --checkpoint, because those options run \
                 tasks in scratch directories"
            ),
            "remove --workdir; or, if all hosts share a file system, remove those options",
        ),
        JobProblem::ChunkHasNoValues => (
            format!("with --pipe or --pipepart, {problem}"),
            "use {#} for the chunk number, or /dev/stdin as a file name; to pass {} literally, add -I @@",
        ),
        _ => return usage(flag, problem),
    };
    Failure::hinted(exit::USAGE, message, hint)
}

fn usage(flag: &str, problem: &dyn Display) -> Failure {
    Failure::plain(exit::USAGE, format!("{flag}: {problem}"))
}

/// Returns a command that runs a task's values as a line of sh.
fn value_as_script() -> Vec<Pattern> {
    let mut script = Pattern::default();
    script.push_hole(Hole::Values { which: Which::Joined, part: Part::Whole, width: 0 });
    vec![Pattern::from(&b"/bin/sh"[..]), Pattern::from(&b"-c"[..]), script]
}

/// Parses a program and its arguments. Without a replacement string the values come last.
fn command_words(words: &[OsString], language: &Language<'_>, appends_values: bool) -> Result<Vec<Pattern>, Failure> {
    let mut patterns = words.iter().map(|word| parse(word, language)).collect::<Result<Vec<_>, _>>()?;
    if !patterns.iter().any(Pattern::has_holes) && appends_values {
        patterns.push(language.parse(language.whole).expect("all values are always there"));
    }
    Ok(patterns)
}

/// Parses a line of sh. Without a replacement string the values come last.
fn script_line(script: &[u8], language: &Language<'_>, appends_values: bool) -> Result<ShellLine, Failure> {
    let parse = |script: &[u8]| {
        let parsed = language.parse_with_places(script);
        parsed.map_err(|error| no_such_value(&String::from_utf8_lossy(script), &error))
    };
    let appended = [script.trim_ascii_end(), b" ", language.whole].concat();
    let (mut script, (mut line, mut places)) = (script, parse(script)?);
    if !line.has_holes() && appends_values {
        (line, places) = parse(&appended)?;
        script = &appended;
    }
    ShellLine::new(line).map_err(|refusal| {
        let text = String::from_utf8_lossy(script);
        let at = places.get(refusal.place).copied().unwrap_or(0);
        with_caret(&text, at, &format!("cannot use a placeholder at this position: {}", refusal.reason))
    })
}

fn parse(word: &OsStr, language: &Language<'_>) -> Result<Pattern, Failure> {
    language.parse(word.as_bytes()).map_err(|error| no_such_value(&word.to_string_lossy(), &error))
}

/// Parses the prefix of `--tagstring`.
pub(super) fn tag(text: &OsStr, language: &Language<'_>) -> Result<Pattern, Failure> {
    let with_tabs = text.to_str().map_or_else(|| text.to_owned(), |text| text.replace("\\t", "\t").into());
    let pattern = parse(&with_tabs, language)?;
    if pattern.names_slot() {
        return Err(Failure::hinted(exit::USAGE, "--tagstring cannot contain the slot number", "use {#} instead"));
    }
    Ok(pattern)
}

/// Refuses an empty text for an option that needs one.
pub(super) fn check_texts(options: &ValueOptions) -> Result<(), Failure> {
    let texts = [
        ("-I", &options.replace),
        ("--arg-sep", &options.arg_sep),
        ("--arg-file-sep", &options.arg_file_sep),
        ("--colsep", &options.colsep),
        ("-s", &options.script),
    ];
    match texts.into_iter().find(|(_, text)| text.as_ref().is_some_and(|text| text.is_empty())) {
        Some((option, _)) => {
            let hint = "provide a value, or remove the option";
            Err(Failure::hinted(exit::USAGE, format!("{option} cannot be empty"), hint))
        }
        None => Ok(()),
    }
}

/// Checks that there is something to run, and that a single word isn't a line of sh.
pub(super) fn check_command(
    command: &[OsString],
    has_sources: bool,
    args: &MapArgs,
    batch: &Batch,
) -> Result<(), Failure> {
    let has_lines = has_sources || !args.values.arg_files.is_empty() || is_stdin_redirected();
    let is_grouped = args.values.is_packed() || args.values.max_args.is_some();
    let runs_values = has_lines && !args.split.is_active() && !is_grouped && !args.process.each_host;
    match (command, &args.values.script) {
        ([], Some(_)) => Ok(()),
        ([], None) if runs_values => Ok(()),
        ([first, ..], Some(_)) => {
            let problem = format!("unexpected argument '{}': -s cannot be combined with a command", first.display());
            Err(Failure::hinted(exit::USAGE, problem, "move the argument into the script, or put it after ':::'"))
        }
        ([], None) => {
            let hint = "use titan map COMMAND ::: VALUE…, or titan map -a FILE to run each line of a file as a command";
            Err(Failure::hinted(exit::USAGE, "no command specified", hint))
        }
        ([first, ..], None) if first.is_empty() => {
            Err(Failure::hinted(exit::USAGE, "the command is empty", "use titan map COMMAND ::: VALUE…"))
        }
        ([only], None) => check_only_word(only, batch),
        _ => Ok(()),
    }
}

/// True if stdin is a file or a pipe, and not a device such as a terminal or /dev/null.
fn is_stdin_redirected() -> bool {
    rustix::fs::fstat(std::io::stdin())
        .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) != FileType::CharacterDevice)
}

fn check_only_word(word: &OsStr, batch: &Batch) -> Result<(), Failure> {
    let looks_like_shell = word.as_bytes().iter().any(|byte| b" \t\n|&;<>$".contains(byte));
    if !looks_like_shell || (batch.cluster.is_local() && is_program(&batch.folder.join(word))) {
        return Ok(());
    }
    let word = printable(&word.to_string_lossy());
    Err(Failure::hinted(
        exit::USAGE,
        format!("'{word}' is a shell command line, which requires -s"),
        format!("titan map -s '{word}' …"),
    ))
}

fn is_program(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|data| data.is_file() && data.permissions().mode() & 0o111 != 0)
}

fn no_such_value(word: &str, error: &NoSuchValue) -> Failure {
    Error { remedy: error.hint.clone(), ..with_caret(word, error.at, &error.problem).into() }.into()
}

/// Returns an error that shows the line, with a caret under the wrong place.
fn with_caret(text: &str, at: usize, problem: &str) -> Failure {
    let at = (0..=at.min(text.len())).rev().find(|at| text.is_char_boundary(*at)).unwrap_or(0);
    let begin = text[..at].rfind('\n').map_or(0, |newline| newline + 1);
    let line = text[begin..].lines().next().unwrap_or_default();
    let column = titan_config::text::columns(&printable(&text[begin..at]));
    Failure::plain(exit::USAGE, format!("{problem}\n  {}\n  {}^", printable(line), " ".repeat(column)))
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use titan_spec::batch_file;

    use super::*;
    use crate::commands::{Cli, Command};

    fn from_flags(flags: &str) -> Result<Job, Failure> {
        let Some(Command::Map(args)) = Cli::parse_from(format!("titan map {flags}").split(' ')).command else {
            panic!()
        };
        let language = Language { whole: b"{}", names: &[], values: None, headers: &[], renamed: &[], plus: None };
        job(&args, &Batch::default(), &args.words, &language, checks::variables(&args.process.env)?, None)
    }

    #[test]
    fn equivalent_flags_and_keys_give_the_same_job() {
        let flags = "--sync --exclude *.tmp --base data --venv --gpus 0.5 --checkpoint state --checkpoint-interval 5s \
            --cpus 2 --memory 1G --resource license=1 --where !slow --timeout 1h --idempotent --env A=1 --setup true \
            --workdir ... -i in* -o out-{#} train {#}";
        let keys = "[[job]]
            name = 'map'\ncommand = ['train', '{#}']\nsync = true\nexclude = ['*.tmp']\nshared_inputs = ['data']
            venv = true\ngpus = 0.5\ncheckpoint = 'state'\ncheckpoint_interval = '5s'\ncpus = 2\nmemory = '1G'
            resources = { license = 1 }\nwhere = '!slow'\ntimeout = '1h'\nidempotent = true\nenv = { A = 1 }
            setup = 'true'\nworkdir = '...'\ninputs = ['in*']\noutputs = ['out-{#}']";
        let file = batch_file::parse(Path::new("b.toml"), "b.toml", keys, &Default::default()).unwrap();
        assert_eq!(from_flags(flags).unwrap(), file.entries[0].job);
    }

    #[test]
    fn an_error_of_the_builder_names_its_flag() {
        for (flags, message) in [
            ("-i a -i {%} x", "--input {%}: the slot number"),
            ("-o a --trc {%}.b x", "--trc {%}.b: the slot number"),
            ("--stdin {%} x", "--stdin {%}: the slot number"),
            ("-o a -o /b x", "--output: '/b' is outside"),
            ("--checkpoint ../a x", "--checkpoint: checkpoint '../a' must be"),
            ("--sync --workdir a x", "--workdir a cannot be used with -i"),
        ] {
            let text = from_flags(flags).unwrap_err().text().unwrap();
            assert!(text.starts_with(&format!("error: {message}")), "{text}");
        }
    }
}
