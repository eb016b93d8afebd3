//! `titan map --dry-run`: prints the command and files of each task without running it.

use std::path::Path;

use titan_config::text::pluralize;
use titan_config::values::combine::ValueRows;
use titan_engine::tasks::command::{command_line, task_files};
use titan_engine::tasks::spec::PreparedJob;
use titan_manager::RerunPolicy;
use titan_project::files::TaskFiles;
use titan_spec::batch::{Batch, Job, JobValues};

use super::joblog_resume::LoggedTasks;
use crate::commands::dry_run::{
    MAX_INSPECTED_TASKS, describe_rerun_policy, print_hosts, print_input_summary, print_shared_inputs, print_task,
};
use crate::exit::{self, CliError};
use crate::stdio::print_stderr;

pub(super) fn dry_run(batch: &Batch, values: ValueRows, logged_tasks: &LoggedTasks) -> Result<u8, CliError> {
    print_hosts(batch);
    let Some(job) = batch.jobs.first() else { return Ok(exit::SUCCESS) };
    print_shared_inputs(batch, job)?;
    let is_each_host = matches!(job.values, JobValues::OnHost(_));
    let values = if is_each_host { Box::new(std::iter::once(Ok(Vec::new()))) } else { values };
    let mut task_count = 0;
    for (number, values) in (1..).zip(values) {
        let values = values.map_err(|reason| CliError::new(exit::USAGE, reason))?;
        if !u32::try_from(number - 1).is_ok_and(|index| logged_tasks.contains_key(&index)) {
            show_task(job, &values, number)?;
            task_count += 1;
        }
    }
    let rerun = PreparedJob::new(batch, job, Path::new(""))?.spec.rerun;
    let assumption = if rerun != RerunPolicy::Lost && !job.is_idempotent {
        " (Titan assumes that the task has no side effects besides its outputs)"
    } else {
        ""
    };
    print_stderr(&format!("  {}; {}{assumption}", pluralize(task_count, "task"), describe_rerun_policy(rerun)));
    Ok(exit::SUCCESS)
}

fn show_task(job: &Job, values: &[Vec<u8>], number: u64) -> Result<(), CliError> {
    let line = command_line(job, values, number);
    let label = format!("  task {number}");
    match task_files(job, values, number, job.has_files()) {
        Ok(files) => {
            print_task(&line, &files)?;
            if number <= MAX_INSPECTED_TASKS {
                print_input_summary(&label, Path::new(""), &files.inputs, false);
            }
        }
        Err(error) => {
            print_task(&line, &TaskFiles::default())?;
            print_stderr(&format!("{label}: {error}"));
        }
    }
    Ok(())
}
