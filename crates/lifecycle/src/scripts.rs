//! Messages about scripts that their shell does not run as the user meant them.

use std::os::unix::ffi::OsStringExt;

use titan_config::templates::shell::{Interpreter, lint, quote_for_message};
use titan_config::text::{printable, shorten};
use titan_config::toml_file::toml_quote;
use titan_spec::batch::{Batch, BatchKind, Job, RunSpec};

use crate::frontend::Frontend;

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

/// Warns of each script and setup script that was written for another shell.
pub fn warn(batch: &Batch, frontend: &dyn Frontend) {
    // With `--each-host`, all jobs have the same scripts.
    for job in batch.jobs.iter().take(if is_batch_file(batch) { usize::MAX } else { 1 }) {
        for (subject, script) in [("the script", script_text(job)), ("the setup script", job.setup.clone())] {
            if let Some(warning) = script.and_then(|script| find_warning(batch, job, subject, &script)) {
                frontend.warn_about(batch, &format!("warning: {warning}"));
            }
        }
    }
}

/// Returns a warning if `script`, which `subject` names, was written for another shell than the job's.
pub fn find_warning(batch: &Batch, job: &Job, subject: &str, script: &[u8]) -> Option<String> {
    let job_prefix = if is_batch_file(batch) { format!("job '{}': ", job.name) } else { String::new() };
    let problem = describe_ignored_shebang(batch, job, script).or_else(|| {
        let syntax = lint::find_bash_syntax(script)?;
        if runs_in_bash(job, script) {
            return None;
        }
        Some(format!("uses Bash's '{}', which sh may silently misread; {}", shorten(&syntax), setting(batch, "bash")))
    })?;
    Some(format!("{job_prefix}{subject} {problem}"))
}

fn describe_ignored_shebang(batch: &Batch, job: &Job, script: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(script.trim_ascii_start().strip_prefix(b"#!")?);
    let line = text.lines().next()?.trim();
    let shell = job.interpreter.as_ref().map_or("sh", Interpreter::name);
    let advice = match Interpreter::parse(line) {
        Ok(wanted) => {
            // A job that sets options has decided about them.
            let has_options = wanted.options.is_empty() || !shell_options(job).is_empty();
            if has_options && [shell, "sh"].contains(&wanted.name()) {
                return None;
            }
            setting(batch, line)
        }
        Err(_) => "save it as a file, and run that file".to_owned(),
    };
    Some(format!("runs in {shell}, which ignores its line '#!{}'; {advice}", shorten(line)))
}

/// Returns a note that names the jobs whose scripts continue after a command has failed.
pub(crate) fn describe_ignored_errors(batch: &Batch) -> Option<String> {
    let continues =
        |job: &&Job| script_text(job).is_some_and(|script| lint::continues_after_errors(&script, shell_options(job)));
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
        setting(batch, "bash -euo pipefail")
    ))
}

/// Suggests Bash if `error_text`, which is a task's stderr or the reason of its failure, shows that `sh` has rejected
/// one of the job's scripts.
pub fn suggest_bash(batch: &Batch, job: &Job, error_text: &str) -> Option<String> {
    let shell = job.interpreter.as_ref().map_or("/bin/sh", |interpreter| &interpreter.program);
    let is_rejection = |line: &str| {
        let is_from_shell = line.starts_with(&format!("{shell}: ")) || job.setup.is_some() && line.contains(" setup: ");
        is_from_shell && REJECTION_PHRASES.iter().any(|phrase| line.to_lowercase().contains(phrase))
    };
    let is_rejected = job.has_scripts() && !runs_in_bash(job, b"") && error_text.lines().any(is_rejection);
    is_rejected
        .then(|| format!("scripts run in sh; for Bash syntax, {}, and start a new batch", setting(batch, "bash")))
}

/// Returns `true` if the job sets Bash, or if the agent will choose it because `script` calls an exported function.
fn runs_in_bash(job: &Job, script: &[u8]) -> bool {
    let is_called_function = |variable: Vec<u8>| {
        let function = variable.strip_circumfix(b"BASH_FUNC_", b"%%");
        let mut commands = script.split(|byte| b"\n;&|(".contains(byte)).map(<[u8]>::trim_ascii);
        function.is_some() && commands.any(|command| command.split(|byte| *byte == b' ').next() == function)
    };
    match &job.interpreter {
        Some(interpreter) => interpreter.is_bash(),
        None if job.setup.as_deref() == Some(script) => false,
        None => std::env::vars_os().any(|(name, _)| is_called_function(name.into_vec())),
    }
}

/// Returns the job's script, with an ordinary word for each placeholder.
fn script_text(job: &Job) -> Option<Vec<u8>> {
    let RunSpec::Shell(script) = &job.run else { return None };
    Some(script.template().expand_with(&[], 1, |_, _| "…".into()).text)
}

fn shell_options(job: &Job) -> &[String] {
    job.interpreter.as_ref().map_or(&[], |interpreter| &interpreter.options)
}

fn is_batch_file(batch: &Batch) -> bool {
    matches!(batch.kind, BatchKind::File(_))
}

/// Explains how to set `interpreter` in the front end that the batch comes from.
fn setting(batch: &Batch, interpreter: &str) -> String {
    if is_batch_file(batch) {
        format!("set interpreter = {}", printable(&toml_quote(interpreter)))
    } else if batch.host_request.is_some() {
        format!("add --interpreter {}", quote_for_message(interpreter.as_bytes()))
    } else {
        format!("add .interpreter({interpreter:?})")
    }
}
