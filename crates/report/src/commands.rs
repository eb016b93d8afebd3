//! Builds the commands that the report shows for a task.

use titan_config::templates::shell;
use titan_spec::batch::JobValues;
use titan_spec::batch::command_line::command_line;
use titan_spec::paths::path_to_bytes;
use titan_store::hints::{HIDDEN_VALUE, standalone_rerun_command};
use titan_store::history::{BatchHistory, TaskView};

/// Returns the command that a task runs, quoted for `sh`. Returns `None` for a task of a kernel, and for one
/// whose row is unknown.
pub(super) fn task_command(history: &BatchHistory, task: &TaskView<'_>) -> Option<String> {
    let job = history.job(task.task.job).filter(|job| job.is_command())?;
    if job.values.is_deferred() {
        history.rows.get(task.task.job)?;
    }
    let position =
        if let JobValues::Array(array) = &job.values { array.position(task.task.index) } else { task.task.index };
    // The host of a task of `--each-host` is not passed to its command.
    let values: Vec<Vec<u8>> = match job.values {
        JobValues::OnHost(_) => Vec::new(),
        _ => task.values().into_iter().map(Into::into).collect(),
    };
    Some(String::from_utf8_lossy(&command_line(job, &values, u64::from(position) + 1)).into_owned())
}

/// Returns a shell command that reruns only this task, from any directory.
pub(super) fn rerun_command(history: &BatchHistory, task: &TaskView<'_>) -> Option<String> {
    let batch = history.batch.as_ref().filter(|batch| !batch.is_embedded())?;
    if let Some(command) = standalone_rerun_command(batch, &history.naming.group_id(task.task).to_string()) {
        return Some(command);
    }
    // Redact the values of environment variables, which may be passwords.
    let variables = history.job(task.task.job)?.env.iter();
    let assignments: String =
        variables.map(|variable| format!("{}={HIDDEN_VALUE} ", String::from_utf8_lossy(&variable.name))).collect();
    let working_dir = shell::join_quoted(&[path_to_bytes(&batch.working_dir).to_vec()]);
    Some(format!("cd {} && {assignments}{}", String::from_utf8_lossy(&working_dir), task_command(history, task)?))
}
