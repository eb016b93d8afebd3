//! `titan map --dry-run`: prints the command and files of each task without running it.

use std::path::Path;

use titan_config::text::pluralize;
use titan_config::values::combine::ValueRows;
use titan_engine::tasks::command::task_files;
use titan_engine::tasks::spec::PreparedJob;
use titan_lifecycle::logs::joblog_resume::LoggedTasks;
use titan_project::files::TaskFiles;
use titan_spec::batch::command_line::command_line;
use titan_spec::batch::{Batch, Job, JobValues};

use crate::commands::dry_run::{
    MAX_INSPECTED_TASKS, describe_rerun_policy, print_hosts, print_input_summary, print_limits, print_shared_inputs,
    print_task,
};
use crate::exit::{self, CliError};
use crate::stdio::print_stderr;

/// Prints the hosts, and then every task except the `logged_tasks`, which `--resume` skips.
pub(super) fn dry_run(batch: &Batch, value_rows: ValueRows, logged_tasks: &LoggedTasks) -> Result<u8, CliError> {
    print_hosts(batch);
    let Some(job) = batch.jobs.first() else { return Ok(exit::SUCCESS) };
    print_shared_inputs(batch, job)?;
    let is_each_host = matches!(job.values, JobValues::OnHost(_));
    // With `--each-host`, every host runs the same command, so show a single task without values.
    let value_rows = if is_each_host { Box::new(std::iter::once(Ok(Vec::new()))) } else { value_rows };
    let mut task_count = 0;
    for (task_number, values) in (1..).zip(value_rows) {
        let values = values.map_err(|reason| CliError::new(exit::USAGE, reason))?;
        if !u32::try_from(task_number - 1).is_ok_and(|index| logged_tasks.contains_key(&index)) {
            show_task(job, &values, task_number)?;
            task_count += 1;
        }
    }
    let rerun_policy = PreparedJob::new(batch, job, Path::new(""))?.spec.rerun;
    print_stderr(&format!("  {}; {}", pluralize(task_count, "task"), describe_rerun_policy(rerun_policy)));
    Ok(exit::SUCCESS)
}

fn show_task(job: &Job, values: &[Vec<u8>], task_number: u64) -> Result<(), CliError> {
    let command = command_line(job, values, task_number);
    let label = format!("  task {task_number}");
    match task_files(job, values, task_number, job.has_files()) {
        Ok(files) => {
            print_task(&command, &files)?;
            if task_number <= MAX_INSPECTED_TASKS {
                print_input_summary(&label, Path::new("."), &files, /* has_dependencies */ false);
            }
        }
        Err(error) => {
            print_task(&command, &TaskFiles::default())?;
            print_stderr(&format!("{label}: {error}"));
        }
    }
    print_limits(&label, job, values, task_number);
    Ok(())
}
