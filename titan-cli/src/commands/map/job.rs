//! Turns the command, or the script, and its options into a job.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rustix::fs::FileType;
use titan_config::Error;
use titan_config::pattern::language::{Language, NoSuchValue};
use titan_config::pattern::{Hole, Part, Pattern, ShellLine, Which};
use titan_config::text::printable;
use titan_manager::Request;
use titan_spec::batch::job::Variable;
use titan_spec::batch::{Batch, Checkpoint, InputSpec, Job, ProjectSync, Run, Stdin, Values, Workdir};
use titan_spec::glob::compile_excludes;
use titan_spec::paths::Input;

use super::args::{FileOptions, MapArgs, ProcessOptions, ValueOptions};
use super::checks;
use crate::exit::{self, Failure};

/// Makes the job of a command. The language says which replacement strings there are.
pub(crate) fn job(
    args: &MapArgs,
    batch: &Batch,
    command: &[OsString],
    language: &Language<'_>,
    env: Vec<Variable>,
    values: Values,
) -> Result<Job, Failure> {
    let (options, process) = (&args.values, &args.process);
    let appends_values = options.max_args != Some(0) && !args.split.is_active();
    let run = match &options.script {
        Some(script) => Run::Shell(script_line(script.as_bytes(), language, appends_values)?),
        None if command.is_empty() => Run::Command(value_as_script()),
        None => Run::Command(command_words(command, language, appends_values)?),
    };
    let mut job = Job {
        name: "map".to_owned(),
        run,
        values,
        stdin: match &process.stdin {
            None => Stdin::Nothing,
            Some(stdin) if stdin == "-" => Stdin::Kept,
            Some(stdin) => Stdin::File(path("--stdin", stdin, language)?),
        },
        env,
        setup: process.setup.as_ref().map(|setup| setup.as_bytes().to_vec()),
        has_venv: process.venv,
        timeout: process.timeout,
        nice: process.nice.unwrap_or(0),
        is_mute: args.printing.no_output && args.printing.results.is_none(),
        request: request(process),
        is_idempotent: process.idempotent,
        ..with_files(&args.files, &batch.folder, language)?
    };
    job.workdir = workdir(process, batch, &job)?;
    Ok(job)
}

/// Returns a command that runs a task's values as a line of sh.
fn value_as_script() -> Vec<Pattern> {
    let mut script = Pattern::default();
    script.push_hole(Hole::Values { which: Which::Joined, part: Part::Whole, width: 0 });
    vec![Pattern::from(&b"/bin/sh"[..]), Pattern::from(&b"-c"[..]), script]
}

/// Refuses placeholders for values in a job whose tasks get chunks.
pub(super) fn check_chunk_placeholders(job: &Job) -> Result<(), Failure> {
    let command = match &job.run {
        Run::Command(words) => words.iter().collect(),
        Run::Shell(line) => vec![line.pattern()],
        Run::Kernel(_) | Run::Kernels { .. } => Vec::new(),
    };
    let inputs =
        job.inputs.iter().filter_map(|input| if let InputSpec::Path(path) = input { Some(path) } else { None });
    let mut patterns =
        command.into_iter().chain(inputs).chain(&job.outputs).chain(job.checkpoint.iter().map(|it| &it.path));
    if job.stdin.is_chunk() && patterns.any(|pattern| pattern.value_count() > 0) {
        let problem = "with --pipe or --pipepart, tasks read their chunk from stdin and have no value for {}";
        let hint = "use {#} for the chunk number, or /dev/stdin as a file name; to pass {} literally, add -I @@";
        return Err(Failure::hinted(exit::USAGE, problem, hint));
    }
    Ok(())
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
        let (text, at) = (String::from_utf8_lossy(script), places.get(refusal.place).copied().unwrap_or(0));
        with_caret(&text, at, &format!("cannot use a placeholder at this position: {}", refusal.reason))
    })
}

fn parse(word: &OsStr, language: &Language<'_>) -> Result<Pattern, Failure> {
    language.parse(word.as_bytes()).map_err(|error| no_such_value(&word.to_string_lossy(), &error))
}

/// Makes a job that has nothing but its files: its inputs, outputs and checkpoint.
fn with_files(options: &FileOptions, folder: &Path, language: &Language<'_>) -> Result<Job, Failure> {
    let whole = (!options.trc.is_empty()).then(|| OsStr::from_bytes(language.whole).to_owned());
    let inputs = options.inputs.iter().chain(&whole).map(|text| path("--input", text, language).map(InputSpec::Path));
    let outputs = options.outputs.iter().map(|text| ("--output", text));
    let outputs = outputs.chain(options.trc.iter().map(|text| ("--trc", text)));
    let outputs = outputs.map(|(option, text)| path(option, text, language));
    let base = options.base.iter().map(|text| {
        let is_glob = titan_proto::files::has_glob(text.as_bytes()) && !folder.join(text).exists();
        Input::shared(text.as_bytes(), is_glob)
            .map_err(|problem| Failure::plain(exit::USAGE, format!("--base: {problem}")))
    });
    let usage = |option: &str, problem: String| Failure::plain(exit::USAGE, format!("{option}: {problem}"));
    compile_excludes(folder, &options.exclude).map_err(|problem| usage("--exclude", problem))?;
    let checkpoint = options.checkpoint.as_ref().map(|text| {
        Checkpoint::new(parse(text, language)?, options.checkpoint_interval)
            .map_err(|problem| usage("--checkpoint", problem))
    });
    Ok(Job {
        sync: options.sync.then(|| ProjectSync { exclude: options.exclude.clone() }),
        checkpoint: checkpoint.transpose()?,
        inputs: inputs.collect::<Result<_, _>>()?,
        outputs: outputs.collect::<Result<_, _>>()?,
        base: base.collect::<Result<_, _>>()?,
        ..Job::default()
    })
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

/// Parses the path of a file that may differ from task to task.
fn path(option: &str, text: &OsStr, language: &Language<'_>) -> Result<Pattern, Failure> {
    let pattern = parse(text, language)?;
    if pattern.names_slot() {
        let problem = format!("{option} {}: the slot number is not known until the task starts", text.display());
        return Err(Failure::hinted(exit::USAGE, problem, "use {#} (the task number) instead"));
    }
    // A path without replacement strings is the same for all tasks, so it can be checked here.
    if !pattern.has_holes() && option != "--stdin" {
        Input::new(&pattern.text(&[], 1), pattern.has_glob())
            .map_err(|problem| Failure::plain(exit::USAGE, format!("{option}: {problem}")))?;
    }
    Ok(pattern)
}

fn workdir(options: &ProcessOptions, batch: &Batch, job: &Job) -> Result<Workdir, Failure> {
    let Some(folder) = &options.workdir else { return Ok(Workdir::OfHost) };
    if folder == Workdir::FRESH {
        return Ok(Workdir::Fresh);
    }
    if job.has_files() {
        let problem = format!(
            "--workdir {} cannot be used with -i, -o, --base, --sync or --checkpoint, because those options run tasks in \
             scratch directories",
            folder.display()
        );
        let hint = "remove --workdir; or, if all hosts share a file system, remove those options";
        return Err(Failure::hinted(exit::USAGE, problem, hint));
    }
    checks::workdir(folder, batch)?;
    Ok(Workdir::Named(folder.as_bytes().into()))
}

fn request(options: &ProcessOptions) -> Request {
    Request {
        cpus: options.cpus.unwrap_or(0),
        memory_bytes: options.memory.unwrap_or(0),
        resources: options.resources.iter().cloned().collect(),
        gpu_thousandths: options.gpus.unwrap_or(0),
        wanted: options.wanted.iter().flat_map(|wanted| wanted.0.clone()).collect(),
        ..Request::default()
    }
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
