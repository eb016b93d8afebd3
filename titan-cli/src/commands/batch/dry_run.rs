//! `titan batch --dry-run`.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use titan_config::pattern::shell;
use titan_config::text::counted;
use titan_engine::tasks::command::{command_line, files};
use titan_engine::tasks::kernels::KernelRuns;
use titan_engine::tasks::spec::{ReadyJob, ReadyTasks};
use titan_spec::batch::{Batch, Job, Values};

use crate::commands::dry_run::{MAX_LOOKED_AT, print_task, show_inputs, show_place, show_shared, when_again};
use crate::exit::{self, Failure};
use crate::tell::{print, to_stderr};

pub(super) fn dry_run(batch: &Batch) -> Result<u8, Failure> {
    show_place(batch);
    for job in &batch.jobs {
        let ready = ReadyJob::new(batch, job, Path::new(""))?;
        let count = ready.spec.tasks / ready.spec.group.max(1);
        let waits: Vec<&str> = job.after.iter().map(|after| batch.jobs[after.job.0 as usize].name.as_str()).collect();
        let waits = if waits.is_empty() { String::new() } else { format!(", after {}", waits.join(", ")) };
        let tasks = counted(u64::from(count), "task");
        to_stderr(&format!("  {}: {tasks}{waits}; {}", job.name, when_again(ready.spec.rerun)));
        show_shared(batch, job)?;
        for index in 0..count {
            match &ready.tasks {
                ReadyTasks::Kernels(runs) => show_run(runs, index)?,
                _ => show_task(batch, job, index)?,
            }
        }
    }
    Ok(exit::SUCCESS)
}

fn show_run(runs: &KernelRuns, index: u32) -> Result<(), Failure> {
    let mut words = vec![b"titan".to_vec(), b"run".to_vec(), runs.kernel().as_bytes().to_vec()];
    for (name, value) in runs.options(index) {
        words.extend([format!("--{name}").into_bytes(), value.into_bytes()]);
    }
    let target = runs.target(index).as_os_str().as_bytes().to_vec();
    words.extend([format!("--{}", runs.output().name).into_bytes(), target]);
    print([&shell::for_paste(&words)[..], b"\n"].concat()).map(drop)
}

fn show_task(batch: &Batch, job: &Job, index: u32) -> Result<(), Failure> {
    let Values::Array(array) = &job.values else { return Ok(()) };
    let values = array.values(index);
    let number = u64::from(array.position(index)) + 1;
    let files = files(job, &values, number, true).unwrap_or_default();
    print_task(&command_line(job, &values, number), &files)?;
    let number = u64::from(index) + 1;
    if number <= MAX_LOOKED_AT {
        show_inputs(&format!("    task {number}"), &batch.root, &files.inputs, !job.after.is_empty());
    }
    Ok(())
}
