//! Builds a spawnable [`ProgramSpec`] from an attempt's arguments, environment and working directory.

use std::ffi::{CStr, CString, OsStr};
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use titan_platform::fd_limit;
use titan_platform::spawn::{ProgramSpec, Redirect};
use titan_proto::command::{CommandArg, TaskWorkdir};
use titan_proto::failure::{FailureKind, FailureReason};
use titan_proto::message::AttemptOutcome;
use titan_proto::shell::quote_if_needed;

use super::attempt::CommandAttempt;
use super::environment::TaskEnvironment;
use super::path_search::ProgramLookupError;
use super::shell;

/// The search path to use if `PATH` is unset.
const DEFAULT_PATH: &str = "/usr/local/bin:/usr/bin:/bin";

/// Expands the argument templates and resolves the program to run. The caller adds a cgroup to the result if needed.
///
/// If `run_with_sh` is set, the program is passed to `/bin/sh`, which is how scripts without a shebang line are run.
pub(super) fn build_program<'e>(
    attempt: &CommandAttempt,
    arg_templates: &[CommandArg],
    environment: &'e TaskEnvironment,
    working_dir: Option<&Path>,
    run_with_sh: bool,
) -> Result<ProgramSpec<'e>, AttemptOutcome> {
    if let Some(name) = attempt.command.required_variables.iter().find(|name| environment.get(name).is_none()) {
        let message = format!("${name} is set on your machine, but not on {}; add --env {name}", attempt.host.name);
        return Err(AttemptOutcome::failed(FailureReason::new(FailureKind::UnsetVariable, message)));
    }
    let expand_arg = |template: &CommandArg| {
        let expanded = template.expand(|placeholder| attempt.resolve_placeholder(placeholder))?;
        CString::new(expanded).map_err(|_| AttemptOutcome::failed("a command argument contains a NUL byte"))
    };
    let mut args: Vec<CString> = arg_templates.iter().map(expand_arg).collect::<Result<_, _>>()?;
    let mut program_path = resolve_program(attempt, &mut args, environment, working_dir.unwrap_or(Path::new("")))?;
    if run_with_sh {
        let shell = CString::from(c"/bin/sh");
        args.splice(..1, [shell.clone(), std::mem::replace(&mut program_path, shell)]);
    }
    Ok(ProgramSpec {
        path: program_path,
        args,
        environment: environment.entries().map_err(|error| AttemptOutcome::failed(error.to_string()))?,
        working_dir: working_dir.map(to_c_string),
        stdin: open_stdin(attempt, working_dir)?,
        outputs: if attempt.job.spec.captures_output {
            [Redirect::Pipe, Redirect::Pipe]
        } else {
            [Redirect::Null, Redirect::Null]
        },
        open_file_limit: fd_limit::original_limit(),
        nice_increment: attempt.job.spec.nice,
        cgroup_procs: None,
    })
}

/// Converts a path to a C string. Paths come from the OS or from validated arguments, so they contain no NUL bytes.
fn to_c_string(path: impl Into<PathBuf>) -> CString {
    CString::new(path.into().into_os_string().into_vec()).expect("paths contain no NUL bytes")
}

fn open_stdin(attempt: &CommandAttempt, working_dir: Option<&Path>) -> Result<Option<File>, AttemptOutcome> {
    let Some(path) = &attempt.command.stdin else { return Ok(None) };
    let path = working_dir.unwrap_or(Path::new("")).join(OsStr::from_bytes(path));
    let host_name = &attempt.host.name;
    let to_outcome = |error| {
        AttemptOutcome::host_unsuitable(format!("cannot open stdin file {} on {host_name}: {error}", path.display()))
    };
    File::open(&path).map(Some).map_err(to_outcome)
}

/// Returns the attempt's explicit working directory, after checking that it exists. Returns `None` if the attempt runs
/// in the agent's working directory or in a scratch directory.
pub(super) fn resolve_working_dir(attempt: &CommandAttempt) -> Result<Option<PathBuf>, AttemptOutcome> {
    let host_name = &attempt.host.name;
    let task_override = attempt.command.workdir.clone().map(TaskWorkdir::Path);
    match task_override.as_ref().unwrap_or(&attempt.job.spec.workdir) {
        TaskWorkdir::Inherited | TaskWorkdir::Scratch => Ok(None),
        TaskWorkdir::Path(path) => {
            let path = expand_tilde(Path::new(OsStr::from_bytes(path)));
            match fs::metadata(&path) {
                Ok(metadata) if metadata.is_dir() => Ok(Some(path)),
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(AttemptOutcome::host_unsuitable(format!(
                    "cannot change to directory {} on {host_name}: {error}",
                    path.display()
                ))),
                _ => Err(AttemptOutcome::host_unsuitable(format!(
                    "directory {} does not exist on {host_name}",
                    path.display()
                ))),
            }
        }
    }
}

/// Replaces a leading `~/` with the home directory of the agent's user.
fn expand_tilde(path: &Path) -> PathBuf {
    // Look up the home directory lazily, because the lookup queries the user database if `HOME` is unset.
    let expanded =
        path.strip_prefix("~").ok().and_then(|relative_path| Some(std::env::home_dir()?.join(relative_path)));
    expanded.unwrap_or_else(|| path.to_owned())
}

/// Returns true if the attempt runs in a scratch directory, which is a temporary directory of its own.
pub(super) fn uses_scratch_dir(attempt: &CommandAttempt) -> bool {
    attempt.command.workdir.is_none() && attempt.job.spec.workdir == TaskWorkdir::Scratch
}

/// Resolves the program that `args` invokes, using the task's `PATH` and working directory.
///
/// If the command calls a function that was exported with `export -f`, rewrites `args` to run under bash. Such
/// functions are passed in environment variables that only bash understands.
fn resolve_program(
    attempt: &CommandAttempt,
    args: &mut Vec<CString>,
    environment: &TaskEnvironment,
    working_dir: &Path,
) -> Result<CString, AttemptOutcome> {
    let search_path = environment.get("PATH").unwrap_or(OsStr::new(DEFAULT_PATH));
    let lookup = |name: &CStr| {
        let name = OsStr::from_bytes(name.to_bytes());
        if !name.as_bytes().contains(&b'/') {
            return attempt.job.program_cache.lookup(name, search_path, working_dir).map(to_c_string);
        }
        if working_dir.join(name).exists() { Ok(to_c_string(name)) } else { Err(ProgramLookupError::NotFound) }
    };
    // Case 1: a `/bin/sh -c` script calls an exported function.
    let calls_exported_function = shell::extract_script(args.iter().map(CString::as_bytes)).is_some_and(|script| {
        environment
            .exported_function_names()
            .any(|function| shell::command_names(script).any(|command| command == function))
    });
    if calls_exported_function && let Ok(bash) = lookup(c"bash") {
        args[0] = c"bash".into();
        return Ok(bash);
    }
    let Some(name) = args.first() else { return Err(AttemptOutcome::failed("the command is empty")) };
    let error = match lookup(name) {
        Ok(program) => return Ok(program),
        Err(error) => error,
    };
    // Case 2: there is no such program, but the command itself is an exported function.
    if environment.exported_function_names().any(|function| function == name.as_bytes())
        && let Ok(bash) = lookup(c"bash")
    {
        // Pass the function name and arguments as positional parameters, so that they need no quoting.
        args.splice(..0, [c"bash", c"-c", c"\"$0\" \"$@\""].map(CString::from));
        return Ok(bash);
    }
    Err(lookup_error_to_outcome(&name.to_string_lossy(), &error, search_path, &attempt.host.name))
}

fn lookup_error_to_outcome(
    name: &str,
    error: &ProgramLookupError,
    search_path: &OsStr,
    host_name: &str,
) -> AttemptOutcome {
    let kind = match error {
        ProgramLookupError::NotFound => FailureKind::CommandNotFound,
        ProgramLookupError::NotExecutable(_) => FailureKind::CannotStart,
    };
    let message = match error {
        ProgramLookupError::NotFound if name.contains('/') => format!("{name}: command not found on {host_name}"),
        ProgramLookupError::NotFound => {
            format!("{name}: command not found on {host_name} (PATH={})", search_path.display())
        }
        ProgramLookupError::NotExecutable(file) => {
            let quoted_file = quote_if_needed(&file.to_string_lossy());
            let file = file.display();
            format!(
                "cannot start {name} on {host_name}: {file} is not executable: permission denied (chmod +x {quoted_file})"
            )
        }
    };
    AttemptOutcome::host_unsuitable(FailureReason::new(kind, message))
}
