//! `titan map --dry-run`.

use std::path::Path;

use titan_config::text::counted;
use titan_config::values::combine::Rows;
use titan_engine::tasks::command::{command_line, files};
use titan_engine::tasks::spec::ReadyJob;
use titan_manager::Rerun;
use titan_project::files::TaskFiles;
use titan_spec::batch::{Batch, Job, Values};

use super::logged::Done;
use crate::commands::dry_run::{MAX_LOOKED_AT, print_task, show_inputs, show_place, show_shared, when_again};
use crate::exit::{self, Failure};
use crate::tell::to_stderr;

pub(super) fn dry_run(batch: &Batch, values: Rows, done: &Done) -> Result<u8, Failure> {
    show_place(batch);
    let Some(job) = batch.jobs.first() else { return Ok(exit::SUCCESS) };
    show_shared(batch, job)?;
    let is_on_hosts = matches!(job.values, Values::OnHost(_));
    let values = if is_on_hosts { Box::new(std::iter::once(Ok(Vec::new()))) } else { values };
    let mut shown = 0;
    for (number, values) in (1..).zip(values) {
        let values = values.map_err(|reason| Failure::plain(exit::USAGE, reason))?;
        if !u32::try_from(number - 1).is_ok_and(|index| done.contains_key(&index)) {
            show(job, &values, number)?;
            shown += 1;
        }
    }
    let rerun = ReadyJob::new(batch, job, Path::new(""))?.spec.rerun;
    let since = if rerun != Rerun::Lost && !job.is_idempotent {
        " (Titan assumes that the task has no side effects besides its outputs)"
    } else {
        ""
    };
    to_stderr(&format!("  {}; {}{since}", counted(shown, "task"), when_again(rerun)));
    Ok(exit::SUCCESS)
}

fn show(job: &Job, values: &[Vec<u8>], number: u64) -> Result<(), Failure> {
    let line = command_line(job, values, number);
    let task = format!("  task {number}");
    match files(job, values, number, job.has_files()) {
        Ok(files) => {
            print_task(&line, &files)?;
            if number <= MAX_LOOKED_AT {
                show_inputs(&task, Path::new(""), &files.inputs, false);
            }
        }
        Err(problem) => {
            print_task(&line, &TaskFiles::default())?;
            to_stderr(&format!("{task}: {problem}"));
        }
    }
    Ok(())
}
