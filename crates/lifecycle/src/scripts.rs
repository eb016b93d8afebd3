//! Hints about scripts that have failed, or that may hide a failure.

use titan_config::templates::shell::{Interpreter, lint};
use titan_proto::failure::{FailureKind, FailureReason};
use titan_spec::batch::{Batch, Job};

/// Lowercase phrases with which dash and BusyBox reject Bash syntax.
const REJECTION_PHRASES: [&str; 7] = [
    "syntax error",
    "bad substitution",
    "illegal option",
    "bad trap",
    "unexpected operator",
    "[[: not found",
    "source: not found",
];

/// The exit code of a script in which a command was killed by SIGPIPE.
const BROKEN_PIPE_EXIT_CODE: i32 = 141;

/// Returns a note that names the jobs whose scripts continue after a command has failed.
pub(crate) fn describe_ignored_errors(batch: &Batch) -> Option<String> {
    let continues = |job: &&Job| {
        job.script_text().is_some_and(|script| lint::continues_after_errors(&script, &task_shell(job).options))
    };
    // A persistent worker reports each status itself, and is meant to continue.
    let ordinary_jobs = batch.jobs.iter().filter(|job| !job.is_persistent);
    let names: Vec<String> = ordinary_jobs.filter(continues).map(|job| format!("'{}'", job.name)).collect();
    if names.is_empty() {
        return None;
    }
    Some(format!(
        "only the last command of the script decides the result of {}; to stop at the first error, start it with \
             'set -e', or {}",
        names.join(", "),
        batch.origin().set_interpreter("bash -euo pipefail")
    ))
}

/// Suggests Bash if `error_text`, which is a task's stderr or the reason of its failure, shows that `sh` has rejected
/// one of the job's scripts.
pub fn suggest_bash(batch: &Batch, job: &Job, error_text: &str) -> Option<String> {
    let shell = task_shell(job);
    let has_sh_setup =
        job.setup.as_ref().is_some_and(|setup| !job.chosen_interpreter(setup).is_some_and(|shell| shell.is_bash()));
    let is_rejection = |line: &str| {
        let is_from_task = !shell.is_bash() && line.starts_with(&format!("{}: ", shell.program));
        let is_from_sh = is_from_task || (has_sh_setup && line.contains(" setup: "));
        is_from_sh && REJECTION_PHRASES.iter().any(|phrase| line.to_lowercase().contains(phrase))
    };
    if !job.has_scripts() || !error_text.lines().any(is_rejection) {
        return None;
    }
    Some(format!(
        "scripts run in sh; for Bash syntax, {}, and start a new batch",
        batch.origin().set_interpreter("bash")
    ))
}

/// Explains a failure that is due to Bash or its strict options. `stderr` is the end of the task's output.
pub fn explain_bash_failure(
    batch: &Batch,
    job: &Job,
    reason: &FailureReason,
    exit_code: Option<i32>,
    stderr: &str,
) -> Option<String> {
    let shell = task_shell(job);
    if job.script_text().is_none() || !shell.is_bash() {
        return None;
    }
    if reason.kind() == FailureKind::CommandNotFound {
        return Some(format!(
            "the script runs in Bash; install it in the PATH of the tasks, or {}",
            batch.origin().set_interpreter("sh")
        ));
    }
    if exit_code == Some(BROKEN_PIPE_EXIT_CODE) && shell.options.iter().any(|option| option == "pipefail") {
        return Some(
            "exit code 141 means that a command such as head stopped reading a pipe, which pipefail counts as a \
             failure; write head < <(COMMAND), or start the script with 'set +o pipefail'"
                .to_owned(),
        );
    }
    if !job.outputs.is_empty() && stderr.lines().any(|line| line.starts_with("mkdir: ") && line.ends_with("exists")) {
        return Some("Titan creates the parent directories of inputs and outputs, so write mkdir -p".to_owned());
    }
    let line = stderr.lines().find_map(|line| line.strip_suffix(": unbound variable"))?;
    let name = line.rsplit(": ").next()?;
    Some(format!(
        "the script stops at an unset variable; set {name} with env or --env, or write ${{{name}:-}} if it may be unset"
    ))
}

fn task_shell(job: &Job) -> Interpreter {
    job.interpreter_of(&job.script_text().unwrap_or_default()).unwrap_or_else(Interpreter::system_sh)
}
