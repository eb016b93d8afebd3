//! Validates the arguments of `titan map` before any task starts.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;

use titan_config::cluster::{Cluster, ConnectionMethod};
use titan_config::text::printable;
use titan_lifecycle::logs::results;
use titan_platform::programs::program_exists;
use titan_spec::batch::Batch;
use titan_spec::batch::env_vars::{EnvArgument, EnvVar};

use super::args::MapArgs;
use super::gnu;
use crate::exit::{self, CliError};

/// Rejects invalid options and combinations of options.
pub(super) fn check_options(args: &MapArgs) -> Result<(), CliError> {
    gnu::check(args)?;
    let is_resuming = args.printing.resume || args.printing.resume_failed;
    if !is_resuming && let Some(path) = args.printing.results.as_ref() {
        results::check_empty(path).map_err(|error| {
            CliError::with_hint(exit::USAGE, format!("--results: {error}"), "specify a new or empty directory")
        })?;
    }
    if is_resuming && (args.values.is_packed() || args.split.is_active()) {
        let message = "--resume cannot be used with -X, -m, --xargs, --pipe or --pipepart: a task's number does not \
             identify its input";
        let hint = format!("continue the earlier batch with: {}", args.common.storage.command("resume"));
        return Err(CliError::with_hint(exit::USAGE, message, hint));
    }
    if args.values.max_chars.is_some() && !args.values.is_packed() {
        return Err(CliError::with_hint(exit::USAGE, "--max-chars requires -X, -m or --xargs", "add --xargs"));
    }
    if let Some(directory) = args.printing.tmpdir.as_ref().filter(|directory| !directory.is_dir()) {
        let message = format!("--tmpdir {}: no such directory", printable(&directory.to_string_lossy()));
        return Err(CliError::with_hint(exit::USAGE, message, "create the directory first"));
    }
    if args.process.venv == Some(None)
        && let Some(program) = args.command_and_sources.first()
        && program.as_bytes().ends_with(b".txt")
        && std::fs::metadata(program).is_ok_and(|metadata| metadata.mode() & 0o111 == 0)
    {
        let message = format!("{} is not a program", printable(&program.to_string_lossy()));
        return Err(CliError::with_hint(exit::USAGE, message, "to name a requirements file, write --venv=FILE"));
    }
    if args.printing.dry_run && args.common.reporting.json {
        let hint = "remove --json; a dry run prints one line per task";
        return Err(CliError::with_hint(exit::USAGE, "--json cannot be used with --dry-run", hint));
    }
    if args.common.reporting.json && args.printing.tag {
        let hint = "remove --tag; each JSON object already includes its task's values";
        return Err(CliError::with_hint(exit::USAGE, "--tag cannot be used with --json", hint));
    }
    Ok(())
}

/// Parses the `--env NAME[=VALUE]` arguments. A name without a value must be set in the local environment.
pub(crate) fn parse_env_arguments(args: &[OsString]) -> Result<Vec<EnvArgument>, CliError> {
    args.iter().map(|arg| parse_env_argument(arg)).collect()
}

fn parse_env_argument(arg: &OsStr) -> Result<EnvArgument, CliError> {
    let bytes = arg.as_bytes();
    if let Some(equals_index) = bytes.iter().position(|byte| *byte == b'=') {
        if equals_index == 0 {
            let message = format!("--env {}: the variable name is missing", arg.display());
            return Err(CliError::with_hint(exit::USAGE, message, "use --env NAME=VALUE"));
        }
        return Ok(EnvArgument {
            is_literal: false,
            ..literal_env(&bytes[..equals_index], &bytes[equals_index + 1..])
        });
    }
    // Without a value, the name refers to a local environment variable, or else to an exported bash function.
    let function_var = bash_function_var(bytes);
    match (std::env::var_os(arg), std::env::var_os(OsStr::from_bytes(&function_var))) {
        (Some(value), _) if !arg.is_empty() => Ok(literal_env(bytes, value.as_bytes())),
        (_, Some(value)) => Ok(literal_env(&function_var, value.as_bytes())),
        _ => {
            let message = format!("--env {}: the variable is not set in the local environment", arg.display());
            Err(CliError::with_hint(exit::USAGE, message, "use --env NAME=VALUE, or export the variable first"))
        }
    }
}

pub(crate) fn literal_env(name: &[u8], value: &[u8]) -> EnvArgument {
    EnvArgument { name: name.to_vec(), value: value.to_vec(), is_literal: true }
}

/// Returns the name of the variable in which bash exports a function (`export -f`).
fn bash_function_var(function_name: &[u8]) -> Vec<u8> {
    [b"BASH_FUNC_", function_name, b"%%"].concat()
}

/// Rejects a command that is a local shell function, if the cluster has a remote host and `env` does not copy the
/// function.
pub(super) fn check_shell_function(cluster: &Cluster, command: &[Vec<u8>], env: &[EnvVar]) -> Result<(), CliError> {
    let remote_host = cluster.hosts.iter().find(|host| host.reach != ConnectionMethod::Local);
    let (Some(host), Some(program)) = (remote_host, command.first()) else { return Ok(()) };
    let function_var = bash_function_var(program);
    let is_exported_function = !program.contains(&0) && std::env::var_os(OsStr::from_bytes(&function_var)).is_some();
    let program = printable(&String::from_utf8_lossy(program));
    if !is_exported_function || env.iter().any(|var| var.name == function_var) || program_exists(&program) {
        return Ok(());
    }
    let message = format!("'{program}' is a local shell function and is not available on {}", host.name);
    Err(CliError::with_hint(exit::USAGE, message, format!("copy the function to the hosts with --env {program}")))
}

/// Validates `--workdir DIR`.
///
/// The directory must exist if all hosts are local. On a remote host, a relative path starts from the user's home
/// directory, so it cannot be checked here.
pub(super) fn check_workdir(dir: &OsStr, batch: &Batch) -> Result<(), CliError> {
    if dir.is_empty() {
        return Err(CliError::new(exit::USAGE, "--workdir: the path is empty"));
    }
    if batch.cluster.is_local() && !batch.working_dir.join(dir).is_dir() {
        let message = format!("--workdir {}: no such directory", dir.display());
        return Err(CliError::with_hint(exit::USAGE, message, "create the directory first"));
    }
    Ok(())
}
