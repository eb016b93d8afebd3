//! Detects local files that the user forgot to declare as inputs.
//!
//! Tasks that run in a scratch (temporary) directory see only their declared inputs. This module checks whether the
//! first task's first value or its program is a local file that the task would not find.

use std::cell::LazyCell;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use titan_config::cluster::ConnectionMethod;
use titan_config::templates::shell::words::named_paths;
use titan_config::text::printable;
use titan_config::values::ValuesError;
use titan_config::values::combine::ValueRow;
use titan_engine::tasks::command::task_files;
use titan_engine::tasks::feed::ValueObserver;
use titan_project::files::{TaskFiles, listing};
use titan_project::snapshot::list_shared_inputs;
use titan_proto::files::{LocalPath, escape_glob};
use titan_spec::batch::{Batch, Job};

use crate::exit::{self, CliError};

/// Returns an observer that runs [`check`] once a pipe has supplied the first task's values.
pub(super) fn check_when_read(batch: &Batch) -> ValueObserver {
    let mut unchecked_batch = Some(batch.clone());
    Box::new(move |values| {
        let Some(batch) = unchecked_batch.take() else { return Ok(()) };
        let result = check(&batch, &batch.jobs[0], &[], Some(&values.to_vec()));
        result.map_err(|error| ValuesError::Rejected(titan_config::Error::from(error).problem))
    })
}

/// Checks the files of the first task. The error names the undeclared file and the option to add.
pub(super) fn check(
    batch: &Batch,
    job: &Job,
    command: &[Vec<u8>],
    first_values: Option<&ValueRow>,
) -> Result<(), CliError> {
    let remote_host_names: Vec<&str> = batch
        .cluster
        .hosts
        .iter()
        .filter(|host| host.reach != ConnectionMethod::Local)
        .map(|host| host.name.as_str())
        .collect();
    let files = match first_values {
        Some(values) if !remote_host_names.is_empty() => {
            task_files(job, values, /* task number */ 1, /* runs_in_scratch */ true)
                .map_err(|error| CliError::new(exit::USAGE, error))?
        }
        // If all hosts are local, ignore an invalid path here. The task reports the error when it runs.
        Some(values) => task_files(job, values, /* task number */ 1, /* runs_in_scratch */ true).unwrap_or_default(),
        None => TaskFiles::default(),
    };
    // Ignore a missing input here. Its task reports the error when it runs.
    let shared_files = LazyCell::new(|| list_shared_inputs(batch, job, None).unwrap_or_default());
    let own_inputs = LazyCell::new(|| listing::list(&batch.root, files.inputs()).unwrap_or_default());
    let declared_inputs = || shared_files.files.iter().chain(own_inputs.iter());
    let arrives_empty = |arg: &[u8]| {
        let dir = LocalPath::new(arg);
        let has_contents =
            !dir.is_empty() && dir.as_path().read_dir().is_ok_and(|mut entries| entries.next().is_some());
        has_contents
            && shared_files.emptied_dirs.iter().any(|emptied| LocalPath::new(emptied).encloses(&dir))
            && !own_inputs.iter().any(|input| dir.encloses(&input.task_path))
    };
    let is_undeclared_file = |arg: &[u8]| {
        let path = Path::new(OsStr::from_bytes(arg));
        let task_path = arg.trim_prefix(b"./");
        // Also compare canonical paths, because an input declared as `DIR/./PATH` has a different path in the task
        // directory.
        let canonical_path = std::fs::canonicalize(path).unwrap_or_default();
        path.is_file()
            && !declared_inputs().any(|input| *input.task_path == *task_path || input.local_path == canonical_path)
    };
    let is_output = |arg: &[u8]| files.outputs.iter().any(|output| output.pattern.covers(arg.trim_prefix(b"./")));
    let undeclared_error = |arg: &[u8], option: &str| {
        let arg = printable(&String::from_utf8_lossy(arg));
        let message = if job.sync.is_some() {
            format!("'{arg}' is a local file that --sync leaves out: add {option}")
        } else if remote_host_names.is_empty() {
            format!("'{arg}' is a local file, but tasks run in scratch directories: add {option} or --sync")
        } else {
            format!(
                "'{arg}' is a local file, but tasks run on {}: add {option} to upload the file, or --sync to upload \
                 the current directory (on a shared file system, use --workdir DIR instead; to skip this check, use \
                 --no-stage-check)",
                remote_host_names.join(", ")
            )
        };
        Err(CliError::new(exit::USAGE, message))
    };
    // If all hosts are local, do not check the value: even if it matches a file, it may be intended only as a name.
    if !remote_host_names.is_empty()
        && let Some(values) = first_values
        && let Some(value) = values.first()
        && is_undeclared_file(value)
        && !(is_output(value) && is_only_written(job, values, value))
    {
        return undeclared_error(value, "-i {}");
    }
    if let Some(value) = first_values.and_then(|values| values.first())
        && job.sync.is_some()
        && !(files.has_declared_outputs() && is_output(value))
        && arrives_empty(value)
    {
        let dir = printable(&String::from_utf8_lossy(value));
        let message = format!(
            "'{dir}' is a local directory whose contents --sync leaves out: add -i {{}} (if the task only writes to \
             it, add --no-stage-check)"
        );
        return Err(CliError::new(exit::USAGE, message));
    }
    let relative_program_path = command.first().filter(|arg| arg.contains(&b'/') && arg.first() != Some(&b'/'));
    if let Some(program) = relative_program_path.filter(|arg| is_undeclared_file(arg)) {
        if Path::new(OsStr::from_bytes(program)).ancestors().any(|dir| dir.join("pyvenv.cfg").exists()) {
            let message = format!(
                "'{}' is in a local virtual environment, which tasks do not get",
                printable(&String::from_utf8_lossy(program))
            );
            return Err(CliError::with_hint(
                exit::USAGE,
                message,
                "add --venv, and name the program without its directory",
            ));
        }
        return undeclared_error(program, &format!("--base {}", printable(&String::from_utf8_lossy(program))));
    }
    Ok(())
}

/// Returns true if the command names `path` only after `>`. The local file is then usually the output of an earlier run.
fn is_only_written(job: &Job, values: &ValueRow, path: &[u8]) -> bool {
    let args = job.expand_command(values, /* task number */ 1, None);
    let args: Vec<Vec<u8>> = args.into_iter().map(|arg| arg.text).collect();
    !named_paths(&args).contains(&escape_glob(path))
}
