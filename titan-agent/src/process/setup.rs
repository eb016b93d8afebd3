//! Runs a job's setup script, once per agent, before the job's first task. Tasks inherit the environment that
//! the script produces.

use std::ffi::{CString, OsString};
use std::fs::{self, File, OpenOptions};
use std::io::{self, PipeReader, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use titan_fs::cache;
use titan_platform::errors::is_resource_shortage;
use titan_platform::fd_limit;
use titan_platform::spawn::{ProgramSpec, Redirect, SpawnedProcess};
use titan_platform::sync::lock;
use titan_proto::command::{PROJECT_DIR_ENV, SETUP_DIR_ENV, SETUP_STATUS_CHECK};
use titan_proto::message::{AttemptOutcome, FailureCause};
use titan_proto::terminal::last_visible_lines;

use super::attempt::CommandAttempt;
use super::environment::{BaseEnvironment, TaskEnvironment};
use super::spawn::CommandStartError;
use super::stop::is_stop_requested;
use super::tree::TaskProcessTree;
use crate::files::materialize::MaterializeError;
use crate::files::pool::total_bytes;
use crate::files::workspace::TaskWorkspace;
use crate::poll::wait_readable;
use crate::scratch::ScratchNeeds;

/// Maximum run time of a setup script.
const SETUP_TIMEOUT: Duration = Duration::from_secs(600);
/// Delay between SIGTERM and SIGKILL.
const KILL_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// Number of bytes to read from the end of the script's stderr.
const STDERR_TAIL_BYTES: u64 = 8 << 10;
/// Number of stderr lines to include in an error or warning.
const STDERR_TAIL_LINES: usize = 3;

/// Returns the environment that the tasks of the attempt's job inherit, running the setup script if it has not run yet.
/// Without a setup script, this is the agent's environment.
pub(super) fn base_environment(
    attempt: &CommandAttempt,
    stop_pipe: &PipeReader,
) -> Result<Arc<BaseEnvironment>, CommandStartError> {
    let Some(setup_script) = &attempt.job.spec.setup else { return Ok(BaseEnvironment::from_agent()) };
    // Hold the lock while the script runs, so that other attempts of the job wait for its result.
    let mut cached_result = lock(&attempt.job.setup_result);
    if let Some(result) = &*cached_result {
        return result.clone().map_err(CommandStartError::Failed);
    }
    let result = match run_script(attempt, &setup_script.0, stop_pipe) {
        Ok(environment) => Ok(Arc::new(environment)),
        Err(CommandStartError::Failed(failure @ AttemptOutcome::Failed { cause: FailureCause::Setup, .. })) => {
            Err(failure)
        }
        // Do not cache errors that the script did not cause, so that the next attempt runs it again.
        Err(error) => return Err(error),
    };
    cached_result.insert(result).clone().map_err(CommandStartError::Failed)
}

/// Waits for the setup script to exit, terminating it on timeout or cancellation. Returns the attempt's outcome if the
/// script was terminated.
fn wait_for_exit(
    attempt: &CommandAttempt,
    process: &SpawnedProcess,
    tree: &TaskProcessTree,
    stop_pipe: &PipeReader,
) -> Option<AttemptOutcome> {
    let started = Instant::now();
    let mut abort_outcome = None;
    let mut kill_at = None;
    loop {
        let stop_fd = abort_outcome.is_none().then(|| stop_pipe.as_fd());
        let timeout = kill_at.unwrap_or(started + SETUP_TIMEOUT).saturating_duration_since(Instant::now());
        let timeout = timeout.min(attempt.host.scratch.evictor.poll());
        let [has_exited, has_stop_request] = wait_readable([Some(process.exit_fd.as_fd()), stop_fd], timeout);
        if has_exited {
            return abort_outcome;
        }
        let now = Instant::now();
        if abort_outcome.is_none() && (has_stop_request || now >= started + SETUP_TIMEOUT) {
            abort_outcome = Some(if has_stop_request {
                AttemptOutcome::Cancelled
            } else {
                setup_failure(attempt, &format!(": timed out after {} s", SETUP_TIMEOUT.as_secs()))
            });
            tree.terminate();
            kill_at = Some(now + KILL_GRACE_PERIOD);
        } else if kill_at.is_some_and(|kill_at| now >= kill_at) {
            tree.kill();
            kill_at = Some(now + KILL_GRACE_PERIOD);
        }
    }
}

/// Builds the outcome for a failed script. `detail` is appended as is, so it must start with its own separator.
fn setup_failure(attempt: &CommandAttempt, detail: &str) -> AttemptOutcome {
    AttemptOutcome::setup_failed(format!("setup failed on {}{detail}", attempt.host.name))
}

fn run_script(
    attempt: &CommandAttempt,
    setup_script: &[u8],
    stop_pipe: &PipeReader,
) -> Result<BaseEnvironment, CommandStartError> {
    if is_stop_requested(stop_pipe) {
        return Err(AttemptOutcome::Cancelled.into());
    }
    let to_start_error = |error: io::Error| {
        if is_resource_shortage(&error) {
            CommandStartError::ResourceShortage(error)
        } else {
            AttemptOutcome::setup_failed(format!("cannot run setup on {}: {error}", attempt.host.name)).into()
        }
    };
    attempt.host.scratch.evictor.keep_headroom(0);
    let scratch_dir = attempt.host.scratch.ensure_primary_dir().map_err(to_start_error)?;
    // Pass the script in a file, because it may contain secrets and command lines are visible to all users on the host.
    let [script_path, env_dump_path, stderr_path] = ["setup", "environment", "setup-log"]
        .map(|prefix| scratch_dir.join(format!("{prefix}-{}", attempt.task.job.0)));
    // If the user's script succeeds, the appended commands dump the resulting environment to `env_dump_path`.
    let script_contents = [setup_script, SETUP_STATUS_CHECK, b"env -0 > \"$TITAN_SETUP_FILE\""].concat();
    create_private_file(&script_path).and_then(|mut file| file.write_all(&script_contents)).map_err(to_start_error)?;
    // Redirect stderr to a file rather than a pipe, so that background processes can keep writing to it after the
    // script exits.
    let stderr = create_private_file(&stderr_path).map_err(to_start_error)?;
    let stderr_reader = stderr.try_clone().map_err(to_start_error)?;
    let mut environment = attempt.setup_environment(&env_dump_path)?;
    if let Some(key) = attempt.job.spec.environment {
        let missing_detail =
            ": the job's environment is not installed, because the host was unavailable when the batch started";
        let directories = crate::environment::find(key, &attempt.host.name);
        for (variable, directory) in directories.ok_or_else(|| setup_failure(attempt, missing_detail))? {
            environment.set(variable, directory);
        }
    }
    if attempt.job.spec.copies_inputs_for_setup {
        let inputs_dir = copy_inputs(attempt)?;
        if attempt.job.spec.environment.is_some() {
            environment.set(PROJECT_DIR_ENV, &inputs_dir);
        }
        environment.set(SETUP_DIR_ENV, inputs_dir);
    }
    let program = build_program(attempt, &environment, &script_path, stderr).map_err(to_start_error)?;
    let process = program.spawn().map_err(|error| to_start_error(error.into()))?;
    let tree = TaskProcessTree::new(process.pid, environment.process_markers(), None);
    let abort_outcome = wait_for_exit(attempt, &process, &tree, stop_pipe);
    let env_dump = fs::read(&env_dump_path).unwrap_or_default();
    // A successful script may leave background processes for the tasks to use, which run until the agent exits. If the
    // script did not complete, no tasks will run, so terminate those processes now.
    if abort_outcome.is_some() || env_dump.is_empty() {
        tree.terminate_leftovers(KILL_GRACE_PERIOD);
    }
    let status = process.wait().map_err(to_start_error)?.status;
    let script_name = script_path.to_string_lossy().into_owned();
    for path in [script_path, env_dump_path, stderr_path] {
        let _ = fs::remove_file(path);
    }
    if let Some(outcome) = abort_outcome {
        return Err(outcome.into());
    }
    if status.success() && env_dump.is_empty() {
        return Err(setup_failure(attempt, ": the script exited early; remove any 'exit' or 'return' from it").into());
    }
    let last_lines = last_visible_lines(&read_tail(&stderr_reader), STDERR_TAIL_LINES, " / ");
    // Hide the script's temporary path, which differs between hosts and is meaningless to the user.
    let stderr_summary = last_lines.replace(&*script_name, "setup");
    if !status.success() {
        let stderr_summary = if stderr_summary.is_empty() { "stderr was empty" } else { &stderr_summary };
        return Err(setup_failure(attempt, &format!(" ({status}): {stderr_summary}")).into());
    }
    if !stderr_summary.is_empty() {
        attempt.warn(format!("setup wrote to stderr: {stderr_summary}"));
    }
    Ok(parse_env_dump(&env_dump))
}

/// Copies the input files that all tasks of the job share into a directory for the setup script. The copy is kept until
/// the agent exits, because the resulting environment may refer to it.
fn copy_inputs(attempt: &CommandAttempt) -> Result<PathBuf, AttemptOutcome> {
    let host = &attempt.host;
    let inputs = &attempt.inputs;
    let input_bytes = inputs.shared_inputs.as_ref().map_or(0, |shared_inputs| total_bytes(shared_inputs));
    let needs =
        ScratchNeeds { keeps_copies: attempt.job.spec.project.is_some(), input_bytes, output_destination: None };
    let parent = host.scratch.ensure_dir_for_task(&needs, host.retained_store.batch_key);
    let create_result =
        parent.and_then(|parent| TaskWorkspace::create(parent.join(format!("setup-files-{}", attempt.id))));
    // The error concerns the directory itself, so its relative path is empty.
    let mut workspace = create_result.map_err(|error| MaterializeError::io_at(b"")(error).into_outcome(&host.name))?;
    let Some(shared_inputs) = &inputs.shared_inputs else { return Ok(workspace.path) };
    let evictor = &host.scratch.evictor;
    let mut mark = evictor.mark();
    while let Err(error) = workspace.sync_shared_inputs(shared_inputs, &[], &inputs.store_dirs) {
        if !error.is_disk_full() || !evictor.evict_for_write(&workspace.path, total_bytes(shared_inputs), &mut mark) {
            cache::force_remove(&workspace.path);
            return Err(error.into_outcome(&host.name));
        }
    }
    Ok(workspace.path)
}

fn build_program<'e>(
    attempt: &CommandAttempt,
    environment: &'e TaskEnvironment,
    script_path: &Path,
    stderr: File,
) -> io::Result<ProgramSpec<'e>> {
    let mut args = vec![c"/bin/sh".into()];
    if let Some(shell) = &attempt.job.spec.setup_shell {
        // `sh` only looks the shell up, and fails if it is missing.
        args.extend([c"-c".into(), c"exec \"$@\"".into(), c"setup".into(), CString::new(shell.as_bytes())?]);
    }
    args.push(CString::new(script_path.as_os_str().as_bytes())?);
    Ok(ProgramSpec {
        path: c"/bin/sh".into(),
        args,
        environment: environment.entries().map_err(io::Error::other)?,
        working_dir: None,
        stdin: None,
        outputs: [Redirect::Null, Redirect::File(stderr)],
        open_file_limit: fd_limit::original_limit(),
        nice_increment: 0,
        cgroup_procs: None,
    })
}

/// Creates an empty file that only the current user can access, replacing any existing file.
fn create_private_file(path: &Path) -> io::Result<File> {
    // An earlier attempt that failed to spawn may have left this file behind. Appending to it would run the script
    // twice.
    let _ = fs::remove_file(path);
    OpenOptions::new().read(true).append(true).create_new(true).mode(0o600).open(path)
}

/// Returns the last [`STDERR_TAIL_BYTES`] of a file.
fn read_tail(file: &File) -> Vec<u8> {
    let length = file.metadata().map_or(0, |metadata| metadata.len());
    let mut tail = vec![0; length.min(STDERR_TAIL_BYTES) as usize];
    let offset = length.saturating_sub(STDERR_TAIL_BYTES);
    let read_result = file.read_exact_at(&mut tail, offset);
    if read_result.is_ok() { tail } else { Vec::new() }
}

/// Parses the output of `env -0`. Omits `_`, which the shell sets to the path of the command that it runs.
fn parse_env_dump(env_dump: &[u8]) -> BaseEnvironment {
    let variables = env_dump.split(|byte| *byte == 0).filter_map(|variable| {
        let separator_index = variable.iter().position(|byte| *byte == b'=')?;
        let name = &variable[..separator_index];
        let value = &variable[separator_index + 1..];
        (name != b"_").then(|| (OsString::from_vec(name.to_vec()), OsString::from_vec(value.to_vec())))
    });
    BaseEnvironment::new(variables)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn create_private_file_replaces_leftover_script() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("setup-0");
        for _ in 0..2 {
            create_private_file(&path).unwrap().write_all(b"cd data").unwrap();
        }
        assert_eq!(fs::read(&path).unwrap(), b"cd data");
    }
}
