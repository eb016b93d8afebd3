//! `titan batch --dry-run`: prints each task as a shell command.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use std::sync::Arc;
use titan_config::templates::shell;
use titan_config::text::{pluralize, printable};
use titan_engine::run::plan::{JobPlan, Prediction};
use titan_engine::tasks::command::task_files;
use titan_engine::tasks::kernel_array::KernelArray;
use titan_engine::tasks::spec::{PreparedJob, PreparedTasks};
use titan_manager::journal::JournaledRows;
use titan_proto::files::LocalPath;
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::Read;
use titan_spec::batch::command_line::{command_line, command_line_with_inputs};
use titan_spec::batch::file_lists::InputLists;
use titan_spec::batch::{Batch, Job, JobValues, TaskArray};
use titan_spec::glob::{self, LocalFiles};
use titan_spec::listed_inputs::{ListedInput, listed_inputs};
use titan_spec::order::TaskOrder;

use crate::commands::dry_run::{
    MAX_INSPECTED_TASKS, describe_rerun_policy, print_hosts, print_input_summary, print_limits, print_shared_inputs,
    print_task,
};
use crate::exit::{self, CliError};
use crate::stdio::{print, print_stderr};

/// `plans` has an element for each job with `--reuse`, and is empty otherwise.
pub(super) fn print_tasks(batch: &Batch, plans: &[JobPlan]) -> Result<u8, CliError> {
    print_hosts(batch);
    // Only rows matter here, so the number of tasks per row is set to 1.
    let mut order = TaskOrder::new(batch.jobs.iter().map(|job| (job, 1)), &JournaledRows::default());
    for (job_index, job) in batch.jobs.iter().enumerate() {
        let id = JobId(job_index as u32);
        let prepared_job = PreparedJob::new(batch, job, Path::new(""))?;
        let plan = plans.get(job_index);
        let planned_rows = plan.and_then(|plan| plan.rows.clone()).map(TaskArray::from_rows);
        if let Some(rows) = &planned_rows {
            // The plan has already joined these rows.
            let _ = order.set_rows(id, Arc::new(rows.clone()));
        }
        let array = match &job.values {
            JobValues::Array(array) => Some(array),
            _ => planned_rows.as_ref(),
        };
        let dependency_names: Vec<&str> =
            job.dependencies.iter().map(|dependency| batch.jobs[dependency.job.0 as usize].name.as_str()).collect();
        let dependencies_suffix = if dependency_names.is_empty() {
            String::new()
        } else {
            format!(", after {}", dependency_names.join(", "))
        };
        let tasks_label = describe_task_count(array, &prepared_job.tasks);
        print_stderr(&format!(
            "  {}: {tasks_label}{dependencies_suffix}; {}",
            job.name,
            describe_rerun_policy(prepared_job.spec.rerun)
        ));
        print_shared_inputs(batch, job)?;
        let predictions = plan.map_or(&[][..], |plan| &plan.predictions);
        let Some(array) = array else {
            print_prediction(batch, &job.name, predictions.first())?;
            print_sample_task(job)?;
            continue;
        };
        for index in 0..array.count() as u32 {
            let number = if array.axes.is_empty() { String::new() } else { format!(":{}", array.position(index) + 1) };
            print_prediction(batch, &format!("{}{number}", job.name), predictions.get(index as usize))?;
            match &prepared_job.tasks {
                PreparedTasks::KernelArray(kernel_array) => print_kernel_task(kernel_array, index)?,
                _ => print_command_task(batch, &order, TaskId { job: id, index }, array)?,
            }
        }
    }
    Ok(exit::SUCCESS)
}

fn describe_task_count(array: Option<&TaskArray>, tasks: &PreparedTasks) -> String {
    let Some(row_count) = array.map(TaskArray::count) else { return "tasks known at run time".to_owned() };
    match tasks {
        PreparedTasks::KernelArray(kernel_array) => {
            format!("{} for {}", pluralize(kernel_array.task_count().into(), "task"), pluralize(row_count, "output"))
        }
        _ => pluralize(row_count, "task"),
    }
}

fn print_prediction(batch: &Batch, task: &str, prediction: Option<&Prediction>) -> Result<(), CliError> {
    let text = match prediction {
        None => return Ok(()),
        Some(Prediction::Reused) => "reused".to_owned(),
        Some(Prediction::WillRun(reason)) => format!("will run: {reason}"),
        Some(Prediction::WillFail(reason)) => format!("will fail: {}", printable(reason)),
        Some(Prediction::DependsOn(job)) => format!("depends on {}", batch.jobs[job.0 as usize].name),
        Some(Prediction::DependsOnVenv) => "depends on the Python environment".to_owned(),
        Some(Prediction::DependsOnConda) => "depends on the conda environment".to_owned(),
    };
    print(format!("# {task}: {text}\n")).map(drop)
}

/// Prints the command of a job whose rows are unknown. It is a comment, because it cannot be run as it is.
fn print_sample_task(job: &Job) -> Result<(), CliError> {
    let Some(array) = job.values.preview().filter(|array| array.count() > 0) else { return Ok(()) };
    for line in command_line(job, &array.values(0), 1).split(|byte| *byte == b'\n') {
        print([b"#   ", line, b"\n"].concat())?;
    }
    Ok(())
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

/// Returns the paths that one declaration is expected to have in `{inputs}`. A glob gives the files that exist now.
fn preview_inputs(batch: &Batch, order: &TaskOrder, task: TaskId, reads: &[Read]) -> Option<Vec<Vec<u8>>> {
    let mut paths = Vec::new();
    for ListedInput { input, writer } in listed_inputs(task, reads, &batch.jobs, order)? {
        let may_be_produced = writer.is_some() || order.has_dependencies(task.job);
        let matches = glob::expand(&LocalFiles(&batch.root), &input.pattern.to_glob()).unwrap_or_default();
        if !input.pattern.is_glob() && (may_be_produced || !input.is_optional()) {
            paths.push(input.task_path().into());
        } else if matches.is_empty() && may_be_produced {
            return None;
        } else {
            paths.extend(matches.iter().map(|path| input.task_path_of_match(&LocalPath::new(path)).into()));
        }
    }
    Some(paths)
}

fn print_command_task(batch: &Batch, order: &TaskOrder, task: TaskId, array: &TaskArray) -> Result<(), CliError> {
    let (job, index) = (&batch.jobs[task.job.0 as usize], task.index);
    let values = array.values(index);
    // The sequence number is the element's position in the full array. It differs from `task_number` below only if
    // `--only` selects a single element.
    let sequence_number = u64::from(array.position(index)) + 1;
    let files = task_files(job, &values, sequence_number, /* runs_in_scratch */ true).unwrap_or_default();
    let inputs: Option<InputLists> =
        files.listed_reads.iter().map(|reads| preview_inputs(batch, order, task, reads)).collect();
    let inputs = inputs.filter(|lists| !lists.is_empty());
    print_task(&command_line_with_inputs(job, &values, sequence_number, inputs.as_ref()), &files)?;
    let task_number = u64::from(index) + 1;
    print_limits(&format!("    task {task_number}"), job, &values, sequence_number);
    if task_number <= MAX_INSPECTED_TASKS {
        print_input_summary(&format!("    task {task_number}"), &batch.root, &files, !job.dependencies.is_empty());
    }
    Ok(())
}
