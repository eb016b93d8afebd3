//! `titan logs`: shows the events of a batch, the output of a task, or the log of a service.
//!
//! This module defines the arguments and selects what to show. The submodules print it:
//!
//! - [`events`]: the events in the journal.
//! - [`output`]: the stdout and stderr of a task.
//! - [`managers`]: the diagnostic logs of manager replicas.
//! - [`services`]: the logs of service replicas.

mod events;
mod managers;
mod output;
mod services;

use std::io;

use clap::Args;
use titan_engine::runtime::block_on;
use titan_lifecycle::{BatchHandle, BatchReader, FileLists};
use titan_manager::TaskLifecycle;

use self::services::ServiceLogs;
use super::frontend;
use super::status::wait_for_next_poll;
use crate::exit::{self, CliError};
use crate::options::StorageOptions;
use crate::signals::SignalListener;
use crate::stdio::print_stderr;

/// Show the event log of a batch, or the stdout and stderr of a task or service
#[derive(Debug, Args)]
#[command(after_help = LOGS_EXAMPLES)]
pub(crate) struct LogsArgs {
    /// Batch ID, ID prefix or name [default: the most recent batch]
    #[arg(value_name = "BATCH")]
    batch: Option<String>,
    /// Task ID, such as 17 or JOB:17, or service name [default: show the event log]
    #[arg(value_name = "TASK")]
    task: Option<String>,
    /// Keep printing new events or output until the batch finishes
    #[arg(short, long)]
    follow: bool,
    /// Show the output of every attempt of the task, not only of the last one
    #[arg(long, conflicts_with = "follow")]
    all_attempts: bool,
    /// Show the diagnostic log of each manager replica of a detached batch
    #[arg(long, conflicts_with_all = ["task", "follow", "all_attempts"])]
    managers: bool,
    #[command(flatten)]
    storage: StorageOptions,
    /// Print one JSON object per line
    #[arg(long, help_heading = "Output")]
    json: bool,
}

const LOGS_EXAMPLES: &str = "\
Examples:
  titan logs 17              Show the stdout and stderr of task 17 of the most recent batch
  titan logs k3f9            Show the events of batch k3f9, including each failure's exit code
  titan logs -f k3f9         Follow the events until the batch finishes
  titan logs video stamp:7   Show the output of task 7 of job 'stamp' in batch 'video'
  titan logs -f k3f9 db      Follow the log of service 'db'

'titan tasks' lists the tasks of a batch with their ids; 'titan batches' lists all batches.
Retry failed tasks with 'titan resume BATCH --retry-failed'.";

const READ_BUFFER_BYTES: usize = 64 << 10;

pub(super) fn run(args: &LogsArgs) -> Result<u8, CliError> {
    if args.managers {
        let handle = frontend::find_batch(&args.storage, args.batch.as_deref())?;
        return block_on(managers::print_logs(&handle.stored, args.json));
    }
    let (handle, selector) = frontend::find_batch_and_task(&args.storage, args.batch.as_deref(), args.task.as_deref())?;
    if args.all_attempts && selector.is_none() {
        let hint = format!("name a task: {} TASK", handle.stored.command("logs --all-attempts"));
        return Err(CliError::with_hint(exit::USAGE, "--all-attempts requires a task", hint));
    }
    block_on(print_logs(args, &handle, selector))
}

async fn print_logs(args: &LogsArgs, handle: &BatchHandle, selector: Option<&str>) -> Result<u8, CliError> {
    let mut reader = handle.read(FileLists::Omitted).await?;
    let mut signals = SignalListener::install()?;
    let Some(selector) = selector else { return events::print_events(args, &mut reader, &mut signals).await };
    let history = reader.history();
    let tasks = history.select(selector)?;
    let tasks_with_ids = tasks.iter().map(|task| (*task, history.naming.id(*task).to_string()));
    let Some(mut logs) = ServiceLogs::find(reader.journal_dir(), tasks_with_ids) else {
        let failed_task = tasks.iter().find(|task| history.task(**task).state == TaskLifecycle::Failed);
        let task = *failed_task.unwrap_or(&tasks[0]);
        if tasks.len() > 1 {
            let choice = if failed_task.is_some() { "first failed one" } else { "first" };
            print_stderr(&format!("titan: showing task {}, the {choice} of {}", history.naming.id(task), tasks.len()));
        }
        return output::print_task_output(args, &mut reader, task, &mut signals).await;
    };
    loop {
        let is_last_poll = !args.follow || !reader.is_running();
        logs.print_new_output(reader.journal_dir(), args.json, is_last_poll)?;
        if is_last_poll || !wait_and_refresh(&mut reader, &mut signals).await? {
            return Ok(exit::SUCCESS);
        }
    }
}

/// Waits for one polling interval, then reads what is new. Returns `false` if a signal arrives first.
async fn wait_and_refresh(reader: &mut BatchReader, signals: &mut SignalListener) -> Result<bool, CliError> {
    let should_continue = wait_for_next_poll(signals, reader.poll_interval(), &reader.stored).await;
    if should_continue {
        reader.refresh().await?;
    }
    Ok(should_continue)
}

fn read_error(error: &io::Error) -> CliError {
    CliError::new(exit::CANNOT_WRITE, format!("cannot read the task's output: {error}"))
}
