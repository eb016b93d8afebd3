//! Checks of the arguments before anything starts.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use titan_config::cluster::{Cluster, Reach};
use titan_config::text::printable;
use titan_launch::child::is_program;
use titan_lifecycle::logs::results;
use titan_spec::batch::Batch;
use titan_spec::batch::job::Variable;

use super::args::MapArgs;
use super::gnu;
use crate::exit::{self, Failure};

/// Checks whether the options go together.
pub(super) fn check(args: &MapArgs) -> Result<(), Failure> {
    gnu::check(args)?;
    let goes_on = args.printing.resume || args.printing.resume_failed;
    if let Some(path) = args.printing.results.as_ref().filter(|_| !goes_on) {
        results::check(path).map_err(|problem| {
            Failure::hinted(exit::USAGE, format!("--results: {problem}"), "specify a new or empty directory")
        })?;
    }
    if goes_on && (args.values.is_packed() || args.split.is_active()) {
        let problem = "--resume cannot be used with -X, -m, --xargs, --pipe or --pipepart: a task's number does not \
             identify its input";
        return Err(Failure::hinted(exit::USAGE, problem, "continue the earlier batch with 'titan resume'"));
    }
    if args.values.max_chars.is_some() && !args.values.is_packed() {
        return Err(Failure::hinted(exit::USAGE, "--max-chars requires -X, -m or --xargs", "add --xargs"));
    }
    if let Some(directory) = args.printing.tmpdir.as_ref().filter(|directory| !directory.is_dir()) {
        let problem = format!("--tmpdir {}: no such directory", printable(&directory.to_string_lossy()));
        return Err(Failure::hinted(exit::USAGE, problem, "create the directory first"));
    }
    if args.printing.dry_run && args.common.noise.json {
        let hint = "remove --json; a dry run prints one line per task";
        return Err(Failure::hinted(exit::USAGE, "--json cannot be used with --dry-run", hint));
    }
    if args.common.noise.json && args.printing.tag {
        let hint = "remove --tag; each JSON object already includes its task's values";
        return Err(Failure::hinted(exit::USAGE, "--tag cannot be used with --json", hint));
    }
    Ok(())
}

/// Reads `--env NAME[=VALUE]`. A variable without a value is copied, so it has to be set here.
pub(super) fn variables(given: &[OsString]) -> Result<Vec<Variable>, Failure> {
    given.iter().map(|variable| self::variable(variable)).collect()
}

fn variable(given: &OsStr) -> Result<Variable, Failure> {
    let bytes = given.as_bytes();
    if let Some(at) = bytes.iter().position(|byte| *byte == b'=') {
        if at == 0 {
            let problem = format!("--env {}: the variable name is missing", given.display());
            return Err(Failure::hinted(exit::USAGE, problem, "use --env NAME=VALUE"));
        }
        return Ok(set(&bytes[..at], &bytes[at + 1..]));
    }
    let function = exported(bytes);
    match (std::env::var_os(given), std::env::var_os(OsStr::from_bytes(&function))) {
        (Some(value), _) if !given.is_empty() => Ok(set(bytes, value.as_bytes())),
        (_, Some(value)) => Ok(set(&function, value.as_bytes())),
        _ => {
            let problem = format!("--env {}: the variable is not set in the local environment", given.display());
            Err(Failure::hinted(exit::USAGE, problem, "use --env NAME=VALUE, or export the variable first"))
        }
    }
}

pub(crate) fn set(name: &[u8], value: &[u8]) -> Variable {
    Variable { name: name.to_vec(), value: value.into() }
}

/// Returns the name of the variable in which bash exports a function (`export -f`).
fn exported(function: &[u8]) -> Vec<u8> {
    [b"BASH_FUNC_", function, b"%%"].concat()
}

/// Refuses a command that is a function of the shell here, if tasks run on other hosts too and the function isn't copied.
pub(super) fn function(cluster: &Cluster, command: &[Vec<u8>], copied: &[Variable]) -> Result<(), Failure> {
    let away = cluster.hosts.iter().find(|host| host.reach != Reach::Local);
    let (Some(host), Some(name)) = (away, command.first()) else { return Ok(()) };
    let variable = exported(name);
    let is_here = !name.contains(&0) && std::env::var_os(OsStr::from_bytes(&variable)).is_some();
    let name = printable(&String::from_utf8_lossy(name));
    if !is_here || copied.iter().any(|copied| copied.name == variable) || is_program(&name) {
        return Ok(());
    }
    let problem = format!("'{name}' is a local shell function and is not available on {}", host.name);
    Err(Failure::hinted(exit::USAGE, problem, format!("copy the function to the hosts with --env {name}")))
}

/// Checks `--workdir DIR`. On this machine the folder has to exist; elsewhere a relative path is relative to the user's home.
pub(super) fn workdir(folder: &OsStr, batch: &Batch) -> Result<(), Failure> {
    if folder.is_empty() {
        return Err(Failure::plain(exit::USAGE, "--workdir: the path is empty"));
    }
    if batch.cluster.is_local() && !batch.folder.join(folder).is_dir() {
        let problem = format!("--workdir {}: no such directory", folder.display());
        return Err(Failure::hinted(exit::USAGE, problem, "create the directory first"));
    }
    Ok(())
}
