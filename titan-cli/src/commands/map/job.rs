//! Builds the job of `titan map` from its command or script and its options.

use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rustix::fs::FileType;
use titan_config::templates::shell::quote_for_message;
use titan_config::templates::value_scope::{ValuePlaceholderError, ValueScope};
use titan_config::templates::{ShellTemplate, Template};
use titan_config::text::printable;
use titan_config::{Diagnostic, Error};
use titan_manager::ResourceRequest;
use titan_spec::batch::builder::{JobError, JobErrorKind, JobOption};
use titan_spec::batch::env_vars::{EnvArgument, EnvVar};
use titan_spec::batch::persistent::PersistentError;
use titan_spec::batch::{
    Batch, InputSpec, Job, JobBuilder, LimitTemplates, PathTemplate, ReadOnlyInputs, RunSpec, StdinSpec, Workdir,
};
use titan_spec::batch::{JobOrigin, Limits, PackageEnvironment, ScriptRules, VenvSource};
use titan_spec::glob::ExcludePattern;
use titan_spec::paths::{DeclaredInput, InputKind, PathError};
use titan_spec::project_dir::ProjectDir;

use super::args::{MapArgs, ValueOptions};
use super::checks;
use crate::exit::{self, CliError};

/// Builds the job, without its values.
///
/// `scope` defines the available placeholders. `chunk_stdin` is the stdin of the tasks with `--pipe` or `--pipepart`.
pub(crate) fn build(
    args: &MapArgs,
    batch: &Batch,
    command: &[OsString],
    scope: &ValueScope<'_>,
    env: &[EnvArgument],
    chunk_stdin: Option<StdinSpec>,
) -> Result<Job, CliError> {
    let MapArgs { values, files, process, printing, .. } = args;
    let should_append_values = values.max_args != Some(0) && !args.split.is_active() && !process.persistent;
    let to_template = |text: &OsString| parse_template(text, scope);
    // `--trc PATTERN` is shorthand for `-i {} -o PATTERN`.
    let trc_input = (!files.trc.is_empty()).then(|| OsStr::from_bytes(scope.syntax.default_placeholder).to_owned());
    let to_path = |text: &OsString| to_template(text).map(PathTemplate::from);
    let to_input = |text: &OsString| to_path(text).map(InputSpec::Path);
    let inputs = files.inputs.iter().chain(&files.read_only).chain(&trc_input).map(to_input);
    let exclude_patterns = files
        .exclude
        .iter()
        .map(|text| ExcludePattern::new(text.clone()).map_err(|error| usage_error("--exclude", &error)));
    let shared_inputs = files.base.iter().map(|text| {
        let is_glob = titan_proto::files::has_glob(text.as_bytes()) && !batch.working_dir.join(text).exists();
        DeclaredInput::new_shared(text.as_bytes(), is_glob).map_err(|error| usage_error("--base", &error))
    });
    let packages = files.package.iter().map(|text| match DeclaredInput::new(text.as_bytes(), false) {
        Ok(input) => Ok(DeclaredInput { kind: InputKind::Package, ..input }),
        Err(error) => Err(usage_error("--package", &error)),
    });
    let parse_limit = |text: &str| parse_template(text.as_ref(), scope);
    let job = Job {
        name: "map".to_owned(),
        run: match &values.script {
            Some(script) => RunSpec::Shell(parse_script(script.as_bytes(), scope, should_append_values)?),
            None if command.is_empty() => RunSpec::Shell(ShellTemplate::of_values()),
            None => RunSpec::Command(parse_command(command, scope, should_append_values)?),
        },
        interpreter: values.interpreter.clone(),
        script_rules: if scope.syntax.is_stored { ScriptRules::Unchecked } else { ScriptRules::Sh },
        is_persistent: process.persistent,
        is_embedded: process.embedded,
        environment: PackageEnvironment { python_version: process.python, ..PackageEnvironment::default() },
        stdin: match &process.stdin {
            None => chunk_stdin.unwrap_or_default(),
            Some(stdin) if stdin == "-" => StdinSpec::Saved,
            Some(stdin) => StdinSpec::File(to_template(stdin)?),
        },
        inputs: inputs.collect::<Result<_, _>>()?,
        read_only: ReadOnlyInputs {
            paths: files.read_only.iter().map(to_input).collect::<Result<_, _>>()?,
            ..ReadOnlyInputs::default()
        },
        outputs: files.outputs.iter().chain(&files.trc).map(to_path).collect::<Result<_, _>>()?,
        env: env.iter().map(|argument| parse_env_value(argument, scope)).collect::<Result<_, _>>()?,
        setup: process.setup.as_ref().map(|setup| setup.as_bytes().to_vec()),
        limits: Limits {
            request: ResourceRequest {
                resources: process.resources.iter().cloned().collect(),
                constraints: process.label_constraints.iter().flat_map(|labels| labels.0.clone()).collect(),
                ..ResourceRequest::default()
            },
            timeout: None,
            templates: LimitTemplates {
                cpus: process.cpus.as_deref().map(parse_limit).transpose()?,
                memory: process
                    .memory
                    .as_deref()
                    .into_iter()
                    .flat_map(split_sizes)
                    .map(parse_limit)
                    .collect::<Result<_, _>>()?,
                timeout: process.timeout.as_deref().map(parse_limit).transpose()?,
            },
        },
        nice: process.nice.unwrap_or(0),
        discards_output: printing.no_output && printing.results.is_none(),
        ..Job::default()
    };
    let parse_workdir = |text: &OsString| {
        if text == Workdir::SCRATCH_KEYWORD { Workdir::Scratch } else { Workdir::Path(text.as_bytes().into()) }
    };
    let builder = JobBuilder {
        job,
        project_dir: ProjectDir::find(Path::new("."), std::env::home_dir().as_deref()),
        workdir: process.workdir.as_ref().map(parse_workdir),
        sync: files.sync.then_some(true),
        exclude: if files.exclude.is_empty() { None } else { Some(exclude_patterns.collect::<Result<_, _>>()?) },
        shared_inputs: Some(packages.chain(shared_inputs).collect::<Result<_, _>>()?),
        venv: process.venv.clone().map(|file| file.map_or(VenvSource::Project, VenvSource::RequirementsFile)),
        conda: Some(process.conda.clone()),
        gpus: process.gpus,
        checkpoint: files.checkpoint.as_ref().map(to_template).transpose()?,
        checkpoint_interval: files.checkpoint_interval,
        idempotent: process.idempotent.then_some(true),
        rerun: process.rerun,
    };
    let job = builder.build().map_err(|error| convert_job_error(&error, args))?;
    if let (Workdir::Path(_), Some(directory)) = (&job.workdir, &process.workdir) {
        checks::check_workdir(directory, batch)?;
    }
    Ok(job)
}

/// Splits the value of `--memory` at the commas outside of placeholders.
fn split_sizes(text: &str) -> impl Iterator<Item = &str> {
    let mut depth = 0;
    text.split(move |character| {
        depth += i32::from(character == '{') - i32::from(character == '}');
        character == ',' && depth == 0
    })
}

/// Converts a job validation error to a usage error that names the offending flag.
fn convert_job_error(JobError { option, kind }: &JobError, MapArgs { files, process, .. }: &MapArgs) -> CliError {
    let derived_flag = format!("--{}", option.key().replace('_', "-"));
    let (flag, flag_value) = match *option {
        JobOption::Input(index)
            if (files.inputs.len()..files.inputs.len() + files.read_only.len()).contains(&index) =>
        {
            ("--read-only", files.read_only.get(index - files.inputs.len()))
        }
        JobOption::Input(index) => ("--input", files.inputs.get(index)),
        JobOption::Output(index) if index < files.outputs.len() => ("--output", files.outputs.get(index)),
        JobOption::Output(index) => ("--trc", files.trc.get(index - files.outputs.len())),
        JobOption::Stdin => (&*derived_flag, process.stdin.as_ref()),
        JobOption::Workdir => (&*derived_flag, process.workdir.as_ref()),
        _ => (&*derived_flag, None),
    };
    let flag_value = flag_value.map(|flag_value| flag_value.to_string_lossy()).unwrap_or_default();
    let (message, hint) = match kind {
        JobErrorKind::SlotInPath => (format!("{flag} {flag_value}: {kind}"), "use {#} (the task number) instead"),
        JobErrorKind::WorkdirConflictsWithFiles => (
            format!(
                "{flag} {flag_value} cannot be used with -i, -o, --base, --sync or --checkpoint, because those options run \
                 tasks in scratch directories"
            ),
            "remove --workdir; or, if all hosts share a file system, remove those options",
        ),
        JobErrorKind::PlaceholderWithChunkedStdin => (
            format!("with --pipe or --pipepart, {kind}"),
            "use {#} for the chunk number, or /dev/stdin as a file name; to pass {} literally, add -I @@",
        ),
        JobErrorKind::Path(PathError::EntireDirectory(_)) => {
            (format!("{flag}: {kind}"), "to upload and download a project, use --sync")
        }
        JobErrorKind::NoScript => (format!("{flag}: {kind}"), "pass the command as a script: -s 'SCRIPT'"),
        JobErrorKind::Script(error) => {
            let message = if *option == JobOption::Setup { format!("{flag}: {kind}") } else { kind.to_string() };
            return CliError::with_hint(exit::USAGE, message, error.hint_for(JobOrigin::CommandLine));
        }
        JobErrorKind::Limit(error) => {
            return Error::from(usage_error(flag, kind)).with_optional_hint(error.hint()).into();
        }
        JobErrorKind::Persistent(PersistentError::PlaceholderInCommand) => (
            format!("{flag}: {kind}"),
            "read the values from stdin, one line per task; to pass {} literally, add -I @@",
        ),
        JobErrorKind::Persistent(error) => {
            return Error::from(usage_error(flag, kind)).with_optional_hint(error.hint()).into();
        }
        _ => return usage_error(flag, kind),
    };
    CliError::with_hint(exit::USAGE, message, hint)
}

fn usage_error(flag: &str, message: &dyn Display) -> CliError {
    CliError::new(exit::USAGE, format!("{flag}: {message}"))
}

/// Parses a program and its arguments. If they have no placeholder and `should_append_values` is set, appends `{}`.
fn parse_command(
    args: &[OsString],
    scope: &ValueScope<'_>,
    should_append_values: bool,
) -> Result<Vec<Template>, CliError> {
    let mut templates = args.iter().map(|arg| parse_template(arg, scope)).collect::<Result<Vec<_>, _>>()?;
    if !templates.iter().any(Template::has_placeholders) && should_append_values {
        templates.push(scope.parse(scope.syntax.default_placeholder).expect("the default placeholder is always valid"));
    }
    Ok(templates)
}

/// Parses a shell script. If it has no placeholder and `should_append_values` is set, appends `{}`.
fn parse_script(script: &[u8], scope: &ValueScope<'_>, should_append_values: bool) -> Result<ShellTemplate, CliError> {
    let parse = |script: &[u8]| {
        let result = scope.parse_with_offsets(script);
        result.map_err(|error| placeholder_error(&String::from_utf8_lossy(script), &error))
    };
    let script_with_placeholder = [script.trim_ascii_end(), b" ", scope.syntax.default_placeholder].concat();
    let mut script = script;
    let mut parsed = parse(script)?;
    if !parsed.template.has_placeholders() && should_append_values {
        parsed = parse(&script_with_placeholder)?;
        script = &script_with_placeholder;
    }
    ShellTemplate::new(parsed.template).map_err(|error| {
        let text = String::from_utf8_lossy(script);
        let offset = parsed.offsets.get(error.index).copied().unwrap_or(0);
        error_with_caret(&text, offset, &format!("cannot use a placeholder at this position: {}", error.reason))
    })
}

fn parse_template(arg: &OsStr, scope: &ValueScope<'_>) -> Result<Template, CliError> {
    scope.parse(arg.as_bytes()).map_err(|error| placeholder_error(&arg.to_string_lossy(), &error))
}

/// The error omits the value, which may be a secret.
fn parse_env_value(argument: &EnvArgument, scope: &ValueScope<'_>) -> Result<EnvVar, CliError> {
    argument.parse(|text| scope.parse(text)).map_err(|invalid| {
        let name = printable(&String::from_utf8_lossy(&argument.name));
        let hint = format!("to pass the value unchanged, export the variable, and write only --env {name}");
        CliError::with_hint(exit::USAGE, format!("--env {name}: {}", invalid.error.problem), hint)
    })
}

/// Parses the value of `--tagstring`, which is the prefix for output lines. In the value, `\t` stands for a tab.
pub(super) fn parse_tagstring(text: &OsStr, scope: &ValueScope<'_>) -> Result<Template, CliError> {
    let unescaped_text = text.to_str().map_or_else(|| text.to_owned(), |text| text.replace("\\t", "\t").into());
    let template = parse_template(&unescaped_text, scope)?;
    if template.uses_slot() {
        return Err(CliError::with_hint(exit::USAGE, "--tagstring cannot contain the slot number", "use {#} instead"));
    }
    Ok(template)
}

/// Rejects an empty value for the options that require a nonempty one.
pub(super) fn check_nonempty_options(options: &ValueOptions) -> Result<(), CliError> {
    let string_options = [
        ("-I", &options.replace),
        ("--arg-sep", &options.arg_sep),
        ("--arg-file-sep", &options.arg_file_sep),
        ("--colsep", &options.colsep),
        ("-s", &options.script),
    ];
    match string_options.into_iter().find(|(_, text)| text.as_ref().is_some_and(|text| text.is_empty())) {
        Some((option, _)) => {
            let hint = "provide a value, or remove the option";
            Err(CliError::with_hint(exit::USAGE, format!("{option} cannot be empty"), hint))
        }
        None => Ok(()),
    }
}

/// Checks that there is something to run, and that a shell command line was not passed without `-s`.
///
/// `has_inline_sources` is `true` if a `:::` or `::::` source follows the command.
pub(super) fn check_command(
    command: &[OsString],
    has_inline_sources: bool,
    args: &MapArgs,
    batch: &Batch,
) -> Result<(), CliError> {
    let has_values = has_inline_sources || !args.values.arg_files.is_empty() || is_stdin_redirected();
    let groups_values = args.values.is_packed() || args.values.max_args.is_some();
    let needs_command = args.split.is_active() || groups_values || args.process.each_host || args.process.persistent;
    let runs_values_as_commands = has_values && !needs_command;
    match (command, &args.values.script) {
        ([], Some(_)) => Ok(()),
        ([], None) if runs_values_as_commands => Ok(()),
        ([first, ..], Some(_)) => {
            let message = format!("unexpected argument '{}': -s cannot be combined with a command", first.display());
            Err(CliError::with_hint(exit::USAGE, message, "move the argument into the script, or put it after ':::'"))
        }
        ([], None) => {
            let hint = "use titan map COMMAND ::: VALUE…, or titan map -a FILE to run each line of a file as a command";
            Err(CliError::with_hint(exit::USAGE, "no command specified", hint))
        }
        ([first, ..], None) if first.is_empty() => {
            Err(CliError::with_hint(exit::USAGE, "the command is empty", "use titan map COMMAND ::: VALUE…"))
        }
        ([program], None) => check_not_shell_line(program, batch),
        _ => Ok(()),
    }
}

/// Returns `true` unless stdin is a character device, such as a terminal or `/dev/null`.
fn is_stdin_redirected() -> bool {
    rustix::fs::fstat(std::io::stdin())
        .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) != FileType::CharacterDevice)
}

/// Rejects a one-argument command that contains whitespace or shell syntax, unless it names an executable file and all
/// hosts are local.
fn check_not_shell_line(arg: &OsStr, batch: &Batch) -> Result<(), CliError> {
    let looks_like_shell = arg.as_bytes().iter().any(|byte| b" \t\n|&;<>$".contains(byte));
    if !looks_like_shell || (batch.cluster.is_local() && is_executable(&batch.working_dir.join(arg))) {
        return Ok(());
    }
    Err(CliError::with_hint(
        exit::USAGE,
        format!("'{}' is a shell command line, which requires -s", printable(&arg.to_string_lossy())),
        format!("titan map -s {} …", quote_for_message(arg.as_bytes())),
    ))
}

fn is_executable(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
}

fn placeholder_error(arg: &str, ValuePlaceholderError { offset, error }: &ValuePlaceholderError) -> CliError {
    let hint = Some(error.hint.to_string()).filter(|hint| !hint.is_empty());
    Error::from(error_with_caret(arg, *offset, &error.problem.to_string())).with_optional_hint(hint).into()
}

/// Returns an error that quotes the line of `text` at byte `offset`, with a caret under that position.
fn error_with_caret(text: &str, offset: usize, message: &str) -> CliError {
    let offset = (0..=offset.min(text.len())).rev().find(|index| text.is_char_boundary(*index)).unwrap_or(0);
    let line_start = text[..offset].rfind('\n').map_or(0, |newline| newline + 1);
    let line = text[line_start..].lines().next().unwrap_or_default();
    let column = titan_config::text::display_width(&printable(&text[line_start..offset]));
    CliError::new(exit::USAGE, format!("{message}\n  {}\n  {}^", printable(line), " ".repeat(column)))
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use titan_spec::batch_file;

    use super::*;
    use crate::commands::{Cli, CliCommand};

    fn job_from_flags(flags: &str) -> Result<Job, CliError> {
        let Some(CliCommand::Map(args)) = Cli::parse_from(format!("titan map {flags}").split(' ')).command else {
            panic!("expected a map command")
        };
        let env = checks::parse_env_arguments(&args.process.env)?;
        build(&args, &Batch::default(), &args.command_and_sources, &ValueScope::STANDARD, &env, None)
    }

    #[test]
    fn flags_and_batch_file_keys_build_same_job() {
        let flags = "--sync --exclude *.tmp --base data --venv=a.txt --conda jq --conda b.yml --gpus 0.5 --checkpoint state --checkpoint-interval 5s \
            --cpus 2 --memory 1G --resource license=1 --where !slow --timeout 1h --idempotent --env A=1 --setup true \
            --interpreter bash --workdir ... -i in* -o out-{#} train {#}";
        let toml = "[[job]]
            name = 'map'\ncommand = ['train', '{#}']\nsync = true\nexclude = ['*.tmp']\nshared_inputs = ['data']
            venv = 'a.txt'\nconda = ['jq', 'b.yml']\ngpus = 0.5\ncheckpoint = 'state'\ncheckpoint_interval = '5s'\ncpus = 2\nmemory = '1G'
            resources = { license = 1 }\nwhere = '!slow'\ntimeout = '1h'\nidempotent = true\nenv = { A = 1 }
            setup = 'true'\ninterpreter = 'bash'\nworkdir = '...'\ninputs = ['in*']\noutputs = ['out-{#}']";
        let context = batch_file::BatchFileContext { home: std::env::home_dir(), ..Default::default() };
        let file = batch_file::parse(Path::new("b.toml"), "b.toml", toml, &context).unwrap();
        assert_eq!(job_from_flags(flags).unwrap(), file.entries[0].job);
    }

    #[test]
    fn rerun_flag_sets_the_policy() {
        assert_eq!(
            job_from_flags("--rerun lost -o {} x").unwrap().rerun,
            titan_spec::batch::Rerun::Policy(titan_manager::RerunPolicy::Lost)
        );
    }

    #[test]
    fn builder_error_names_its_flag() {
        for (flags, message) in [
            ("-i a -i {%} x", "--input {%}: the slot number"),
            ("-o a --trc {%}.b x", "--trc {%}.b: the slot number"),
            ("--stdin {%} x", "--stdin {%}: the slot number"),
            ("-o a -o /b/../c x", "--output: '/b/../c': the path must not"),
            ("--checkpoint ../a x", "--checkpoint: checkpoint '../a' must be"),
            ("--sync --workdir a x", "--workdir a cannot be used with -i"),
        ] {
            let text = job_from_flags(flags).unwrap_err().render().unwrap();
            assert!(text.starts_with(&format!("error: {message}")), "{text}");
        }
    }
}
