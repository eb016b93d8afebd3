//! `titan batch --dry-run`: prints each task as a shell command.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use titan_config::templates::shell;
use titan_config::text::pluralize;
use titan_engine::tasks::command::task_files;
use titan_engine::tasks::kernel_array::KernelArray;
use titan_engine::tasks::spec::{PreparedJob, PreparedTasks};
use titan_spec::batch::command_line::command_line;
use titan_spec::batch::{Batch, Job, JobValues};

use crate::commands::dry_run::{
    MAX_INSPECTED_TASKS, describe_rerun_policy, print_hosts, print_input_summary, print_shared_inputs, print_task,
};
use crate::exit::{self, CliError};
use crate::stdio::{print, print_stderr};

pub(super) fn print_tasks(batch: &Batch) -> Result<u8, CliError> {
    print_hosts(batch);
    for job in &batch.jobs {
        let prepared_job = PreparedJob::new(batch, job, Path::new(""))?;
        // The scheduler may split one user-visible task into a group of tasks. Count each group once.
        let task_count = prepared_job.spec.task_count / prepared_job.spec.group_size.max(1);
        let dependency_names: Vec<&str> =
            job.dependencies.iter().map(|dependency| batch.jobs[dependency.job.0 as usize].name.as_str()).collect();
        let dependencies_suffix = if dependency_names.is_empty() {
            String::new()
        } else {
            format!(", after {}", dependency_names.join(", "))
        };
        let tasks_label = pluralize(u64::from(task_count), "task");
        print_stderr(&format!(
            "  {}: {tasks_label}{dependencies_suffix}; {}",
            job.name,
            describe_rerun_policy(prepared_job.spec.rerun)
        ));
        print_shared_inputs(batch, job)?;
        for index in 0..task_count {
            match &prepared_job.tasks {
                PreparedTasks::KernelArray(kernel_array) => print_kernel_task(kernel_array, index)?,
                _ => print_command_task(batch, job, index)?,
            }
        }
    }
    Ok(exit::SUCCESS)
}

/// Prints the `titan run` command that is equivalent to a kernel task.
fn print_kernel_task(kernel_array: &KernelArray, index: u32) -> Result<(), CliError> {
    let mut args = vec![b"titan".to_vec(), b"run".to_vec(), kernel_array.kernel_name().as_bytes().to_vec()];
    for (name, value) in kernel_array.options(index) {
        args.extend([format!("--{name}").into_bytes(), value.into_bytes()]);
    }
    let output_path = kernel_array.output_path(index).as_os_str().as_bytes().to_vec();
    args.extend([format!("--{}", kernel_array.output_spec().name).into_bytes(), output_path]);
    print([&shell::join_quoted(&args)[..], b"\n"].concat()).map(drop)
}

fn print_command_task(batch: &Batch, job: &Job, index: u32) -> Result<(), CliError> {
    let JobValues::Array(array) = &job.values else { return Ok(()) };
    let values = array.values(index);
    // The sequence number is the element's position in the full array. It differs from `task_number` below only if
    // `--only` selects a single element.
    let sequence_number = u64::from(array.position(index)) + 1;
    let files = task_files(job, &values, sequence_number, /* runs_in_scratch */ true).unwrap_or_default();
    print_task(&command_line(job, &values, sequence_number), &files)?;
    let task_number = u64::from(index) + 1;
    if task_number <= MAX_INSPECTED_TASKS {
        print_input_summary(
            &format!("    task {task_number}"),
            &batch.root,
            &files.inputs,
            !job.dependencies.is_empty(),
        );
    }
    Ok(())
}
