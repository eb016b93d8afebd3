//! Runs a job's `setup` once under `sh`, before the job's first task here. The tasks get the environment that it leaves.

use std::ffi::{CString, OsString};
use std::fs::{self, File, OpenOptions};
use std::io::{self, PipeReader, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use titan_platform::spawn::{Goes, Process, Program};
use titan_platform::sync::lock;
use titan_proto::command::{PROJECT_DIRECTORY, SETUP_CHECK, SETUP_DIRECTORY, VENV_DIRECTORY};
use titan_proto::message::{Fault, Outcome};

use super::attempt::Attempt;
use super::environment::{Environment, Inherited};
use super::start::Unspawned;
use super::stop::is_stopped;
use super::tree::Tree;
use crate::files::place::PlaceError;
use crate::files::workspace::Workspace;
use crate::poll::wait;
use crate::{cache, room, venv};

/// Longest time that a setup may take.
const SETUP_SPAN: Duration = Duration::from_secs(600);
/// Time from SIGTERM to SIGKILL.
const STOP_SPAN: Duration = Duration::from_secs(2);
/// Number of bytes that are read from the end of the setup's stderr.
const SAID_BYTES: u64 = 8 << 10;
/// Number of lines of its stderr that are told when it fails.
const TOLD_LINES: usize = 3;

/// Returns the environment that tasks of the attempt's job start from: what the agent has, if there is no setup.
pub(super) fn environment(attempt: &Attempt, stopped: &PipeReader) -> Result<Arc<Inherited>, Unspawned> {
    let Some(setup) = &attempt.job.spec.setup else { return Ok(Inherited::of_agent()) };
    // The lock is held while the setup runs, so that other attempts that need it wait.
    let mut kept = lock(&attempt.job.environment);
    if let Some(environment) = &*kept {
        return environment.clone().map_err(Unspawned::Failed);
    }
    let environment = match run(attempt, &setup.0, stopped) {
        Ok(environment) => Ok(Arc::new(environment)),
        Err(Unspawned::Failed(failure @ Outcome::Failed { fault: Fault::Setup, .. })) => Err(failure),
        // The next attempt tries again.
        Err(unspawned) => return Err(unspawned),
    };
    kept.insert(environment).clone().map_err(Unspawned::Failed)
}

/// Waits for a setup's end, or ends it when it isn't to go on. Returns the outcome of the attempt if the setup was ended.
fn watch(attempt: &Attempt, process: &Process, tree: &Tree, stopped: &PipeReader) -> Option<Outcome> {
    let begun = Instant::now();
    let mut overdue = None;
    let mut kill_at = None;
    loop {
        let stop = overdue.is_none().then(|| stopped.as_fd());
        let until = kill_at.unwrap_or(begun + SETUP_SPAN).saturating_duration_since(Instant::now());
        let ready = wait([Some(process.exited.as_fd()), stop], until);
        if ready[0] {
            return overdue;
        }
        let now = Instant::now();
        if overdue.is_none() && (ready[1] || now >= begun + SETUP_SPAN) {
            overdue = Some(match ready[1] {
                true => Outcome::Cancelled,
                false => failure(attempt, &format!(": timed out after {} s", SETUP_SPAN.as_secs())),
            });
            tree.terminate();
            kill_at = Some(now + STOP_SPAN);
        } else if kill_at.is_some_and(|at| now >= at) {
            tree.kill();
            kill_at = Some(now + STOP_SPAN);
        }
    }
}

fn failure(attempt: &Attempt, why: &str) -> Outcome {
    Outcome::setup_failed(format!("setup failed on {}{why}", attempt.host.name))
}

fn run(attempt: &Attempt, setup: &[u8], stopped: &PipeReader) -> Result<Inherited, Unspawned> {
    if is_stopped(stopped) {
        return Err(Outcome::Cancelled.into());
    }
    let cannot = |error: io::Error| match room::is_short(&error) {
        true => Unspawned::NoRoom(error),
        false => Outcome::setup_failed(format!("cannot run setup on {}: {error}", attempt.host.name)).into(),
    };
    let folder = attempt.host.scratch.folder().map_err(cannot)?;
    // The script is in a file, since everybody on the host can read a command line.
    let [script, file, log] =
        ["setup", "environment", "setup-log"].map(|what| folder.join(format!("{what}-{}", attempt.task.job.0)));
    let text = [setup, SETUP_CHECK, b"env -0 > \"$TITAN_SETUP_FILE\""].concat();
    create(&script).and_then(|mut script| script.write_all(&text)).map_err(cannot)?;
    // Stderr goes to a file and not to a pipe: processes that the setup leaves running may write there for as long as they like.
    let stderr = create(&log).map_err(cannot)?;
    let said = stderr.try_clone().map_err(cannot)?;
    let mut environment = attempt.setup_environment(&file)?;
    if let Some(key) = attempt.job.spec.venv {
        let missing =
            ": the Python environment is not installed, because the host was unavailable when the batch started";
        environment.set(VENV_DIRECTORY, venv::find(key, &attempt.host.name).ok_or_else(|| failure(attempt, missing))?);
    }
    if attempt.job.spec.setup_has_inputs {
        let copy = copy_inputs(attempt)?;
        attempt.job.spec.venv.iter().for_each(|_| environment.set(PROJECT_DIRECTORY, &copy));
        environment.set(SETUP_DIRECTORY, copy);
    }
    let program = program(attempt, &environment, &script, stderr).map_err(cannot)?;
    let process = program.spawn().map_err(|error| cannot(error.into()))?;
    let tree = Tree::new(process.pid, environment.marks(), None);
    let overdue = watch(attempt, &process, &tree, stopped);
    let environment = fs::read(&file).unwrap_or_default();
    // Processes that the setup leaves running are for the tasks, and go with the agent. If there will be no tasks, they go now.
    if overdue.is_some() || environment.is_empty() {
        tree.end_rest(STOP_SPAN);
    }
    let status = process.wait().map_err(cannot)?.status;
    let script_name = script.to_string_lossy().into_owned();
    [script, file, log].iter().for_each(|path| drop(fs::remove_file(path)));
    if let Some(outcome) = overdue {
        return Err(outcome.into());
    }
    if status.success() && environment.is_empty() {
        return Err(failure(attempt, ": the script exited early; remove any 'exit' or 'return' from it").into());
    }
    let stderr = last_of(&said);
    let lines: Vec<&str> = stderr.lines().rev().filter(|line| !line.trim().is_empty()).take(TOLD_LINES).collect();
    // The script's path differs between hosts, and means nothing to the user.
    let told = lines.into_iter().rev().collect::<Vec<_>>().join(" / ").replace(&*script_name, "setup");
    if !status.success() {
        let told = if told.is_empty() { "stderr was empty" } else { &told };
        return Err(failure(attempt, &format!(" ({status}): {told}")).into());
    }
    if !told.is_empty() {
        attempt.warn(format!("setup wrote to stderr: {told}"));
    }
    Ok(parse(&environment))
}

/// Makes the setup's own copy of the shared inputs. It stays until the agent exits, since the environment may refer to it.
fn copy_inputs(attempt: &Attempt) -> Result<PathBuf, Outcome> {
    let host = &attempt.host;
    let staged = &attempt.staged;
    let parent = host.scratch.parent_for(attempt.job.spec.project.is_some(), host.kept.key);
    let created = parent.and_then(|parent| Workspace::create(parent.join(format!("setup-files-{}", attempt.id))));
    let mut copy = created.map_err(|error| PlaceError::at(b"")(error).into_outcome(&host.name))?;
    let filled = staged.shared.iter().try_for_each(|shared| copy.fill(shared, &staged.stores));
    filled.inspect_err(|_| cache::remove(&copy.path)).map_err(|error| error.into_outcome(&host.name))?;
    Ok(copy.path)
}

fn program<'e>(
    attempt: &Attempt,
    environment: &'e Environment,
    script: &Path,
    stderr: File,
) -> io::Result<Program<'e>> {
    Ok(Program {
        path: c"/bin/sh".into(),
        words: vec![c"/bin/sh".into(), CString::new(script.as_os_str().as_bytes())?],
        environment: environment.entries().map_err(io::Error::other)?,
        folder: None,
        stdin: None,
        writes: [Goes::Nowhere, Goes::To(stderr)],
        open_files: attempt.host.open_files,
        nice: 0,
        cgroup: None,
    })
}

/// Makes a file of the setup's, for this user alone.
fn create(path: &Path) -> io::Result<File> {
    // A try that found no room for a process may have left this file. Its script would be run twice.
    let _ = fs::remove_file(path);
    OpenOptions::new().read(true).append(true).create_new(true).mode(0o600).open(path)
}

/// Returns the end of what the setup has written to stderr.
fn last_of(said: &File) -> String {
    let length = said.metadata().map_or(0, |data| data.len());
    let mut last = vec![0; length.min(SAID_BYTES) as usize];
    let from = length.saturating_sub(SAID_BYTES);
    let read = said.read_exact_at(&mut last, from);
    String::from_utf8_lossy(if read.is_ok() { &last } else { &[] }).into_owned()
}

fn parse(environment: &[u8]) -> Inherited {
    let variables = environment.split(|byte| *byte == 0).filter_map(|variable| {
        let at = variable.iter().position(|byte| *byte == b'=')?;
        let name = &variable[..at];
        let value = &variable[at + 1..];
        (name != b"_").then(|| (OsString::from_vec(name.to_vec()), OsString::from_vec(value.to_vec())))
    });
    Inherited::new(variables)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_try_without_room_has_left_is_not_run_again() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("setup-0");
        for _ in 0..2 {
            create(&path).unwrap().write_all(b"cd data").unwrap();
        }
        assert_eq!(fs::read(&path).unwrap(), b"cd data");
    }
}
